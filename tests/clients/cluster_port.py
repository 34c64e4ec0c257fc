"""Runs cluster clients on --cluster-port through elections, growth and the drain of the first group.

The clients are given only the servers of the first group. A write may fail only after a server was killed, and never
because of redirects. Once the topology is stable, the redirects must stop.

Normally called by `scripts/test-clients cluster-port`, which installs the clients and sets CATSTORE_BIN.
"""

import contextlib
import re

from tests.harness import Cluster, call, free_port, info, run, wait_until

from .writers import Writer, await_progress, finish_stage, kill

LIBRARIES = "redis-py", "ioredis", "node-redis", "valkey-glide"
# What the libraries report when they give up on redirects.
REDIRECT_LOOP = re.compile(r"moved|TTL exhausted", re.I)


class ClusterWithPorts(Cluster):
    def launch(self, role, port, *options, env=None):
        cluster_port = free_port()
        server = super().launch(role, port, *options, "--cluster-port", cluster_port, env=env)
        server.cluster_port = cluster_port
        return server

    def redirects(self):
        """Returns the number of MOVED replies that the running servers have sent."""
        text = "".join(info(server.port, "errorstats") for server in self.servers)
        return sum(map(int, re.findall(r"errorstat_MOVED:count=(\d+)", text)))


def check_stage(cluster, writers, stage, may_fail=False):
    def redirects_have_stopped():
        before = cluster.redirects()
        await_progress(writers)
        return cluster.redirects() == before

    assert any(redirects_have_stopped() for _ in range(10)), "the redirects do not stop"
    for error in finish_stage(writers, stage):
        assert may_fail and not REDIRECT_LOOP.search(error), error


def fail_over(cluster, writers, group):
    leader = cluster.await_leader(group)
    kill(leader, writers)
    check_stage(cluster, writers, "a leader was killed", may_fail=True)
    cluster.restart(leader)


def check_slots(server, masters):
    report = run("redis-cli", "--cluster", "check", f"127.0.0.1:{server.cluster_port}")
    for expected in f"keys in {masters} masters", "All nodes agree", "All 16384 slots covered":
        assert expected in report, report
    print("ok      redis-cli --cluster check")


def check_benchmark(server):
    options = ["--cluster", "-p", server.cluster_port, "-c", 4, "-n", 400, "-t", "set,get,incr,mset", "-q"]
    report = run("redis-benchmark", *options)
    assert "Cluster has 2 master nodes" in report and report.count("requests per second") == 4, report
    print("ok      redis-benchmark --cluster")


def main():
    with ClusterWithPorts() as cluster, contextlib.ExitStack() as stack:
        first = cluster.found(3)
        cluster.run("settings", "--rebalance", "off")
        for server in first:
            wait_until("the server is healthy", lambda: call(server.cluster_port, "PING"))
        ports = [server.cluster_port for server in first]
        writers = [stack.enter_context(Writer(name, ports, cluster.directory)) for name in LIBRARIES]
        check_stage(cluster, writers, "one group")
        check_slots(first[0], masters=1)
        fail_over(cluster, writers, first)

        peers = ",".join(str(server.port) for server in first)
        second = [cluster.add("server", "--peers", peers, "--group", "second") for _ in range(3)]
        voters = lambda: [len(group["voters"]) for group in cluster.status()["groups"]]
        wait_until("each group has three voters", lambda: voters() == [3, 3])
        before = cluster.redirects()
        cluster.run("rebalance")
        wait_until("clients are redirected to the new group", lambda: cluster.redirects() > before)
        check_stage(cluster, writers, "a group was added")
        check_slots(second[-1], masters=2)
        check_benchmark(first[0])
        fail_over(cluster, writers, second)
        fail_over(cluster, writers, first)

        cluster.entry = second[0]
        cluster.run("drain", "--group", 0)
        wait_until("the first servers have exited", lambda: not any(server.is_running() for server in first))
        check_stage(cluster, writers, "the first group was drained")
        check_slots(second[0], masters=1)
        # node-redis remembers only masters and the addresses that it was given, so it would have nobody left to ask.
        writers.pop(LIBRARIES.index("node-redis")).stop_and_verify(cluster.entry.port)
        fail_over(cluster, writers, second)
        for writer in writers:
            writer.stop_and_verify(cluster.entry.port)


if __name__ == "__main__":
    main()
