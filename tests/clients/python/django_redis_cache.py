"""Tests the cache API, locks and sessions with django-redis."""

from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache
from support import RUN_ID, URL

backend = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL, "KEY_PREFIX": RUN_ID}
settings.configure(SECRET_KEY="cat", CACHES={"default": backend})
django.setup()

cache.set("a", {"x": 1}, 60)
assert cache.get("a") == {"x": 1} and 0 < cache.ttl("a") <= 60
assert not cache.add("a", 2) and cache.touch("a", 90) and cache.has_key("a")
cache.set_many({"b": 1, "c": 2})
assert cache.get_many(["b", "c"]) == {"b": 1, "c": 2}
assert cache.incr("b") == 2 and cache.decr("c") == 1
with cache.lock("lock", timeout=30):
    assert not cache.lock("lock").acquire(blocking=False)

session = SessionStore()
session["user"] = 7
session.save()
assert SessionStore(session.session_key)["user"] == 7

# django-redis silently falls back to GET and SET if its Lua script fails. Increment concurrently to detect this.
cache.set("counter", 0)
with ThreadPoolExecutor(8) as pool:
    list(pool.map(lambda _: cache.incr("counter"), range(400)))
assert cache.get("counter") == 400, cache.get("counter")

cache.delete_many(["b", "c"])
assert cache.delete_pattern("a*") == 1
