"""Prints the evidence of a long pause while it lasts. By the end of the run, the connections and the logs are gone."""

import os
import threading
import time

from tests.harness import run

# How long one failure may pause an application, in seconds, beyond the delays of its library.
MAX_PAUSE = 15


def watch(deployment, applications, clock):
    """Reports each pause once, until the applications stop. `clock` formats a time."""

    def poll():
        reported = set()
        while not any(application.stopped_at for application in applications):
            for application in applications:
                start = application.last_progress()
                if time.time() - start > MAX_PAUSE + application.spec.own_delay and start not in reported:
                    reported.add(start)
                    print(f"--- {application.spec.name} has paused since {clock(start)}", describe(deployment, application))
            time.sleep(3)

    threading.Thread(target=poll, daemon=True).start()


def describe(deployment, application):
    """Returns the load, the connections of the application's machine, and the ends of the servers' logs."""
    lines = [f"at a load of {os.getloadavg()[0]:.0f}"]
    lines.append(run(*application.machine.enter("ss", "--tcp", "--numeric", "--options", "--processes", "--info")))
    for server in list(deployment.servers):
        if server.machine.log.exists():
            lines.append(f"--- {server.name}, {server.machine.ip}")
            lines += server.machine.log.read_text(errors="replace").splitlines()[-15:]
    return "\n".join(lines)
