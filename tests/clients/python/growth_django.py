"""Runs Django's built-in Redis cache for ../growth.py."""

import itertools
import os
import time

from django.conf import settings
from django.core.cache import cache

backend = "django.core.cache.backends.redis.RedisCache"
settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": os.environ["REDIS_URL"]}})

cache.set("rounds", 0, timeout=None)
for number in itertools.count(1):
    pages = {f"page:{number}:{part}": part for part in range(5)}
    cache.set_many(pages)
    assert cache.get_many(pages) == pages
    cache.delete_many(pages)
    assert cache.incr("rounds") == number
    print("round done")
    time.sleep(0.3)
