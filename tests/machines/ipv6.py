"""Three servers with TLS form a cluster on a network without IPv4, and fail over under Sentinel and cluster clients.

Usage (as root), with a Python that has redis-py: python -m tests.machines.ipv6
"""

import contextlib
import functools
import itertools

from redis import RedisCluster, RedisError, Sentinel
from redis.cluster import ClusterNode
from redis.exceptions import RedisClusterException

from tests.harness import BINARY, run, wait_until
from tests.harness.network import Site, isolate, status

SENTINEL_PORT, CLUSTER_PORT = 26379, 7000


def start_servers(site, machines, hosts):
    """Starts servers that know each other as `hosts`. Returns the variables for commands, and a client's options."""
    run(BINARY, "token", "tls", ",".join(hosts), cwd=site.directory)
    peers = ",".join(f"[{host}]" if ":" in host else host for host in hosts)
    env = {
        "CATSTORE_TOKEN_FILE": f"{site.directory}/catstore-token",
        "CATSTORE_CA": f"{site.directory}/catstore-ca.pem",
    }
    for machine, host in zip(machines, hosts):
        files = site.directory / host
        identity = {"CATSTORE_TLS_CERT": f"{files}.pem", "CATSTORE_TLS_KEY": f"{files}.key"}
        ports = ["--sentinel-port", SENTINEL_PORT, "--cluster-port", CLUSTER_PORT]
        machine.start(BINARY, "server", "--peers", peers, *ports, env={**env, **identity})
    for machine in machines:
        machine.wait_ready()
    env["CATSTORE_MASTER"] = peers
    run(BINARY, "init", env=env)
    token = (site.directory / "catstore-token").read_text().strip()
    return env, {"password": token, "ssl": True, "ssl_ca_certs": env["CATSTORE_CA"], "socket_timeout": 2}


def fail_over(by_name):
    with Site() as site:
        machines = [site.add(name) for name in ["alpha", "beta", "gamma"]]
        hosts = [machine.name if by_name else machine.ip for machine in machines]
        env, options = start_servers(site, machines, hosts)
        wait_until("three servers vote", lambda: "3 voters" in status(env)["groups"][0]["fault_tolerance"])

        sentinel = Sentinel([(host, SENTINEL_PORT) for host in hosts], sentinel_kwargs=options, **options)
        clients = {
            "sentinel": sentinel.master_for("mymaster"),
            "cluster": RedisCluster(startup_nodes=[ClusterNode(host, CLUSTER_PORT) for host in hosts], **options),
        }
        numbers, acknowledged = itertools.count(), []

        def write(name):
            key = f"{name}-{next(numbers)}"
            with contextlib.suppress(RedisError, RedisClusterException):
                clients[name].set(key, key)
                acknowledged.append(key)
                return True

        def write_with_both():
            for name, _ in itertools.product(clients, range(50)):
                wait_until(f"the {name} client writes", functools.partial(write, name))

        write_with_both()
        leader = sentinel.discover_master("mymaster")[0]
        lost = next(machine for machine in machines if leader in [machine.name, machine.ip])
        lost.disconnect()
        lost.kill()
        write_with_both()
        assert sentinel.discover_master("mymaster")[0] != leader
        for client, key in itertools.product(clients.values(), acknowledged):
            assert client.get(key) == key.encode(), key
        print(f"{', '.join(hosts)}: both clients read all {len(acknowledged)} writes after the loss of {leader}")


isolate(only_ipv6=True)
fail_over(by_name=True)
fail_over(by_name=False)
