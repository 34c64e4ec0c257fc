"""Shows that a library loses a job on Redis too, if the connection breaks while the job is on its way to a worker."""

import contextlib
import re
import socket
import threading

from tests.harness import call, wait_until

from .applications import Application, finish_jobs

REDIS_PORT = 6379


class Proxy:
    """Passes connections on to Redis. Once it is armed, it closes the connection that would deliver the next job."""

    def __init__(self, redis_host):
        self.redis_host, self.is_armed = redis_host, False
        self.listener = socket.create_server(("10.9.0.1", 0))
        self.url = "redis://{}:{}".format(*self.listener.getsockname())
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            client, _ = self.listener.accept()
            server = socket.create_connection((self.redis_host, REDIS_PORT))
            for arguments in [(client, server, False), (server, client, True)]:
                threading.Thread(target=self.copy, args=arguments, daemon=True).start()

    def copy(self, source, target, is_reply):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if is_reply and self.is_armed and re.search(rb"job-\d", data):
                    self.is_armed = False
                    break
                target.sendall(data)
        for end in [source, target]:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def check(site, specs):
    """Returns a problem for each application that does not lose a job on Redis."""
    applications = []
    for number, spec in enumerate(specs):
        machine = site.add(f"redis-{number}")
        machine.start("redis-server", "--protected-mode", "no", "--save", "")
        wait_until("Redis runs", lambda: call(REDIS_PORT, "PING", host=machine.name))
        proxy = Proxy(machine.name)
        applications.append(Application(spec, machine, {"REDIS_URL": proxy.url}))
        applications[-1].wait_until_working()
        proxy.is_armed = True
        wait_until("the connection breaks", lambda: not proxy.is_armed)
        applications[-1].wait_until_working()
    finish_jobs(applications)

    problems = []
    for application in applications:
        name, lost = application.spec.name, len(application.lost_jobs())
        if lost:
            print(f"ok: on Redis, {name} loses {lost} job when one connection breaks")
        else:
            problems.append(f"{name} has lost a job, but loses none on Redis when a connection breaks")
    return problems
