"""Servers with TLS, and a load balancer on each client's machine, set up as in docs/production.md."""

import json
import re
import shutil
import socket

from tests.harness import BINARY, ROOT, run, wait_until

HAPROXY = shutil.which("haproxy") or "/usr/sbin/haproxy"
BALANCER_PORT = 6380
GROUP_SIZE = 3
NAMES = "alpha beta gamma delta epsilon zeta eta theta iota".split()


class Server:
    def __init__(self, machine, group, options):
        self.machine, self.name, self.group, self.options = machine, machine.name, group, options
        self.data = machine.home / "data"
        self.start()

    def start(self):
        # With this signal ignored, a limit on the size of files makes writes fail as on a broken disk.
        shell = ["sh", "-c", 'trap "" XFSZ; exec "$@"', "sh"]
        self.process = self.machine.start(*shell, BINARY, "server", "--data", self.data, *self.options)


class Balancer:
    """HAProxy with the configuration of the package."""

    def __init__(self, machine, database):
        self.machine, self.database, self.process = machine, database, None

    def configure(self, servers):
        """Starts it, or reloads it. A reload closes the open connections after a few seconds."""
        lines = []
        for line in (ROOT / "packaging/haproxy.cfg").read_text().replace("=jobs", f"={self.database}").splitlines():
            if "alpha" in line:
                lines += [line.replace("alpha", server.name) for server in servers]
            elif not re.search("beta|gamma", line):
                lines.append(line)
        path = self.machine.home / "haproxy.cfg"
        path.write_text("\n".join([*lines, ""]))
        replace = ["-sf", self.process.pid] if self.process else []
        self.process = self.machine.start(HAPROXY, "-n", 1000, "-f", path, *replace)
        wait_until("HAProxy listens", lambda: not self.connect().close())

    def connect(self):
        with self.machine.network():
            return socket.create_connection(("127.0.0.1", BALANCER_PORT), 30)


class Deployment:
    def __init__(self, site):
        self.site, self.directory = site, site.directory
        self.servers, self.balancers, self.databases = [], [], []
        self.machines = {name: site.add(name) for name in NAMES}
        self.groups_added = 0
        run(BINARY, "token", "tls", ",".join(NAMES), "--san", "cats", cwd=self.directory)
        with open("/etc/hosts", "a") as hosts:
            hosts.write("127.0.0.1 cats\n")
        self.ca = self.directory / "catstore-ca.pem"
        self.credentials = ["--ca", self.ca, "--token-file", self.directory / "catstore-token"]
        # How OpenSSL and Node.js are told of a private CA.
        self.trust = {"SSL_CERT_FILE": self.ca, "NODE_EXTRA_CA_CERTS": self.ca}
        self.add_group()
        self.urls = {}
        site.add("archiver").start(BINARY, "backup", "--follow", self.directory / "backup", *self.options())

    def options(self):
        return ["--master", ",".join(server.name for server in self.servers), *self.credentials]

    def call(self, database, *command):
        """Sends a command with the URL of a database."""
        client = ["redis-cli", "-e", "--cacert", self.ca, "-u", self.urls[database]]
        return run(*self.balancers[0].machine.enter(*client, *command))

    def run(self, *arguments):
        return run(BINARY, *arguments, *self.options(), timeout=300)

    def status(self):
        return json.loads(self.run("status", "--json"))

    def wait_until_healthy(self):
        wait_until("the cluster is healthy", lambda: self.run("status", "--check"))

    def groups(self):
        return sorted({server.group for server in self.servers})

    def leader_of(self, database):
        status = self.status()
        owner = next(entry for entry in status["databases"] if entry["settings"]["name"] == database)["groups"][0]
        leader = next(group["leader"] for group in status["groups"] if group["group"] == owner)
        address = next(worker["address"] for worker in status["workers"] if worker["index"] == leader)
        return next(server for server in self.servers if address.startswith(f"{server.name}:"))

    def create_database(self, name, *options):
        """Returns the URL that the command prints."""
        self.databases.append(name)
        self.urls[name] = self.run("database", "create", name, *options).strip()
        return self.urls[name]

    def add_client_machine(self, prefers):
        self.balancers.append(Balancer(self.site.add(f"client-{len(self.site.machines)}"), prefers))
        self.balancers[-1].configure(self.servers)
        return self.balancers[-1].machine

    def has_spare_machines(self):
        return len(self.servers) < len(NAMES)

    def add_group(self):
        self.groups_added += 1
        group = f"g{self.groups_added}"
        used = [server.name for server in self.servers]
        names = [name for name in NAMES if name not in used][:GROUP_SIZE]
        options = ["--peers", ",".join(used or names), "--group", group, "--cache", "64MiB", *self.credentials]
        options += ["--shared-address", f"cats:{BALANCER_PORT}"]
        for name in names:
            tls = ["--tls-cert", self.directory / f"{name}.pem", "--tls-key", self.directory / f"{name}.key"]
            self.servers.append(Server(self.machines[name], group, [*options, *tls]))
        for name in names:
            self.machines[name].wait_ready()
        self.run("init")
        self.wait_until_healthy()
        self.update_balancers()
        return group

    def drain(self, group):
        self.run("drain", "--group", group)
        for server in [server for server in self.servers if server.group == group]:
            assert server.process.wait(120) == 0, f"{server.name} has failed"
            self.servers.remove(server)
            self.erase(server)
        self.update_balancers()

    def erase(self, server):
        self.check_logs()
        server.machine.kill()
        shutil.rmtree(server.data)

    def update_balancers(self):
        old = [balancer.process for balancer in self.balancers]
        for balancer in self.balancers:
            balancer.configure(self.servers)
        for process in old:
            process.wait(60)

    def check_logs(self):
        for machine in self.machines.values():
            machine.check_log()
