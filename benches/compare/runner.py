"""Runs the cases of a section in interleaved rounds, and saves the samples as JSON after each case."""

import contextlib
import datetime
import itertools
import json
import os
import platform
import re
import shutil
import statistics
import sys
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path

from .servers import CATSTORE
from .system import CPUS, GIB, MIB, Failure, Process, proc_bytes, proc_field, run


@dataclass(frozen=True)
class Settings:
    """Parameters that control the size and duration of a run."""

    quick: bool = False
    rounds: int = 3
    seconds: float = 1.0
    keys: int = 100_000
    memory_limit: int = 256 * MIB
    data_to_memory_ratio: float = 10
    file_size: int = GIB
    footprint_keys: tuple = (500_000, 5_000_000)
    steady_seconds: float = 600
    steady_rate: int = 5000
    restore_keys: int = 10_000_000
    lost_disk_keys: int = 5_000_000
    key_counts: tuple = (100_000, 1_000_000, 10_000_000, 30_000_000)
    group_counts: tuple = (1, 2, 4, 8)
    # Together, eight workers may use half of the CPUs. The rest is left for the load generators.
    worker_cpu_share: float = min(1.0, CPUS / 16)


QUICK = Settings(
    quick=True,
    rounds=2,
    seconds=0.03,
    keys=2000,
    data_to_memory_ratio=0.05,
    file_size=8 * MIB,
    footprint_keys=(5000, 10_000),
    steady_seconds=3,
    steady_rate=1000,
    restore_keys=20_000,
    lost_disk_keys=20_000,
    key_counts=(1000, 10_000, 30_000),
    group_counts=(1, 2),
)


def log(text):
    print(f"bench: {text}", file=sys.stderr, flush=True)


def _version(program):
    return re.search(r"\d+\.\d+\.\d+", run(program, "--version"))[0]


class Runner(contextlib.ExitStack):
    """A context manager for running one section. On exit, it stops the servers and removes their data and cgroups.

    In the saved file, `cases[TITLE]["samples"][COLUMN]` has one sample per round. If a round fails, the list ends
    with an `error` entry.
    """

    def __init__(self, section, settings, results_dir):
        super().__init__()
        self.settings, self.failed = settings, False
        self._path, self._numbers = results_dir / f"{section}.json", itertools.count()
        results_dir.mkdir(parents=True, exist_ok=True)
        # Avoid /tmp, which may be a RAM disk.
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="data-", dir=results_dir)))
        memory = proc_bytes("/proc/meminfo", "MemTotal") / GIB
        model = proc_field("/proc/cpuinfo", "model name") or platform.machine()
        model = re.sub(r"\((R|TM)\)| Processor| CPU| @", "", model)
        self._results = {
            "date": datetime.date.today().isoformat(),
            "machine": f"{CPUS} CPUs ({model}), {memory:.0f} GiB",
            "binary": {"path": CATSTORE, "modified": os.path.getmtime(CATSTORE)},
            "settings": asdict(settings),
            "servers": {},
            "cases": {},
        }

    def use_memory_as_disk(self):
        """Puts the data of the servers that are started from now on into /dev/shm."""
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="catstore-", dir="/dev/shm")))

    def start(self, kind, **options):
        """Starts a server of the given class. The server runs until the section ends."""
        server = self.enter_context(kind(self.directory / str(next(self._numbers)), **options))
        version = _version(server.program)
        self._results["servers"][server.label] = {"version": version, "options": server.options}
        return server

    @contextlib.contextmanager
    def running(self, kind, **options):
        """Like `start`, but stops the server and removes its data when the context exits."""
        server = self.start(kind, **options)
        try:
            yield server
        finally:
            server.stop()
            shutil.rmtree(server.directory, ignore_errors=True)

    def load(self, servers, data):
        for server in servers:
            server.load(data)
            server.settle(timeout=10)

    def rounds(self, title, cause, measurements, count=None):
        """Runs each measurement once per round and saves the samples. `count` overrides the number of rounds.

        `measurements` maps column names to functions. `cause` names the entry in explanations.md that applies if
        catstore loses. If a measurement fails, its error is recorded and it is skipped in the remaining rounds.
        """
        columns, samples = list(measurements), {column: [] for column in measurements}
        for number in range(count or self.settings.rounds):
            # Rotate the order, so that no server always runs first.
            offset = number % len(columns)
            for column in columns[offset:] + columns[:offset]:
                if any("error" in sample for sample in samples[column]):
                    continue
                try:
                    samples[column].append(measurements[column]())
                except (Failure, OSError) as error:
                    log(f"error: {title}, {column}: {error}")
                    samples[column].append({"error": str(error)})
                    self.failed = True
        self.record(title, cause, samples)

    def compare(self, title, cause, contenders, duration=1, before=None):
        """Measures each `(server, workload)` pair. `duration` is a multiplier for the default measurement time.

        If `before` is set, it is called with the server before each round.
        """
        seconds = duration * self.settings.seconds
        measurements = {server.name: Throughput(server, load, seconds, before) for server, load in contenders}
        self.rounds(title, cause, measurements)

    def record(self, title, cause, samples):
        """Adds columns to a case and saves the section."""
        self._results["cases"].setdefault(title, {"cause": cause, "samples": {}})["samples"].update(samples)
        temporary = self._path.with_suffix(".tmp")
        temporary.write_text(json.dumps(self._results, indent=1))
        temporary.replace(self._path)
        log(f"{title}: " + ", ".join(f"{column} {_summary(values)}" for column, values in samples.items()))


def _summary(samples):
    if "error" in samples[-1]:
        return "failed"
    if "behind_after" in samples[-1]:
        return "fell behind"
    field = next(iter(samples[0]))
    value = statistics.median(sample[field] for sample in samples)
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


class Throughput:
    """Measures a workload for about `seconds` per call.

    redis-benchmark takes a number of requests, not a duration, so the request count for each run is estimated from
    the throughput of the previous run.
    """

    def __init__(self, server, workload, seconds, before):
        self.server, self.workload, self.seconds, self.before = server, workload, seconds, before
        self.rate = None

    def _run(self, seconds):
        minimum = 2 * self.workload.connections * self.workload.pipeline
        outcome = self.workload.run(self.server, max(minimum, round(self.rate * seconds)))
        self.rate = outcome.requests / outcome.seconds
        return outcome

    def _settle(self):
        self.server.settle(timeout=min(1, self.seconds))

    def _warm_up(self):
        self.server.get(b"absent")  # Fails immediately if the server has died.
        self.workload.prepare(self.server)
        self.rate = 1000
        for _ in range(3):
            if self._run(self.seconds / 5).seconds >= self.seconds / 10:
                break
        self._settle()

    def __call__(self):
        if self.rate is None:
            self._warm_up()
        server = self.server
        if self.before:
            self.before(server)
        cpu, read = server.total(Process.cpu_seconds), server.total(Process.read_bytes)
        entries = server.log_entries()
        outcome = self._run(self.seconds)
        rounds = {} if entries is None else {"rounds": (server.log_entries() - entries) / outcome.requests}
        # Work that the server deferred counts toward its CPU time.
        self._settle()
        return {
            "rate": self.rate,
            "requests": outcome.requests,
            "p99_ms": outcome.p99_ms,
            **({"p50_ms": outcome.p50_ms} if outcome.p50_ms else {}),
            **rounds,
            "cpu_us": (server.total(Process.cpu_seconds) - cpu) / outcome.requests * 1e6,
            "read_bytes": (server.total(Process.read_bytes) - read) / outcome.requests,
            "generator_cpu": outcome.generator_cpu_seconds / outcome.seconds,
        }
