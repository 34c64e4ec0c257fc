"""Runs Celery for ../growth.py. The worker process loads this file too."""

import itertools
import os
import time

from celery import Celery

app = Celery("growth", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])


@app.task(name="increment")
def increment(number):
    return number + 1


if __name__ == "__main__":
    for number in itertools.count():
        assert increment.delay(number).get() == number + 1
        print("round done")
        time.sleep(0.3)
