"""Processes, cgroups and resource usage on Linux."""

import contextlib
import itertools
import os
import subprocess
import time
from pathlib import Path

from tests import harness

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
CPUS = len(os.sched_getaffinity(0))
TICK_SECONDS = 1 / os.sysconf("SC_CLK_TCK")

# Drop the variables that servers read options from, so that the report shows the actual configuration.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("CATSTORE_", "ETCD_"))}


class Failure(Exception):
    """A server or a tool misbehaved, so there is no valid measurement."""


class Unsupported(Exception):
    """A benchmark section cannot run on this machine."""


def run_all(commands, timeout=300):
    """Runs commands concurrently and returns their standard output. Fails if any of them fails."""
    with contextlib.ExitStack() as stack:
        children = []
        for command in commands:
            pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
            child = subprocess.Popen(list(map(str, command)), env=ENVIRONMENT, text=True, **pipes)
            children.append(stack.enter_context(child))
            stack.callback(child.kill)
        outputs = []
        for child in children:
            try:
                output, errors = child.communicate(timeout=timeout)
            except subprocess.TimeoutExpired:
                raise Failure(f"{child.args[0]} did not finish in {timeout} s") from None
            if child.returncode != 0:
                raise Failure(f"{child.args[0]} exited with status {child.returncode}: {errors.strip()[-300:]}")
            outputs.append(output)
        return outputs


def run(*command, **options):
    """Runs a command and returns its standard output."""
    return run_all([command], **options)[0]


def proc_field(path, name):
    """Returns the text after `name:` in a file such as /proc/meminfo, or an empty string."""
    for line in Path(path).read_text().splitlines():
        key, _, value = line.partition(":")
        if key.strip() == name:
            return value.strip()
    return ""


def proc_bytes(path, name):
    """Returns a field of a /proc file in bytes, or 0 if it is absent."""
    number, _, unit = proc_field(path, name).partition(" ")
    return int(number or 0) * (KIB if unit == "kB" else 1)


def _cpu_ticks(pid):
    # Fields 14 to 17 are the user and system time of the process and of its reaped children; see proc(5).
    ticks = sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]))
    # Redis forks from its main thread to rewrite its log. None of the other servers forks.
    return ticks + _children_cpu_ticks(pid)


def _children_cpu_ticks(pid):
    try:
        return sum(map(_cpu_ticks, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))
    except (FileNotFoundError, ProcessLookupError):
        return 0


class Process(harness.Process):
    """A server process whose use of resources can be measured."""

    def __init__(self, command, log, cgroup=None):
        if cgroup:
            # Join the cgroup before exec, because servers size their caches based on its limit at startup.
            command = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', cgroup.procs, *command]
        super().__init__(command, log, env=ENVIRONMENT)

    @property
    def pid(self):
        """The process ID. If the process has exited, raises `Failure` with the tail of its log."""
        if self.child.poll() is not None:
            tail = self.log.read_text(errors="replace")[-500:]
            raise Failure(f"{self.command[0]} exited with status {self.child.returncode}: {tail}")
        return self.child.pid

    def cpu_seconds(self):
        """Returns the CPU time of the process and its children."""
        return _cpu_ticks(self.pid) * TICK_SECONDS

    def children_cpu_seconds(self):
        """Returns the CPU time of the running children, which is that of the server if the process is its wrapper."""
        return _children_cpu_ticks(self.pid) * TICK_SECONDS

    def memory_bytes(self):
        """Returns the resident memory that the kernel cannot reclaim, which excludes cached and mapped files."""
        return proc_bytes(f"/proc/{self.pid}/status", "RssAnon")

    def read_bytes(self):
        """Returns the number of bytes that the process has read from the disk, as opposed to the page cache."""
        return proc_bytes(f"/proc/{self.pid}/io", "read_bytes")


class Cgroup:
    """A temporary cgroup, v1 or v2. Its processes must have been killed before the context exits."""

    _numbers = itertools.count()

    def __init__(self, controller):
        root = Path("/sys/fs/cgroup")
        self.is_v1 = (root / controller).is_dir()
        name = f"catstore-bench-{os.getpid()}-{next(self._numbers)}"
        self.controller = controller
        self.directory = root / controller / name if self.is_v1 else root / name
        self.procs = self.directory / "cgroup.procs"

    def __enter__(self):
        try:
            if not self.is_v1:
                with open(self.directory.parent / "cgroup.subtree_control", "r+") as control:
                    control.write(f"+{self.controller}")
            self.directory.mkdir()
        except OSError as error:
            raise Unsupported(f"cannot create a {self.controller} cgroup ({error}); run as root") from None
        return self

    def __exit__(self, *_):
        deadline = time.monotonic() + 10
        while self.procs.read_text() and time.monotonic() < deadline:
            time.sleep(0.05)
        self.directory.rmdir()

    def _write(self, name, value):
        (self.directory / name).write_text(str(value))

    def limit_memory(self, size):
        """Limits memory, including the page cache, and disables swapping."""
        self._write("memory.limit_in_bytes" if self.is_v1 else "memory.max", size)
        swap = "memory.swappiness" if self.is_v1 else "memory.swap.max"
        if (self.directory / swap).exists():
            self._write(swap, 0)

    def limit_cpu(self, share):
        """Limits CPU time to the given fraction of one CPU."""
        period_us = 50_000
        quota_us = round(share * period_us)
        if self.is_v1:
            self._write("cpu.cfs_period_us", period_us)
            self._write("cpu.cfs_quota_us", quota_us)
        else:
            self._write("cpu.max", f"{quota_us} {period_us}")
