"""See ../applications.py."""

import itertools
import os
import time


def record(kind, detail=""):
    with open(os.environ["EVENTS"], "a") as file:
        file.write(f"{time.time()} {kind} {' '.join(str(detail).split())}\n")


def repeat(step):
    """Calls `step` with a new name five times a second."""
    for number in itertools.count():
        if os.path.exists("stop"):
            return
        try:
            step(f"{os.getpid()}-{number}")
        except Exception as error:
            record("error", repr(error))
        time.sleep(0.2)
