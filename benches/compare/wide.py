"""Times the cases of wide.txt, because a benchmark makes fast only what it times.

Each family gets new servers for each size, and catstore is restarted once they are filled, so that the keys are not in
its write buffer. A sample is the CPU time of all threads of a server, until none is busy. It leaves out the rare drain of
the write buffer.
"""

import contextlib
import functools
import os
import random
import signal
import time
from collections.abc import Callable
from pathlib import Path

from tests.harness.redis import Redis, call, encode

from .runner import Runner
from .servers import Catstore, Redis8, Server
from .wide_inputs import LIBRARY, SCRIPTS, Case, Command, Inputs, read_cases

MAX_OPERATIONS = 2048
ROUND_SECONDS = 0.07
# catstore looks for garbage and for expired keys once a second.
CLEANUP_SECONDS = 1.2
NAMED_DATABASE = "7"


def _cpu_seconds(server: Server) -> float:
    """Reads the clock of clock_getcpuclockid(3), once no thread runs or waits for the disk."""
    pid: int = server.processes[0].pid
    deadline = time.monotonic() + 10
    # One look can miss work that passes between threads.
    while (_is_busy(pid) or _is_busy(pid)) and time.monotonic() < deadline:
        time.sleep(0.001)
    return time.clock_gettime(~pid << 3 | 2)


def _is_busy(pid: int) -> bool:
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            if (thread / "stat").read_text().rpartition(") ")[2][:1] in ("R", "D"):
                return True
    return False


def _send(connection: Redis, commands: list[Command]) -> None:
    """Sends a pipeline. An error reply fails the case."""
    connection.socket.sendall(b"".join(encode(*(word.encode("latin-1") for word in words)) for words in commands))
    for _ in commands:
        connection.read()


def _load(connection: Redis, commands: list[Command]) -> None:
    for start in range(0, len(commands), 500):
        _send(connection, commands[start : start + 500])


def _walk(connection: Redis, commands: list[Command]) -> None:
    cursor = None
    while cursor != b"0":
        cursor, _ = connection(*(cursor or 0 if word == "cursor" else word for word in commands[0]))


def _connect(server: Server, case: Case) -> Redis:
    connection = Redis(server.port)
    if "named" in case.modes:
        connection("SELECT", NAMED_DATABASE)
    if case.family == "script":
        _send(connection, [["SCRIPT", "LOAD", source] for source in SCRIPTS.values()])
        connection("FUNCTION", "LOAD", "REPLACE", LIBRARY)
    return connection


def _round(server: Server, case: Case, inputs: Inputs, count: int) -> dict[str, float]:
    operations = inputs.operations(count)
    starts = range(0, count, case.depth)
    pipelines = [inputs.commands(case.timed, operations[start : start + case.depth]) for start in starts]
    with _connect(server, case) as connection:
        _load(connection, inputs.commands(case.before, operations))
        before = _cpu_seconds(server)
        for pipeline in pipelines:
            (_walk if "walk" in case.modes else _send)(connection, pipeline)
        if "frees" in case.modes:
            time.sleep(CLEANUP_SECONDS)
        spent = _cpu_seconds(server) - before
        _load(connection, inputs.commands(case.after, operations))
    return {"cpu_us": spent / count * 1e6, "is_common": case.is_common}


def _warm_up(servers: list[Server], case: Case, inputs: Inputs) -> int:
    """Returns the number of operations that make a round long enough."""
    if "frees" in case.modes:
        return min(MAX_OPERATIONS, max(1, 60_000 // inputs.size // case.depth) * case.depth)
    count = case.depth
    while True:
        started = time.monotonic()
        for server in servers:
            _round(server, case, inputs, count)
        seconds = time.monotonic() - started
        if seconds > ROUND_SECONDS / 2 or count == MAX_OPERATIONS:
            return count
        count = min(MAX_OPERATIONS, count * int(ROUND_SECONDS / seconds))


def _time_family(runner: Runner, cases: list[Case], inputs: Inputs) -> None:
    with runner.running(Catstore) as catstore, runner.running(Redis8) as redis:
        servers = [catstore, redis]
        # The cost of rewriting the log would fall on one case.
        call(redis.port, "CONFIG", "SET", "auto-aof-rewrite-percentage", 0)
        catstore.cli("database", "set", NAMED_DATABASE, "--name", "wide")
        fill = inputs.commands(cases[0].fill, inputs.operations(len(inputs.keys)))
        for case in {"named" in case.modes: case for case in cases}.values():
            for server in servers:
                with _connect(server, case) as connection:
                    _load(connection, fill)
                    if server is redis and any("dump" in other.title for other in cases):
                        inputs.dump = connection("DUMP", inputs.keys[0]).decode("latin-1")
        catstore.processes[0].send_signal(signal.SIGTERM)
        catstore.processes[0].child.wait()
        catstore.processes[0].start()
        catstore.wait_until("it is ready", lambda: catstore.get("absent") is None)

        for case in cases:
            count = _warm_up(servers, case, inputs)
            rounds: dict[str, Callable[[], dict[str, float]]] = {
                server.name: functools.partial(_round, server, case, inputs, count) for server in servers
            }
            runner.rounds(case.title, None, rounds, count=1 if "frees" in case.modes else None)


def wide(runner: Runner) -> None:
    """The CPU time of every family of commands, on sizes that are drawn from a new seed, or from SEED."""
    seed = int(os.environ.get("SEED") or random.randrange(10**6))
    runner.record("Seed", None, {"seed": [{"seed": seed}]})
    families: dict[str, list[Case]] = {}
    for case in read_cases():
        # Work that is left for later would fall on the next case.
        family = case.title if "frees" in case.modes else f"{case.family} {case.size}"
        if not runner.settings.quick or case.size == "S":
            families.setdefault(family, []).append(case)
    for cases in families.values():
        _time_family(runner, cases, Inputs(seed, cases[0].family, cases[0].size))
