"""The redis-py workload of tests/machines/sentinel.py. Usage: sentinel_writer.py SECONDS HOST..."""

import json
import sys
import time

from redis import RedisError, Sentinel

seconds, *hosts = sys.argv[1:]
sentinel = Sentinel([(host, 26379) for host in hosts], socket_timeout=0.5)
client = sentinel.master_for("mymaster", socket_timeout=2.5, socket_connect_timeout=0.5)
acknowledged, number, outage = [], 0, 0
client.ping()
print("started", flush=True)
started = last = time.monotonic()
while time.monotonic() < started + float(seconds):
    number += 1
    try:
        client.sadd("numbers", number)
        acknowledged.append(number)
        outage, last = max(outage, time.monotonic() - last), time.monotonic()
    except RedisError:
        pass
    time.sleep(0.01)
lost = set(acknowledged) - set(map(int, client.smembers("numbers")))
print(json.dumps({"acknowledged": len(acknowledged), "lost": len(lost), "outage": outage}))
