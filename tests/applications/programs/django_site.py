"""Django's cache and sessions. Each step logs a user in, and lets an earlier user come back, who sometimes logs out.

Once the file `audit` exists, it checks every session, and removes that file.
"""

import os
import random
import time

from django.conf import settings
from events import record, repeat

backend = "django.core.cache.backends.redis.RedisCache"
settings.configure(SECRET_KEY="secret", CACHES={"default": {"BACKEND": backend, "LOCATION": os.environ["REDIS_URL"]}})

from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

sessions = []
# Each with the time of the logout.
ended_sessions = []


def load(key):
    # `SessionStore.load` takes any error for a missing session, which would hide the difference.
    return cache.get(SessionStore(key).cache_key)


def audit():
    for key, user in sessions:
        if load(key) != {"user": user}:
            record("wrong", f"the session of {user} is not back")
        # The audit takes the place of the visits, and must not count as a pause.
        record("served")
    for key, ended_at in ended_sessions:
        if load(key):
            record("revived", ended_at)
        record("served")
    os.remove("audit")


def visit(user):
    session = SessionStore()
    session["user"] = user
    session.save()
    sessions.append((session.session_key, user))

    key, earlier_user = random.choice(sessions)
    if load(key) != {"user": earlier_user}:
        record("vanished", earlier_user)
    elif random.random() < 0.2:
        sessions.remove((key, earlier_user))
        SessionStore(key).delete()
        ended_sessions.append((key, time.time()))
    if os.path.exists("audit"):
        audit()

    pages = {f"page:{part}": user for part in range(5)}
    cache.set_many(pages)
    if cache.get_many(pages) != pages:
        record("wrong", f"the cache does not have the pages of {user}")
    record("served")


repeat(visit)
