"""Machines in network namespaces, connected by a bridge. The test itself runs on the bridge. Needs root."""

import contextlib
import ctypes
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

from .cluster import BINARY
from .processes import Process, run, wait_until


def isolate(only_ipv6=False):
    """Runs this program again as PID 1 of new namespaces, so that everything it starts is removed when it exits."""
    if os.getpid() != 1:
        unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "--net"]
        os.execvp("unshare", [*unshare, sys.executable, *sys.orig_argv[1:]])
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    run("mount", "-t", "tmpfs", "none", "/run")
    Path("/run/hosts").write_text("127.0.0.1 localhost\n")
    Path("/run/resolv.conf").write_text("nameserver 127.0.0.1\n")
    for name in ["hosts", "resolv.conf"]:
        run("mount", "--bind", f"/run/{name}", f"/etc/{name}")
    run("ip", "link", "set", "lo", "up")
    # A bridge without an address borrows that of a port. Removing that machine would cut the others off from the test.
    run("ip", "link", "add", "switch", "address", "02:00:00:00:00:01", "up", "type", "bridge")
    Machine.only_ipv6 = only_ipv6
    run("ip", "-batch", "-", input=_add_address("fd00:9::1" if only_ipv6 else "10.9.0.1", "switch"))


def _add_address(ip, device):
    # With duplicate address detection, an address of IPv6 would be unusable for a second.
    return f"address add {ip}/64 dev {device} nodad" if ":" in ip else f"address add {ip}/16 dev {device}"


def _set_namespace(file):
    # Python has `os.setns` only since 3.12.
    if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot enter a network namespace")


class Machine:
    """A network namespace with an IP address of its own, a home directory and processes."""

    count = 1
    only_ipv6 = False

    def __init__(self, name, home):
        Machine.count += 1
        self.name, self.home, self.processes = name, home, []
        self.namespace, self.ip = f"m{Machine.count}", f"10.9.{Machine.count // 250}.{Machine.count % 250 + 1}"
        if Machine.only_ipv6:
            self.ip = f"fd00:9::{Machine.count}"
        self.log = home / "log"
        home.mkdir()
        run("ip", "netns", "add", self.namespace)
        link = ["link", "add", self.namespace, "master", "switch", "up", "type", "veth"]
        run("ip", *link, "peer", "name", "eth0", "netns", self.namespace)
        setup = f"{_add_address(self.ip, 'eth0')}\nlink set eth0 up\nlink set lo up"
        run("ip", "-n", self.namespace, "-batch", "-", input=setup)

    def publish(self):
        """Makes the name of this machine resolve to its address."""
        with open("/etc/hosts", "r+") as hosts:
            others = [line for line in hosts if line.split()[1:] != [self.name]]
            hosts.seek(0)
            # Padding instead of truncating keeps the file complete for concurrent readers.
            hosts.write("".join([*others, f"{self.ip:15} {self.name}\n"]))

    def start(self, *command, env=None):
        """Starts a command on this machine, and returns its `Popen`."""
        self.processes.append(Process(self.enter(*command), self.log, cwd=self.home, env=self.environment(env)).child)
        return self.processes[-1]

    def enter(self, *command):
        """Returns the command line that runs `command` on this machine."""
        return ["ip", "netns", "exec", self.namespace, *command]

    def environment(self, extra=None):
        return {"PATH": os.environ["PATH"], "HOME": str(self.home), **(extra or {})}

    @contextlib.contextmanager
    def network(self):
        """Makes the sockets that this thread creates belong to this machine."""
        with open("/proc/thread-self/ns/net") as own, open(f"/run/netns/{self.namespace}") as other:
            _set_namespace(other)
            try:
                yield
            finally:
                _set_namespace(own)

    def wait_ready(self):
        wait_until(f"{self.name} is ready", lambda: "ready server" in self.log.read_text())

    def check_log(self):
        """Fails with the message of a panic, which the end of the log may no longer show."""
        log = self.log.read_text(errors="replace") if self.log.exists() else ""
        position = log.find("panicked at")
        assert position < 0, f"{self.name} has panicked:\n{log[max(position - 2000, 0):position + 4000]}"

    def kill(self):
        """Kills all processes, and starts a new log."""
        while self.processes:
            process = self.processes.pop()
            process.kill()
            process.wait()
        if self.log.exists():
            self.log.rename(self.home / "previous-log")

    def disconnect(self):
        """Drops all packets, as a machine that has lost power does."""
        run("ip", "link", "set", self.namespace, "nomaster")

    def connect(self):
        run("ip", "link", "set", self.namespace, "master", "switch")


class Site(contextlib.AbstractContextManager):
    """A directory and machines. A `with` block removes the directory, and prints the machines' logs if it fails."""

    def __init__(self):
        self.directory, self.machines = Path(tempfile.mkdtemp(prefix="catstore-machines-")), []
        Path("/etc/hosts").write_text("127.0.0.1 localhost\n")

    def add(self, name, publish=True):
        self.machines.append(Machine(name, self.directory / f"home-{len(self.machines)}"))
        if publish:
            self.machines[-1].publish()
        return self.machines[-1]

    def __exit__(self, error_type, *_):
        for machine in self.machines:
            if error_type and machine.log.exists():
                print(f"--- {machine.name}", *machine.log.read_text().splitlines()[-25:], sep="\n", file=sys.stderr)
            machine.kill()
        shutil.rmtree(self.directory)


def status(env):
    return json.loads(run(BINARY, "status", "--json", env=env))
