"""A minimal Redis protocol client: single commands, and a closed-loop driver for many connections."""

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


def encode(*arguments):
    """Encodes a command."""
    words = [word if isinstance(word, bytes) else str(word).encode() for word in arguments]
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])


def call(port, *arguments):
    """Sends one command on a new connection and returns the reply. An error reply raises `Failure`."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS) as connection:
        connection.sendall(encode(*arguments))
        with connection.makefile("rb") as stream:
            return _read_reply(stream)


def _read_reply(stream):
    line = stream.readline()
    kind, text = line[:1], line[1:-2]
    if kind == b"+":
        return text
    if kind == b":":
        return int(text)
    if kind == b"$":
        return None if text == b"-1" else stream.read(int(text) + 2)[:-2]
    if kind == b"*":
        return [_read_reply(stream) for _ in range(int(text))]
    raise Failure(f"unexpected reply {line!r}")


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
