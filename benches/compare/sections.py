"""The sections of the benchmark. Each starts its own servers, so it can be repeated on its own."""

import functools
import itertools
import math
import os
import random
import time
from dataclasses import replace

from tests.harness import call, encode

from . import driver
from .backups import (
    ReplicatedCatstore,
    ReplicatedRedis,
    RestorableCatstore,
    RestorableGroup,
    RestorableKvrocks,
    RestorableRedis,
)
from .cloud import BalancedCatstore, CloudCatstore, CloudEtcd, CloudRedis, ReadsAmongWrites, Writes
from .servers import Catstore, Dataset, Etcd, Kvrocks, Redis, Redis8, Valkey
from .system import KIB, MIB, Cgroup, Failure, Process, run
from .wide import wide
from .workloads import (
    BullMQ,
    ClusterClient,
    JobQueue,
    Mix,
    PerWorker,
    Pops,
    RedisBenchmark,
    RisingScores,
    get_or_set,
    string_command,
    text_value,
)

VALUE_SIZES = {"100 B": 100, "1 KiB": KIB, "10 KiB": 10 * KIB, "60 KiB": 60 * KIB}
# About the size of a record in YCSB.
RECORD_SIZE = KIB
REDIS_SERVERS = Redis, Redis8, Valkey


def _start_redis_servers(runner):
    return [runner.start(kind) for kind in (Catstore, *REDIS_SERVERS, Kvrocks)]


def _same(workload, servers):
    return [(server, workload) for server in servers]


def cloud(runner):
    """Writes to three replicas, with the delays of network disks and availability zones."""
    runner.use_memory_as_disk()
    servers = [runner.start(CloudCatstore), runner.start(CloudEtcd)]
    servers += [runner.start(CloudRedis, mode=mode) for mode in ("WAITAOF", "usual")]
    data = Dataset(runner.settings.keys, 100)
    loads = {"1 client": Writes(data, 1), "2,000 a second": Writes(data, 100, 2000), "50 clients": Writes(data, 50)}
    for title, writes in loads.items():
        runner.compare(title, "zones", _same(writes, servers), duration=2)


def cloud_reads(runner):
    """Reads among writes in three zones, through the load balancer of the guide."""
    runner.use_memory_as_disk()
    servers = [runner.start(BalancedCatstore), runner.start(CloudRedis, mode="usual")]
    data = Dataset(runner.settings.keys, 100)
    for title, connections in [("a pool of 100 connections", 100), ("one connection", 1)]:
        reads = ReadsAmongWrites(data, connections)
        runner.compare(f"Reads among 10% writes, on {title}", None, _same(reads, servers), duration=2)


def cloud_jobs(runner):
    """Adding and processing jobs with BullMQ in three zones. BullMQ does not send WAITAOF."""
    runner.use_memory_as_disk()
    servers = [runner.start(CloudCatstore), *(runner.start(CloudRedis, mode=mode) for mode in ("always", "usual"))]
    runner.compare("BullMQ, jobs/s", "zone-jobs", _same(BullMQ(), servers), duration=5)


def steady(runner):
    """Ten minutes of writes at a fixed rate in three zones, for one durable server after the other."""
    runner.use_memory_as_disk()
    rate, seconds = runner.settings.steady_rate, runner.settings.steady_seconds
    # With ten times as many keys as writes, 95% of the writes create a key.
    writes = Writes(Dataset(round(10 * rate * seconds), 100), 100, rate)
    for kind in CloudCatstore, functools.partial(CloudRedis, mode="WAITAOF"), CloudEtcd:
        with runner.running(kind) as server:
            writes.run(server, round(3 * rate * runner.settings.seconds))  # The warm-up.
            runner.rounds("Steady writes", "cpu", {server.name: lambda: writes.hold(server, seconds)}, count=1)


def strings(runner):
    """GET and SET by value size, INCR, and pipelines."""
    servers, etcd, keys = _start_redis_servers(runner), runner.start(Etcd), runner.settings.keys
    for label, size in VALUE_SIZES.items():
        data = Dataset(min(keys, keys * KIB // size), size, f"{size}:")
        runner.load(servers, data)
        causes = {"GET": "reads", "SET": "small-writes" if size <= KIB else "large-writes"}
        for name, cause in causes.items():
            runner.compare(f"{name} {label}", cause, get_or_set(name, data, [*servers, etcd]))
        if size == 100:
            for name, cause in causes.items():
                contenders = get_or_set(name, data, servers, pipeline=16)
                runner.compare(f"{name} {label}, pipelines of 16", cause, contenders)
            increment = RedisBenchmark(("INCR", "counter:__rand_int__"), keys)
            runner.compare("INCR", "small-writes", _same(increment, servers))


def connections(runner):
    """GET and SET with 1 and 500 connections."""
    servers, etcd = _start_redis_servers(runner), runner.start(Etcd)
    data = Dataset(runner.settings.keys, 100)
    runner.load(servers, data)
    for count, label in (1, "1 connection"), (500, "500 connections"):
        for name, cause in ("GET", "reads"), ("SET", "sequential-writes" if count == 1 else "small-writes"):
            contenders = get_or_set(name, data, [*servers, etcd], connections=count)
            runner.compare(f"{name} 100 B, {label}", cause, contenders)


def replicas(runner):
    """Three replicas, accessed through the leader or a follower."""
    catstore, etcd = runner.start(Catstore, replicas=3), runner.start(Etcd, members=3)
    singles = [runner.start(kind) for kind in REDIS_SERVERS]
    data = Dataset(runner.settings.keys, 100)
    runner.load([catstore, *singles], data)
    routes = {
        "3 replicas": [catstore, etcd],
        "3 replicas, through a follower": [catstore.view(role="follower"), etcd.view(role="follower")],
    }
    for route, servers in routes.items():
        for name, cause in ("GET", "reads"), ("SET", "replication"):
            cause = cause if servers[0].role == "leader" else "forwarding"
            runner.compare(f"{name} 100 B, {route}", cause, get_or_set(name, data, [*servers, *singles]))


def collections(runner):
    """Collections, a script and a job queue."""
    servers, keys = _start_redis_servers(runner), runner.settings.keys
    value, number, members = text_value(100), "__rand_int__", [f"{index:012}" for index in range(keys // 10)]
    fill = [("HSET", "hash", member, value) for member in members]
    fill += [("ZADD", "scores", int(member), member) for member in members]
    fill += [("RPUSH", "list", value)] * 100
    side = math.isqrt(len(members))
    fill += [("GEOADD", "places", int(member) % side / 100, int(member) // side / 100, member) for member in members]
    nearest = "FROMMEMBER", number, "BYRADIUS", 4, "km", "ASC", "COUNT", 10
    for server in servers:
        driver.drive(server.port, [((encode(*command), driver.INTEGER) for command in fill)] * 50)
    reads = {
        "HGET": (("HGET", "hash", number), len(value)),
        "LRANGE of 100 elements": (("LRANGE", "list", 0, 99), 100),
        "ZRANGEBYSCORE of 10 members": (("ZRANGEBYSCORE", "scores", number, "inf", "LIMIT", 0, 10), 10),
        "GEOSEARCH of 10 members": (("GEOSEARCH", "places", *nearest), 10),
    }
    for title, (command, length) in reads.items():
        runner.compare(title, "collection-reads", _same(RedisBenchmark(command, len(members) - 10, length), servers))
    # Kvrocks locks a key until its fsync completes, so writing to a single collection would be unfair to it.
    writes = {
        "HSET": ("HSET", f"hash:{number}", number, value),
        "LPUSH": ("LPUSH", f"list:{number}", value),
        "SADD": ("SADD", f"set:{number}", number),
        "ZADD": ("ZADD", f"scores:{number}", number, number),
        "XADD": ("XADD", f"stream:{number}", "*", "field", value),
        "PFADD": ("PFADD", f"visitors:{number}", number),
        "EVAL with one INCR": ("EVAL", "return redis.call('INCR', KEYS[1])", 1, f"n:{number}"),
    }
    for title, command in writes.items():
        cause = "scripts" if command[0] == "EVAL" else "collection-writes"
        runner.compare(title, cause, _same(RedisBenchmark(command, keys // 10), servers))
    pops = Pops(("RPOP", f"queue:{number}"), keys // 200, length=800)
    runner.compare("RPOP", "collection-writes", _same(pops, servers), before=pops.prepare)
    runner.compare("ZADD with rising scores", "collection-writes", _same(RisingScores(), servers))
    runner.compare("Job queue: LPUSH, BLMOVE, LREM", "collection-writes", _same(JobQueue(), servers))


def leaderboard(runner):
    """A sorted set of a million members with random scores."""
    servers = _start_redis_servers(runner)
    count, number = 10 * runner.settings.keys, "__rand_int__"
    for server in servers:
        for start in range(0, count, 2000):
            pairs = ((random.randrange(count), f"{index:012}") for index in range(start, start + 2000))
            call(server.port, "ZADD", "board", *itertools.chain.from_iterable(pairs))
        server.settle(timeout=10)
    # Kvrocks scans the set to find a rank, which takes most of a second.
    rank = RedisBenchmark(("ZRANK", "board", number), count)
    runner.compare("ZRANK among a million members", "collection-reads", _same(rank, servers[:-1]))
    add = RedisBenchmark(("ZADD", "board", number, number), count)
    runner.compare("ZADD among a million members", "collection-writes", _same(add, servers))


def bullmq(runner):
    """Adding and processing jobs with BullMQ."""
    servers = [runner.start(kind) for kind in (Catstore, *REDIS_SERVERS)]
    runner.compare("BullMQ, jobs/s", "scripts", _same(BullMQ(), servers), duration=5)


def mixed(runner):
    """Skewed mixes of reads and writes, like YCSB workloads A and B."""
    servers, data = _start_redis_servers(runner), Dataset(runner.settings.keys, RECORD_SIZE)
    runner.load(servers, data)
    runner.compare("YCSB A: 50% reads, Zipfian", "small-writes", _same(Mix(data, 0.5), servers))
    runner.compare("YCSB B: 95% reads, Zipfian", "reads", _same(Mix(data, 0.95), servers))


def disk(runner):
    """A data set ten times as large as the memory limit. Needs root."""
    limit = runner.settings.memory_limit
    data = Dataset(round(limit * runner.settings.data_to_memory_ratio / RECORD_SIZE), RECORD_SIZE)
    cgroups = [runner.enter_context(Cgroup("memory")) for _ in range(2)]
    for cgroup in cgroups:
        cgroup.limit_memory(limit)
    servers = [runner.start(Catstore, cgroups=cgroups[:1]), runner.start(Kvrocks, cgroup=cgroups[1], memory=limit)]
    runner.load(servers, data)
    runner.compare("GET, uniform", "disk", get_or_set("GET", data, servers), duration=2)
    runner.compare("YCSB B: 95% reads, Zipfian", "disk", _same(Mix(data, 0.95), servers), duration=2)
    runner.compare("YCSB A: 50% reads, Zipfian", "disk", _same(Mix(data, 0.5), servers), duration=2)


def files(runner):
    """put-file and get -o, compared with cp. Every copy is synced to disk."""
    catstore, size = runner.start(Catstore), runner.settings.file_size
    source, target, numbers = runner.directory / "source", runner.directory / "target", itertools.count()
    with open(source, "wb") as file:
        for _ in range(size // MIB):
            file.write(random.randbytes(MIB))

    def timed(action):
        target.unlink(missing_ok=True)
        os.sync()
        started = time.monotonic()
        action()
        if target.exists():
            run("sync", target)
        return {"rate": size / MIB / (time.monotonic() - started)}

    def copy():
        return timed(lambda: run("cp", "--reflink=never", source, target))

    def upload():
        # Use a new key each time, so that no garbage collection runs during the other measurements.
        sample = timed(lambda: catstore.cli("put-file", f"file-{next(numbers)}", source))
        catstore.settle(timeout=2)
        return sample

    def download():
        sample = timed(lambda: catstore.cli("get", "file-0", "-o", target))
        run("cmp", source, target)
        return sample

    runner.rounds("put-file", "files", {"catstore": upload, "cp": copy})
    runner.rounds("get -o", "files", {"catstore": download, "cp": copy})


def _memory(server):
    return {server.name: [{"memory": server.total(Process.memory_bytes)}]}


def _restart(server, data, recent_writes):
    # Without recent writes, there would be no log to replay after the first round.
    server.load(data, first=data.keys - recent_writes)
    return {"seconds": server.crash_and_restart(data.key(data.keys - 1))}


def footprint(runner):
    """Memory at two sizes, and the time to restart after kill -9."""
    servers = [runner.start(kind) for kind in (Catstore, Redis8, Kvrocks, Etcd)]
    small, large = (Dataset(keys, 100) for keys in runner.settings.footprint_keys)
    for server in servers:
        runner.load([server], small)
        runner.record(f"Memory with {small.keys:,} keys", "memory", _memory(server))
    restarts = {server.name: functools.partial(_restart, server, small, small.keys // 20) for server in servers}
    runner.rounds("Restart time", "restart", restarts)
    # etcd is not meant for this much data.
    for server in servers[:-1]:
        server.load(large, first=small.keys)
        server.settle(timeout=120)
        runner.record(f"Memory with {large.keys:,} keys", "memory", _memory(server))


def _restore(runner, kind, backup, expected):
    os.sync()
    started = time.monotonic()
    with runner.running(kind, backup=backup) as target:
        seconds = time.monotonic() - started
        if not all(expected.values()) or call(target.port, "MGET", *expected) != list(expected.values()):
            raise Failure("the restored values differ from those that were loaded")
    return {"seconds": seconds}


def restore(runner):
    """The time until new servers serve ten million keys from their own backup, and from that of Redis."""
    data = Dataset(runner.settings.restore_keys, 100)
    sample = [data.key(number) for number in (0, data.keys - 1, *random.choices(range(data.keys), k=1000))]
    catstores = RestorableCatstore, RestorableGroup
    for kinds in catstores, [RestorableRedis], [RestorableKvrocks]:
        backup = runner.directory / f"{kinds[0].name} backup"
        with runner.running(kinds[0]) as source:
            source.load(data)
            expected = dict(zip(sample, call(source.port, "MGET", *sample)))
            source.back_up(backup)
        restores = {kind.name: functools.partial(_restore, runner, kind, backup, expected) for kind in kinds}
        runner.rounds("Restore time", "restore", restores, count=1)
        if RestorableRedis in kinds:
            imports = {kind.name: functools.partial(_restore, runner, kind, backup, expected) for kind in catstores}
            runner.rounds("Import time", "restore", imports, count=1)
        run("rm", "-r", backup)


def _replace_disk(runner, kind, data):
    with runner.running(kind) as server:
        server.load(data)
        server.settle(timeout=120)
        recover = server.lose_disk()
        started = time.monotonic()
        recover()
        return {"seconds": time.monotonic() - started}


def lost_disk(runner):
    """The time until a replica with an empty disk has five million keys again."""
    data = Dataset(runner.settings.lost_disk_keys, 100)
    for kind in ReplicatedCatstore, ReplicatedRedis:
        runner.rounds("Replacing a disk", "lost_disk", {kind.name: lambda: _replace_disk(runner, kind, data)}, count=1)


def keys(runner):
    """A single worker with a data set that grows to 30 million keys, with a full and an empty page cache."""
    catstore, loaded = runner.start(Catstore), 0
    for count in runner.settings.key_counts:
        data, server, started = Dataset(count, 100), catstore.view(name=str(count)), time.monotonic()
        server.load(data, first=loaded)
        runner.record("Load", None, {server.name: [{"rate": (count - loaded) / (time.monotonic() - started)}]})
        loaded = count
        # Once it is idle, a worker scans its index for garbage, which takes about a second per million keys.
        time.sleep(5 * runner.settings.seconds)
        server.settle(timeout=120)
        if call(server.port, "DBSIZE") != count:
            raise Failure(f"DBSIZE is not {count}")
        for suffix, before in ("", Catstore.fill_page_cache), (", cold", Catstore.evict_page_cache):
            for name in "GET", "SET":
                runner.compare(name + suffix, None, get_or_set(name, data, [server]), duration=2, before=before)
        runner.record("Memory", None, _memory(server))
    runner.rounds("Restart time", None, {server.name: lambda: _restart(server, data, runner.settings.keys // 4)})


def groups(runner):
    """One to eight groups, with each worker limited to a fraction of a CPU. Needs root."""
    data, clusters, cgroups = Dataset(runner.settings.keys // 10, 100), [], []
    for count in runner.settings.group_counts:
        cgroups += [runner.enter_context(Cgroup("cpu")) for _ in range(count)]
        server = runner.start(Catstore, groups=count, cgroups=cgroups[-count:]).view(name=str(count))
        tags = server.hash_tags()
        for prefix in ["", *tags.values()]:
            server.load(replace(data, prefix=prefix + data.prefix))
        ClusterClient.load(data.size, server)
        clusters.append((server, {"to the owner": tags, "to any server": dict.fromkeys(tags, "")}))
    for cgroup in cgroups:
        cgroup.limit_cpu(runner.settings.worker_cpu_share)
    for name in "GET", "SET":
        command = string_command(name, data)
        for route in "to the owner", "to any server":
            contenders = [(server, PerWorker(**command, key_prefixes=routes[route])) for server, routes in clusters]
            runner.compare(f"{name} {route}", None, contenders, duration=5)
        contenders = [(server, ClusterClient.of(name, data.size, server)) for server, _ in clusters]
        runner.compare(f"{name} by a cluster client", None, contenders, duration=5)


COMPARISON = [cloud, cloud_reads, cloud_jobs, steady, restore, lost_disk]
COMPARISON += [strings, connections, replicas, collections, leaderboard, bullmq, mixed, disk, files, footprint]
COMPARISON += [wide]
SCALE = [keys, groups]
