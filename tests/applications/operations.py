"""An operator who takes one step at a time. Each step leaves the cluster healthy and the applications working."""

import collections
import resource
import signal
import time

Step = collections.namedtuple("Step", "start description breaks_connections")
# One round, which the operator shuffles.
ROUND = "restart restart kill kill break_disk break_disk power_off power_off freeze grow grow move move drain".split()
# A failure lasts this long, in seconds. That is longer than the pause that it may cause.
OUTAGE = 22


class Operator:
    def __init__(self, deployment, applications, random):
        self.deployment, self.applications, self.random = deployment, applications, random
        self.steps = [Step(time.time(), "before the first step", False)]

    def work(self, seconds):
        end = time.monotonic() + seconds
        steps = []
        while time.monotonic() < end:
            steps = steps or self.random.sample(ROUND, len(ROUND))
            self.take(steps.pop())

    def take(self, name):
        getattr(self, name)()
        self.deployment.wait_until_healthy()
        for application in self.applications:
            application.wait_until_working()

    def begin(self, description, breaks_connections=True):
        self.steps.append(Step(time.time(), description, breaks_connections))
        print(self.clock(time.time()), description)

    def clock(self, at):
        return "{:2}:{:02}".format(*divmod(int(at - self.steps[0].start), 60))

    def step_at(self, at):
        return [self.steps[0], *(step for step in self.steps if step.start <= at)][-1]

    def may_have_broken_connections(self, accepted_at):
        """Returns whether a job may have been on its way to a worker when a connection broke."""
        # The job may have waited for a worker that polls.
        return any(self.step_at(accepted_at + delay).breaks_connections for delay in [0, 5])

    def choose_victim(self, action):
        """Returns the leader of an application's database two times out of three, and otherwise any server."""
        database = self.random.choice(self.deployment.databases)
        server = self.random.choice(self.deployment.servers)
        if self.random.random() < 2 / 3:
            server = self.deployment.leader_of(database)
            self.begin(f"{action} {server.name}, the leader of {database}")
        else:
            self.begin(f"{action} {server.name}")
        return server

    def restart(self):
        server = self.choose_victim("restart")
        server.process.terminate()
        assert server.process.wait(30) == 0
        self.start_again(server)

    def kill(self):
        server = self.choose_victim("kill")
        server.process.kill()
        time.sleep(self.random.choice([0, 2, OUTAGE]))
        self.start_again(server)

    def break_disk(self):
        server = self.choose_victim("break the disk of")
        resource.prlimit(server.process.pid, resource.RLIMIT_FSIZE, (1, 1))
        time.sleep(OUTAGE)
        self.deployment.erase(server)
        self.start_again(server)

    def power_off(self):
        server = self.choose_victim("turn off")
        server.machine.disconnect()
        server.process.kill()
        time.sleep(OUTAGE)
        server.machine.connect()
        self.start_again(server)

    def freeze(self):
        server = self.choose_victim("freeze")
        server.process.send_signal(signal.SIGSTOP)
        time.sleep(self.random.choice([3, 6]))
        server.process.send_signal(signal.SIGCONT)

    def start_again(self, server):
        self.deployment.check_logs()
        server.machine.kill()
        server.start()
        server.machine.wait_ready()

    def grow(self):
        if self.deployment.has_spare_machines():
            self.begin("add a group")
            self.deployment.add_group()

    def move(self):
        if len(self.deployment.groups()) == 1:
            self.grow()
        for database in self.random.sample(self.deployment.databases, 3):
            groups = [group for group in self.deployment.groups() if group != self.deployment.leader_of(database).group]
            group = self.random.choice(groups)
            self.begin(f"move {database} to {group}", breaks_connections=False)
            self.deployment.run("database", "set", database, "--group", group)
            self.deployment.run("database", "set", database, "--unpin")

    def drain(self):
        if len(self.deployment.groups()) == 1:
            self.grow()
        group = self.random.choice(self.deployment.groups())
        self.begin(f"drain {group}")
        self.deployment.drain(group)
