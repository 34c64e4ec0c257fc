"""Tests results, dependencies, retries and the registry of failed jobs with RQ."""

from redis import Redis
from rq import Queue, Retry, Worker
from support import RUN_ID, URL

queue = Queue(RUN_ID, connection=Redis.from_url(URL))
first = queue.enqueue("operator.add", 2, 3)
second = queue.enqueue("operator.mul", 2, 3, depends_on=first)
failing = queue.enqueue("operator.truediv", 1, 0, retry=Retry(max=1))
worker = Worker([queue], connection=queue.connection)
assert worker.ip_address.startswith("127.0.0.1:"), worker.ip_address
worker.work(burst=True)
assert (first.return_value(), second.return_value()) == (5, 6)
assert queue.failed_job_registry.get_job_ids() == [failing.id]
