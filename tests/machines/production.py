"""Types the commands of docs/production.md, in order, on machines that run the Debian package under a real systemd.

Meanwhile, an application uses a queue and a cache. Each section has a method of `Year`, which causes the accident that
the section answers, and checks its outcome. Every command that catstore recommends on the way must be run, and succeed.
Like those of the page, it is run with sudo.

Stand-ins: /etc/hosts for DNS, SeaweedFS for S3, and memory for disks. HAProxy and Prometheus are installed
beforehand, and there is no Alertmanager. The package of the upgrade has the same binary; `make qualify SUITES=upgrade` mixes versions.

Usage (as root): python3 -m tests.machines.production
"""

import contextlib
import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import time
from datetime import datetime
from pathlib import Path

from tests.harness import BINARY, ROOT, Process, run, wait_until
from tests.harness.network import Site

from .debian import Host, Terminal, isolate

# For its section on alerts, the page refers to another.
ALERTS = re.search(r"(?ms)^## Get alerts\n.*?(?=^## )", (ROOT / "docs/operations/alerts.md").read_text())[0]
PAGE = (ROOT / "docs/production.md").read_text().replace("## Get alerts\n", ALERTS)
# Recommended commands that change nothing, and so can be run at once.
HARMLESS = r"catstore (status|help|database list|restore list)|journalctl|systemctl status"
# Messages whose command is for a case that does not arise, or that a later section answers.
CONDITIONAL = r"if it is interrupted|if it has had data|no continuous backup"


def sections():
    """Yields each heading of the page, with its prompts and their commands."""
    for section in re.split(r"(?m)^#+ ", PAGE):
        code = "".join(re.findall(r"(?ms)^```\w*\n(.*?)^```", section))
        command = r"(?m)^([a-z,]+)\$ +(.*<<END\n(?:.*\n)*?END|(?:.*\\\n)*.*)\n"
        assert not re.sub(command, "", code), f"a line has no prompt:\n{code}"
        if code:
            yield section.splitlines()[0], re.findall(command, code)


def build_packages(binary, directory):
    """Builds a package of each version that the page names."""
    directory.mkdir()
    architecture = run("dpkg", "--print-architecture").strip()
    env = {**os.environ, "HOST_BINARY": binary, "COMPRESSION": "none"}
    first, second = dict.fromkeys(re.findall(r"catstore_\S+\.deb", PAGE))
    run(ROOT / "packaging/build-deb", binary, architecture, "/dev/null", directory / first, env=env)
    run("dpkg-deb", "--raw-extract", directory / first, directory / "files")
    run("sed", "-i", f"s/^Version:.*/Version: {second.split('_')[1]}/", directory / "files/DEBIAN/control")
    run("dpkg-deb", "-Znone", "--build", directory / "files", directory / second)
    return [directory / first, directory / second]


def start_bucket(site, binary):
    """Serves the bucket of the page, and returns the certificate of its CA."""
    env = dict(re.findall(r"(?m)^(AWS_\w+)=(.*)", PAGE))
    machine = site.add("s3.example.com")
    run(binary, "token", "tls", machine.name, cwd=machine.home)
    options = ["-s3", "-s3.port=443", f"-s3.cert.file={machine.name}.pem", f"-s3.key.file={machine.name}.key"]
    options += ["-dir=.", f"-ip={machine.ip}", "-master.volumeSizeLimitMB=64", "-volume.max=32", "-s3.port.iceberg=0"]
    # SeaweedFS leaves sockets with fixed names in /tmp, so it gets its own, which may hide the program.
    private = 'exec 3<"$0"; mount -t tmpfs none /tmp; exec /proc/self/fd/3 "$@"'
    machine.start("sh", "-ec", private, ROOT / "target/seaweedfs/bin/weed", "server", *options, env=env)
    ca = machine.home / "catstore-ca.pem"
    curl = ["curl", "-fi", "-XPUT", "--cacert", ca, "--aws-sigv4", "aws:amz:us-east-1:s3"]
    curl += ["-u", "{AWS_ACCESS_KEY_ID}:{AWS_SECRET_ACCESS_KEY}".format(**env)]
    curl += ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", f"https://{machine.name}/backups"]
    wait_until("the bucket exists", lambda: run(*curl))
    return ca.read_text()


class Application:
    """Runs tests/clients/node/production.js."""

    def __init__(self, machine):
        self.machine, self.process = machine, None
        self.log = machine.home / "application.log"
        self.ca = machine.home / "catstore-ca.pem"
        self.ca.touch()

    def deploy(self, queue_url, cache_url):
        if self.process:
            self.process.kill()
        command = self.machine.enter("node", ROOT / "target/clients/node/production.js", queue_url, cache_url)
        env = self.machine.environment({"NODE_EXTRA_CA_CERTS": self.ca})
        self.process = Process(command, self.log, cwd=self.machine.home, env=env)

    def events(self, kind):
        return re.findall(rf"(?m)^{kind} ?(.*)\n", self.log.read_text())

    def wait_for(self, kind):
        before = len(self.events(kind))
        wait_until(f"the application reports `{kind}`", lambda: len(self.events(kind)) > before)

    def wait_until_working(self):
        for kind in ["added", "completed", "hit"]:
            self.wait_for(kind)

    @contextlib.contextmanager
    def adding_no_jobs(self):
        (self.machine.home / "pause").touch()
        self.wait_for("paused")
        yield
        (self.machine.home / "pause").unlink()


class Reader:
    """Types commands, and keeps track of those that catstore recommends."""

    def __init__(self, subcommands):
        catstore = rf"catstore (?:{'|'.join(subcommands)})\b"
        # A command is in backticks, or is the rest of a line after a colon or an indentation.
        self.quoted = r"`((?:sudo|catstore|systemctl|journalctl|redis-cli|curl|chmod|chown|rm|mv|[A-Z]+) [^`]+)`"
        self.bare = rf"(?m)(?:: |^ +)((?:sudo |systemctl |journalctl |{catstore}).*?)(?: +#.*)?$"
        self.recommended = {}
        self.succeeded = set()
        self.output = ""

    def type(self, host, line):
        print(f"{host.name}$ {line}")
        host.terminal.type(line)
        try:
            status = host.terminal.wait(until=r"in step.*\n")
        finally:
            output = host.terminal.screen().removesuffix("<exit 0>")
            print(*(f"    {row}\n" for row in output.splitlines()), sep="", end="")
        # Without its option, `promote` shows what is at stake, and refuses.
        expected = 4 if re.search(r"promote \w+$", line) else 0
        assert status in [None, expected], f"`{line}` has failed on {host.name}"
        if status is None:
            self.importer = host.terminal
            host.terminal = Terminal(host.name)
        self.succeeded.add(line.removeprefix("sudo "))
        self.output += output
        self.read(host, output)
        return output

    def read(self, host, text):
        for command in re.findall(self.quoted, text) + re.findall(self.bare, text):
            command = command.removeprefix("sudo ")
            message = next(line for line in text.splitlines() if command in line)
            if command not in self.recommended and not re.search(CONDITIONAL, message):
                self.recommended[command] = message
                if re.match(HARMLESS, command):
                    self.type(host, f"sudo {command}")

    def advice(self, start):
        """Returns the latest recommended command that begins with `start`."""
        return [command for command in self.recommended if command.startswith(start)][-1]

    def end_section(self):
        # A message may also just name a subcommand, as in "until `catstore restore` has completed".
        followed = self.succeeded | {" ".join(command.split()[:2]) for command in self.succeeded}
        ignored = [message for command, message in self.recommended.items() if command not in followed]
        assert not ignored, "\n".join(["these recommendations were not followed:", *ignored])
        for command in self.recommended:
            print(f"ok: followed the recommendation `{command}`")
        self.recommended.clear()
        self.output = ""


class Year:
    """The machines, and what happens to them. The commands of a section are typed where its method yields."""

    def __init__(self, site, binary):
        self.site = site
        self.packages = build_packages(binary, site.directory / "packages")
        self.reader = Reader(re.findall(r"catstore-(\S+)\.1", run("dpkg-deb", "--contents", self.packages[0])))
        self.bucket_ca = start_bucket(site, binary)
        self.hosts = {}
        self.servers = []
        self.admin = self.add_host("admin")
        site.add("old").start("redis-server", "--protected-mode", "no", "--repl-diskless-sync-delay", 0)
        wait_until("Redis runs", lambda: run("redis-cli", "-h", "old", "ping"))
        self.application = Application(self.add_host("app").machine)
        self.application.deploy("redis://old:6379/0", "redis://old:6379/0")
        self.errors_read = 0
        self.capture = site.directory / "capture"
        subprocess.Popen(["tcpdump", "-Z", "root", "-B", "65536", "-U", "-i", "switch", "-w", self.capture, "port 3000"])
        wait_until("tcpdump listens", self.capture.exists)

    def add_host(self, name):
        host = self.hosts[name] = Host(self.site, name)
        host.boot()
        for package in self.packages:
            shutil.copy(package, host.path("/home/reader"))
        with host.path("/etc/ssl/certs/ca-certificates.crt").open("a") as trusted:
            trusted.write(self.bucket_ca)
        return host

    def follow(self, heading, commands):
        print(f"\n## {heading} ({time.strftime('%X')})")
        with contextlib.contextmanager(getattr(self, heading.lower().replace(" ", "_")))():
            for prompt, line in commands:
                for host in self.servers if prompt == "all" else [self.hosts[name] for name in prompt.split(",")]:
                    self.reader.type(host, line)
        self.application.wait_until_working()
        self.reader.type(self.alpha, "sudo catstore status")
        wait_until("the cluster is healthy", lambda: self.alpha.run("catstore status --check"))
        self.read_logs()
        self.reader.end_section()

    def read_logs(self):
        errors = self.application.events("error")[self.errors_read :]
        self.errors_read += len(errors)
        for error in dict.fromkeys(errors):
            print(f"the application was told: {error}")
            self.reader.read(self.alpha, error)
        for host in self.servers:
            journal = host.run("journalctl -o cat -t catstore -t catstore-backup --cursor-file /root/cursor")
            assert "panicked at" not in journal, journal
            self.reader.read(host, journal)

    def redis(self, *command):
        """Sends a command to the database of the queue."""
        client = ["redis-cli", "-e", "--cacert", self.application.ca, "-u", self.urls[0]]
        return run(*self.application.machine.enter(*client, *command)).split()

    def prometheus(self, query):
        reply = run("curl", "-fsS", "http://admin:9090/api/v1/query", "--data-urlencode", f"query={query}")
        return json.loads(reply)["data"]["result"]

    def wait_until_scraped(self):
        wait_until("all servers are scraped", lambda: self.prometheus(f"sum(catstore_ready) == {len(self.servers)}"))

    def wait_until_archived(self):
        now = time.time()

        def is_archived():
            moments = re.findall(r"(?m)\d{4}-\S+Z$", self.alpha.run("catstore restore list s3://backups/catstore"))
            return any(datetime.fromisoformat(moment).timestamp() > now for moment in moments)

        wait_until("the backup has reached the present", is_archived)

    def certificate(self, host):
        """Returns the serial number of a server's certificate, which must be valid for the shared name."""
        context = ssl.create_default_context(cafile=self.application.ca)
        with context.wrap_socket(socket.create_connection((host.name, 3000), 10), server_hostname="cats") as connection:
            return connection.getpeercert()["serialNumber"]

    @contextlib.contextmanager
    def unnoticed(self):
        """Checks that the application gets no error reply and no wrong value. It may have to reconnect."""
        errors = len(self.application.events("error"))
        yield
        self.application.wait_until_working()
        replies = [error for error in self.application.events("error")[errors:] if re.match("[A-Z]+ ", error)]
        assert not replies, replies
        assert not self.application.events("miss")

    def replace_disks(self, hosts):
        for host in hosts:
            host.erase("/var/lib/catstore")
            host.boot()

    def disaster(self, hosts):
        with self.application.adding_no_jobs():
            started = time.monotonic()
            self.wait_until_archived()
            quiet = time.monotonic() - started
            waiting = self.redis("ZCARD", "bull:jobs:delayed")[0]
            for host in hosts:
                host.cut_power()
        print(f"note: by design, this can lose the last writes, so no job was added for {quiet:.1f} s before it")
        print(f"note: {waiting} delayed jobs were waiting")
        self.replace_disks(hosts)

    def install(self):
        self.servers += map(self.add_host, ["alpha", "beta", "gamma"])
        self.alpha, self.beta, self.gamma = self.servers
        yield
        assert "tolerates 1 failure among 3 voters" in self.reader.output
        self.check_settings()
        assert "CATSTORE_PEERS is not set" in self.admin.run("! systemctl start catstore && journalctl --sync && journalctl")
        shutil.copy(self.admin.path("/home/reader/catstore-ca.pem"), self.application.ca)

    def check_settings(self):
        """Checks that every machine is tied to the cluster, and would not create another."""
        cluster = self.alpha.run("catstore status").split()[1]
        show = ". /etc/catstore/catstore.env; echo $CATSTORE_CLUSTER_ID $CATSTORE_AWAIT_RESTORE"
        for host in self.servers:
            wait_until(f"{host.name} has updated its settings", lambda: host.run(show).strip() == cluster)

    def create_databases(self):
        yield
        self.urls = re.findall(r"rediss://\S+@cats:\S+", self.reader.output)
        assert len(self.urls) == 2 and "warning" not in self.reader.output

    def connect_applications(self):
        yield
        assert self.reader.output.endswith("ok\n") and self.redis("DBSIZE") == ["0"]

    def move_in(self):
        run("redis-cli", "-h", "old", "MSET", "schedule:daily", "report", "schedule:monthly", "invoices")
        yield
        assert self.reader.importer.wait() == 0
        self.reader.read(self.alpha, self.reader.importer.screen())
        assert "NOREPLICAS" in run("redis-cli", "-h", "old", "SET", "late", 1)
        self.application.deploy(*self.urls)

        way_back = self.reader.advice("CONFIG SET")
        assert run("redis-cli", "-h", "old", input=f"{way_back}\nSET late 1\n").split() == ["OK", "OK"]
        self.reader.succeeded.add(way_back)
        run("redis-cli", "-h", "old", "SHUTDOWN", "NOSAVE")

    def back_up(self):
        with self.unnoticed():
            yield
        self.wait_until_archived()
        self.backup_start = time.monotonic()
        self.alpha.run("! runuser -u catstore cat /etc/catstore/backup.env")
        self.alpha.run("! runuser -u catstore cat /proc/$(systemctl show --value -p MainPID catstore-backup)/environ")

    def get_alerts(self):
        yield
        self.wait_until_scraped()

    def grow(self):
        self.servers += map(self.add_host, ["delta", "epsilon", "zeta"])
        with self.unnoticed():
            yield
            self.wait_until_scraped()
        groups = dict(re.findall(r"(?m)^(\w+) +(\w+)", self.alpha.run("catstore database list")))
        assert groups["pages"] != groups["jobs"], groups

    def upgrade(self):
        with self.unnoticed():
            # The service must cope with a key that was copied carelessly.
            self.beta.run("systemctl stop catstore; cd /etc/catstore; chown root:root beta.key; chmod 600 beta.key")
            self.beta.run("systemctl start catstore; catstore status --wait")
            yield
        for host in self.servers:
            host.run("test /proc/$(systemctl show --value -p MainPID catstore)/exe -ef /usr/bin/catstore")
        archiver = "test /proc/$(systemctl show --value -p MainPID catstore-backup)/exe -ef /usr/bin/catstore && echo new"
        wait_until("the archiver is new", lambda: any(host.run(f"{archiver} || true") for host in self.servers[:3]))

    def renew_certificates(self):
        old = set(map(self.certificate, self.servers))
        with self.unnoticed():
            yield
            wait_until("all certificates are new", lambda: old.isdisjoint(map(self.certificate, self.servers)))

    def undo(self):
        wait_until("the backup covers the minute to undo", lambda: time.monotonic() > self.backup_start + 60)
        assert self.redis("DEL", "schedule:daily", "schedule:monthly") == ["2"]
        self.redis("SET", "schedule:weekly", "digest")
        with self.unnoticed():
            yield
        self.check_schedule()

        # Each undo says how to revert it, so the last recommendation has to be left.
        self.reader.type(self.alpha, "sudo " + self.reader.advice("catstore undo --run"))
        assert self.redis("KEYS", "schedule:*") == ["schedule:weekly"]
        self.reader.type(self.alpha, "sudo " + self.reader.advice("catstore undo --run"))
        del self.reader.recommended[self.reader.advice("catstore undo --run")]
        self.check_schedule()

    def check_schedule(self):
        values = self.redis("MGET", "schedule:daily", "schedule:weekly", "schedule:monthly")
        assert values == ["report", "digest", "invoices"], values

    def a_lost_disk(self):
        assert not (alerts := self.prometheus('ALERTS{alertstate="firing"}')), alerts
        self.gamma.run("systemctl stop catstore")
        wait_until("gamma is missed", lambda: "gamma is down" in self.alpha.run("catstore status"))
        self.reader.type(self.alpha, "sudo catstore status")
        self.reader.type(self.gamma, "sudo " + self.reader.advice("systemctl start"))
        self.gamma.run("catstore status --wait")

        self.gamma.cut_power()
        alert = 'ALERTS{alertname="CatstoreNodeDown", alertstate="firing", instance="gamma:3000"}'
        wait_until("the alert fires", lambda: self.prometheus(alert) or time.sleep(1), 180)
        self.application.wait_until_working()
        self.reader.type(self.alpha, "sudo catstore status")
        self.replace_disks([self.gamma])
        yield
        assert not self.application.events("miss")

    def a_lost_majority(self):
        self.disaster([self.beta, self.gamma])
        wait_until("the status has advice", lambda: "catstore promote" in self.alpha.run("catstore status 2>&1 || true"))
        self.reader.type(self.alpha, "sudo catstore status")
        yield

    def everything(self):
        self.disaster(self.servers)
        yield
        self.check_schedule()
        self.check_settings()
        self.wait_until_archived()
        self.wait_until_scraped()

        # Until the service has resumed, the status also offers two alternatives to it.
        for host in self.servers[:3]:
            self.reader.type(host, "sudo systemctl stop catstore-backup")
        self.reader.type(self.alpha, "sudo catstore backup end")
        by_hand = "catstore backup --follow s3://backups/catstore"
        Terminal(self.alpha.name).type(f"sudo {by_hand}")
        self.wait_until_archived()
        self.reader.succeeded.add(by_hand)

    def check_jobs(self):
        with self.application.adding_no_jobs():
            added = set(self.application.events("added"))

            def lost():
                return added - set(self.redis("ZRANGE", "bull:jobs:completed", 0, -1))

            with contextlib.suppress(TimeoutError):
                wait_until("all jobs have completed", lambda: not lost())
            assert not lost(), f"lost jobs: {lost()}"
        print(f"ok: the cluster has all {len(added)} acknowledged jobs, and all have completed")

    def check_traffic(self):
        # Positive control: a plaintext request must appear in the capture.
        assert "requires TLS" in self.beta.run("curl -s http://gamma:3000/plaintext-marker")
        wait_until("the capture is complete", lambda: b"plaintext-marker" in self.capture.read_bytes())
        traffic = self.capture.read_bytes()
        tokens = re.findall(r"[\w-]{32,}", self.alpha.run("cat /etc/catstore/catstore-token") + " ".join(self.urls))
        for secret in ["secret-", "schedule:", "uthorization", *tokens]:
            assert secret.encode() not in traffic, f"{secret} has crossed the network in plaintext"
        print(f"ok: no key, value or token in {len(traffic)} bytes of traffic on port 3000")


def main():
    isolate()
    sys.stdout.reconfigure(line_buffering=True)
    with Site() as site:
        year = Year(site, Path(BINARY))
        try:
            for heading, commands in sections():
                year.follow(heading, commands)
            year.check_jobs()
            year.check_traffic()
        except Exception:
            for host in year.hosts.values():
                if host.pid:
                    host.machine.log.write_text(host.run("journalctl -o cat -u 'catstore*' -u prometheus"))
            raise


if __name__ == "__main__":
    main()
