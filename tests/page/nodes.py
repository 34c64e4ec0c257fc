"""Starts catstore nodes, and talks to them without the browser."""
import contextlib
import concurrent.futures
import json
import socket
import subprocess
import threading
import urllib.request

ADMIN_TOKEN = "test-admin-token"
READER_TOKEN = "test-reader-token"
DATABASE_TOKEN = "test-database-token"
TOKENS = f"admin {ADMIN_TOKEN}\nread {READER_TOKEN} public/\nwrite {DATABASE_TOKEN} db=2,3\n"


def free_port():
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return sock.getsockname()[1]


class Redis:
    """A Redis connection. Calling it runs a command, and raises OSError if that fails."""

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=30)
        self.replies = self.socket.makefile("rb")

    def __call__(self, *args, times=1):
        args = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in args]
        request = b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%s\r\n" % (len(arg), arg) for arg in args)
        self.socket.sendall(request * times)
        return [self.read() for _ in range(times)][-1]

    def read(self):
        line = self.replies.readline()
        kind, rest = line[:1], line[1:-2]
        if kind == b"+":
            return rest
        if kind == b":":
            return int(rest)
        if kind == b"$":
            return None if rest == b"-1" else self.replies.read(int(rest) + 2)[:-2]
        if kind == b"*":
            return [self.read() for _ in range(int(rest))]
        raise OSError(line or "the connection was closed")


class Cluster:
    """A set of nodes, by port. Requests go to the first one."""

    def __init__(self, binary, directory, with_tokens):
        self.binary, self.directory, self.nodes = binary, directory, {}
        self.token, self.node_args = None, []
        if with_tokens:
            token_file = directory / "token"
            token_file.write_text(TOKENS)
            token_file.chmod(0o600)
            self.token, self.node_args = ADMIN_TOKEN, ["--token-file", token_file]

    @property
    def port(self):
        return next(iter(self.nodes))

    def start(self, role, *args, port=None, env=None):
        port = port or free_port()
        data, log_path = self.directory / f"{role}-{port}", self.directory / f"{role}-{port}.log"
        command = [self.binary, role, str(port), "--data", data, *args, *self.node_args]
        with log_path.open("a") as log:
            self.nodes[port] = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, env=env)
        assert self.nodes[port].stdout.readline().startswith("ready "), log_path.read_text()

    def start_two_groups(self):
        """Starts a master and six workers. Group 0 spans three zones, but two workers of group 1 are in zone a."""
        self.start("master")
        for clone, zone in [(None, "a"), (None, "a"), (0, "b"), (0, "c"), (1, "a"), (1, "b")]:
            clone_args = [] if clone is None else ["--clone", str(clone)]
            self.start("worker", "--master", str(self.port), "--zone", zone, *clone_args)

    def start_three_servers(self):
        ports = [free_port() for _ in range(3)]
        peers = ",".join(map(str, ports))
        # None is ready before the others have started.
        with concurrent.futures.ThreadPoolExecutor() as pool:
            list(pool.map(lambda port, zone: self.start("server", "--peers", peers, "--zone", zone, port=port), ports, "abc"))

    def request(self, method, path, body=None, content_type="text/plain"):
        headers = {"Content-Type": content_type}
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", body, headers, method=method)
        with urllib.request.urlopen(request, timeout=30) as response:
            return response.read()

    def redis(self, db=0, name=None, port=None):
        redis = Redis(port or self.port)
        if self.token:
            redis("AUTH", self.token)
        redis("SELECT", db)
        if name:
            redis("CLIENT", "SETNAME", name)
        return redis

    def database(self, *args):
        """Runs a subcommand of `catstore database`, and returns its JSON."""
        command = [self.binary, "database", *args, "--json", "--master", str(self.port), *self.node_args]
        return json.loads(subprocess.run(command, check=True, capture_output=True, timeout=60).stdout)

    def status(self):
        return json.loads(self.request("GET", "/master"))

    def kill(self, *ports):
        for port in ports:
            self.nodes[port].kill()
            self.nodes[port].wait()

    def close(self):
        self.kill(*self.nodes)


@contextlib.contextmanager
def repeating(pause, *actions):
    """Repeats each action on its own thread. Ignores errors, which are expected during a failover."""
    stop = threading.Event()

    def repeat(action, delay):
        stop.wait(delay)
        while not stop.wait(pause):
            with contextlib.suppress(OSError):
                action()

    threads = [
        threading.Thread(target=repeat, args=(action, pause * index / len(actions)))
        for index, action in enumerate(actions)
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
