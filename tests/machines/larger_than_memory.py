"""Checks that a group repairs itself when its data is much larger than its memory, on an ordinary cloud disk.

Usage (as root): python3 -m tests.machines.larger_than_memory

Three servers have 512 MiB each, and disks of 3,000 reads and 125 MB a second. They hold KEYS=4000000 values of 1 KB, and take 500
writes a second throughout. One server is away for ABSENCE=600 seconds. $TMPDIR must be on a block device, with 40 GB free.

No client may get an error, and the data must be exact. The times and the latencies are printed, not checked.
"""

import contextlib
import hashlib
import json
import multiprocessing
import os
import random
import shutil
import signal
import tempfile
import time
from pathlib import Path

from tests.harness import BINARY, Cluster, Redis, encode, free_port, http, run, wait_until

KEYS = int(os.environ.get("KEYS", 4_000_000))
ABSENCE = int(os.environ.get("ABSENCE", 600))
VALUE_BYTES, DATABASE = 1000, 7
MEMORY_BYTES, READS_PER_SECOND, BYTES_PER_SECOND = 512 << 20, 3000, 125_000_000
WRITERS, WRITES_PER_SECOND = 5, 500
STEP_TIMEOUT = 3600


def name_of(number):
    """Names are in an order that is unrelated to the order of writing."""
    return b"session:%016x" % (number * 0x9E3779B97F4A7C15 % 2**64)


def value_of(number, revision):
    return hashlib.shake_128(b"%d %d" % (number, revision)).digest(VALUE_BYTES)


class Machine:
    """A cgroup that limits memory, including the page cache, and the use of the disk that has `directory`."""

    def __init__(self, name, directory):
        number = os.stat(directory).st_dev
        block = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
        device = ((block.parent if (block / "partition").exists() else block) / "dev").read_text().strip()
        root, name = Path("/sys/fs/cgroup"), f"catstore-{os.getpid()}-{name}"
        if (root / "blkio").is_dir():
            self.groups = memory, disk = [root / "memory" / name, root / "blkio" / name]
            self.limits = {
                memory / "memory.limit_in_bytes": MEMORY_BYTES,
                disk / "blkio.throttle.read_iops_device": f"{device} {READS_PER_SECOND}",
                disk / "blkio.throttle.read_bps_device": f"{device} {BYTES_PER_SECOND}",
                disk / "blkio.throttle.write_bps_device": f"{device} {BYTES_PER_SECOND}",
            }
        else:
            self.groups = [root / name]
            rates = f"{device} riops={READS_PER_SECOND} rbps={BYTES_PER_SECOND} wbps={BYTES_PER_SECOND}"
            self.limits = {root / name / "memory.max": MEMORY_BYTES, root / name / "io.max": rates}

    def __enter__(self):
        for group in self.groups:
            group.mkdir()
        for path, limit in self.limits.items():
            path.write_text(str(limit))
        return self

    def __exit__(self, *_):
        for group in self.groups:
            wait_until("the cgroup is empty", lambda: group.rmdir() is None)

    def around(self, command):
        enter = "".join(f"echo $$ >{group}/cgroup.procs && " for group in self.groups)
        return ["sh", "-c", enter + 'exec "$@"', "-", *command]


def connect(port, database=DATABASE):
    redis = Redis(port)
    redis("SELECT", database)
    return redis


def write_steadily(lane, port, is_done, results):
    """Overwrites random keys of its own lane. Reports their revisions, (start, latency) of each write, and the errors."""
    revisions, latencies, errors = {}, [], []
    redis, redis_port = None, None
    due = time.monotonic()
    while not is_done.is_set():
        due = max(due + WRITERS / WRITES_PER_SECOND, time.monotonic() - 1)
        time.sleep(max(0, due - time.monotonic()))
        number = random.randrange(lane, KEYS, WRITERS)
        revisions[number] = revisions.get(number, 0) + 1
        started = time.monotonic()
        try:
            if redis_port != port.value:
                redis, redis_port = connect(port.value), port.value
            redis("SET", name_of(number), value_of(number, revisions[number]))
        except OSError as error:
            errors.append(str(error))
            redis_port = None
        latencies.append((started, time.monotonic() - started))
    results.put((revisions, latencies, errors))


class Writers:
    """Processes that write through the server at `port`."""

    def __init__(self, port):
        self.port = multiprocessing.Value("i", port)
        self.is_done, self.results = multiprocessing.Event(), multiprocessing.Queue()
        for lane in range(WRITERS):
            arguments = (lane, self.port, self.is_done, self.results)
            multiprocessing.Process(target=write_steadily, args=arguments, daemon=True).start()

    def finish(self):
        self.is_done.set()
        self.revisions, self.latencies, self.errors = {}, [], []
        for _ in range(WRITERS):
            revisions, latencies, errors = self.results.get()
            self.revisions |= revisions
            self.latencies += latencies
            self.errors += errors

    def describe(self, start, end):
        latencies = sorted(latency for started, latency in self.latencies if start <= started < end)
        if not latencies:
            return ""
        return f"p99 {1000 * latencies[len(latencies) * 99 // 100]:6.1f} ms, max {1000 * latencies[-1]:5.0f} ms"


def report(node):
    return json.loads(http(node.port, "/worker"))


def files_in(directory):
    return [path for path in Path(directory).rglob("*") if path.is_file()]


class Suite:
    def __init__(self, cluster, machines):
        self.cluster, self.steps = cluster, []
        ports = [free_port() for _ in machines]
        for port, machine in zip(ports, machines):
            peers = ",".join(map(str, ports))
            command = [BINARY, "server", port, "--data", cluster.directory / str(port), "--peers", peers]
            # The change of leader takes a majority away for about three seconds.
            command += ["--command-timeout", "10s"]
            cluster.spawn(port, machine.around(command)).machine = machine
        self.servers = [cluster.await_ready(server) for server in cluster.servers]
        cluster.entry = self.followers()[0]
        self.run("settings", "--rebalance", "off")
        self.run("database", "set", DATABASE, "--name", "big", "--max-size", "none")
        self.repository = cluster.directory / "repository"

    def run(self, *arguments):
        return run(BINARY, *arguments, "--master", self.cluster.port, timeout=STEP_TIMEOUT)

    def leader(self):
        return self.cluster.await_leader(self.servers)

    def followers(self):
        leader = self.leader()
        return [server for server in self.servers if server is not leader]

    def stoppable_follower(self):
        """Returns a follower, and leads the writers to the other one."""
        stopped, self.cluster.entry = sorted(self.followers(), key=lambda server: server is self.cluster.entry)
        self.writers.port.value = self.cluster.port
        time.sleep(1)
        return stopped

    def await_healthy(self, node):
        wait_until("the server is ready", lambda: http(node.port, "/readyz"), STEP_TIMEOUT)
        self.run("status", "--wait")

    @contextlib.contextmanager
    def step(self, name):
        started = time.monotonic()
        yield
        self.steps.append((name, started, time.monotonic()))
        print(f"{name}: {time.monotonic() - started:.0f} s", flush=True)

    def load(self):
        redis = connect(self.leader().port)
        for start in range(0, KEYS, 2000):
            numbers = range(start, min(start + 2000, KEYS))
            redis.socket.sendall(b"".join(encode("SET", name_of(number), value_of(number, 0)) for number in numbers))
            assert all(redis.read() == b"OK" for _ in numbers)

    def read_sequentially(self):
        """Takes as long as the disk needs for the data."""
        server = self.leader()
        paths = files_in(self.cluster.directory / str(server.port))
        command = ["sh", "-c", f'cat "$@" | head -c {KEYS * VALUE_BYTES} >/dev/null', "-", *paths]
        run(*server.machine.around(command), timeout=STEP_TIMEOUT)

    def return_after_absence(self):
        absent = self.stoppable_follower()
        absent.kill()
        with self.step("absence"):
            time.sleep(ABSENCE)
        with self.step("return"):
            absent.start()
            self.await_healthy(absent)
        assert report(absent)["snapshot"] is None, "the server needed a copy"

    def replace_disk(self):
        lost = self.stoppable_follower()
        lost.kill()
        shutil.rmtree(self.cluster.directory / str(lost.port))
        leader = self.leader()
        copied = [0]

        def has_copied(bytes):
            progress = report(lost)["snapshot"] or {"bytes": 0, "done": False}
            assert progress["bytes"] >= copied[-1], "the copy has started again"
            copied.append(progress["bytes"])
            return progress["bytes"] >= bytes or progress["done"]

        with self.step("replace a disk"):
            lost.start()
            wait_until("half is copied", lambda: has_copied(KEYS * VALUE_BYTES // 2), STEP_TIMEOUT)
            status = self.run("status")
            assert "left" in status, status
            self.change_leader(leader)
            print(f"the leader changed after {report(lost)['snapshot']['bytes'] / KEYS / VALUE_BYTES:.0%} of the copy")
            wait_until("all is copied", lambda: has_copied(2**64), STEP_TIMEOUT)
            self.await_healthy(lost)
        generations = os.listdir(self.cluster.directory / str(lost.port) / "worker/state")
        assert generations == ["000002"], generations

    def change_leader(self, leader):
        """The new server cannot vote yet, so the follower needs the leader's vote, and gets it only once the leader has stepped
        down. For that, the follower pauses. Either of the two may win the election."""
        follower = self.cluster.entry
        self.writers.port.value = leader.port
        time.sleep(1)
        for _ in range(20):
            follower.send_signal(signal.SIGSTOP)
            wait_until("the leader steps down", lambda: report(leader)["role"] != "leader")
            follower.send_signal(signal.SIGCONT)
            if self.cluster.await_leader([leader, follower]) is follower:
                return
            time.sleep(1)
        raise AssertionError("the leader did not change")

    def take_base(self):
        command = [BINARY, "backup", "--follow", self.repository, "--master", self.cluster.port]
        self.cluster.spawn("archiver", command)
        wait_until("there is a base", lambda: any(self.repository.rglob("manifest.json")), STEP_TIMEOUT)

    def undo_one_key(self):
        """Returns the share of the base that the undo has read."""
        redis = connect(self.cluster.port)
        redis("SET", "victim", "right")
        times = []
        for value in ["wrong", None]:
            time.sleep(1)
            times.append(time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()))
            time.sleep(1)
            if value:
                redis("SET", "victim", value)
        undo = [BINARY, "undo", "--db", "big", "--key", "victim", "--from", times[0], "--to", times[1], "--yes"]
        counters = run("sh", "-c", '"$@" >&2 && cat /proc/$$/io', "-", *undo, "--master", self.cluster.port)
        assert redis("GETDEL", "victim") == b"right"
        base = sum(path.stat().st_size for path in files_in(self.repository) if "base-" in path.parent.name)
        return int(counters.split()[1]) / base

    def add_group(self):
        """Returns the number of a new group of three workers."""
        first = self.cluster.add("worker", "--master", self.cluster.port, "--cache", "16MiB")
        for _ in range(2):
            self.cluster.add("worker", "--master", self.cluster.port, "--cache", "16MiB", "--clone", first.index)
        self.run("status", "--wait")
        return report(first)["group"]

    def check(self, database):
        """Reads all keys in key order, which the disk can do quickly."""
        redis = connect(self.cluster.port, database)
        assert redis("DBSIZE") == KEYS
        numbers = sorted(range(KEYS), key=name_of)
        for start in range(0, KEYS, 1000):
            batch = numbers[start : start + 1000]
            expected = [value_of(number, self.writers.revisions.get(number, 0)) for number in batch]
            assert redis("MGET", *map(name_of, batch)) == expected, f"a key after {name_of(batch[0])} is wrong"

    def run_all(self):
        with self.step("load"):
            self.load()
        with self.step("read the data sequentially"):
            self.read_sequentially()
        self.writers = Writers(self.cluster.port)
        with self.step("quiet"):
            time.sleep(30)
        self.return_after_absence()
        self.replace_disk()
        with self.step("verify"):
            self.run("verify")
        with self.step("base"):
            self.take_base()
        with self.step("undo one key"):
            share = self.undo_one_key()
        group = self.add_group()
        with self.step("move"):
            self.run("database", "set", "big", "--group", group, "--yes")
        self.writers.finish()
        with self.step("check"):
            self.check(DATABASE)
        with self.step("restore"):
            self.run("restore", self.repository, "--db", "big", "--into-db", DATABASE + 1, "--yes")
        with self.step("check the restored keys"):
            self.check(DATABASE + 1)

        print()
        for name, start, end in self.steps:
            print(f"{name:28} {end - start:5.0f} s   {self.writers.describe(start, end)}")
        print(f"the undo read {share:.1%} of the size of the base")
        assert not self.writers.errors, f"{len(self.writers.errors)} writes failed: {set(self.writers.errors)}"


def main():
    with contextlib.ExitStack() as stack:
        machines = [stack.enter_context(Machine(number, tempfile.gettempdir())) for number in range(3)]
        Suite(stack.enter_context(Cluster()), machines).run_all()


if __name__ == "__main__":
    main()
