"""Counts the jobs that a queue loses while its leader is killed repeatedly. See docs/job-queues.md for results.

Usage: python3 -m tests.clients.job_loss [catstore] [redis-always] [redis-everysec]

Normally called by `make qualify SUITES=job-loss`, which installs the clients. JOBS sets the number of jobs, and VERBOSE=1
prints the errors that the clients saw. The test fails if catstore loses a job. Redis is run only for comparison.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from tests.harness import Cluster, Processes, call, free_port, info, wait_until

JOBS = int(os.environ.get("JOBS", 20_000))
WORKLOAD = Path(__file__).resolve().parents[2] / "target/clients/node/job_loss.js"
# The time between a complete recovery and the next kill, and the timeout for one experiment, in seconds.
KILL_INTERVAL = 3
TIMEOUT = 900


class Catstore(Cluster):
    """Three servers in their default configuration."""

    def start(self):
        self.found(3)
        return ["nodes", *(server.port for server in self.servers)]

    def fail_over(self):
        leader = self.await_leader(self.servers)
        leader.kill()
        self.await_leader(self.servers)
        self.restart(leader)


class Redis(Processes):
    """A primary, a replica and three Sentinels."""

    def __init__(self, appendfsync):
        self.appendfsync = appendfsync

    def start(self):
        primary = self._start_redis(free_port())
        self.nodes = [primary, self._start_redis(free_port(), "--replicaof", "127.0.0.1", primary.port)]
        wait_until("the replica has caught up", self._is_replicated)
        self.sentinels = [self._start_sentinel(free_port(), primary) for _ in range(3)]
        wait_until("the Sentinels agree on the primary", self._primary)
        return ["sentinels", *(sentinel.port for sentinel in self.sentinels)]

    def _start_redis(self, port, *options):
        directory = self.directory / str(port)
        directory.mkdir(exist_ok=True)
        command = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", directory]
        command += ["--appendonly", "yes", "--appendfsync", self.appendfsync, "--repl-diskless-sync-delay", 0]
        return self.spawn(port, [*command, *options])

    def _start_sentinel(self, port, primary):
        config = self.directory / f"{port}.conf"
        config.write_text(
            f"bind 127.0.0.1\nport {port}\n"
            f"sentinel monitor primary 127.0.0.1 {primary.port} 2\n"
            "sentinel down-after-milliseconds primary 5000\n"
            "sentinel failover-timeout primary 10000\n"
        )
        return self.spawn(port, ["redis-server", config, "--sentinel"])

    def _is_replicated(self):
        return any(b"connected" in call(node.port, "ROLE") for node in self.nodes)

    def _primary(self):
        """Returns the node that all Sentinels report as a healthy primary, if there is one."""
        reports = [info(sentinel.port, "sentinel") for sentinel in self.sentinels]
        for node in self.nodes:
            status = f"status=ok,address=127.0.0.1:{node.port},slaves=1,sentinels=3"
            if all(status in report for report in reports):
                return node
        return None

    def fail_over(self):
        old = wait_until("the Sentinels agree on the primary", self._primary)
        new = next(node for node in self.nodes if node is not old)
        old.kill()
        wait_until("the replica is promoted", lambda: self._primary() is new, timeout=180)
        # Without --replicaof, the old primary would accept writes until a Sentinel demotes it.
        self.nodes = [new, self._start_redis(old.port, "--replicaof", "127.0.0.1", new.port)]
        wait_until("the replica has caught up", self._is_replicated)


SYSTEMS = {
    "catstore": Catstore,
    "redis-always": lambda: Redis("always"),
    "redis-everysec": lambda: Redis("everysec"),
}


def run_experiment(system, queue):
    arguments = ["node", WORKLOAD, queue, JOBS, *system.start()]
    workload = subprocess.Popen([str(argument) for argument in arguments], stdout=subprocess.PIPE)
    started, kills = time.monotonic(), 0
    try:
        while time.monotonic() - started < TIMEOUT:
            try:
                output, _ = workload.communicate(timeout=KILL_INTERVAL)
            except subprocess.TimeoutExpired:
                system.fail_over()
                kills += 1
                continue
            if workload.returncode != 0:
                raise RuntimeError(f"the {queue} workload failed")
            return {**json.loads(output), "kills": kills, "seconds": round(time.monotonic() - started)}
        raise TimeoutError(f"the {queue} workload did not finish")
    finally:
        workload.kill()


def main(names):
    columns = ["acknowledged", "kills", "lost", "unrecorded", "repeated", "seconds"]
    print(f"{'system':16}{'queue':8}", *(f"{column:>12}" for column in columns), flush=True)
    failed = False
    for name in names:
        for queue in ["bullmq", "blmove"]:
            with SYSTEMS[name]() as system:
                result = run_experiment(system, queue)
            print(f"{name:16}{queue:8}", *(f"{result[column]:12}" for column in columns), flush=True)
            has_failed = name == "catstore" and (result["lost"] > 0 or result["unrecorded"] > 0)
            if has_failed or os.environ.get("VERBOSE"):
                print(json.dumps(result["errors"], indent=2), flush=True)
            failed |= has_failed
    return "catstore lost acknowledged jobs" if failed else 0


if __name__ == "__main__":
    if not set(sys.argv[1:]) <= SYSTEMS.keys():
        sys.exit(__doc__)
    sys.exit(main(sys.argv[1:] or SYSTEMS))
