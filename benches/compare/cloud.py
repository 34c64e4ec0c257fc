"""Three replicas on simulated cloud hardware, and a load generator that can hold a fixed request rate.

The data is in /dev/shm, strace delays every sync, and a proxy delays the traffic between replicas. So the results
depend little on the machine.
"""

import collections
import contextlib
import functools
import math
import random
import re
import select
import shutil
import socket
import struct
import time
from array import array
from dataclasses import dataclass
from pathlib import Path

from tests.harness import ROOT, call, encode, free_port

from . import driver
from .servers import Catstore, Dataset, Etcd, Redis8
from .system import Failure, Process, run
from .workloads import Run, Workload, grpc_request

SYNC_US, ROUND_TRIP_US = 1500, 1000
# What a failover can lose, by server.
LOSSES = {
    "catstore": "nothing",
    "Redis, WAITAOF": "writes that one replica lacks",
    "Redis, usual": "recent writes",
    "etcd": "nothing",
}
NUDGE_SECONDS = 0.001
# A run at a fixed rate ends early once a write is this late, because a backlog says nothing more as it grows.
MAX_BACKLOG_SECONDS = 5
# The number of intervals that a steady run is divided into for its plot.
INTERVALS = 120


@functools.cache
def _proxy_program():
    program = ROOT / "target/bench/delay"
    run("cc", "-O2", "-pthread", "-o", program, Path(__file__).with_name("delay.c"))
    return program


class InCloud:
    """A mixin for a `Server`."""

    # Unlike a preloaded library, strace also sees the system calls of a Go program.
    wrapper = ["strace", "-f", "--seccomp-bpf", "-qq", "-o", "/dev/null"]
    # strace stops a thread at every system call until it has made a traced one, so threads that never sync would be
    # slow. The threads of glibc begin with set_robust_list, and those of Go with gettid.
    wrapper += ["-e", "trace=fsync,fdatasync,set_robust_list,gettid"]
    wrapper += ["-e", f"inject=fsync,fdatasync:delay_enter={SYNC_US}"]

    def peer_port(self, port):
        far = free_port()
        proxy = Process([_proxy_program(), far, port, ROUND_TRIP_US // 2], self.directory / f"delay-{far}.log")
        self.helpers.append(proxy)
        return far

    def leader(self):
        """Returns the `Process` that accepts writes."""
        return self.processes[self.ports.index(self.port)]


class CloudCatstore(InCloud, Catstore):
    def __init__(self, directory):
        super().__init__(directory, replicas=3)


class BalancedCatstore(CloudCatstore):
    """Clients connect through HAProxy with the configuration of the package, but without TLS."""

    port = None

    def start(self):
        super().start()
        self.port = free_port()
        config = (ROOT / "packaging/haproxy.cfg").read_text().replace("leads=jobs", "leads=0")
        config = re.sub(r"(?m)^ +(user|group|default-server check-ssl) .*\n", "", config)
        config = config.replace(":6380", f":{self.port}")
        for name, port in zip(["alpha", "beta", "gamma"], self.ports):
            config = config.replace(f"{name}:3000", f"127.0.0.1:{port}")
        path = self.directory / "haproxy.cfg"
        path.write_text(config)
        haproxy = shutil.which("haproxy") or "/usr/sbin/haproxy"
        self.helpers.append(Process([haproxy, "-n", 400, "-f", path], self.directory / "haproxy.log"))
        reaches_leader = lambda: b"raft_role:leader" in call(self.port, "INFO", "replication")
        self.wait_until("HAProxy prefers the leader", lambda: all(reaches_leader() for _ in range(10)))


class CloudEtcd(InCloud, Etcd):
    def __init__(self, directory):
        super().__init__(directory, members=3)


class CloudRedis(InCloud, Redis8):
    """A primary with two replicas, in one of three modes.

    `usual` syncs once a second, and `always` before each reply. With `WAITAOF`, `Writes` also waits for a replica.
    """

    def __init__(self, directory, mode):
        super().__init__(directory)
        self.waits = mode == "WAITAOF"
        self.name = self.label = f"Redis, {mode}"
        if mode == "usual":
            self.options = self.options.replace("always", "everysec")

    def start(self):
        super().start()
        call(self.port, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
        for port in free_port(), free_port():
            (self.directory / str(port)).mkdir()
            primary = "--replicaof", "127.0.0.1", self.peer_port(self.port)
            self.spawn([*self.command(port, self.directory / str(port)), *primary])
        self.wait_until("the replicas are online", lambda: call(self.port, "INFO").count(b"state=online") == 2)

    def leader(self):
        return self.processes[0]


class RedisConnection:
    """Sends `SET`, and optionally `WAITAOF`."""

    def __init__(self, waits):
        self.suffix = encode("WAITAOF", 1, 1, 0) if waits else b""
        self.lines_per_reply, self.lines = 4 if waits else 1, 0

    def greeting(self):
        return b""

    def request(self, key, value):
        return b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n%b" % (len(key), key, len(value), value, self.suffix)

    def receive(self, data):
        """Returns the number of replies that `data` completes, and the bytes to send in response."""
        if b"-" in data:
            raise Failure(f"unexpected reply {data[:200]!r}")
        replies, self.lines = divmod(self.lines + data.count(b"\n"), self.lines_per_reply)
        return replies, b""


class GrpcConnection:
    """Sends `Put` to etcd. It implements just enough of HTTP/2 (RFC 9113) for one request at a time."""

    DATA, HEADERS, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 4, 6, 8
    END_STREAM, ACK, END_HEADERS = 1, 1, 4
    FIELDS = {":method": "POST", ":scheme": "http", ":path": "/etcdserverpb.KV/Put", "content-type": "application/grpc"}
    # Literals without indexing (RFC 7541, section 6.2.2).
    BLOCK = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in FIELDS.items()).encode()

    def __init__(self):
        self.stream, self.unread = -1, b""

    @staticmethod
    def _frame(kind, flags, stream, payload=b""):
        return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload

    def greeting(self):
        window = self._frame(self.WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))
        return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + self._frame(self.SETTINGS, 0, 0) + window

    def request(self, key, value):
        self.stream += 2
        headers = self._frame(self.HEADERS, self.END_HEADERS, self.stream, self.BLOCK)
        return headers + self._frame(self.DATA, self.END_STREAM, self.stream, grpc_request(key, value))

    def receive(self, data):
        self.unread += data
        replies, response = 0, b""
        while len(self.unread) >= (end := 9 + int.from_bytes(self.unread[:3], "big")):
            kind, flags, payload, self.unread = self.unread[3], self.unread[4], self.unread[9:end], self.unread[end:]
            if kind == self.HEADERS and flags & self.END_STREAM:
                replies += 1
            elif kind in (self.SETTINGS, self.PING) and not flags & self.ACK:
                response += self._frame(kind, self.ACK, 0, payload if kind == self.PING else b"")
        return replies, response


def _connect(stack, port):
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


class Nudger:
    """Makes a Redis primary ask its replicas for their progress.

    If a replica reads a write and the request for an acknowledgement together, it answers before it has synced the
    write. It reports again only when it is asked again, or after up to a second. On a busy server, other clients ask.
    """

    def __init__(self, stack, port):
        self.waiter, self.control = _connect(stack, port), _connect(stack, port)
        self.waiter.sendall(encode("CLIENT", "ID"))
        self.unblock = encode("CLIENT", "UNBLOCK", int(self.waiter.recv(64)[1:]))

    def nudge(self):
        self.control.sendall(self.unblock)
        # There is no third replica, so this blocks.
        self.waiter.sendall(encode("WAIT", 3, 0))
        for connection in self.waiter, self.control:
            with contextlib.suppress(BlockingIOError):
                connection.recv(4096, socket.MSG_DONTWAIT)


def _distribution(latencies):
    ordered = sorted(latencies)
    shares = {"p50_ms": 0.5, "p99_ms": 0.99, "p999_ms": 0.999, "max_ms": 1}
    return {field: ordered[math.ceil(len(ordered) * share) - 1] * 1000 for field, share in shares.items()}


@dataclass(frozen=True)
class Writes(Workload):
    """Writes random keys through a pool of connections, each of which has one request at a time.

    With a `rate`, requests arrive at random (a Poisson process). Their latency counts from when they were due, so a
    stall shows in every request that it delays. Otherwise, a connection is used again as soon as it is free.
    """

    data: Dataset
    connections: int
    rate: int = None

    def run(self, server, count):
        return self._send(server, count)[0]

    def hold(self, server, seconds):
        """Holds the rate for about `seconds`, and returns one sample.

        Its `timeline` has the start and the latencies of each interval. `behind_after` is the number of seconds after
        which the run ended early, if it did.
        """
        count, leader = round(self.rate * seconds), server.leader()
        cpu = leader.children_cpu_seconds()
        outcome, starts, latencies = self._send(server, count)
        cpu = leader.children_cpu_seconds() - cpu
        intervals, width = collections.defaultdict(list), seconds / INTERVALS
        for start, latency in zip(starts, latencies):
            intervals[min(start // width, INTERVALS - 1) * width].append(latency)
        return {
            **({"behind_after": outcome.seconds} if outcome.requests < count else {}),
            **_distribution(latencies),
            "cpu_us": cpu / outcome.requests * 1e6,
            "generator_cpu": outcome.generator_cpu_seconds / outcome.seconds,
            "timeline": [{"second": second, **_distribution(intervals[second])} for second in sorted(intervals)],
        }

    def _send(self, server, count):
        """Returns a `Run`, the time of each request since the start, and its latency, both in seconds."""
        port, waits = server.port, getattr(server, "waits", False)
        is_etcd = isinstance(server, Etcd)
        before = server.successes(port, "Put") if is_etcd else 0
        with contextlib.ExitStack() as stack:
            pool = [
                (_connect(stack, port), GrpcConnection() if is_etcd else RedisConnection(waits))
                for _ in range(self.connections)
            ]
            poller = stack.enter_context(select.epoll())
            started, cpu = time.perf_counter(), time.process_time()
            starts, latencies = self._drive(poller, pool, count, waits and Nudger(stack, port))
            seconds, cpu = time.perf_counter() - started, time.process_time() - cpu
        if is_etcd and server.successes(port, "Put") - before != len(latencies):
            raise Failure("some gRPC requests failed")
        figures = _distribution(latencies)
        return Run(len(latencies), seconds, figures["p99_ms"], cpu, figures["p50_ms"]), starts, latencies

    def _drive(self, poller, pool, count, nudger):
        # Unlike lists, arrays do not make the garbage collector pause the generator.
        clock, starts, latencies = time.perf_counter, array("d"), array("d")
        for connection, protocol in pool:
            connection.sendall(protocol.greeting())
            poller.register(connection, select.EPOLLIN)
        by_descriptor = {client[0].fileno(): client for client in pool}
        idle, sent_at, unsent = collections.deque(by_descriptor), {}, count
        started = due = last_event = last_progress = clock()
        while unsent or sent_at:
            while unsent and idle and due <= clock():
                connection, protocol = by_descriptor[idle[0]]
                sent_at[idle.popleft()] = due if self.rate else clock()
                key = self.data.key(random.randrange(self.data.keys))
                connection.sendall(protocol.request(key, random.randbytes(self.data.size)))
                unsent, last_event = unsent - 1, clock()
                due += random.expovariate(self.rate) if self.rate else 0
            if nudger and clock() >= last_event + NUDGE_SECONDS:
                nudger.nudge()
                last_event = clock()
            wake = min(due if unsent and idle else math.inf, last_event + (NUDGE_SECONDS if nudger else 1))
            # The timeout of epoll has a resolution of one millisecond.
            readable, _, _ = select.select([poller], [], [], max(0, wake - clock()))
            for descriptor, _ in poller.poll(0) if readable else ():
                connection, protocol = by_descriptor[descriptor]
                if not (data := connection.recv(16384)):
                    raise Failure("the server has closed a connection")
                replies, response = protocol.receive(data)
                if response:
                    connection.sendall(response)
                if replies:
                    last_progress = clock()
                    starts.append(sent_at[descriptor] - started)
                    latencies.append(last_progress - sent_at.pop(descriptor))
                    idle.append(descriptor)
            if self.rate and last_progress > due + MAX_BACKLOG_SECONDS:
                unsent = 0
            if clock() > last_progress + driver.TIMEOUT_SECONDS:
                raise Failure(f"no reply in {driver.TIMEOUT_SECONDS} s")
        return starts, latencies


@dataclass(frozen=True)
class ReadsAmongWrites(Workload):
    """Reports the latency of reads, while a tenth of the requests are writes.

    Requests arrive at random, and go to the connections in turn, whether or not the earlier ones have been answered.
    On one connection, a read therefore waits for the writes before it.
    """

    data: Dataset
    connections: int
    rate: int = 2000

    def _request(self, is_read):
        key = self.data.key(random.randrange(self.data.keys))
        # Both replies have one line.
        return encode("STRLEN", key) if is_read else encode("SET", key, random.randbytes(self.data.size))

    def run(self, server, count):
        clock, latencies = time.perf_counter, []
        with contextlib.ExitStack() as stack:
            pool = [_connect(stack, server.port) for _ in range(self.connections)]
            by_descriptor = {connection.fileno(): connection for connection in pool}
            poller = stack.enter_context(select.epoll())
            for connection in pool:
                connection.sendall(encode("PING"))
                connection.recv(16)
                poller.register(connection, select.EPOLLIN)

            # Each unanswered read has the time at which it was due, and each write has `None`.
            pending = {connection: collections.deque() for connection in pool}
            started, cpu = clock(), time.process_time()
            due, sent, answered = started, 0, 0
            while answered < count:
                while sent < count and due <= clock():
                    connection, is_read = pool[sent % len(pool)], random.random() >= 0.1 or sent == 0
                    pending[connection].append(due if is_read else None)
                    connection.sendall(self._request(is_read))
                    due, sent = due + random.expovariate(self.rate), sent + 1
                timeout = max(0, due - clock()) if sent < count else driver.TIMEOUT_SECONDS
                if not select.select([poller], [], [], timeout)[0] and sent == count:
                    raise Failure(f"no reply in {driver.TIMEOUT_SECONDS} s")
                for descriptor, _ in poller.poll(0):
                    connection = by_descriptor[descriptor]
                    data = connection.recv(65536)
                    if not data or b"-" in data:
                        raise Failure(f"unexpected reply {data[:200]!r}")
                    for _ in range(data.count(b"\n")):
                        answered += 1
                        if was_due := pending[connection].popleft():
                            latencies.append(clock() - was_due)
            seconds, cpu = clock() - started, time.process_time() - cpu
        figures = _distribution(latencies)
        return Run(count, seconds, figures["p99_ms"], cpu, figures["p50_ms"])
