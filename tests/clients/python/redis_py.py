"""Tests strings, pipelines, transactions, scans and locks with redis-py."""

import os
import threading
import time

import redis
import redis.cache

host, port = os.environ["CATSTORE_ADDRESS"].rsplit(":", 1)
client = redis.Redis(host=host, port=int(port))
client.flushdb()

assert client.set("A", "happy")
assert client.get("A") == b"happy"
assert client.get("missing") is None
binary_value = bytes(range(256)) * 4096
client.set(binary_value[:256], binary_value, ex=60)
assert client.get(binary_value[:256]) == binary_value
assert 50 < client.ttl(binary_value[:256]) <= 60

# Pipelines are transactional by default.
with client.pipeline() as pipeline:
    assert pipeline.set("counter", 20).incr("counter").get("counter").execute() == [True, 21, b"21"]

# The client sends this entire pipeline before it reads any reply.
pipeline = client.pipeline(transaction=False)
for number in range(20_000):
    pipeline.set(f"many:{number}", "x" * 100)
assert pipeline.execute() == [True] * 20_000
assert set(client.scan_iter("many:*")) == {b"many:%d" % number for number in range(20_000)}


def double(pipeline):
    value = int(pipeline.get("counter"))
    pipeline.multi()
    pipeline.set("counter", value * 2)


client.transaction(double, "counter")
assert client.get("counter") == b"42"


def increment_under_lock():
    for _ in range(10):
        with client.lock("lock", timeout=30, sleep=0.01):
            client.set("shared", int(client.get("shared") or 0) + 1)


threads = [threading.Thread(target=increment_under_lock) for _ in range(4)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
assert client.get("shared") == b"40"

lock = client.lock("lock", timeout=30)
assert lock.acquire()
assert not client.lock("lock").acquire(blocking=False)
assert lock.extend(30) and lock.reacquire() and lock.owned()
lock.release()

cached = redis.Redis(host=host, port=int(port), protocol=3, cache_config=redis.cache.CacheConfig())
assert cached.get("A") == cached.get("A") == b"happy" and cached.get_cache().size == 1
client.set("A", "changed")
deadline = time.monotonic() + 10
while cached.get("A") != b"changed":
    assert time.monotonic() < deadline, "the cached value was not invalidated"
