"""Runs a command against a temporary cluster.

Usage: python3 -m tests.harness SETUP COMMAND [ARG...]

Setups:
  single     One server
  follower   Three servers; clients connect to a follower
  master     A master and a worker; clients connect to the master
  migrating  Clients use database 1, which is migrated repeatedly from one group to the next

The command gets the address in CATSTORE_ADDRESS, as 127.0.0.1:PORT, and in REDIS_URL. In the `migrating` setup,
MIGRATION_LOG is the path of a file that gets a new line each time database 1 moves.

If REDIS_TESTS_ADDRESS is set, the command gets that HOST:PORT instead, for example to run a suite against Redis itself.
The suites delete all of its keys.
"""

import os
import subprocess
import sys

from . import Cluster, wait_until

DATABASE_1_SLOT = 16384
SMALL_CACHE = "--cache", "64MiB"


def environment(address, database=0):
    return {**os.environ, "CATSTORE_ADDRESS": address, "REDIS_URL": f"redis://{address}/{database}"}


def move_database_1(cluster):
    """Adds a group and drains the previous one."""
    source = cluster.owner(DATABASE_1_SLOT)
    target = cluster.add("server", "--peers", cluster.port, "--group", f"after-{source}", *SMALL_CACHE).index
    has_leader = lambda group: group["group"] == target and group["leader"] is not None
    wait_until("the new group has a leader", lambda: any(map(has_leader, cluster.status()["groups"])))
    cluster.run("rebalance")
    cluster.run("drain", "--group", source, "--no-wait")
    wait_until("database 1 has moved", lambda: cluster.owner(DATABASE_1_SLOT) == target)


def run_while_migrating(cluster, command):
    cluster.found(1, *SMALL_CACHE)
    cluster.run("settings", "--rebalance", "off")
    # Every server is drained in its turn, so the clients connect to a master.
    cluster.entry = cluster.add("master", "--join", cluster.port)
    log = cluster.directory / "migrations"
    log.touch()
    child = subprocess.Popen(command, env={**environment(f"127.0.0.1:{cluster.port}", 1), "MIGRATION_LOG": str(log)})
    try:
        while child.poll() is None:
            move_database_1(cluster)
            with log.open("a") as file:
                file.write("moved\n")
    finally:
        child.terminate()
    return child.wait()


def start(cluster, setup):
    """Returns the node that clients connect to."""
    if setup == "single":
        return cluster.add("server", "--files", cluster.directory)
    if setup == "master":
        master = cluster.add("master")
        cluster.add("worker", "--master", master.port)
        return master
    servers = cluster.found(3, *SMALL_CACHE)
    leader = cluster.await_leader(servers)
    return next(server for server in servers if server is not leader)


def main(setup, *command):
    if address := os.environ.get("REDIS_TESTS_ADDRESS"):
        return subprocess.call(command, env=environment(address))
    with Cluster() as cluster:
        if setup == "migrating":
            status = run_while_migrating(cluster, command)
        else:
            status = subprocess.call(command, env=environment(f"127.0.0.1:{start(cluster, setup).port}"))
        if status != 0:
            cluster.print_logs()
        return status


if len(sys.argv) < 3 or sys.argv[1] not in ("single", "master", "follower", "migrating"):
    sys.exit(__doc__)
sys.exit(main(*sys.argv[1:]))
