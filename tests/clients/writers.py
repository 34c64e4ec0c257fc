"""Runs cluster clients that write while the cluster changes, and then accounts for each of their writes.

A *writer* is a process that increments the keys `LIBRARY:0`, `LIBRARY:1` and so on, one at a time, until its input
ends. It prints one line for each key: `ok`, or the error. It never repeats a write, but its library may.
"""

import collections
import subprocess
from pathlib import Path

from tests.harness import call, wait_until

SOURCES = Path(__file__).resolve().parent
INSTALLED = SOURCES.parents[1] / "target/clients"
WRITES_PER_STAGE = 50


class Writer:
    def __init__(self, library, ports, directory):
        self.library = library
        self.log = directory / f"{library}.out"
        # The numbers of the writes that were under way when a server was killed. A library may have resent those.
        self.interrupted = set()
        self.reported = 0
        if library in ("ioredis", "node-redis"):
            program = ["node", INSTALLED / "node/writer.js"]
        else:
            program = [INSTALLED / "failover/bin/python", SOURCES / "python/writer.py"]
        with self.log.open("w") as log:
            command = [*program, library, *map(str, ports)]
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log)

    def __enter__(self):
        return self

    def __exit__(self, error_type, *_):
        self.process.kill()
        self.process.wait()
        if error_type:
            print(f"last outcomes of {self.library}: {collections.Counter(self.outcomes()[self.reported :])}")

    def outcomes(self):
        return self.log.read_text().split("\n")[:-1]

    def has_progressed_since(self, start):
        assert self.process.poll() is None, f"{self.library} has exited"
        # Only successes in a row show that the client reaches every group.
        outcomes = self.outcomes()[start:][-WRITES_PER_STAGE:]
        return outcomes.count("ok") >= WRITES_PER_STAGE

    def stop_and_verify(self, port):
        """Checks that each acknowledged write took effect once, and each failed write at most once."""
        self.process.stdin.close()
        assert self.process.wait(timeout=180) == 0, f"{self.library} has failed"
        outcomes = self.outcomes()
        keys = [f"{self.library}:{number}" for number in range(len(outcomes))]
        counts = [int(value or 0) for value in call(port, "MGET", *keys)]
        for number, (outcome, count) in enumerate(zip(outcomes, counts, strict=True)):
            assert count >= 1 or outcome != "ok", f"the write of {keys[number]} was lost"
            assert count <= 1 or number in self.interrupted, f"{keys[number]} was incremented {count} times"
        repeated = sum(count > 1 for count in counts)
        print(f"ok      {self.library}: {outcomes.count('ok')} acknowledged, none lost, {repeated} repeated")


def kill(server, writers):
    """Kills a server, and records which writes that may have interrupted."""
    starts = [len(writer.outcomes()) for writer in writers]
    server.kill()
    for writer, start in zip(writers, starts):
        writer.interrupted.update(range(start, len(writer.outcomes()) + 1))


def await_progress(writers):
    """Waits until each writer has had WRITES_PER_STAGE new successes."""
    starts = [len(writer.outcomes()) for writer in writers]
    for writer, start in zip(writers, starts):
        wait_until(f"{writer.library} makes progress", lambda: writer.has_progressed_since(start), timeout=120)


def finish_stage(writers, stage):
    """Waits for progress. Prints and returns the distinct errors since the previous stage."""
    await_progress(writers)
    errors = collections.Counter()
    for writer in writers:
        outcomes = writer.outcomes()[writer.reported :]
        writer.reported += len(outcomes)
        errors.update(f"{writer.library}: {outcome}" for outcome in outcomes if outcome != "ok")
    print(f"stage   {stage}")
    for error, count in errors.items():
        print(f"        {count} x {error[:200]}")
    return list(errors)
