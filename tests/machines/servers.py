"""Three servers with tokens and TLS form one cluster, whatever the order of events, and replace lost machines.

Usage (as root): python3 -m tests.machines.servers. ROUNDS sets the number of random starts.
"""

import itertools
import os
import random
import ssl
import threading
import time

from tests.harness import BINARY, Redis, run, wait_until
from tests.harness.network import Site, isolate, status

NAMES = ["alpha", "beta", "gamma"]


class Cluster(Site):
    def __init__(self):
        super().__init__()
        run(BINARY, "token", "tls", "alpha,beta,gamma,delta", "--san", "cats", cwd=self.directory)
        self.env = {
            "CATSTORE_TOKEN_FILE": f"{self.directory}/catstore-token",
            "CATSTORE_CA": f"{self.directory}/catstore-ca.pem",
            "CATSTORE_MASTER": "alpha:3000,beta:3000,gamma:3000",
        }
        self.token = (self.directory / "catstore-token").read_text().strip()
        self.tls = ssl.create_default_context(cafile=self.env["CATSTORE_CA"])

    def start(self, machine):
        files = self.directory / machine.name
        env = {**self.env, "CATSTORE_TLS_CERT": f"{files}.pem", "CATSTORE_TLS_KEY": f"{files}.key"}
        machine.start(BINARY, "server", "--peers", ",".join(NAMES), env=env)

    def redis(self, host, command):
        """Returns the reply. The certificate is checked against the name that all servers share."""
        with Redis(3000, host, timeout=3, tls=self.tls, server_name="cats") as connection:
            connection("AUTH", self.token)
            return connection(*command.split())

    def check(self, size=3):
        """Checks that all names belong to one cluster, with `size` members of which three vote."""
        document = status(self.env)
        members = [worker for worker in document["workers"] if not worker["removal_reason"]]
        assert sorted(worker["host"] for worker in members) == sorted([*NAMES, "delta"][:size]), members
        assert len(document["masters"]) == size and len(document["master_voters"]) == 3, document
        is_healthy = lambda: status(self.env)["groups"][0]["fault_tolerance"].endswith("among 3 voters")
        wait_until("the group tolerates a failure", is_healthy)


def start_together():
    with Cluster() as cluster:
        machines, started = [cluster.add(name) for name in NAMES], time.monotonic()
        for machine in machines:
            cluster.start(machine)
        run(BINARY, "init", env=cluster.env)
        wait_until("a write is acknowledged", lambda: cluster.redis("beta", "SET key value") == b"OK")
        print(f"started together: the first write was acknowledged after {time.monotonic() - started:.1f} s")
        cluster.check()


def start_at_random(pause):
    """Starts the servers, makes their names resolve and kills them in a random order."""
    with Cluster() as cluster:
        machines = [cluster.add(name, publish=False) for name in NAMES]
        events = [(action, machine) for action in ["start", "publish"] for machine in machines]
        for action, machine in random.sample(events, len(events)):
            time.sleep(random.uniform(0, pause))
            cluster.start(machine) if action == "start" else machine.publish()
        for victim in random.choices(machines, k=3):
            time.sleep(random.choice([random.uniform(0, 0.3), random.uniform(1.2, 2)]))
            victim.kill()
            cluster.start(victim)
        for machine in machines:
            machine.wait_ready()
        cluster.check()


def replace_every_machine():
    with Cluster() as cluster:
        machines, acknowledged, stop = [cluster.add(name) for name in NAMES], [], threading.Event()
        for machine in machines:
            cluster.start(machine)
        for machine in machines:
            machine.wait_ready()
        run(BINARY, "init", env=cluster.env)

        def write(host):
            for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
                try:
                    if cluster.redis(host, f"SET {host}-{number} x") == b"OK":
                        acknowledged.append(f"{host}-{number}")
                except OSError:
                    time.sleep(0.05)

        writers = [threading.Thread(target=write, args=[name], daemon=True) for name in NAMES]
        for writer in writers:
            writer.start()
        for old in machines:
            old.disconnect()
            old.kill()
            new = cluster.add(old.name, publish=False)
            cluster.start(new)
            # Until then, the name leads to the address of the lost machine.
            time.sleep(random.uniform(0, 3))
            new.publish()
            new.wait_ready()
        stop.set()
        for writer in writers:
            writer.join()
        cluster.check()
        stored = run(BINARY, "list", "--keys-only", env=cluster.env).split()
        assert acknowledged and set(acknowledged) <= set(stored)
        print(f"replaced every machine: all {len(acknowledged)} acknowledged writes are there")

        fourth = cluster.add("delta")
        cluster.start(fourth)
        fourth.wait_ready()
        cluster.check(size=4)


isolate()
start_together()
replace_every_machine()
rounds = int(os.environ.get("ROUNDS", 10))
for number in range(rounds):
    # In the first round, the servers start more than a minute apart.
    start_at_random(pause=40 if number == 0 else 1)
print(f"{rounds} random starts formed one cluster each")
