"""Runs RQ for ../growth.py. With the argument `work`, it is the worker."""

import itertools
import os
import sys
import time

from redis import Redis
from rq import Queue, Worker

queue = Queue(connection=Redis.from_url(os.environ["REDIS_URL"]))
if sys.argv[1:] == ["work"]:
    Worker([queue], connection=queue.connection).work()
    sys.exit("the worker has stopped")

for number in itertools.count():
    job = queue.enqueue("operator.add", number, 1)
    while job.return_value(refresh=True) != number + 1:
        time.sleep(0.5)
    print("round done")
