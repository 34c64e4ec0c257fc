"""Tests Celery's broker and result backend: a task, a countdown, a retry, a chord and remote control."""

import os
import sys

from celery import Celery, chord
from support import RUN_ID, URL, background

app = Celery("celery_tasks", broker=URL, backend=URL)
app.conf.update(task_default_queue=f"celery:{RUN_ID}", task_acks_late=True, task_publish_retry=False)


@app.task(name="add")
def add(left, right):
    return left + right


@app.task(name="total")
def total(numbers):
    return sum(numbers)


@app.task(name="flaky", bind=True)
def flaky(task):
    if not task.request.retries:
        raise task.retry(countdown=0.2)
    return "second attempt"


if __name__ == "__main__":
    first = add.delay(2, 3)
    worker = [sys.executable, "-m", "celery", "-A", "celery_tasks", "worker", "-c", "1", "-n", f"{RUN_ID}@local"]
    with background(worker, cwd=os.path.dirname(os.path.abspath(__file__))):
        assert first.get() == 5
        assert add.apply_async((1, 1), countdown=0.5).get() == 2
        assert flaky.delay().get() == "second attempt"
        assert chord(add.s(number, number) for number in range(3))(total.s()).get() == 6
        assert app.control.ping(timeout=30, limit=1)
