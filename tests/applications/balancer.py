"""Checks what docs/production.md says of its load balancer."""

import signal
import ssl
import time
from urllib.parse import urlsplit

from tests.harness import Redis, wait_until

from .deployment import BALANCER_PORT


def check(deployment):
    token = urlsplit(deployment.create_database("probe")).password
    machine = deployment.add_client_machine(prefers="probe")
    tls = ssl.create_default_context(cafile=deployment.ca)

    def connect():
        with machine.network():
            connection = Redis(BALANCER_PORT, tls=tls, server_name="cats")
        connection("AUTH", token)
        return connection

    def server_of(connection):
        return connection.socket.getpeercert()["subjectAltName"][0][1]

    def wait_until_leader_is_preferred():
        def is_preferred():
            leader = deployment.leader_of("probe")
            return all(server_of(connect()) == leader.name for _ in range(10)) and leader

        return wait_until("new connections reach the leader", is_preferred, 30)

    first = wait_until_leader_is_preferred()
    print("ok: new connections reach the leader")

    # The pause lasts until another server has taken over.
    old = connect()
    first.process.send_signal(signal.SIGSTOP)
    other = next(server for server in deployment.servers if server is not first)
    with Redis(3000, other.name, tls=tls, server_name="cats") as direct:
        direct("AUTH", token)
        direct("SET", "key", 1)
    first.process.send_signal(signal.SIGCONT)
    deployment.wait_until_healthy()
    second = wait_until_leader_is_preferred()
    # This is longer than the load balancer needs to give up on a server.
    time.sleep(10)
    assert second is not first and old("INCR", "key") == 2
    print("ok: a change of leader closes no connection")

    second.machine.kill()
    connections = []
    for _ in range(100):
        connections.append(connect())
        time.sleep(0.03)
    assert [connection("INCR", "key") for connection in connections][-1] == 2 + len(connections)
    print("ok: clients connect during an election")

    second.start()
    deployment.wait_until_healthy()
    deployment.run("database", "drop", deployment.databases.pop(), "--yes")
    deployment.balancers.pop().machine.kill()
