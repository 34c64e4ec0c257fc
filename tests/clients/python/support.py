"""Utilities for the application tests. Each run uses unique names, because runs may share a server."""

import contextlib
import os
import signal
import subprocess
import uuid

URL = os.environ["REDIS_URL"]
# Worker processes inherit the ID.
RUN_ID = os.environ.setdefault("TEST_RUN_ID", uuid.uuid4().hex[:8])


@contextlib.contextmanager
def background(command, **options):
    """Runs a command for the duration of a `with` block, and then kills it together with its children."""
    process = subprocess.Popen(command, start_new_session=True, **options)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _time_out(*_):
    raise TimeoutError("the test did not finish in time")


# Time out with an exception so that background processes are stopped. The runner's signal would leave them running.
signal.signal(signal.SIGALRM, _time_out)
signal.alarm(120)
