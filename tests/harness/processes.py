"""Commands, child processes, free ports and waiting."""

import contextlib
import itertools
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The deadline of a wait, in seconds. It only catches hangs, so that a busy machine does not reach it.
WAIT_TIMEOUT = 300

# Ports below the ephemeral range cannot be taken by an outgoing connection while a server restarts.
_ports = itertools.count(random.randrange(20_000, 30_000))


def free_port():
    """Returns a port that is unused and has not been returned before."""
    for port in _ports:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def run(*command, timeout=120, **options):
    """Runs a command, and returns its standard output. Raises `OSError` if it fails."""
    result = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=timeout, **options)
    if result.returncode != 0:
        raise OSError(f"{' '.join(result.args)}: {result.stdout}{result.stderr}")
    return result.stdout


def wait_until(description, condition, timeout=WAIT_TIMEOUT):
    """Polls until `condition` returns a true value, and returns that value. An `OSError` counts as false."""
    deadline, error = time.monotonic() + timeout, None
    pause = 0.05
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except OSError as raised:
            error = raised
        # A poll may cost a server several TLS handshakes, which would keep a starved one from recovering.
        time.sleep(pause)
        pause = min(1.05 * pause, 1)
    raise TimeoutError(f"timed out waiting until {description}") from error


class Process:
    """A child process that appends its output to the file `log`, and that can be killed and started again.

    It has its own process group, so that killing it also kills its children. `options` are passed to `Popen`.
    """

    def __init__(self, command, log, **options):
        self.command, self.log, self.options = list(map(str, command)), log, options
        self.start()

    def start(self):
        with open(self.log, "ab") as log:
            self._log_start = log.tell()
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.child = subprocess.Popen(self.command, start_new_session=True, **streams, **self.options)

    def is_running(self):
        return self.child.poll() is None

    def send_signal(self, number):
        os.killpg(self.child.pid, number)

    def kill(self):
        # The ID of a process that has been reaped may belong to another one by now.
        if self.child.returncode is None:
            os.killpg(self.child.pid, signal.SIGKILL)
            self.child.wait()

    def output(self):
        """Returns the output since the latest start."""
        return self.log.read_bytes()[self._log_start :].decode(errors="replace")


class Processes:
    """Servers and a temporary directory. Both are removed when the `with` block exits, also after SIGTERM."""

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        self._directory = tempfile.TemporaryDirectory(prefix="catstore-test-")
        self.directory, self.servers = Path(self._directory.name), []
        return self

    def __exit__(self, error_type, *_):
        for server in self.servers:
            server.kill()
        if error_type not in (None, KeyboardInterrupt, SystemExit):
            self.print_logs()
        self._directory.cleanup()

    def spawn(self, port, command, **options):
        """Starts a server that listens on `port`."""
        server = Process(command, self.directory / f"{port}.log", **options)
        server.port = port
        self.servers.append(server)
        return server

    def print_logs(self):
        for server in self.servers[-4:]:
            lines = server.output().splitlines()[-10:]
            print(f"last log lines of port {server.port}:", *lines, sep="\n  ", file=sys.stderr)
