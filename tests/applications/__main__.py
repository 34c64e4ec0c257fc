"""Runs real applications behind HAProxy with TLS, while a random operator breaks, grows and shrinks their cluster.

    applications.py   the applications, and what their owners would check
    programs/         their sources
    deployment.py     the servers and the load balancers, set up as in docs/production.md
    operations.py     the operator
    pauses.py         prints the evidence of a pause that is too long
    balancer.py       checks that the load balancer prefers the leader
    full_queue.py     checks that a queue survives its size limit
    mistakes.py       a flush and a deletion by mistake, and their undo
    on_redis.py       shows that a library also loses a job on Redis when a connection breaks

Usage (as root): python3 -m tests.applications

Environment:
    MINUTES  How long the operator works (default: 15)
    SEED     Replays the operator's choices
    STEPS    The names of steps to take instead of random ones, such as "grow power_off"
"""

import os
import random
import re
import sys
import time

from tests.harness.network import Site, isolate

from . import balancer, full_queue, mistakes, on_redis, pauses
from .applications import APPLICATIONS, Application, finish_jobs
from .deployment import Deployment
from .operations import Operator

ERROR_REPLY = re.compile("LOADING|outcome unknown|TRYAGAIN|WRONGPASS|NOAUTH|NOPERM|CROSSSLOT|ResponseError")


def start_applications(deployment):
    """Puts two applications on each machine. Its load balancer prefers the leader of the first."""
    applications = []
    for number, spec in enumerate(APPLICATIONS):
        url = deployment.create_database(spec.database, *spec.options)
        for suffix in spec.numbers:
            deployment.run("database", "create", f"{spec.database}/{suffix}")
        if number % 2 == 0:
            machine = deployment.add_client_machine(prefers=spec.database)
        applications.append(Application(spec, machine, {"REDIS_URL": url, **deployment.trust}))
    for application in applications:
        application.wait_until_working()
    return applications


def print_table(applications, operator):
    rows = [["APPLICATION", "REQUESTS", "JOBS", "LOST", "RAN TWICE", "WRONG", "ERRORS", "EXITS", "LONGEST PAUSE"]]
    for application in applications:
        start, end = application.longest_pause()
        jobs = [len(application.details("accepted")), len(application.lost_jobs()), application.repeated_jobs()]
        row = [application.spec.name, len(application.details("served")) or "-"]
        row += jobs if application.spec.has_jobs else ["-"] * len(jobs)
        row += [len(application.details(kind)) for kind in ["wrong", "error", "exit"]]
        rows.append([*row, f"{end - start:4.1f} s, {operator.step_at(end - 0.5).description}"])
    widths = [max(len(str(cell)) for cell in column) for column in zip(*rows)]
    print()
    for name, *numbers, pause in rows:
        cells = [f"{cell:>{width}}" for cell, width in zip(numbers, widths[1:])]
        print(f"{name:{widths[0]}}", *cells, pause, sep="  ")


def find_problems(application, operator):
    name = application.spec.name
    for detail in application.details("wrong"):
        yield f"{name}: {detail}"
    for event in application.events("vanished"):
        if not application.excused[0] < event.time < application.excused[1]:
            yield f"{name}: the session of {event.detail} has vanished"
    # As on Redis, a worker may exit when its connection breaks. It must not be driven to that by an error reply.
    for event in application.events("exit"):
        if ERROR_REPLY.search(event.detail) or not operator.step_at(event.time).breaks_connections:
            yield f"{name}: a process has exited at {operator.clock(event.time)}: {event.detail[-300:]}"
    start, end = application.longest_pause()
    if end - start > pauses.MAX_PAUSE + application.spec.own_delay:
        yield f"{name}: paused for {end - start:.1f} s from {operator.clock(start)}"
        for event in application.events("error") + application.events("exit"):
            if start <= event.time <= end + 1:
                yield f"{name}: at {operator.clock(event.time)}, {event.detail[-300:]}"
    for job, accepted_at in application.lost_jobs().items():
        if not operator.may_have_broken_connections(accepted_at):
            yield f"{name}: {job}, which was accepted at {operator.clock(accepted_at)}, never ran"


def main():
    isolate()
    sys.stdout.reconfigure(line_buffering=True)
    seed = int(os.environ.get("SEED") or time.time())
    print(f"seed {seed}")
    with Site() as site:
        deployment = Deployment(site)
        balancer.check(deployment)
        applications = start_applications(deployment)
        full_queue.check(deployment)

        operator = Operator(deployment, applications, random.Random(seed))
        pauses.watch(deployment, applications, operator.clock)
        if steps := os.environ.get("STEPS"):
            for step in steps.split():
                operator.take(step)
        else:
            operator.work(60 * float(os.environ.get("MINUTES") or 15))
        second_workers = mistakes.make(deployment, applications, operator)
        finish_jobs(applications)
        for worker in second_workers:
            worker.stop_adding()
            worker.kill()
        deployment.check_logs()

        print_table(applications, operator)
        problems = [problem for application in applications for problem in find_problems(application, operator)]
        losers = [application.spec for application in applications if application.lost_jobs()]
        problems += on_redis.check(site, losers)
        for application in applications:
            if any(problem.startswith(application.spec.name) for problem in problems):
                application.print_errors(operator.clock)
        assert not problems, "\n".join([f"failed with SEED={seed}", *problems])


main()
