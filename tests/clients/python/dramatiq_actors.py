"""Tests results, delays, retries and rate limits with Dramatiq."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.rate_limits import ConcurrentRateLimiter, backends as limit_backends
from dramatiq.results import Results, backends as result_backends
from support import RUN_ID, URL

broker = RedisBroker(url=URL, namespace=RUN_ID)
broker.add_middleware(Results(backend=result_backends.RedisBackend(url=URL)))
dramatiq.set_broker(broker)
mutex = ConcurrentRateLimiter(limit_backends.RedisBackend(url=URL), f"mutex:{RUN_ID}", limit=1)
attempted = set()


@dramatiq.actor(store_results=True, min_backoff=100, max_backoff=200)
def double(number):
    if number not in attempted:
        attempted.add(number)
        raise RuntimeError("first attempt")
    with mutex.acquire():
        return 2 * number


messages = [double.send(1), double.send_with_options(args=(2,), delay=300)]
worker = dramatiq.Worker(broker, worker_threads=2)
worker.start()
assert [message.get_result(block=True, timeout=60_000) for message in messages] == [2, 4]
broker.join(double.queue_name)
worker.stop()
