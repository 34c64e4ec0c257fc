"""The servers under test. Each records the options that it was started with, for the report."""

import base64
import contextlib
import copy
import functools
import http.client
import json
import os
import random
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from tests.harness import ROOT, call, free_port
from tests.harness import http as get_page

from . import driver
from .system import KIB, MIB, TICK_SECONDS, Failure, Process, run

CATSTORE = os.path.abspath(os.environ.get("CATSTORE_BIN") or ROOT / "target/release/catstore")
KVROCKS = shutil.which("kvrocks") or str(ROOT / "target/kvrocks/bin/kvrocks")


@functools.cache
def _random_pool():
    """Returns random bytes to slice values from. Generating each value separately would slow down loading."""
    return random.randbytes(16 * MIB)


@dataclass(frozen=True)
class Dataset:
    """Keys in the format that redis-benchmark generates, with values of `size` bytes."""

    keys: int
    size: int
    prefix: str = "key:"

    @property
    def pattern(self):
        """The argument that makes redis-benchmark choose a random key."""
        return f"{self.prefix}__rand_int__"

    def key(self, number):
        return b"%b%012d" % (self.prefix.encode(), number)

    def batches(self, first, length):
        """Yields batches of up to `length` `(key number, random value)` pairs, starting at key number `first`."""
        pool, size = _random_pool(), self.size
        for start in range(first, self.keys, length):
            numbers = range(start, min(start + length, self.keys))
            base = random.randrange(len(pool) - length * size)
            yield zip(numbers, [pool[offset : offset + size] for offset in range(base, base + length * size, size)])


class Server:
    """A server made up of one or more processes, which are killed on exit. The caller must remove the directory.

    `name` is the server's column name in the results. `label` and `options` describe the configuration.
    """

    name = label = options = None
    # The command that each process runs under.
    wrapper = ()

    def __init__(self, directory):
        self.directory, self.processes, self.role = directory, [], "leader"
        # Processes that are not measured.
        self.helpers = []
        directory.mkdir()

    def __enter__(self):
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_):
        self.stop()

    def stop(self):
        for process in self.processes + self.helpers:
            process.kill()

    def start(self):
        """Starts the processes and waits until they serve requests."""
        raise NotImplementedError

    @property
    def port(self):
        """The port of the node that currently has `self.role`."""
        raise NotImplementedError

    def view(self, **attributes):
        """Returns a handle to the same server with a different `name` or `role`."""
        view = copy.copy(self)
        vars(view).update(attributes)
        return view

    def peer_port(self, port):
        """Returns the port on which the other replicas reach `port`."""
        return port

    def spawn(self, command, cgroup=None):
        self.program = command[0]
        process = Process([*self.wrapper, *command], self.directory / f"{len(self.processes)}.log", cgroup)
        self.processes.append(process)

    def wait_until(self, description, probe, timeout=180):
        """Polls until `probe` returns a true value without failing. Stops early if a process exits."""
        deadline, problem = time.monotonic() + timeout, "timed out"
        while all(process.pid for process in self.processes) and time.monotonic() < deadline:
            try:
                if result := probe():
                    return result
            except (OSError, Failure) as error:
                problem = error
            time.sleep(0.01)
        raise Failure(f"waiting until {description} on {self.label}: {problem}")

    def get(self, key):
        return call(self.port, "GET", key)

    def load(self, data, first=0):
        """Writes the keys of `data` with incompressible values, starting at key number `first`."""
        pair = b"$%d\r\n%b%%012d\r\n$%d\r\n%%b\r\n" % (len(data.key(0)), data.prefix.encode(), data.size)

        def requests():
            for batch in data.batches(first, max(1, min(500, 256 * KIB // data.size))):
                pairs = [pair % item for item in batch]
                yield b"*%d\r\n$4\r\nMSET\r\n%b" % (1 + 2 * len(pairs), b"".join(pairs)), driver.OK

        driver.drive(self.port, [requests()] * 8)

    def log_entries(self):
        """Returns how many rounds of consensus there have been, or `None` if that is unknown or there are none."""
        return None

    def total(self, quantity):
        """Calls `quantity`, a `Process` method, on every process and returns the sum."""
        return sum(map(quantity, self.processes))

    def settle(self, timeout):
        """Waits for deferred work, such as compaction, so that it does not slow down the next measurement."""
        deadline, used = time.monotonic() + timeout, self.total(Process.cpu_seconds)
        while time.monotonic() < deadline:
            time.sleep(0.05)
            before, used = used, self.total(Process.cpu_seconds)
            if used - before < 1.5 * TICK_SECONDS:
                break
        os.sync()

    def _open_files(self):
        for path in self.directory.rglob("*"):
            # A compaction may have removed a file since it was listed.
            with contextlib.suppress(FileNotFoundError, IsADirectoryError), open(path, "rb") as file:
                yield file

    def fill_page_cache(self):
        """Reads all of the server's files. Some virtual machines evict idle pages even if memory is free."""
        buffer = bytearray(MIB)
        for file in self._open_files():
            while file.readinto(buffer):
                pass

    def evict_page_cache(self):
        """Removes the server's files from the page cache."""
        os.sync()
        for file in self._open_files():
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def crash_and_restart(self, key):
        """Kills and restarts the last process. Returns the number of seconds until `key` is readable again."""
        value, process = self.get(key), self.processes[-1]
        if not value:
            raise Failure(f"{key!r} is missing")
        process.kill()
        started = time.monotonic()
        process.start()
        self.wait_until("the last write is readable", lambda: self.get(key) == value)
        return time.monotonic() - started


class Catstore(Server):
    """Either `groups` groups of one server, or one group of `replicas` servers. Server N runs in `cgroups[N]`."""

    name = label = "catstore"
    options = ""

    def __init__(self, directory, replicas=1, groups=1, cgroups=()):
        super().__init__(directory)
        self.replicas, self.groups, self.cgroups = replicas, groups, dict(enumerate(cgroups))
        self.ports = [free_port() for _ in range(max(replicas, groups))]
        self.cluster_ports = [free_port() for _ in self.ports]

    def start(self):
        addresses = [f"127.0.0.1:{self.peer_port(port)}" for port in self.ports]
        peers = ",".join(addresses[: self.replicas])
        for index, port in enumerate(self.ports):
            options = ["--peers", peers, "--advertise", addresses[index], "--data", self.directory / f"server-{index}"]
            options += ["--cluster-port", self.cluster_ports[index]]
            group = ["--group", f"group-{index}"] if index >= self.replicas else []
            self.spawn([CATSTORE, "server", port, *options, *group], self.cgroups.get(index))
            # The founders start together. The others join one at a time, so that server N creates group N.
            if index + 1 >= self.replicas:
                self.wait_until("the server is ready", lambda: call(port, "GET", "absent") is None)
        self.wait_until("all servers are voters", lambda: self._voters() == len(self.ports))
        if self.groups > 1:
            self.cli("rebalance")

    def cli(self, *arguments):
        return run(CATSTORE, *arguments, "--master", self.ports[0])

    def status(self):
        return json.loads(self.cli("status", "--json"))

    def log_entries(self):
        return int(re.search(rb"\ncatstore_raft_last_index (\d+)", get_page(self.port, "/metrics"))[1])

    def _voters(self):
        return sum(len(group["voters"]) for group in self.status()["groups"])

    @property
    def port(self):
        if self.replicas == 1:
            return self.ports[0]
        line = f"raft_role:{self.role}".encode()
        ports = self.wait_until(
            f"there is a {self.role}",
            lambda: [port for port in self.ports if line in call(port, "INFO", "replication")],
        )
        return ports[0]

    def hash_tags(self):
        """Returns a dictionary that maps each server's port to a hash tag owned by that server's group."""
        ranges, tags = self.status()["slots"], {}
        for tag in (f"{{{number}}}" for number in range(1000)):
            slot = call(self.cluster_ports[0], "CLUSTER", "KEYSLOT", tag)
            group = next(owned["group"] for owned in ranges if owned["first"] <= slot <= owned["last"])
            tags.setdefault(self.ports[group], tag)
            if len(tags) == self.groups:
                return tags
        raise Failure("a group owns no slots")


class Standalone(Server):
    """A single process that takes options in the style of redis-server."""

    program = cgroup = port = None

    def command(self, port, directory):
        options = ["" if word == '""' else word for word in self.options.split()]
        return [self.program, "--bind", "127.0.0.1", "--port", port, "--dir", directory, *options]

    def start(self):
        self.port = free_port()
        self.spawn(self.command(self.port, self.directory), self.cgroup)
        self.wait_until("it is ready", lambda: self.get("absent") is None)


class Redis(Standalone):
    program = "redis-server"
    name = label = "Redis 7"
    options = '--appendonly yes --appendfsync always --save ""'


class Redis8(Redis):
    program = str(ROOT / "target/redis-8/bin/redis-server")
    name = label = "Redis 8"


class Valkey(Redis):
    program = str(ROOT / "target/valkey/bin/valkey-server")
    name = label = "Valkey"


class Kvrocks(Standalone):
    program = KVROCKS
    name = label = "Kvrocks"
    # A worker thread blocks during its fsync, so the number of threads limits the size of a group commit.
    options = "--rocksdb.write_options.sync yes --workers 16 --lua-strict-key-accessing yes"

    def __init__(self, directory, cgroup=None, memory=None):
        super().__init__(directory)
        self.cgroup = cgroup
        if memory:
            # Kvrocks does not adapt to a cgroup limit, and would be OOM-killed with its default buffer sizes.
            self.label = "Kvrocks with a memory limit"
            self.options += f" --rocksdb.block_cache_size {memory // 4 // MIB}"
            self.options += f" --rocksdb.write_buffer_size {memory // 16 // MIB}"


class Etcd(Server):
    """An etcd cluster. The JSON gateway is used only to load and check keys."""

    name = label = "etcd"
    options = "--quota-backend-bytes 8589934592"
    MAX_TRANSACTION_OPERATIONS = 128

    def __init__(self, directory, members=1):
        super().__init__(directory)
        self.ports = [free_port() for _ in range(members)]

    def start(self):
        listeners = [free_port() for _ in self.ports]
        peers = {f"member-{port}": f"http://127.0.0.1:{self.peer_port(port)}" for port in listeners}
        cluster = ",".join(f"{name}={url}" for name, url in peers.items())
        for port, listener, (name, peer_url) in zip(self.ports, listeners, peers.items()):
            url = f"http://127.0.0.1:{port}"
            command = ["etcd", "--name", name, "--data-dir", self.directory / name, "--initial-cluster", cluster]
            command += ["--listen-client-urls", url, "--advertise-client-urls", url]
            command += ["--listen-peer-urls", f"http://127.0.0.1:{listener}", "--initial-advertise-peer-urls", peer_url]
            self.spawn(command + self.options.split())
        self.wait_until("it is ready", lambda: self.get(b"absent") is None)

    @staticmethod
    def _request(port, path, body=None):
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=driver.TIMEOUT_SECONDS)
        try:
            connection.request("POST" if body else "GET", path, body and json.dumps(body))
            response = connection.getresponse()
            text = response.read().decode()
        except http.client.HTTPException as error:
            raise Failure(f"etcd {path}: {error!r}") from None
        finally:
            connection.close()
        if response.status != 200:
            raise Failure(f"etcd {path}: {text[:200]}")
        return text

    def metric(self, port, pattern):
        match = re.search(rf"^{pattern} (\S+)$", self._request(port, "/metrics"), re.MULTILINE)
        return float(match[1]) if match else 0

    def successes(self, port, method):
        """Returns the number of successful gRPC calls. Errors are in a trailer, which the generators ignore."""
        return self.metric(port, rf'grpc_server_handled_total{{grpc_code="OK",grpc_method="{method}",.*}}')

    @property
    def port(self):
        if len(self.ports) == 1:
            return self.ports[0]
        is_leader = self.role == "leader"
        ports = self.wait_until(
            f"there is a {self.role}",
            lambda: [port for port in self.ports if self.metric(port, "etcd_server_is_leader") == is_leader],
        )
        return ports[0]

    def get(self, key):
        found = json.loads(self._request(self.port, "/v3/kv/range", {"key": _base64(key)})).get("kvs")
        return base64.b64decode(found[0]["value"]) if found else None

    def load(self, data, first=0):
        def put(batch):
            puts = [{"key": _base64(data.key(number)), "value": _base64(value)} for number, value in batch]
            self._request(self.port, "/v3/kv/txn", {"success": [{"requestPut": put} for put in puts]})

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(put, data.batches(first, self.MAX_TRANSACTION_OPERATIONS)))


def _base64(data):
    return base64.b64encode(data).decode()
