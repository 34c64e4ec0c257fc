"""Servers that can write a backup with `back_up(path)`, and that restore one as they start if `backup` is its path."""

import re
import time

from tests.harness import call

from .servers import CATSTORE, Catstore, Kvrocks, Redis8
from .system import run

TIMEOUT_SECONDS = 1800


class RestorableCatstore(Catstore):
    """The backup is a repository that holds all keys in its base."""

    def __init__(self, directory, backup=None):
        super().__init__(directory)
        self.backup = backup
        self.options = "--await-restore" if backup else ""

    def start(self):
        port = self.ports[0]
        self.spawn([CATSTORE, "server", port, "--data", self.directory / "server", *self.options.split()])
        self.wait_until("the server is a voter", self._voters)
        if self.backup:
            run(CATSTORE, "restore", self.backup, "--master", port, timeout=TIMEOUT_SECONDS)
        self.wait_until("it is ready", lambda: self.get("absent") is None)

    def back_up(self, path):
        def has_period():
            time.sleep(0.5)
            return re.search(r"^\d{4}-", run(CATSTORE, "restore", "list", path), re.MULTILINE)

        self.spawn([CATSTORE, "backup", "--follow", path, "--master", self.port])
        self.wait_until("the backup is complete", has_period, TIMEOUT_SECONDS)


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
