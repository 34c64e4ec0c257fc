#!/usr/bin/env python3
"""Runs a command against a temporary cluster with the given topology.

Usage: CATSTORE_BIN=PATH tests/clients/cluster.py SETUP COMMAND [ARG...]

Setups:
  single     One server
  follower   Three servers; clients connect to a follower
  master     A master and a worker; clients connect to the master
  migrating  Clients use database 1, which is migrated repeatedly from one group to the next

The server's address is passed to the command in REDIS_URL. In the `migrating` setup, MIGRATION_LOG is the path of
a file that gets a new line each time database 1 moves.
"""

import itertools
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

DATABASE_1_SLOT = 16384

_ports = itertools.count(random.randrange(20_000, 30_000))


def wait_until(description, condition, timeout=60):
    """Polls until `condition` returns a truthy value, and returns that value. Ignores connection errors."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except OSError:
            pass
        time.sleep(0.2)
    raise TimeoutError(f"timed out waiting until {description}")


def free_port():
    """Returns an unused port below the ephemeral range, so that outgoing connections cannot take it."""
    for port in _ports:
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
                return port
            except OSError:
                pass


def run(*command):
    """Runs a command that must succeed, and returns its output."""
    result = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=120)
    if result.returncode != 0:
        raise RuntimeError(f"{' '.join(result.args)} failed: {result.stdout}{result.stderr}")
    return result.stdout


def redis_cli(port, *command):
    """Returns the reply to a command as text, which is empty if the server is down."""
    return subprocess.run(["redis-cli", "-p", str(port), *command], capture_output=True, text=True, timeout=30).stdout


class Server:
    """A child process that listens on `port`, and that can be killed and started again."""

    def __init__(self, port, command, log):
        self.port, self.command, self.log = port, [str(argument) for argument in command], log
        self.start()

    def start(self):
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()


class Servers:
    """A set of servers with a temporary directory. Both are cleaned up when the `with` block exits."""

    def __enter__(self):
        self._directory = tempfile.TemporaryDirectory(prefix="catstore-clients-")
        self.directory, self.servers = Path(self._directory.name), []
        return self

    def __exit__(self, error_type, *_):
        for server in self.servers:
            server.kill()
        if error_type not in (None, KeyboardInterrupt, SystemExit):
            self.print_logs()
        self._directory.cleanup()

    def spawn(self, port, command):
        self.servers.append(Server(port, command, self.directory / f"{port}.log"))
        return self.servers[-1]

    def print_logs(self):
        for server in self.servers[-4:]:
            lines = server.log.read_text(errors="replace").splitlines()[-10:]
            print(f"last log lines of port {server.port}:", *lines, sep="\n  ", file=sys.stderr)


class Cluster(Servers):
    """A catstore cluster. `entry` is a node that stays in it."""

    def start(self, replicas):
        """Starts a group of servers, and returns them."""
        ports = [free_port() for _ in range(replicas)]
        peers = ",".join(map(str, ports))
        nodes = [self._launch("server", port, "--peers", peers, "--no-rebalance") for port in ports]
        for node in nodes:
            self._await_ready(node)
        self.entry = nodes[0]
        return nodes

    def await_leader(self, group):
        is_leader = lambda server: "raft_role:leader" in redis_cli(server.port, "INFO", "replication")
        return wait_until("there is a leader", lambda: next(filter(is_leader, group), None))

    def restart(self, server):
        server.start()
        wait_until("the server has caught up", lambda: "PONG" in redis_cli(server.port, "PING"))

    def add(self, role, *options):
        node = self._launch(role, free_port(), *options)
        self._await_ready(node)
        return node

    def _launch(self, role, port, *options):
        options = ["--data", self.directory / str(port), "--cache", "64MiB", *options]
        return self.spawn(port, [os.environ["CATSTORE_BIN"], role, port, *options])

    def _await_ready(self, node):
        line = wait_until("a node is ready", lambda: re.search(rb"^ready \w+ (\d*)", node.log.read_bytes(), re.M))
        node.index = int(line[1] or 0)

    def status(self):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{self.entry.port}/master", timeout=10) as response:
            return json.load(response)

    def run(self, *arguments):
        """Runs a client command of the catstore binary, and returns its output."""
        return run(os.environ["CATSTORE_BIN"], *arguments, "--master", self.entry.port)

    def owner(self, slot):
        ranges = self.status()["slots"]
        return next(entry["group"] for entry in ranges if entry["first"] <= slot <= entry["last"])

    def move_database_1(self):
        """Adds a group and drains the previous one."""
        source = self.owner(DATABASE_1_SLOT)
        target = self.add("server", "--peers", self.entry.port, "--group", f"after-{source}").index
        has_leader = lambda group: group["group"] == target and group["leader"] is not None
        wait_until("the new group has a leader", lambda: any(map(has_leader, self.status()["groups"])))
        self.run("rebalance")
        self.run("drain", "--group", source, "--no-wait")
        wait_until("database 1 has moved", lambda: self.owner(DATABASE_1_SLOT) == target)


def run_while_migrating(cluster, command):
    # Every server is drained in its turn, so the clients connect to a master.
    cluster.entry = cluster.add("master", "--join", cluster.entry.port)
    log = cluster.directory / "migrations"
    log.touch()
    url = f"redis://127.0.0.1:{cluster.entry.port}/1"
    child = subprocess.Popen(command, env={**os.environ, "REDIS_URL": url, "MIGRATION_LOG": str(log)})
    try:
        while child.poll() is None:
            cluster.move_database_1()
            with log.open("a") as file:
                file.write("moved\n")
    finally:
        child.terminate()
    return child.wait()


def main(setup, *command):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with Cluster() as cluster:
        if setup == "master":
            cluster.entry = cluster.add("master")
            cluster.add("worker", "--master", cluster.entry.port)
        else:
            cluster.start(replicas=3 if setup == "follower" else 1)
        if setup == "migrating":
            status = run_while_migrating(cluster, command)
        else:
            node = cluster.entry
            if setup == "follower":
                wait_until("there is a leader", lambda: cluster.status()["groups"][0]["leader"] is not None)
                leader = cluster.status()["groups"][0]["leader"]
                node = next(server for server in cluster.servers if server.index != leader)
            status = subprocess.call(command, env={**os.environ, "REDIS_URL": f"redis://127.0.0.1:{node.port}/0"})
        if status != 0:
            cluster.print_logs()
        return status


if __name__ == "__main__":
    if len(sys.argv) < 3 or sys.argv[1] not in ("single", "master", "follower", "migrating"):
        sys.exit(__doc__)
    sys.exit(main(*sys.argv[1:]))
