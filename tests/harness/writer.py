"""A client that keeps writing while servers come and go."""

import contextlib
import random
import re
import threading
import time

from . import Redis, ReplyError, wait_until


def log_in(url, port=3000, host="127.0.0.1"):
    redis = Redis(port, host, timeout=5)
    redis("AUTH", re.search(r"catdb_\w+", url)[0])
    return redis


class Writer(threading.Thread):
    """Adds numbers to a set through whichever server answers. `addresses` returns the port and the host of each."""

    def __init__(self, url, addresses):
        super().__init__(daemon=True)
        self.url, self.addresses = url, addresses
        self.times, self.errors, self.is_stopping = [], [], False
        self.start()
        wait_until("writes succeed", lambda: self.times)

    def run(self):
        while not self.is_stopping:
            # An address may change with every restart.
            with contextlib.suppress(OSError, IndexError):
                self.write(log_in(self.url, *random.choice(self.addresses())))
            time.sleep(0.05)

    def write(self, redis):
        while not self.is_stopping:
            try:
                redis("SADD", "numbers", len(self.times))
            except ReplyError as error:
                self.errors.append(str(error))
                raise
            self.times.append(time.monotonic())
            time.sleep(0.02)

    @contextlib.contextmanager
    def measuring(self, name, limit):
        first = len(self.times) - 1
        yield
        last = len(self.times)
        wait_until("writes succeed", lambda: len(self.times) > last)
        times = self.times[first:]
        pause = max(times[at + 1] - times[at] for at in range(len(times) - 1))
        print(f"{name}: the longest pause is {pause:.1f} s", flush=True)
        assert pause < limit

    def stop(self):
        self.is_stopping = True
        self.join()

    def check_stored(self):
        port, host = self.addresses()[-1]
        assert 0 <= log_in(self.url, port, host)("SCARD", "numbers") - len(self.times) <= 1

    def check_refused(self, seconds=10):
        """Checks that the servers, which have lost their volumes, do not let the application in. Returns their replies."""
        refusals, end = set(), time.monotonic() + seconds
        while time.monotonic() < end:
            for port, host in self.addresses():
                try:
                    reply = log_in(self.url, port, host)("SCARD", "numbers")
                except ReplyError as error:
                    refusals.add(str(error))
                except OSError:
                    continue
                else:
                    raise AssertionError(f"{host}:{port} serves a store with {reply} numbers")
            time.sleep(0.5)
        print("without their volumes, the servers say:", *refusals, sep="\n    ")
        assert all(refusal.startswith("LOADING") for refusal in refusals)
        return refusals
