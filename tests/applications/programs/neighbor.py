"""A noisy neighbor. It takes turns with the loads that cost a group most, and never waits between requests."""

import os
import threading
import time

import redis
from events import record

CLIENTS = 3
SECONDS_PER_LOAD = 10
SPIN = "local t = os.clock() while os.clock() - t < tonumber(ARGV[1]) do end return redis.call('incr', 'n')"


def fill_cache(client, **options):
    pipeline = client.pipeline(transaction=False)
    for _ in range(500):
        pipeline.set(os.urandom(8).hex(), b"x" * 200, **options)
    pipeline.execute()


LOADS = [
    fill_cache,
    lambda client: client.eval(SPIN, 0, 0.005),
    lambda client: client.set(f"large:{time.time_ns() % 20}", b"x" * 500_000),
    lambda client: fill_cache(client, exat=int(time.time()) // SECONDS_PER_LOAD * SECONDS_PER_LOAD + SECONDS_PER_LOAD),
    lambda client: client.eval(SPIN, 0, 0.3),
]


def work():
    client = redis.Redis.from_url(os.environ["REDIS_URL"], socket_timeout=10)
    while not os.path.exists("stop"):
        try:
            LOADS[int(time.time()) // SECONDS_PER_LOAD % len(LOADS)](client)
            record("served")
        except redis.RedisError as error:
            record("error", repr(error))
            time.sleep(0.2)


for _ in range(CLIENTS):
    threading.Thread(target=work).start()
