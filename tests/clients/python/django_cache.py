"""Tests Django's built-in Redis cache backend and cache-backed sessions."""

import os

from django.conf import settings

backend = "django.core.cache.backends.redis.RedisCache"
settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": f"redis://{os.environ['CATSTORE_ADDRESS']}"}})

# These imports require configured settings.
from django.contrib.sessions.backends.cache import SessionStore  # noqa: E402
from django.core.cache import cache  # noqa: E402

cache.clear()
cache.set("page", {"title": "cats", "size": 3})
assert cache.get("page") == {"title": "cats", "size": 3}
assert cache.get("missing", "default") == "default"
assert cache.add("once", 1) and not cache.add("once", 2)
assert cache.incr("once") == 2 and cache.decr("once", 2) == 0
assert cache.get_or_set("computed", lambda: 7) == 7
assert cache.set_many({"a": 1, "b": 2, "c": 3}, timeout=60) == []
assert cache.get_many(["a", "b", "c", "d"]) == {"a": 1, "b": 2, "c": 3}
assert cache.touch("a", 120) and not cache.touch("missing")
assert cache.delete("a") and not cache.delete("a")
cache.delete_many(["b", "c"])
assert not cache.has_key("b")
cache.set("expired", 1, timeout=0)
assert cache.get("expired") is None

session = SessionStore()
session["user"] = "cat"
session.save()
assert SessionStore(session.session_key)["user"] == "cat"
session.flush()
assert "user" not in SessionStore(session.session_key)

cache.clear()
assert cache.get("page") is None
