"""Load generators. Each sends a given number of requests, and raises `Failure` unless all of them succeed."""

import base64
import functools
import itertools
import random
import re
import resource
import struct
import time
from dataclasses import dataclass, replace
from pathlib import Path

from tests.harness import ROOT, call, encode

from . import driver
from .servers import Dataset, Etcd
from .system import Failure, run, run_all

CONNECTIONS = 50
SLOTS = 16384


@dataclass(frozen=True)
class Run:
    """The outcome of one run of a generator."""

    requests: int
    seconds: float
    p99_ms: float
    generator_cpu_seconds: float
    p50_ms: float = None


class Workload:
    """A stream of requests."""

    connections = CONNECTIONS
    pipeline = 1

    def prepare(self, server):
        """Called once before the measurements to ensure that the keys to be read exist."""

    def run(self, server, count):
        """Sends about `count` requests and returns a `Run`."""
        raise NotImplementedError


def text_value(size):
    """Returns a random value that can be passed on a command line."""
    return base64.b64encode(random.randbytes(size)).decode()[:size]


def _children_cpu_seconds():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def percentile(latencies, percent):
    return sorted(latencies)[len(latencies) * percent // 100]


def grpc_request(*fields):
    """Encodes a gRPC message whose fields, numbered from 1, are strings of bytes."""
    message = b""
    for number, content in enumerate(fields, 1):
        header, length = [number << 3 | 2], len(content)
        while length >= 0x80:
            header.append(length & 0x7F | 0x80)
            length >>= 7
        message += bytes([*header, length]) + content
    return struct.pack(">BI", 0, len(message)) + message


@dataclass(frozen=True)
class RedisBenchmark(Workload):
    """Sends one command repeatedly using redis-benchmark, which fails if it receives an error reply.

    `__rand_int__` in the command is replaced with a uniformly random number less than `keys`. For a read,
    `reply_length` is the expected number of bytes or elements.
    """

    command: tuple
    keys: int
    reply_length: int = None
    connections: int = CONNECTIONS
    pipeline: int = 1

    program = ("redis-benchmark",)

    def clients(self, server):
        """Returns the port and the command of each redis-benchmark process."""
        return [(server.port, self.command)]

    def prepare(self, server):
        # redis-benchmark accepts a nil reply, so check both ends of the key range and a sample in between.
        if self.reply_length is None:
            return
        for port, command in self.clients(server):
            for number in [0, self.keys - 1, *random.choices(range(self.keys), k=20)]:
                words = [str(word).replace("__rand_int__", f"{number:012}") for word in command]
                if len(call(port, *words) or "") != self.reply_length:
                    raise Failure(f"{' '.join(words)} did not return the data that was loaded")

    def run(self, server, count):
        clients = self.clients(server)
        count = max(1, count // len(clients) // self.pipeline) * self.pipeline
        options = ["--csv", "-n", count, "-r", self.keys, "-c", self.connections, "-P", self.pipeline]
        cpu = _children_cpu_seconds()
        commands = [[*self.program, "-p", port, *options, *command] for port, command in clients]
        # redis-benchmark never exits if it cannot connect.
        outputs = run_all(commands, timeout=driver.TIMEOUT_SECONDS)
        # The last columns are requests per second, mean, min, p50, p95, p99 and max.
        rows = [[float(cell.strip('"')) for cell in output.strip().split(",")[-7:]] for output in outputs]
        # The tool's clock has a resolution of one millisecond.
        seconds = max(0.001, *(count / row[0] for row in rows))
        return Run(count * len(clients), seconds, max(row[5] for row in rows), _children_cpu_seconds() - cpu)


@dataclass(frozen=True)
class Pops(RedisBenchmark):
    """Pops from lists that `prepare` fills to `length` elements. Fails if one of them runs empty."""

    length: int = 0

    def _lists(self):
        return [self.command[1].replace("__rand_int__", f"{number:012}") for number in range(self.keys)]

    def prepare(self, server):
        for key in self._lists():
            if missing := self.length - int(call(server.port, "LLEN", key)):
                call(server.port, "LPUSH", key, *[text_value(100)] * missing)
        server.settle(timeout=10)

    def run(self, server, count):
        outcome = super().run(server, min(count, self.keys * self.length // 2))
        if int(call(server.port, "EXISTS", *self._lists())) != self.keys:
            raise Failure("a list ran empty")
        return outcome


@dataclass(frozen=True)
class PerWorker(RedisBenchmark):
    """Runs one redis-benchmark process for each port in `key_prefixes`, with that prefix in front of the key."""

    key_prefixes: dict = None

    def clients(self, server):
        name, key, *rest = self.command
        return [(port, (name, prefix + key, *rest)) for port, prefix in self.key_prefixes.items()]


@dataclass(frozen=True)
class ClusterClient(RedisBenchmark):
    """Runs `valkey-benchmark --cluster`, which is given one address and finds the owners itself.

    It replaces `{tag}` with the hash tag of a random slot, so there is one key per slot. It notices the end of a run up
    to 250 ms late, which lowers the rate of a short one.
    """

    # redis-benchmark refuses a cluster with one master.
    program = (ROOT / "target/valkey/bin/valkey-benchmark", "--cluster")

    @classmethod
    def of(cls, name, size, server):
        """Returns the `GET` or `SET` workload, with as many connections as `PerWorker` opens."""
        value = [text_value(size)] if name == "SET" else []
        return cls((name, "slot:{tag}", *value), keys=1, connections=CONNECTIONS * server.groups)

    @classmethod
    def load(cls, size, server):
        """Writes until 99% of the keys exist. Only the tool knows its hash tags."""
        goal = call(server.port, "DBSIZE") + 0.99 * SLOTS
        for _ in range(30):
            cls.of("SET", size, server).run(server, SLOTS)
            if call(server.port, "DBSIZE") >= goal:
                return
        raise Failure("valkey-benchmark --cluster does not write to all slots")

    def clients(self, server):
        return [(server.cluster_ports[0], self.command)]


@dataclass(frozen=True)
class EtcdGrpc(Workload):
    """`Put` or linearizable `Range` over gRPC. h2load repeats one request body, so there is only one key."""

    method: str
    data: Dataset
    connections: int = CONNECTIONS

    def prepare(self, server):
        server.load(replace(self.data, keys=1))

    def run(self, server, count):
        port, body, log = server.port, server.directory / "request", server.directory / "latencies"
        value = [random.randbytes(self.data.size)] if self.method == "Put" else []
        body.write_bytes(grpc_request(self.data.key(0), *value))
        log.unlink(missing_ok=True)
        before, cpu = server.successes(port, self.method), _children_cpu_seconds()
        options = ["-n", count, "-c", self.connections, "-d", body, f"--log-file={log}"]
        headers = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
        output = run("h2load", *options, *headers, f"http://127.0.0.1:{port}/etcdserverpb.KV/{self.method}")
        cpu = _children_cpu_seconds() - cpu
        succeeded = server.successes(port, self.method) - before
        if succeeded != count:
            raise Failure(f"only {succeeded:.0f} of {count} gRPC requests succeeded")
        if self.method == "Range" and int(re.search(r"\((\d+)\) data", output)[1]) < count * self.data.size:
            raise Failure("the replies did not contain the value")
        latencies_us = [int(line.split()[2]) for line in log.read_text().splitlines()]
        seconds = count / float(re.search(r"([\d.]+) req/s", output)[1])
        return Run(count, seconds, percentile(latencies_us, 99) / 1000, cpu)


def string_command(name, data):
    """Returns the `RedisBenchmark` arguments for `GET` or `SET` of random keys."""
    if name == "GET":
        return {"command": ("GET", data.pattern), "keys": data.keys, "reply_length": data.size}
    return {"command": ("SET", data.pattern, text_value(data.size)), "keys": data.keys}


def get_or_set(name, data, servers, **options):
    """Pairs each server with the `GET` or `SET` workload for its protocol."""

    def workload(server):
        if isinstance(server, Etcd):
            return EtcdGrpc({"GET": "Range", "SET": "Put"}[name], data, **options)
        return RedisBenchmark(**string_command(name, data), **options)

    return [(server, workload(server)) for server in servers]


class Scripted(Workload):
    """A workload that redis-benchmark cannot express. All requests are encoded before the clock starts."""

    def scripts(self, count):
        """Returns the scripts to pass to `driver.drive`."""
        raise NotImplementedError

    def run(self, server, count):
        port, scripts = server.port, self.scripts(count)
        started, cpu = time.perf_counter(), time.process_time()
        latencies = driver.drive(port, scripts)
        seconds, cpu = time.perf_counter() - started, time.process_time() - cpu
        return Run(len(latencies), seconds, percentile(latencies, 99) * 1000, cpu)


@functools.lru_cache(maxsize=1)
def _zipfian_weights(keys):
    return list(itertools.accumulate(rank**-0.99 for rank in range(1, keys + 1)))


@dataclass(frozen=True)
class Mix(Scripted):
    """A mix of reads and overwrites. Keys follow YCSB's Zipfian distribution (constant 0.99)."""

    data: Dataset
    read_share: float

    def scripts(self, count):
        data, value, found = self.data, text_value(self.data.size), driver.bulk(self.data.size)
        ranks = random.choices(range(data.keys), cum_weights=_zipfian_weights(data.keys), k=count)
        # Multiplying by a large prime scatters the popular keys, as YCSB does by hashing.
        keys = [data.key(rank * 2_654_435_761 % data.keys) for rank in ranks]
        placeholder = data.key(0)
        get, put = (
            request.replace(placeholder, b"%b")
            for request in (encode("GET", placeholder), encode("SET", placeholder, value))
        )
        steps = [(get % key, found) if random.random() < self.read_share else (put % key, driver.OK) for key in keys]
        return [iter(steps)] * self.connections


class RisingScores(Scripted):
    """Each connection adds members to a sorted set of its own, with the time as their score."""

    def scripts(self, count):
        now = time.time_ns() // 1000
        scores = range(now, now + max(1, count // self.connections))
        return [
            iter([(encode("ZADD", f"schedule:{client}", score, score), driver.INTEGER) for score in scores])
            for client in range(self.connections)
        ]


class JobQueue(Scripted):
    """The reliable queue pattern. Each connection enqueues a job, claims one, and acknowledges it."""

    def scripts(self, count):
        job = text_value(256)

        def script(client):
            claimed = f"claimed:{client}"
            steps = [
                (encode("LPUSH", "jobs", job), driver.INTEGER),
                (encode("BLMOVE", "jobs", claimed, "RIGHT", "LEFT", 0), driver.bulk(len(job))),
                (encode("LREM", claimed, 1, job), (b":1\r\n", 4)),
            ]
            return iter(steps * max(1, count // len(steps) // self.connections))

        return [script(client) for client in range(self.connections)]


class BullMQ(Workload):
    """Adds jobs, and then processes them, both with a concurrency of 50."""

    def run(self, server, count):
        output = run("node", Path(__file__).with_name("bullmq.cjs"), server.port, count, self.connections)
        return Run(count, *map(float, output.split()))
