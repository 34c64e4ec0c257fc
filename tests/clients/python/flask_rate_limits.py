"""Tests that each strategy of Flask-Limiter admits three requests and rejects the fourth."""

from flask import Flask
from flask_limiter import Limiter
from support import RUN_ID, URL

for strategy in ["fixed-window", "moving-window", "sliding-window-counter"]:
    app = Flask(strategy)
    app.testing = True
    limiter = Limiter(lambda: RUN_ID + strategy, app=app, storage_uri=URL, strategy=strategy, headers_enabled=True)

    @app.get("/")
    @limiter.limit("3/year")
    def index():
        return "cats"

    statuses = [app.test_client().get("/").status_code for _ in range(4)]
    assert statuses == [200, 200, 200, 429], (strategy, statuses)
