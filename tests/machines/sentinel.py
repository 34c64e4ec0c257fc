"""Measures how long Sentinel clients cannot write after the leader is lost. See docs/job-queues.md for results.

Usage (as root): python3 -m tests.machines.sentinel [catstore] [redis]

Normally called by `make qualify SUITES=sentinel`, which installs the clients. The test fails if a client of catstore does not
recover, or if a write or a job is lost. Sidekiq is exempt from the latter, because it pops a job before it runs it.
"""

import json
import subprocess
import sys
import time

from tests.harness import BINARY, ROOT, run, wait_until
from tests.harness.network import Site, isolate

NAMES = ["alpha", "beta", "gamma"]
CLIENTS = ROOT / "target/clients"
SECONDS = 20
WORKLOADS = {
    "redis-py": [CLIENTS / "python/bin/python", ROOT / "tests/clients/python/sentinel_writer.py", SECONDS, *NAMES],
    "bullmq": ["node", CLIENTS / "node/job_loss.js", "bullmq", 4000, "sentinel-hosts", *NAMES],
    "blmove": ["node", CLIENTS / "node/job_loss.js", "blmove", 4000, "sentinel-hosts", *NAMES],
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
    is_ready = lambda name: "slaves=2,sentinels=3" in run("redis-cli", "-h", name, "-p", 26379, "INFO")
    wait_until("the Sentinels know each other", lambda: all(map(is_ready, NAMES)))


def run_experiment(start, workload, fault):
    with Site() as site:
        machines = [site.add(name) for name in NAMES]
        start(machines)
        ask = ["redis-cli", "-h", "alpha", "-p", 26379, "SENTINEL", "get-master-addr-by-name", "mymaster"]
        host = wait_until("there is a leader", lambda: run(*ask).split())[0]
        [leader] = [machine for machine in machines if host in [machine.name, machine.ip]]
        with open(site.directory / "errors", "w+") as errors:
            options = {"cwd": site.directory, "stdout": subprocess.PIPE, "stderr": errors, "start_new_session": True}
            client = subprocess.Popen(map(str, workload), **options)
            try:
                assert client.stdout.readline() == b"started\n", open(errors.name).read()
                time.sleep(2)
                leader.disconnect() if fault == "silent" else leader.processes[0].kill()
                client.wait(timeout=120)
                return json.loads(client.stdout.readline() or "null")
            except subprocess.TimeoutExpired:
                return None
            finally:
                subprocess.run(["kill", "-KILL", "--", f"-{client.pid}"], capture_output=True)


isolate()
failed = False
print(f"{'system':10}{'client':10}{'fault':8}{'outage':>8}{'acknowledged':>14}{'lost':>6}")
for system in sys.argv[1:] or ["catstore", "redis"]:
    for name, workload in WORKLOADS.items():
        for fault in ["killed", "silent"]:
            result = run_experiment({"catstore": start_catstore, "redis": start_redis}[system], workload, fault)
            figures = result and f"{result['outage']:6.1f} s{result['acknowledged']:14}{result['lost']:6}"
            print(f"{system:10}{name:10}{fault:8}{figures or 'did not recover'}", flush=True)
            failed |= system == "catstore" and (not result or result["lost"] > 0 and name != "sidekiq")
sys.exit(failed)
