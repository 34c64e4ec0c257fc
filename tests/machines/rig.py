"""What the fleet test runs on: servers with volumes of their own, a name server, an archiver, and checked workloads."""

import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import random
import re
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import threading
import time
from datetime import datetime
from pathlib import Path

from tests.harness import ROOT, Redis, ReplyError, run, wait_until

DOMAIN = "fleet.test"
BRIDGE = "10.9.0.1"
# These sets are in different quarters of the slots, so that every group stores some of them.
KEYS = [(0, "a"), (0, "b"), (0, "c"), (0, "d"), (1, "a")]
# The root of the cgroups that limit CPU time, in version 1 or 2.
CGROUPS = next(path for path in map(Path, ["/sys/fs/cgroup/cpu", "/sys/fs/cgroup"]) if path.is_dir())


class NameServer:
    """Resolves `names`. While `is_down` is set, it answers only the test itself."""

    def __init__(self):
        self.names, self.is_down = {}, False
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind((BRIDGE, 53))
        Path("/etc/resolv.conf").write_text(f"nameserver {BRIDGE}\n")
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self):
        while True:
            query, sender = self.socket.recvfrom(512)
            at, labels = 12, []
            while query[at]:
                labels.append(query[at + 1 : at + 1 + query[at]].decode())
                at += 1 + query[at]
            ip = self.names.get(".".join(labels))
            record = b""
            if ip and query[at + 2] == 1:
                record = b"\xc0\x0c" + struct.pack(">HHIH", 1, 1, 30, 4) + socket.inet_aton(ip)
            header = query[:2] + struct.pack(">5H", 0x8580 if ip else 0x8583, 1, bool(record), 0, 0)
            if not self.is_down or sender[0] == BRIDGE:
                self.socket.sendto(header + query[12 : at + 5] + record, sender)


class Rig:
    """The binary, its credentials and the network."""

    def __init__(self, site, binary):
        self.site, self.binary, self.dns = site, binary, NameServer()
        self.numbers = itertools.count()
        self.servers = []
        files = site.directory
        run(binary, "token", "tls", DOMAIN, "--san", f"*.{DOMAIN}", cwd=files)
        run("cc", "-shared", "-fPIC", "-o", files / "slow.so", ROOT / "tests/common/faults/slow_fsync.c")
        self.token = (files / "catstore-token").read_text().split()[-1]
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.load_verify_locations(files / "catstore-ca.pem")
        self.tls.check_hostname = False
        self.env = {
            "CATSTORE_TOKEN_FILE": files / "catstore-token",
            "CATSTORE_CA": files / "catstore-ca.pem",
            "CATSTORE_TLS_CERT": files / f"{DOMAIN}.pem",
            "CATSTORE_TLS_KEY": files / f"{DOMAIN}.key",
            "LD_PRELOAD": files / "slow.so",
            "SLOW_FSYNC_FLAG": "slow",
        }

    def client_env(self, servers):
        addresses = ",".join(f"{server.host}:3000" for server in servers if server.is_running())
        return {**self.env, "CATSTORE_MASTER": addresses}

    def run(self, servers, *words):
        """Runs a client command, and returns its exit status and its output."""
        env = self.client_env(servers)
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": 120}
        result = subprocess.run([self.binary, *map(str, words)], env=env, **options)
        return result.returncode, result.stdout + result.stderr

    def must(self, servers, *words):
        code, output = self.run(servers, *words)
        if code != 0:
            raise OSError(f"catstore {' '.join(map(str, words))}: status {code}: {output}")
        return output


class Host:
    """Something that runs on a `machine` of its own."""

    def route(self, action, others):
        """Adds or deletes rules that drop all packets to `others`."""
        for other in others:
            run("ip", "-n", self.machine.namespace, "route", action, "blackhole", other.machine.ip)


class Server(Host):
    """A machine with a volume, on which `catstore server` can run."""

    def __init__(self, rig, group="default"):
        self.rig, self.group, self.options, self.process = rig, group, [], None
        self.name = f"s{next(rig.numbers)}"
        self.machine = rig.site.add(self.name, publish=False)
        self.volume = self.machine.home / "volume"
        self.volume.mkdir()
        run("mount", "-t", "tmpfs", "-o", "size=300m", "none", self.volume)
        rig.dns.names[self.host] = self.machine.ip
        rig.servers.append(self)

    def __repr__(self):
        return self.name

    @property
    def host(self):
        return f"{self.name}.{DOMAIN}"

    def start(self, peers):
        self.log_start = self.machine.log.stat().st_size if self.machine.log.exists() else 0
        names = ["--advertise", self.host, "--peers", ",".join(peer.host for peer in peers), "--group", self.group]
        options = ["--data", self.volume, "--cache", "16MiB", "--sentinel-port", 26379, *self.options]
        self.process = self.machine.start(self.rig.binary, "server", *names, *options, env=self.rig.env)

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def stop(self, how=signal.SIGKILL):
        if self.is_running():
            self.process.send_signal(how)
            self.process.wait(60)

    def log(self):
        """Returns the output of the latest start."""
        return self.machine.log.read_bytes()[self.log_start :].decode()

    def snapshot(self):
        """Copies the volume as it is at one moment."""
        copy = self.machine.home / "snapshot"
        shutil.rmtree(copy, ignore_errors=True)
        if self.is_running():
            self.process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        run("cp", "-a", self.volume, copy)
        if self.is_running():
            self.process.send_signal(signal.SIGCONT)
        return copy

    def restore(self, snapshot):
        """Kills the server, and replaces the contents of its volume. `None` leaves it empty."""
        self.stop()
        run("find", self.volume, "-mindepth", "1", "-delete")
        if snapshot:
            run("cp", "-a", f"{snapshot}/.", self.volume)

    def fill(self, name, leaving):
        """Creates a file on the volume, so that `leaving` bytes remain free."""
        run("fallocate", "-l", shutil.disk_usage(self.volume).free - leaving, self.volume / name)

    @contextlib.contextmanager
    def slow_disk(self, milliseconds):
        """Delays every sync."""
        flag = self.machine.home / "slow"
        flag.write_text(str(milliseconds))
        yield
        flag.unlink()

    @contextlib.contextmanager
    def cpu_quota(self, percent):
        """Limits the process to a share of one CPU."""
        cgroup = CGROUPS / f"{self.rig.site.directory.name}-{self.name}"
        is_v2 = (CGROUPS / "cgroup.subtree_control").exists()
        if is_v2:
            (CGROUPS / "cgroup.subtree_control").write_text("+cpu")
        cgroup.mkdir()
        try:
            (cgroup / ("cpu.max" if is_v2 else "cpu.cfs_quota_us")).write_text(str(1000 * percent))
            (cgroup / "cgroup.procs").write_text(str(self.process.pid))
            yield
        finally:
            for process in (cgroup / "cgroup.procs").read_text().split():
                (CGROUPS / "cgroup.procs").write_text(process)
            cgroup.rmdir()

    @contextlib.contextmanager
    def paused(self):
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)

    def get(self, path):
        connection = http.client.HTTPSConnection(self.machine.ip, 3000, timeout=10, context=self.rig.tls)
        try:
            connection.request("GET", path, headers={"Authorization": f"Bearer {self.rig.token}"})
            response = connection.getresponse()
            return response.status, response.read()
        except (OSError, http.client.HTTPException):
            return 0, b""
        finally:
            connection.close()

    def is_ready(self):
        return self.get("/readyz")[0] == 200

    def report(self):
        status, body = self.get("/worker")
        return json.loads(body) if status == 200 else {}

    def remove(self):
        self.stop()
        self.machine.check_log()
        if self.rig.dns.names.get(self.host) == self.machine.ip:
            del self.rig.dns.names[self.host]
        run("umount", "-l", self.volume)
        run("ip", "netns", "delete", self.machine.namespace)
        shutil.rmtree(self.machine.home)
        self.rig.servers.remove(self)


class Archiver(Host):
    """A continuous backup on a machine of its own. Like a service manager, it restarts the process when that fails."""

    def __init__(self, rig, servers):
        self.rig, self.servers, self.process = rig, servers, None
        self.machine = rig.site.add("archiver", publish=False)
        self.repository = self.machine.home / "repository"

    def keep_running(self, *options):
        if self.process is None or self.process.poll() is not None:
            env = self.rig.client_env(self.servers())
            command = [self.rig.binary, "backup", "--follow", self.repository, *options]
            self.process = self.machine.start(*command, env=env)

    def take_base(self):
        """Restarts the process, and waits until it has copied a group."""
        self.process.kill()
        self.process.wait()
        start = self.machine.log.stat().st_size
        self.keep_running("--new-base")
        wait_until("the archiver has a new base", lambda: b"a chain starts" in self.machine.log.read_bytes()[start:])

    def start_over(self):
        """Starts a new repository, which a new cluster needs. A copy remembers the repository of its original, and asks."""
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.repository)
        self.keep_running("--yes")

    def branch(self):
        """Returns the ID of the newest branch, which a restore asks for after a promotion or a rollback."""
        return re.findall(r", branch (\w+)", self.rig.must([], "restore", "list", self.repository))[-1]

    def restorable_until(self):
        """Returns the last moment that can be restored, in seconds since 1970."""
        self.keep_running()
        moments = re.findall(r"(?m)\d{4}-\S+Z$", self.rig.must([], "restore", "list", self.repository))
        return datetime.fromisoformat(moments[-1].replace("Z", "+00:00")).timestamp() if moments else 0


class Connection(Redis):
    """An admin's connection to `server`."""

    def __init__(self, server, port=3000, timeout=3):
        super().__init__(port, server.machine.ip, timeout, server.rig.tls)
        self.database = 0
        self("AUTH", server.rig.token)

    def on_key(self, command, key, *arguments):
        """Runs a command on one of `KEYS`, each of which is a database and a name."""
        database, name = key
        if database != self.database:
            self("SELECT", database)
            self.database = database
        return self(command, name, *arguments)


def stored(server):
    """Returns the numbers that `server` serves."""

    def read():
        connection = Connection(server)
        return [{int(number) for key in KEYS for number in connection.on_key("SMEMBERS", key)}]

    return wait_until(f"{server} serves reads", read)[0]


class Workload:
    """Adds numbers to sets through any of `servers()`, ready or not, and reads each one back through another."""

    def __init__(self, servers):
        self.servers, self.numbers = servers, itertools.count()
        self.acknowledged, self.missing = set(), set()
        # Held during each write and its read.
        self.pause = threading.Lock()
        threading.Thread(target=self.run, daemon=True).start()

    def write(self, connection):
        number = next(self.numbers)
        connection.on_key("SADD", KEYS[number % len(KEYS)], number)
        self.acknowledged.add(number)
        return number

    def run(self):
        connections = {}
        while True:
            time.sleep(0.05)
            writer, reader = random.choices(self.servers(), k=2)
            with self.pause:
                try:
                    for server in {writer, reader} - connections.keys():
                        connections[server] = Connection(server, timeout=1)
                    number = self.write(connections[writer])
                    if not connections[reader].on_key("SISMEMBER", KEYS[number % len(KEYS)], number):
                        self.missing.add(number)
                except OSError:
                    connections.clear()


class Probes(contextlib.AbstractContextManager):
    """Clients of each of `servers` that count, publish and subscribe while the `with` block runs.

    An error must be honest. A subscriber must receive every acknowledged message in order, until it is disconnected.
    """

    def __init__(self, servers):
        self.errors, self.disconnected, self.failing_since = [], [], {}
        self.is_done = threading.Event()
        self.acknowledged = {server.name: [] for server in servers}
        self.received = {server: {other.name: [] for other in servers} for server in servers}
        self.subscribers = {server: Connection(server, timeout=None) for server in servers}
        for subscriber in self.subscribers.values():
            subscriber("SUBSCRIBE", "probes")
        self.threads = concurrent.futures.ThreadPoolExecutor(2 * len(servers))
        self.senders = [self.threads.submit(self.send, server, Connection(server, timeout=60)) for server in servers]
        for server in servers:
            self.threads.submit(self.receive, server)

    def send(self, server, connection):
        key, lowest, highest = f"probe-{random.random()}", 0, 0
        while not self.is_done.wait(0.02):
            try:
                highest += 1
                try:
                    count = connection("INCR", key)
                except ReplyError as error:
                    highest -= "outcome unknown" not in str(error)
                    raise
                assert lowest < count <= highest, f"INCR gave {count} after {lowest}, of at most {highest}"
                lowest = count
                assert lowest <= int(connection("GET", key)) <= highest
                connection("PUBLISH", "probes", f"{server}:{count}")
                self.acknowledged[server.name].append(count)
                self.failing_since.pop(server, None)
            except OSError as error:
                self.errors.append(f"{server}: {error!r}")
                self.failing_since.setdefault(server, time.monotonic())
                with contextlib.suppress(OSError):
                    connection = Connection(server, timeout=60)

    def receive(self, server):
        with contextlib.suppress(OSError):
            while True:
                publisher, count = self.subscribers[server].read()[2].decode().split(":")
                self.received[server][publisher].append(int(count))
        self.disconnected.append(server)

    def failing_for(self):
        """Returns for how many seconds all requests of some client have been failing."""
        return max([time.monotonic() - since for since in list(self.failing_since.values())], default=0)

    def check_messages(self, server):
        for publisher, received in self.received[server].items():
            due = self.acknowledged[publisher]
            if due and server not in self.disconnected:
                is_complete = lambda: server in self.disconnected or received and received[-1] >= due[-1]
                wait_until(f"the subscriber of {server} has the last message from {publisher}", is_complete)
            assert received == sorted(set(received)), f"{server} has reordered or repeated messages"
            lost = {count for count in due if received and count < received[-1]} - set(received)
            assert not lost, f"the subscriber of {server} has missed {sorted(lost)} from {publisher}"

    def __exit__(self, error_type, *_):
        self.is_done.set()
        try:
            if not error_type:
                for sender in self.senders:
                    sender.result()
                for server in self.subscribers:
                    self.check_messages(server)
        finally:
            self.complaints = self.errors + [f"{server} disconnected its subscriber" for server in self.disconnected]
            for subscriber in self.subscribers.values():
                with contextlib.suppress(OSError):
                    subscriber.socket.shutdown(socket.SHUT_RDWR)
