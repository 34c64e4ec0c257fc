"""Runs standalone clients with their default options behind HAProxy, while leaders of three servers are killed.

A write may fail when its server dies, but each client must recover while that server is down, and no acknowledged
write may be lost. JuiceFS must find the files of a volume that was imported from Redis.

Normally called by `scripts/test-clients load-balancer`, which installs the clients and sets CATSTORE_BIN.
"""

import contextlib
import os
import shutil

from tests.harness import Cluster, call, free_port, run, wait_until

from .writers import INSTALLED, Writer, finish_stage, kill

LIBRARIES = "redis-py", "ioredis", "valkey-glide", "streaq"
JUICEFS = INSTALLED / "failover/bin/juicefs"
HAPROXY_CONFIG = """\
listen catstore
    bind 127.0.0.1:{port}
    mode tcp
    timeout connect 1s
    timeout client 24h
    timeout server 24h
    option redispatch 1
    option httpchk GET /readyz
    default-server check on-marked-down shutdown-sessions
"""


def start_haproxy(cluster, servers):
    port = free_port()
    config = cluster.directory / "haproxy.cfg"
    backends = [f"    server s{server.port} 127.0.0.1:{server.port}\n" for server in servers]
    config.write_text(HAPROXY_CONFIG.format(port=port) + "".join(backends))
    cluster.spawn(port, [shutil.which("haproxy") or "/usr/sbin/haproxy", "-n", 200, "-f", config])
    wait_until("HAProxy is ready", lambda: call(port, "PING"))
    return port


class Volume:
    """A JuiceFS volume with its metadata in database 1. `juicefs sync` reaches it without FUSE."""

    def __init__(self, directory, port):
        self.directory = directory
        self.files = {}
        bucket = f"{directory}/objects/"
        run(JUICEFS, "--no-agent", "format", "--bucket", bucket, f"redis://127.0.0.1:{port}/1", "volume")

    def _sync(self, port, source, target):
        run("env", f"volume=redis://127.0.0.1:{port}/1", JUICEFS, "--no-agent", "sync", source, target)

    def add_files(self, port):
        source = self.directory / "originals"
        source.mkdir(exist_ok=True)
        for size in range(0, 200_000, 10_000):
            path = source / str(len(self.files))
            self.files[path.name] = os.urandom(size)
            path.write_bytes(self.files[path.name])
        self._sync(port, f"{source}/", "jfs://volume/files/")

    def check(self, port):
        copy = self.directory / "copy"
        self._sync(port, "jfs://volume/files/", f"{copy}/")
        assert {path.name: path.read_bytes() for path in copy.iterdir()} == self.files
        shutil.rmtree(copy)
        print(f"ok      JuiceFS reads {len(self.files)} files")


def import_volume(cluster):
    port = free_port()
    options = ["--bind", "127.0.0.1", "--port", port, "--dir", cluster.directory, "--repl-diskless-sync-delay", 0]
    redis = cluster.spawn(port, ["redis-server", *options])
    wait_until("Redis is ready", lambda: call(port, "PING"))
    volume = Volume(cluster.directory, port)
    volume.add_files(port)
    cluster.run("import", f"redis://127.0.0.1:{port}")
    redis.kill()
    return volume


def kill_and_restart(cluster, writers, server, stage):
    kill(server, writers)
    finish_stage(writers, stage)
    cluster.restart(server)


def main():
    with Cluster() as cluster, contextlib.ExitStack() as stack:
        servers = cluster.found(3, "--no-rebalance")
        volume = import_volume(cluster)
        port = start_haproxy(cluster, servers)
        volume.check(port)

        writers = [stack.enter_context(Writer(name, "standalone", [port], cluster.directory)) for name in LIBRARIES]
        finish_stage(writers, "three servers")
        killed = set()
        for _ in range(3):
            leader = cluster.await_leader(servers)
            kill_and_restart(cluster, writers, leader, "the leader was killed")
            killed.add(leader)
        # HAProxy chooses the server of each client, so every server must die for every client to lose its own.
        for server in set(servers) - killed:
            kill_and_restart(cluster, writers, server, "another server was killed")
        for writer in writers:
            writer.stop_and_verify(port)

        volume.add_files(port)
        volume.check(port)


if __name__ == "__main__":
    main()
