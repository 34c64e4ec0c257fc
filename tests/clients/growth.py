"""Runs job queues and a cache with their default settings, while a group is added and the first one is drained.

Each application runs twice: in database 0, and in a database of its own. It adds a job, waits for its result, prints
`round done` and repeats that, so a lost job stops its progress. No process may exit, or log an error.

Normally called by `scripts/test-clients growth`, which installs the applications and sets CATSTORE_BIN.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
from pathlib import Path

from tests.harness import Cluster, wait_until

SOURCES = Path(__file__).resolve().parent
INSTALLED = SOURCES.parents[1] / "target/clients"
PYTHON = [INSTALLED / "apps/bin/python", "-u"]
# The commands of each application. The last one prints its progress.
APPLICATIONS = {
    "bullmq": [["node", INSTALLED / "node/growth.js"]],
    "sidekiq": [["sidekiq", "-r", SOURCES / "ruby/growth.rb"], ["ruby", SOURCES / "ruby/growth.rb"]],
    "celery": [[*PYTHON, "-m", "celery", "-A", "growth_celery", "worker"], [*PYTHON, "growth_celery.py"]],
    "rq": [[*PYTHON, "growth_rq.py", "work"], [*PYTHON, "growth_rq.py"]],
    "django": [[*PYTHON, "growth_django.py"]],
}
# As root, Celery prints a warning that names the function `_warn_or_raise_security_error`.
ERROR = re.compile(r"(?<!security_)error|exception|traceback|critical|CROSSSLOT|TRYAGAIN|NOPERM", re.I)
ROUNDS_PER_STAGE = 5


class Application:
    def __init__(self, commands, url, log):
        self.log = log
        with log.open("ab") as output:
            options = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output, "start_new_session": True}
            env = {**os.environ, "REDIS_URL": url}
            self.processes = [subprocess.Popen(args, cwd=SOURCES / "python", env=env, **options) for args in commands]

    def rounds(self):
        """Returns the number of finished rounds. Fails after any error."""
        text = self.log.read_text(errors="replace")
        if ERROR.search(text) or any(process.poll() is not None for process in self.processes):
            raise AssertionError(f"{self.log.name} has failed:\n{text[-4000:]}")
        return text.count("round done")

    def kill(self):
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def check_progress(applications, stage):
    goals = [application.rounds() + ROUNDS_PER_STAGE for application in applications]
    for application, goal in zip(applications, goals):
        wait_until(f"{application.log.name} makes progress", lambda: application.rounds() >= goal, timeout=180)
    print(f"ok      {stage}: {sum(application.rounds() for application in applications)} rounds", flush=True)


def main():
    with Cluster() as cluster, contextlib.ExitStack() as cleanup:
        # The applications connect to a master, because a drained node closes its connections.
        cluster.entry = cluster.add("master")
        first = cluster.add("worker", "--master", cluster.entry.port).index
        applications = []
        for name, commands in APPLICATIONS.items():
            own_url = json.loads(cluster.run("database", "create", name, "--json"))["url"]
            for database, url in [("0", f"redis://127.0.0.1:{cluster.entry.port}"), (name, own_url)]:
                applications.append(Application(commands, url, cluster.directory / f"{name} in database {database}"))
                cleanup.callback(applications[-1].kill)
        check_progress(applications, "one group")

        owners = lambda: {span["group"] for span in cluster.status()["slots"]}
        second = cluster.add("worker", "--master", cluster.entry.port).index
        wait_until("the new group has slots", lambda: second in owners() and not cluster.status()["migrations"])
        check_progress(applications, "a group was added")

        cluster.run("drain", "--group", first)
        assert owners() == {second}
        check_progress(applications, "the first group was drained")


if __name__ == "__main__":
    main()
