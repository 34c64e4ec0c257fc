"""The operator flushes queues and deletes sessions by mistake, and then types only `history`, what catstore prints, and what its conflicts call for."""

import dataclasses
import re
import shlex
import signal
import subprocess
import time

from tests.harness import BINARY, wait_until

from .applications import Application

SESSION_PREFIX = ":1:django.contrib.sessions"
# `history` locates a burst of deletions to within this many seconds.
PRECISION = 0.5


def type_line(line, answer_yes=False):
    """Runs a command that catstore has printed. Returns all that it prints."""
    print(f"      $ {re.sub(r' --(master|token-file|ca) [^ ]+', '', line)}")
    command = [BINARY, *shlex.split(line)[1:], *(["--yes"] if answer_yes else [])]
    result = subprocess.run(command, capture_output=True, text=True, timeout=300)
    # A question without a terminal is a usage error, and conflicts are status 1.
    print(*(f"        {row}\n" for row in result.stdout.splitlines() if row.startswith("conflict")), sep="", end="")
    assert result.returncode in [0, 1] or "--yes" in result.stderr, result.stderr
    return result.stdout + result.stderr


def printed(text, label):
    lines = re.findall(rf"(?m)^.*{label}.*$", text)
    assert lines, f"there is no `{label}` in:\n{text}"
    return lines[-1][lines[-1].index("catstore ") :]


def flush_queue(deployment, application):
    """Returns the second worker, if catstore has asked for one."""
    database, worker = application.spec.database, application.processes[0]
    worker.send_signal(signal.SIGSTOP)
    accepted = len(application.details("accepted"))
    wait_until("jobs are waiting", lambda: len(application.details("accepted")) > accepted + 20)
    deployment.call(database, "FLUSHDB")
    worker.send_signal(signal.SIGCONT)
    application.wait_until_working()

    undo = printed(deployment.run("history", "--db", database), "to revert it")
    preview = type_line(undo)
    if "instead of this undo" not in preview:
        type_line(undo, answer_yes=True)
        return None
    url = re.search(r"rediss://\S+", type_line(printed(preview, "database create")))[0]
    type_line(printed(preview, "--into-db"))
    spec = dataclasses.replace(application.spec, name=f"{database}-before", commands=application.spec.commands[:1])
    env = {"REDIS_URL": url, **deployment.trust}
    return Application(spec, deployment.balancers[0].machine, env, application.events_file)


def delete_sessions(deployment, application):
    """Returns the times between which sessions may be missing."""
    start = time.time()
    deployment.run("delete", "--db", application.spec.database, "--prefix", SESSION_PREFIX, "--yes")
    deleted = time.time()
    time.sleep(5)
    history = deployment.run("history", "--db", application.spec.database)
    undo = printed(history, "to undo deletions")
    output = type_line(undo, answer_yes=True)
    # A user may have logged in just before the deletion. For that conflict, docs/operations/undo.md starts the period later.
    for deleted_at in re.findall(r"created and deleted in the period; deleted at (\S+Z)", output):
        type_line(re.sub(r"--from \S+", f"--from {deleted_at}", undo), answer_yes=True)
    end = time.time()

    (application.directory / "audit").touch()
    wait_until("all sessions have been checked", lambda: not (application.directory / "audit").exists())
    revived = [at for at in map(float, application.details("revived")) if not start - PRECISION < at < deleted + PRECISION]
    assert not revived, f"{len(revived)} users who had logged out are logged in again"
    return start, end


def make(deployment, applications, operator):
    """Returns the second workers."""
    by_name = {application.spec.name: application for application in applications}
    workers = []
    for name in ["Sidekiq", "BullMQ"]:
        operator.begin(f"flush the database of {name}", breaks_connections=False)
        workers.append(flush_queue(deployment, by_name[name]))
    operator.begin("delete all sessions", breaks_connections=False)
    by_name["Django"].excused = delete_sessions(deployment, by_name["Django"])
    return [worker for worker in workers if worker]
