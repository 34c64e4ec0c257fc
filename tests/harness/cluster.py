"""catstore nodes on this machine."""

import json
import os
import re
import urllib.request

from .processes import ROOT, Processes, free_port, run, wait_until
from .redis import Redis, info

BINARY = os.path.realpath(os.environ.get("CATSTORE_BIN") or ROOT / "target/checked/catstore")


def http(port, path, method="GET", body=None, headers=None):
    """Sends a request to this machine, and returns the body of the response. Raises `OSError` unless it succeeds."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, headers or {}, method=method)
    with opener.open(request, timeout=30) as response:
        return response.read()


class Cluster(Processes):
    """A catstore cluster. Requests go to `entry`, which is the first node unless a test chooses another.

    `tokens` is the text of a token file, whose first line has the admin's token.
    """

    def __init__(self, tokens=None):
        self.tokens, self.token = tokens, tokens and tokens.split()[1]
        self.entry, self.token_options = None, []

    def __enter__(self):
        super().__enter__()
        if self.tokens:
            path = self.directory / "tokens"
            path.touch(0o600)
            path.write_text(self.tokens)
            self.token_options = ["--token-file", path]
        return self

    @property
    def port(self):
        return self.entry.port

    def launch(self, role, port, *options, env=None):
        """Starts a node, and does not wait for it."""
        options = ["--data", self.directory / str(port), *self.token_options, *options]
        node = self.spawn(port, [BINARY, role, port, *options], env=env)
        self.entry = self.entry or node
        return node

    def add(self, role, *options, env=None):
        """Starts a node, and waits until it is ready."""
        return self.await_ready(self.launch(role, free_port(), *options, env=env))

    def found(self, count, *options, zones=()):
        """Starts a group of servers that create the cluster together, and returns them."""
        ports = [free_port() for _ in range(count)]
        options = ["--peers", ",".join(map(str, ports)), *options]
        for number, port in enumerate(ports):
            self.launch("server", port, *options, *(["--zone", zones[number]] if zones else []))
        servers = [self.await_ready(node) for node in self.servers[-count:]]
        if self.tokens:
            self.run("init")
        return servers

    def restart(self, node):
        node.start()
        self.await_ready(node)
        wait_until("the node has caught up", lambda: http(node.port, "/readyz"))

    def await_ready(self, node):
        def ready_line():
            assert node.is_running(), node.output()
            return re.search(r"^ready \w+ (\d*)", node.output(), re.M)

        node.index = int(wait_until("a node is ready", ready_line)[1] or 0)
        return node

    def await_leader(self, group):
        is_leader = lambda node: "raft_role:leader" in info(node.port, "replication")
        return wait_until("there is a leader", lambda: next(filter(is_leader, group), None))

    def node_at(self, port):
        return next(node for node in self.servers if node.port == port)

    def request(self, method, path, body=None, content_type="text/plain"):
        headers = {"Content-Type": content_type}
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        return http(self.port, path, method, body, headers)

    def redis(self, db=0, name=None, port=None):
        connection = Redis(port or self.port)
        if self.token:
            connection("AUTH", self.token)
        connection("SELECT", db)
        if name:
            connection("CLIENT", "SETNAME", name)
        return connection

    def run(self, *arguments):
        """Runs a subcommand against the cluster, and returns its output."""
        return run(BINARY, *arguments, "--master", self.port, *self.token_options)

    def database(self, *arguments):
        """Runs a subcommand of `catstore database`, and returns its JSON."""
        return json.loads(self.run("database", *arguments, "--json"))

    def status(self):
        return json.loads(self.request("GET", "/master"))

    def owner(self, slot):
        ranges = self.status()["slots"]
        return next(entry["group"] for entry in ranges if entry["first"] <= slot <= entry["last"])
