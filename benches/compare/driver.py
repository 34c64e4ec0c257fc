"""A closed-loop driver for many Redis connections."""

import contextlib
import select
import socket
import time

from .system import Failure

TIMEOUT_SECONDS = 60
OK, INTEGER = (b"+OK", 5), (b":", 4)


def bulk(size):
    """Describes a string reply of `size` bytes in the form that `drive` expects."""
    prefix = b"$%d\r\n" % size
    return prefix, len(prefix) + size + 2


def drive(port, scripts):
    """Runs each script on its own connection, with one request in flight, and returns the latencies in seconds.

    A script is an iterator of `(request, (reply prefix, minimum reply length))`. Connections may share a script.
    An unexpected reply, such as an error or a nil for a missing key, raises `Failure`. The loop makes two system
    calls per request and does not parse replies, which keeps its overhead close to redis-benchmark's.
    """
    clock, latencies, pending = time.perf_counter, [], {}
    with contextlib.ExitStack() as stack:
        poller = stack.enter_context(select.epoll())
        connections = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in scripts]

        def send_next(descriptor, connection, script):
            step = next(script, None)
            if step:
                pending[descriptor] = connection, script, step[1], clock(), b""
                connection.sendall(step[0])
            else:
                poller.unregister(descriptor)

        for connection, script in zip(connections, scripts):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            poller.register(connection, select.EPOLLIN)
            send_next(connection.fileno(), connection, script)
        while pending:
            events = poller.poll(TIMEOUT_SECONDS)
            if not events:
                raise Failure(f"no reply in {TIMEOUT_SECONDS} s")
            for descriptor, _ in events:
                connection, script, expected, sent, reply = pending.pop(descriptor)
                prefix, length = expected
                received = connection.recv(16384)
                reply += received
                if not received or not (reply.startswith(prefix) or prefix.startswith(reply)):
                    raise Failure(f"expected {prefix!r}, received {reply[:200]!r}")
                if len(reply) >= length and reply.endswith(b"\r\n"):
                    latencies.append(clock() - sent)
                    send_next(descriptor, connection, script)
                else:
                    pending[descriptor] = connection, script, expected, sent, reply
    return latencies
