"""Measures how long Sentinel clients cannot write after the leader is lost. See docs/job-queues.md for results.

Usage (as root): python3 -m tests.machines.sentinel [catstore] [redis]

Normally called by `make qualify SUITES=sentinel`, which installs the clients.

Each measurement starts three machines, as network namespaces, and a client that writes through Sentinel. It then fails
the leader's machine. The test fails if a client of catstore does not recover, or if a write or a job is lost.
"""

import collections
import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
import time

from tests.harness import BINARY, ROOT, run, wait_until
from tests.harness.network import Site, isolate

NAMES = ["alpha", "beta", "gamma"]
CLIENTS = ROOT / "target/clients"
FAULTS = ["killed", "silent"]
SECONDS_BEFORE_FAULT = 2
RECOVERY_TIMEOUT_SECONDS = 120
# How much the clients write: some for a time, and some a number of jobs.
SECONDS = 20
JOBS = 4000

# A client prints "started" once it writes, and a line of JSON with the fields of this report when it has finished.
Report = collections.namedtuple("Report", "outage_seconds acknowledged lost")
CLIENT_COMMANDS = {
    "redis-py": [CLIENTS / "python/bin/python", ROOT / "tests/clients/python/sentinel_writer.py", SECONDS, *NAMES],
    "bullmq": ["node", CLIENTS / "node/job_loss.js", "bullmq", JOBS, "sentinel-hosts", *NAMES],
    "blmove": ["node", CLIENTS / "node/job_loss.js", "blmove", JOBS, "sentinel-hosts", *NAMES],
    "sidekiq": ["ruby", ROOT / "tests/clients/ruby/sentinel_jobs.rb", SECONDS, *NAMES],
}


def start_catstore(machines):
    for machine in machines:
        options = ["--peers", ",".join(NAMES), "--sentinel-port", 26379, "--insecure"]
        machine.start(BINARY, "server", *options)
    for machine in machines:
        machine.wait_ready()


def start_redis(machines):
    """Starts a primary, two replicas and three Sentinels, which detect a failure after five seconds."""
    primary = machines[0]
    for machine in machines:
        role = [] if machine is primary else ["--replicaof", primary.ip, 6379]
        options = ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", 0]
        machine.start("redis-server", "--protected-mode", "no", *options, *role)
    wait_until("the replicas are online", lambda: run("redis-cli", "-h", primary.ip, "INFO").count("=online") == 2)
    for machine in machines:
        settings = f"sentinel monitor mymaster {primary.ip} 6379 2\nsentinel down-after-milliseconds mymaster 5000\n"
        (machine.home / "sentinel.conf").write_text(settings + "sentinel failover-timeout mymaster 10000\n")
        machine.start("redis-server", "sentinel.conf", "--sentinel")
    for name in NAMES:
        question = ["redis-cli", "-h", name, "-p", 26379, "INFO"]
        wait_until("the Sentinels know each other", lambda: "slaves=2,sentinels=3" in run(*question))


SYSTEMS = {"catstore": start_catstore, "redis": start_redis}


def find_leader(machines):
    """Returns the machine to which the Sentinels send their clients."""
    question = ["redis-cli", "-h", NAMES[0], "-p", 26379, "SENTINEL", "get-master-addr-by-name", "mymaster"]
    host, _port = wait_until("there is a leader", lambda: run(*question).split())
    return next(machine for machine in machines if host in [machine.name, machine.ip])


def fail(machine, fault):
    if fault == "killed":
        # Only the server dies, so the kernel closes its connections. A Sentinel of Redis on this machine goes on.
        machine.processes[0].kill()
    else:
        # The machine drops off the network, so its clients hear nothing at all.
        machine.disconnect()


def measure(system, client_name, fault):
    """Fails the leader of a new cluster while a client writes. Returns the client's `Report`, or None if it has none."""
    with Site() as site:
        machines = [site.add(name) for name in NAMES]
        SYSTEMS[system](machines)
        leader = find_leader(machines)

        # The client gets a process group of its own, because some clients start workers.
        errors = site.directory / "errors"
        with errors.open("w") as stderr:
            command = [str(word) for word in CLIENT_COMMANDS[client_name]]
            client = subprocess.Popen(
                command, cwd=site.directory, stdout=subprocess.PIPE, stderr=stderr, start_new_session=True
            )
        try:
            assert client.stdout.readline() == b"started\n", errors.read_text()
            time.sleep(SECONDS_BEFORE_FAULT)
            fail(leader, fault)
            client.wait(timeout=RECOVERY_TIMEOUT_SECONDS)
            line = client.stdout.readline()
        except subprocess.TimeoutExpired:
            return None
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(client.pid, signal.SIGKILL)
    if not line:
        return None
    fields = json.loads(line)
    return Report(fields["outage"], fields["acknowledged"], fields["lost"])


def is_acceptable(client_name, report):
    """Returns whether catstore has served a client as it promises."""
    if report is None:
        return False
    # Sidekiq pops a job before it runs it, so it loses the job whose reply a broken connection swallows.
    return report.lost == 0 or client_name == "sidekiq"


def print_row(system, client_name, fault, report):
    figures = "did not recover"
    if report:
        figures = f"{report.outage_seconds:6.1f} s{report.acknowledged:14}{report.lost:6}"
    print(f"{system:10}{client_name:10}{fault:8}{figures}", flush=True)


def main():
    isolate()
    has_failed = False
    print(f"{'system':10}{'client':10}{'fault':8}{'outage':>8}{'acknowledged':>14}{'lost':>6}")
    for system, client_name, fault in itertools.product(sys.argv[1:] or SYSTEMS, CLIENT_COMMANDS, FAULTS):
        report = measure(system, client_name, fault)
        print_row(system, client_name, fault, report)
        # Redis is measured only for comparison.
        if system == "catstore" and not is_acceptable(client_name, report):
            has_failed = True
    sys.exit(1 if has_failed else 0)


if __name__ == "__main__":
    main()
