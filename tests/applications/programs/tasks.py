"""Celery with a result backend. The worker loads this file too."""

import os

from celery import Celery
from events import record, repeat

url = os.environ["REDIS_URL"]
# Celery refuses a rediss:// URL without this. See docs/job-queues.md.
if url.startswith("rediss:"):
    url += "?ssl_cert_reqs=required"
app = Celery("tasks", broker=url, backend=url)


@app.task(name="run")
def run(job):
    record("ran", job)


def add(name):
    run.delay(f"job-{name}")
    record("accepted", f"job-{name}")


if __name__ == "__main__":
    repeat(add)
