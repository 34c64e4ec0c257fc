"""The applications, and what their owners would check.

Each has the default options of its libraries, and gets only its URL and the CA. It appends *events* to the file in
$EVENTS, one to a line: the Unix time, the kind, and a detail.

    accepted JOB   the queue has accepted a job
    ran JOB        a worker has run it to its end
    served         a request that needs no job has succeeded
    error TEXT     the library has reported an error, which is allowed during a failure
    wrong TEXT     the application has seen wrong data
    vanished USER  a session is missing
    revived TIME   a session that ended at this time exists

An application adds no more jobs once the file `stop` exists.
"""

import collections
import contextlib
import itertools
import shutil
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from tests.harness import ROOT, Process, wait_until

PROGRAMS = Path(__file__).resolve().parent / "programs"
INSTALLED = ROOT / "target/clients"
PYTHON = INSTALLED / "apps/bin/python"
# Laravel hands out a job again after 90 seconds, and BullMQ after at most 60.
RECOVERY_SECONDS = 110


@dataclass
class Spec:
    name: str
    # The database whose URL goes into $REDIS_URL.
    database: str
    commands: list
    # The kinds of events that must keep coming.
    progress: tuple
    # The seconds that the library itself waits before it connects or polls again.
    own_delay: float = 0
    # The options of `catstore database create`.
    options: tuple = ()
    # The further numbers that it uses.
    numbers: tuple = ()

    @property
    def has_jobs(self):
        return "ran" in self.progress


JOBS = "accepted", "ran"
APPLICATIONS = [
    Spec("BullMQ", "bullmq", [["node", "bullmq.cjs", "work"], ["node", "bullmq.cjs"]], JOBS, 1),
    Spec("Django", "django", [[PYTHON, "django_site.py"]], ("served",)),
    Spec("Sidekiq", "sidekiq", [["sidekiq", "-r", "./jobs.rb"], ["ruby", "jobs.rb"]], JOBS, 1),
    Spec("rate limiter", "limiter", [["node", "rate_limiter.cjs"]], ("served",), 2),
    Spec(
        "Celery",
        "celery",
        [[PYTHON, "-m", "celery", "-A", "tasks", "worker"], [PYTHON, "tasks.py"]],
        JOBS,
        own_delay=4,
    ),
    Spec(
        "Laravel",
        "laravel",
        [["php", "laravel/artisan", "queue:work"], ["php", "laravel/artisan", "visit"]],
        (*JOBS, "served"),
        own_delay=3,
        numbers=(1,),
    ),
    Spec(
        "Symfony",
        "symfony",
        [["php", "tagged_cache.php"]],
        ("served",),
        options=("--max-size", "1MiB", "--evict=volatile-lru"),
    ),
    Spec(
        "noisy neighbor",
        "neighbor",
        [[PYTHON, "neighbor.py"]],
        ("served",),
        own_delay=10,
        options=("--max-size", "20MiB", "--evict"),
    ),
]

Event = collections.namedtuple("Event", "time kind detail")


class Application:
    """The processes of an application. One that exits is started again, as a service manager would."""

    def __init__(self, spec, machine, env, events_file=None):
        self.spec, self.machine, self.directory = spec, machine, machine.home / spec.name
        shutil.copytree(PROGRAMS, self.directory)
        self.events_file = events_file or self.directory / "events"
        self.events_file.touch()
        self.stopped_at = None
        # The times between which the operator's mistake explains missing sessions.
        self.excused = (0, 0)
        env = machine.environment({**env, "EVENTS": self.events_file, "NODE_PATH": INSTALLED / "node/node_modules"})
        log = self.directory / "log"
        self.processes = [Process(machine.enter(*args), log, cwd=self.directory, env=env) for args in spec.commands]
        threading.Thread(target=self.supervise, daemon=True).start()

    def supervise(self):
        while not self.stopped_at:
            for process in self.processes:
                if not process.is_running() and not self.stopped_at:
                    with self.events_file.open("a") as file:
                        file.write(f"{time.time()} exit {process.command[4:]}: {process.output()[-3000:]!r}\n")
                    process.start()
            time.sleep(1)

    def stop_adding(self):
        self.stopped_at = time.time()
        (self.directory / "stop").touch()

    def kill(self):
        for process in self.processes:
            process.kill()

    def events(self, kind):
        lines = self.events_file.read_text(errors="replace").split("\n")[:-1]
        fields = (f"{line} ".split(" ", 2) for line in lines)
        return [Event(float(at), kind, detail.strip()) for at, other, detail in fields if other == kind]

    def details(self, kind):
        return [event.detail for event in self.events(kind)]

    def wait_until_working(self):
        now = time.time()
        for kind in self.spec.progress:
            try:
                wait_until(f"{self.spec.name} works", lambda: any(event.time > now for event in self.events(kind)), 120)
            except TimeoutError:
                self.print_errors(time.ctime)
                raise

    def lost_jobs(self):
        """Returns the jobs that have not run, each with the time at which it was accepted."""
        ran = set(self.details("ran"))
        return {event.detail: event.time for event in self.events("accepted") if event.detail not in ran}

    def repeated_jobs(self):
        ran = self.details("ran")
        return len(ran) - len(set(ran))

    def last_progress(self):
        """Returns the time since which some kind of progress has been missing."""
        return min(self.events(kind)[-1].time for kind in self.spec.progress)

    def longest_pause(self):
        """Returns the start and the end of the longest time without some kind of progress."""
        pauses = []
        for kind in self.spec.progress:
            times = sorted(event.time for event in self.events(kind) if event.time < self.stopped_at)
            pauses += itertools.pairwise([*times, self.stopped_at])
        return max(pauses, key=lambda pause: pause[1] - pause[0])

    def print_errors(self, clock):
        """Prints each distinct error once, and the end of the log. `clock` formats a time."""
        print(f"--- {self.spec.name}")
        for event in {event.detail: event for event in self.events("error") + self.events("exit")}.values():
            print(clock(event.time), event.detail)
        print((self.directory / "log").read_text(errors="replace")[-20_000:])


def finish_jobs(applications):
    """Gives the workers time to run what is left, and then ends the applications."""
    for application in applications:
        application.stop_adding()
    # A job may be on its way into a queue.
    time.sleep(1)
    with contextlib.suppress(TimeoutError):
        has_finished = lambda: not any(application.lost_jobs() for application in applications)
        wait_until("all jobs have run", has_finished, RECOVERY_SECONDS)
    for application in applications:
        application.kill()
