"""Servers that recover from a loss.

A restorable server writes a backup with `back_up(path)`, and restores one as it starts if `backup` is its path. A
replicated server has `lose_disk()`, which returns a function that starts the replica again and waits for its copy.
"""

import re
import shutil
import time
from urllib.request import urlopen

from tests.harness import call, free_port

from .servers import CATSTORE, Catstore, Kvrocks, Redis8
from .system import run

TIMEOUT_SECONDS = 1800


class RestorableCatstore(Catstore):
    """The backup is a repository that holds all keys in its base. It also imports the backup of Redis."""

    server_count = 1

    def __init__(self, directory, backup=None):
        super().__init__(directory, replicas=self.server_count)
        self.backup = backup
        self.options = "--await-restore" if backup and backup.is_dir() else ""

    def start(self):
        peers = ",".join(map(str, self.ports))
        for port in self.ports:
            options = ["--peers", peers, "--data", self.directory / f"server-{port}", *self.options.split()]
            self.spawn([CATSTORE, "server", port, *options])
        self.wait_until("all servers are voters", lambda: self._voters() == self.server_count)
        if self.backup:
            verb = "restore" if self.backup.is_dir() else "import"
            run(CATSTORE, verb, self.backup, "--master", self.ports[0], timeout=TIMEOUT_SECONDS)
        self.wait_until("it is ready", lambda: self.get("absent") is None)

    def back_up(self, path):
        def has_period():
            time.sleep(0.5)
            return re.search(r"^\d{4}-", run(CATSTORE, "restore", "list", path), re.MULTILINE)

        self.spawn([CATSTORE, "backup", "--follow", path, "--master", self.port])
        self.wait_until("the backup is complete", has_period, TIMEOUT_SECONDS)


class RestorableGroup(RestorableCatstore):
    name = label = "catstore, 3 servers"
    server_count = 3


class RestoredByCopy:
    """A mixin for a `Standalone` server. `BGSAVE` creates `saved` in its directory, and it starts from `loaded`."""

    saved = loaded = None

    def __init__(self, directory, backup=None):
        super().__init__(directory)
        self.backup = backup

    def start(self):
        if self.backup:
            run("cp", "-r", "--reflink=never", self.backup, self.directory / self.loaded)
            run("sync", "--file-system", self.directory)
        super().start()

    def back_up(self, path):
        call(self.port, "BGSAVE")
        # The backup has a temporary name until it is complete.
        self.wait_until("the backup is complete", (self.directory / self.saved).exists, TIMEOUT_SECONDS)
        (self.directory / self.saved).rename(path)


class RestorableRedis(RestoredByCopy, Redis8):
    # With an append-only file, Redis ignores the RDB file.
    options = '--appendonly no --save ""'
    saved = loaded = "dump.rdb"


class RestorableKvrocks(RestoredByCopy, Kvrocks):
    saved, loaded = "backup", "db"


class ReplicatedCatstore(Catstore):
    def __init__(self, directory):
        super().__init__(directory, replicas=3)

    def lose_disk(self):
        index = self.ports.index(self.view(role="follower").port)
        self.processes[index].kill()
        shutil.rmtree(self.directory / f"server-{index}")

        def recover():
            self.processes[index].start()
            ready = f"http://127.0.0.1:{self.ports[index]}/readyz"
            self.wait_until("the server votes again", lambda: urlopen(ready).status == 200, TIMEOUT_SECONDS)

        return recover


class ReplicatedRedis(Redis8):
    options = '--appendonly no --save "" --repl-diskless-sync-delay 0'

    def lose_disk(self):
        port, directory = free_port(), self.directory / "replica"
        directory.mkdir()

        def has_copy():
            return b"master_link_status:up" in call(port, "INFO", "replication")

        def recover():
            self.spawn([*self.command(port, directory), "--replicaof", "127.0.0.1", self.port])
            self.wait_until("the replica has its copy", has_copy, TIMEOUT_SECONDS)

        return recover
