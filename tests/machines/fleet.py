"""Takes servers through a random sequence of what operators do, and checks after each step what catstore claims.

Usage (as root): python3 -m tests.machines.fleet COUNT | STEP...

`SEED` selects the sequence. A step leaves the cluster complete, but changed: with other names, members and leaders.

- If the status promises to tolerate a failure, a server is killed, and writes must continue.
- If a message names a command or an option, it is used, and the cluster must recover.
- No acknowledged write is lost, no intact server loses its place, and a backup restores.
- An archiver runs throughout, and its repository restores too.
- One slow fault at a time causes no error. If requests keep failing, the status says so.

Only `roll_back_all` may lose writes, because no reachable member has seen them. It must then be reported.
"""

import contextlib
import json
import os
import random
import re
import signal
import sys
import time

from tests.harness import BINARY, WAIT_TIMEOUT, run, wait_until
from tests.harness.network import Site, isolate

from .rig import KEYS, Archiver, Connection, Probes, Rig, Server, Workload, stored

# The time that the status may take to show a silent failure, in seconds.
DETECTION_TIME = 4
# The same for requests that keep failing, each of which waits for its timeout.
FAILURE_DETECTION_TIME = 10
STEPS = {}


def step(function):
    STEPS[function.__name__] = function
    return function


def advice(pattern, read):
    """Waits until the text that `read` returns names a command or an option, and returns its words."""
    return wait_until(f"a message says `{pattern}`", lambda: re.search(pattern, read()))[0].split()


class Fleet:
    def __init__(self, rig, seed):
        self.rig, self.random = rig, random.Random(seed)
        self.servers = [Server(rig) for _ in range(3)]
        # The index of each server that must keep its replica.
        self.intact = {}
        self.archiver = Archiver(rig, lambda: self.servers)
        self.scratch = Server(rig)
        self.scratch.start([self.scratch])
        self.start(*self.servers)
        self.rig.must(self.servers, "init")
        self.settle()
        self.cluster = self.servers[0].report()["cluster"]
        self.workload = Workload(lambda: self.servers)
        self.expect_writes()
        self.audit()

    def start(self, *servers):
        for server in self.shuffled(servers):
            server.start(self.servers[:3])

    def shuffled(self, servers):
        return self.random.sample(servers, len(servers))

    def maybe(self):
        return self.random.random() < 0.5

    def run(self, *words):
        return self.rig.run(self.servers, *words)

    def must(self, *words):
        return self.rig.must(self.servers, *words)

    def status(self):
        return json.loads(self.must("status", "--json"))

    def any_group(self):
        """Returns the members of a group: its leader, its other voters, and its learners."""
        name = self.random.choice(self.servers).group
        members = self.shuffled([server for server in self.servers if server.group == name])
        return sorted(members, key=lambda server: {"leader": 0, "follower": 1}.get(server.report().get("role"), 2))

    def replace_disk(self, server, snapshot):
        self.intact.pop(server, None)
        server.restore(snapshot)

    def settle(self, servers=None):
        """Waits until the status is green, and the cluster has no work left."""
        servers = servers or self.servers

        def is_settled():
            assert all(server.is_running() for server in servers), "a server has exited"
            if not all(server.is_ready() for server in servers):
                return False
            self.archiver.keep_running()
            status = json.loads(self.rig.must(servers, "status", "--json", "--check"))
            members = sum(len(group["members"]) for group in status["groups"])
            is_balanced = all(group["slots"] == 16384 // len(status["groups"]) for group in status["groups"])
            return members == len(status["masters"]) == len(servers) and is_balanced and not status["migrations"]

        try:
            wait_until("the status is green", is_settled)
        except TimeoutError:
            print(self.rig.run(servers, "status")[1], *(server.report() for server in servers), sep="\n", flush=True)
            raise

    def expect_writes(self, limit=None):
        """Waits until every group accepts writes, on average within `limit` seconds each."""

        def write():
            connection = Connection(random.choice([server for server in self.servers if server.is_running()]))
            begin = time.monotonic()
            for _ in 2 * KEYS:
                self.workload.write(connection)
            return limit is None or time.monotonic() - begin < limit * 2 * len(KEYS)

        wait_until("writes succeed" + (" quickly" if limit else ""), write, 30 if limit else WAIT_TIMEOUT)

    def check_claims(self, victim):
        """Tests what the status and the probes say now. `victim` is the server that the cluster would miss most."""
        self.expect_writes()
        for server in self.servers:
            wait_until(f"{server} reads if it is ready", lambda: not server.is_ready() or Connection(server)("SCARD", "a"))
        [group] = [group for group in wait_until("there is a status", self.status)["groups"] if group["name"] == victim.group]
        if group["fault_tolerance"].startswith("tolerates") or self.run("status", "--check")[0] == 0:
            victim.stop()
            self.expect_writes()
            self.start(victim)

    def audit(self):
        acknowledged = set(self.workload.acknowledged)
        assert not self.workload.missing, f"reads have missed the writes {self.workload.missing}"
        for server in self.servers:
            lost = acknowledged - stored(server)
            assert not lost, f"{server} lacks {len(lost)} acknowledged writes"
            report = wait_until(f"{server} reports", server.report)
            assert report["cluster"] == self.cluster, f"{server} is in another cluster"
            assert self.intact.setdefault(server, report["index"]) == report["index"], f"{server} was displaced"
            server.machine.check_log()
        archive = self.rig.site.directory / "backup.tar"
        archive.unlink(missing_ok=True)
        self.must("backup", archive)
        now = time.time()
        wait_until("the archiver has caught up", lambda: self.archiver.restorable_until() > now)
        for backup, *options in [[archive], [self.archiver.repository, "--branch", self.archiver.branch()]]:
            Connection(self.scratch, timeout=60)("FLUSHALL")
            self.rig.must([self.scratch], "restore", backup, *options)
            assert acknowledged <= stored(self.scratch), f"{backup.name} lacks acknowledged writes"

    def catch_up(self, members):
        """Waits until `members` have all that was acknowledged before the call."""
        end = max(wait_until(f"{server} reports", server.report)["applied"] for server in members)
        for server in members:
            wait_until(f"{server} has caught up", lambda: server.report().get("applied", 0) >= end)

    @step
    def restart(self):
        leader, *others = self.any_group()
        server = self.random.choice([leader, leader, *others])
        bystander = Connection(next(other for other in others if other is not server))
        (server.volume / "aquota.user").touch()
        server.stop(self.random.choice([signal.SIGKILL, signal.SIGTERM]))
        self.expect_writes()
        self.start(server)
        self.settle()
        assert bystander("ECHO", "connected") == b"connected"

    @step
    def restart_all(self):
        for server in self.servers:
            server.stop()
        self.start(*self.servers)

    @step
    def wipe(self):
        server = self.random.choice(self.servers)
        self.replace_disk(server, None)
        self.start(server)

    @step
    def boot_without_volumes(self):
        """The servers in --peers are empty. They know of their cluster from an option, or from another member."""
        founders = self.servers[:3]
        for server in founders:
            server.stop()
        volumes = [server.snapshot() for server in founders]
        # Other members could form a quorum, and accept the empty servers in place of the others.
        for server in self.servers[4:]:
            server.stop()
        for server in founders:
            server.restore(None)
            server.options = ["--cluster-id", self.cluster] if self.servers == founders else []
        self.start(*founders)
        time.sleep(5)
        assert not any("creating cluster" in server.log() for server in founders), "there is a second cluster"
        for server, volume in zip(founders, volumes):
            server.restore(volume)
        self.start(*founders, *self.servers[4:])

    def roll_back_a_quorum_member(self):
        """Takes a snapshot of a server, and then writes to a bare majority that includes it."""
        members = self.any_group()
        voters = self.shuffled(members[: len(members) - 1 | 1])
        away, (server, *witnesses) = voters[: len(voters) // 2], voters[len(voters) // 2 :]
        snapshot = server.snapshot()
        for other in away:
            other.stop()
        self.expect_writes()
        self.replace_disk(server, snapshot)
        return server, witnesses, away

    @step
    def roll_back(self):
        """A server meets the witnesses of its later state, and restarts while they are down. Its data may fill its disk."""
        server, witnesses, away = self.roll_back_a_quorum_member()
        if self.maybe():
            server.fill("worker/ballast", leaving=20 << 20)
        self.start(server)
        verdict = server.volume / "worker/OUTDATED"
        wait_until(f"the worker of {server} has met a witness", lambda: verdict.exists() or " aside" in server.log())
        time.sleep(2)
        for other in [server, *witnesses]:
            other.stop()
        self.start(server, *away)
        time.sleep(5)
        self.start(*witnesses)

    @step
    def roll_back_unknown_to_the_worker(self):
        """Like `roll_back`, but the server was killed when only its master had met a witness."""
        server, witnesses, away = self.roll_back_a_quorum_member()
        (server.volume / "master/OUTDATED").touch()
        for other in witnesses:
            other.stop()
        self.start(server, *away)
        time.sleep(40)
        self.start(*witnesses)

    @step
    def roll_back_during_an_outage(self):
        """The witnesses restart too, so only their logs tell of the later state."""
        server, witnesses, away = self.roll_back_a_quorum_member()
        for other in witnesses:
            other.stop()
        self.start(server, *witnesses, *away)

    @step
    def roll_back_all(self):
        """A group returns to snapshots of different times, and the newest one starts last."""
        members = self.any_group()
        newest, *older = self.shuffled(members)
        with self.workload.pause:
            self.catch_up(members)
            snapshots = {server: server.snapshot() for server in older}
            common = set(self.workload.acknowledged)
            self.expect_writes()
            self.expect_writes()
            time.sleep(2.5)
            snapshots[newest] = newest.snapshot()
            for server in members:
                server.stop()
            for server in members:
                self.replace_disk(server, snapshots[server])
            histories = {newest: self.workload.acknowledged}
            self.workload.acknowledged = common
            self.start(*older)
            self.expect_writes()
            self.start(newest)
            keeps_newest = self.maybe()
            name = newest.name if keeps_newest else "|".join(server.name for server in older)
            command = advice(rf"promote ({name}) --accept-data-loss", lambda: self.run("status")[1])
            assert self.run("status", "--check")[0] != 0 and not newest.is_ready()
            self.must(*command)
            self.settle()
            if keeps_newest:
                self.workload.acknowledged = histories[newest]

    @step
    def lose_majority(self):
        members = self.any_group()
        survivor, *lost = self.shuffled(members)
        with self.workload.pause:
            self.catch_up(members)
            for server in lost:
                server.stop()
        for server in lost:
            self.replace_disk(server, None)
        early = lost[: self.random.randint(0, len(lost))]
        self.start(*early)
        command = advice(rf"promote {survivor} --accept-data-loss", lambda: self.run("status")[1])
        self.rig.must([survivor], *command)
        self.start(*lost[len(early) :])

    def start_copies(self, snapshots):
        """Starts new machines on `snapshots`, with the option that the first one asks for."""
        copies = [Server(self.rig, server.group) for server in self.servers]
        for copy, snapshot in zip(copies, snapshots):
            copy.restore(snapshot)
        copies[0].start(copies[:3])
        option = advice(r"--from-cluster \w+", copies[0].log)
        copies[0].stop()
        for copy in self.shuffled(copies):
            copy.options = option
            copy.start(copies[:3])
        self.settle(copies)
        assert copies[0].report()["cluster"] != self.cluster
        return copies

    @step
    def copy_to_staging(self):
        """Snapshots of some or all volumes start under other names, while the original of one is down."""
        acknowledged = set(self.workload.acknowledged)
        firsts = {server.group: server for server in reversed(self.servers)}.values()
        for group in {server.group for server in self.servers}:
            self.catch_up([server for server in self.servers if server.group == group])
        snapshots = [server.snapshot() if server in firsts or self.maybe() else None for server in self.servers]
        if len(firsts) == 1 and self.random.random() < 0.3:
            snapshots = [self.servers[0].snapshot() for _ in self.servers]
        self.servers[0].stop()
        copies = self.start_copies(snapshots)
        assert acknowledged <= stored(copies[-1]), "the copy lacks writes"
        Connection(copies[0], timeout=60)("FLUSHALL")
        self.start(self.servers[0])
        self.settle()
        for copy in copies:
            copy.remove()

    @step
    def move(self):
        for server in self.servers:
            server.stop()
        previous = self.servers
        self.servers = self.start_copies([server.snapshot() for server in previous])
        self.cluster = self.servers[0].report()["cluster"]
        self.archiver.start_over()
        self.intact = {new: self.intact[old] for old, new in zip(previous, self.servers)}
        for server in previous:
            server.remove()

    @step
    def duplicate_name(self):
        """Another machine has the settings of a server, and perhaps its disk, while that server reboots."""
        original = self.random.choice(self.servers)
        twin = Server(self.rig, original.group)
        twin.name = original.name
        twin.restore(original.snapshot() if self.maybe() else None)
        self.start(twin)
        time.sleep(1)
        original.stop()
        time.sleep(5)
        self.start(original)
        self.settle()
        twin.remove()

    @step
    def rename(self):
        position = self.random.randrange(len(self.servers))
        old = self.servers[position]
        new = Server(self.rig, old.group)
        old.stop()
        new.restore(old.snapshot())
        self.servers[position], self.intact[new] = new, self.intact[old]
        old.remove()
        self.start(new)
        new.options = advice(r"--renamed-from [\w.:]+\w", new.log)
        new.stop()
        self.start(new)

    @step
    def change_ip_address(self):
        position = self.random.randrange(len(self.servers))
        old = self.servers[position]
        new = Server(self.rig, old.group)
        old.stop()
        new.restore(old.snapshot())
        new.name, self.servers[position], self.intact[new] = old.name, new, self.intact[old]
        self.start(new)
        time.sleep(self.random.choice([0, 2]))
        self.rig.dns.names[new.host] = new.machine.ip
        old.remove()

    @step
    def add(self):
        """Adds a server or a group, in any order of starts and failures."""
        if len(self.servers) > 4:
            return self.drain()
        is_group = len(self.servers) == 3 and self.maybe()
        new = [Server(self.rig, "second") for _ in range(3)] if is_group else [Server(self.rig)]
        self.servers = self.servers + new
        if self.maybe():
            self.start(new[0])
            wait_until("the new server is ready", new[0].is_ready)
            new[0].restore(None)
        self.start(*new)

    @step
    def move_databases(self):
        """Databases move to a second group and perhaps back, while a leader is killed. Database 0 then spreads again."""
        while len(self.servers) in (4, 5):
            self.drain()
            self.settle()
        if all(server.group != "second" for server in self.servers):
            new = [Server(self.rig, "second") for _ in range(3)]
            self.servers = self.servers + new
            self.start(*new)
            self.settle()
        self.must("database", "set", "0", "--whole", "--yes")
        for database in self.shuffled(["0", "1"]):
            for group in ["second", "default"][: self.random.randint(1, 2)]:
                command = ["database", "set", database, "--group", group, "--yes"]
                wait_until("the move is accepted", lambda: self.run(*command, "--no-wait")[0] == 0)
                time.sleep(self.random.uniform(0, 2))
                leader, *_ = self.any_group()
                leader.stop()
                self.expect_writes()
                self.start(leader)
                wait_until(f"{leader} is ready", leader.is_ready)
                self.must(*command)
            self.must("database", "set", database, "--unpin", "--yes")
        self.must("database", "set", "0", "--spread", "--yes")

    @step
    def drain(self):
        leaving = [server for server in self.servers if server.group == "second"]
        if leaving:
            self.must("drain", "--group", "second")
        else:
            leaving = [self.random.choice(self.servers)]
            if self.maybe():
                leaving[0].stop()
            if len(self.servers) == 3:
                assert self.run("drain", leaving[0])[0] == 4, "a drain has left a single voter"
                return leaving[0].is_running() or self.start(*leaving)
            self.must("drain", leaving[0])
        self.servers = [server for server in self.servers if server not in leaving]
        for server in leaving:
            wait_until(f"{server} exits", lambda: not server.is_running())
            server.remove()

    @step
    def fill_disk(self):
        """The server is first a leader with a full disk, and then a follower."""
        server, other, *_ = self.any_group()
        server.fill("logs", leaving=self.random.choice([3, 30]) << 20)
        time.sleep(DETECTION_TIME)
        self.check_claims(other)
        assert self.run("status", "--check")[0] != 0, "the status hides a full disk"
        (server.volume / "logs").unlink()

    @step
    def slow_disk(self):
        # A leader that is slow within 5 seconds of replacing a slow one concludes that a handover does not help.
        time.sleep(6)
        leader, *_ = self.any_group()
        with leader.slow_disk(150):
            self.expect_writes(limit=0.05)

    @contextlib.contextmanager
    def unnoticed(self):
        """Checks that clients get no error during the `with` block, or while the cluster recovers from it."""
        with Probes(self.servers) as probes:
            yield
            self.settle()
        assert not probes.complaints, probes.complaints

    @step
    def slow_disks(self):
        milliseconds = self.random.choice([600, self.random.randint(10, 600)])
        slow = self.random.sample(self.servers, self.random.randint(1, len(self.servers)))
        with self.unnoticed(), contextlib.ExitStack() as faults:
            for server in slow:
                faults.enter_context(server.slow_disk(milliseconds))
            time.sleep(10)

    @step
    def limit_cpu(self):
        leader, *others = self.any_group()
        server = self.random.choice([leader, leader, *others])
        with self.unnoticed(), server.cpu_quota(self.random.choice([5, self.random.randint(5, 50)])):
            time.sleep(10)

    @step
    def pause(self):
        with self.unnoticed():
            for _ in range(2):
                with self.random.choice(self.servers).paused():
                    time.sleep(self.random.choice([5, self.random.uniform(0.1, 5)]))
                self.settle()

    @step
    def slow_everywhere(self):
        """All disks of a group are slow, and one member has little CPU time. The others are paused in turns."""
        starved, *others = self.shuffled(self.any_group())
        with Probes(self.servers) as probes, contextlib.ExitStack() as faults:
            faults.enter_context(starved.cpu_quota(5))
            for server in [starved, *others]:
                faults.enter_context(server.slow_disk(600))
            for _ in range(6):
                with contextlib.ExitStack() as pauses:
                    for server in self.random.sample(others, self.random.randint(1, 2)):
                        pauses.enter_context(server.paused())
                    time.sleep(self.random.uniform(0.1, 5))
                # After a recovery, the status can be green before the first slow request has succeeded.
                wait_until(
                    "requests succeed, or the status says that they fail",
                    lambda: probes.failing_for() < FAILURE_DETECTION_TIME or self.run("status", "--check")[0] != 0,
                    FAILURE_DETECTION_TIME,
                )

    @step
    def cut_link(self):
        first, second, third = self.shuffled(self.any_group()[:3])
        first.route("add", [second])
        time.sleep(DETECTION_TIME)
        self.check_claims(third)
        first.route("delete", [second])

    @step
    def cut_off(self):
        """A server loses all others, but not its clients, which must be sent away."""
        server = self.random.choice(self.servers)
        others = [other for other in self.servers if other is not server]
        requests = [(3000, "PING"), (3000, "SUBSCRIBE news"), (3000, "BLPOP jobs 0")]
        requests += [(26379, "PSUBSCRIBE *"), (26479, "PING")]
        clients = [Connection(server, port, timeout=60) for port, _ in requests]
        for client, (_, request) in zip(clients, requests):
            client.send(*request.split())
        server.route("add", others)
        for client in clients:
            client.input.read()
        assert not server.is_ready()
        self.expect_writes()
        server.route("delete", others)

    @step
    def archive_through_a_follower(self):
        """The archiver can reach only one server, as it would behind port forwarding."""
        follower = self.any_group()[-1]
        hidden = [server for server in self.servers if server != follower]
        self.archiver.route("add", hidden)
        self.archiver.take_base()
        self.audit()
        self.archiver.route("delete", hidden)

    @step
    def stop_dns(self):
        leader, *others = self.any_group()
        self.rig.dns.is_down = True
        restarted = self.random.choice([[], others[:1], others])
        for server in [leader, *restarted]:
            server.stop()
        self.start(*restarted)
        self.expect_writes()
        self.start(leader)
        self.settle()
        self.rig.dns.is_down = False


def main(*selection):
    seed = int(os.environ.get("SEED") or time.time())
    print(f"SEED={seed}", flush=True)
    if selection[0].isdigit():
        selection = random.Random(seed).choices(list(STEPS), k=int(selection[0]))
    with Site() as site:
        rig = Rig(site, BINARY)
        try:
            fleet = Fleet(rig, seed)
            for number, name in enumerate(selection, 1):
                begin = time.monotonic()
                print(f"step {number}: {name} on {fleet.servers}", end="", flush=True)
                STEPS[name](fleet)
                fleet.settle()
                fleet.check_claims(fleet.random.choice(fleet.servers))
                fleet.settle()
                fleet.audit()
                print(f", {time.monotonic() - begin:.0f} s", flush=True)
        finally:
            for server in rig.servers:
                run("umount", "-l", server.volume)
    print(f"{len(selection)} steps passed, with {len(fleet.workload.acknowledged)} acknowledged writes")


isolate()
main(*sys.argv[1:])
