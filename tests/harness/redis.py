"""A minimal Redis client, which sends no command of its own."""

import socket


class ReplyError(OSError):
    """An error reply."""


def encode(*arguments):
    """Encodes a command."""
    words = [word if isinstance(word, bytes) else str(word).encode() for word in arguments]
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])


class Redis:
    """A connection. Calling it runs a command, and returns the reply with its strings as bytes.

    An error reply raises `ReplyError`, and the end of the stream `ConnectionError`. `tls` is an `ssl.SSLContext`, and
    `server_name` the name that the certificate must have.
    """

    def __init__(self, port, host="127.0.0.1", timeout=60, tls=None, server_name=None):
        self.socket = socket.create_connection((host, port), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname=server_name)
        self.input = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.input.close()
        self.socket.close()

    def __call__(self, *arguments, times=1):
        """Sends the command `times` times in one pipeline, and returns the last reply."""
        self.socket.sendall(encode(*arguments) * times)
        return [self.read() for _ in range(times)][-1]

    def send(self, *arguments):
        self.socket.sendall(encode(*arguments))

    def read(self):
        line = self.input.readline()
        kind, text = line[:1], line[1:-2]
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the connection was closed")
        if kind == b"+":
            return text
        if kind == b":":
            return int(text)
        if kind in b"$*" and text == b"-1":
            return None
        if kind == b"$":
            return self.input.read(int(text) + 2)[:-2]
        if kind == b"*":
            return [self.read() for _ in range(int(text))]
        raise ReplyError(line.removeprefix(b"-").decode(errors="replace").strip())


def call(port, *arguments, host="127.0.0.1"):
    """Runs one command on a new connection."""
    with Redis(port, host) as connection:
        return connection(*arguments)


def info(port, section):
    """Returns a section of `INFO` as text, which is empty if the server is down."""
    try:
        return call(port, "INFO", section).decode()
    except OSError:
        return ""
