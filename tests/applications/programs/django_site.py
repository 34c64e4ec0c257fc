"""Django's cache and sessions. Each step logs a user in, and lets an earlier user come back."""

import os
import random

from django.conf import settings
from events import record, repeat

backend = "django.core.cache.backends.redis.RedisCache"
settings.configure(SECRET_KEY="secret", CACHES={"default": {"BACKEND": backend, "LOCATION": os.environ["REDIS_URL"]}})

from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

sessions = []


def visit(user):
    session = SessionStore()
    session["user"] = user
    session.save()
    sessions.append((session.session_key, user))

    # `SessionStore.load` takes any error for a missing session, which would hide the difference.
    key, earlier_user = random.choice(sessions)
    if cache.get(SessionStore(key).cache_key) != {"user": earlier_user}:
        record("wrong", f"the session of {earlier_user} has vanished")

    pages = {f"page:{part}": user for part in range(5)}
    cache.set_many(pages)
    if cache.get_many(pages) != pages:
        record("wrong", f"the cache does not have the pages of {user}")
    record("served")


repeat(visit)
