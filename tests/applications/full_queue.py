"""A BullMQ queue reaches its size limit. Once the limit is raised, every job that was waiting completes."""

import dataclasses
import signal

from tests.harness import wait_until

from .applications import APPLICATIONS, Application, finish_jobs


def check(deployment):
    spec = dataclasses.replace(APPLICATIONS[0], name="full BullMQ")
    url = deployment.run("database", "create", "full", "--max-size", "24KiB").strip()
    queue = Application(spec, deployment.balancers[0].machine, {"REDIS_URL": url, **deployment.trust})
    worker = queue.processes[0]
    worker.send_signal(signal.SIGSTOP)

    def refusals():
        return [detail for detail in queue.details("error") if "OOM" in detail]

    wait_until("the queue is full", refusals, 120)
    worker.send_signal(signal.SIGCONT)
    wait_until("the worker has had ten seconds with the full queue", lambda: len(refusals()) > 50, 120)
    waiting = len(queue.lost_jobs())
    deployment.run("database", "set", "full", "--max-size", "none")
    finish_jobs([queue])
    if queue.lost_jobs() or not waiting:
        queue.print_errors(str)
        raise AssertionError(f"of {waiting} jobs that were waiting in the full queue, {len(queue.lost_jobs())} never ran")
    deployment.run("database", "drop", "full", "--yes")
    print(f"ok: all {waiting} jobs of a full queue have run after its limit was raised")
