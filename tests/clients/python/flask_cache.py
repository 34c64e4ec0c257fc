"""Tests view caching and memoization with Flask-Caching."""

import os

from flask import Flask
from flask_caching import Cache

host, port = os.environ["CATSTORE_ADDRESS"].rsplit(":", 1)
app = Flask(__name__)
cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_HOST": host, "CACHE_REDIS_PORT": int(port)})
calls = []


@app.get("/cats")
@cache.cached(timeout=60)
def cats():
    calls.append("page")
    return "cats"


@cache.memoize(60)
def square(number):
    calls.append(number)
    return number * number


with app.app_context():
    cache.clear()
    browser = app.test_client()
    assert [browser.get("/cats").text for _ in range(3)] == ["cats"] * 3
    assert [square(7), square(7), square(8)] == [49, 49, 64]
    assert calls == ["page", 7, 8], calls
    cache.delete_memoized(square, 7)
    assert (square(7), square(8)) == (49, 64)
    assert calls == ["page", 7, 8, 7], calls

    assert cache.set_many({"a": 1, "b": [2]}) and cache.get_many("a", "b", "c") == [1, [2], None]
    assert cache.add("once", 1) and not cache.add("once", 2)
    assert cache.has("a") and cache.delete("a") and not cache.has("a")
    assert cache.clear()
    assert cache.get("b") is None
