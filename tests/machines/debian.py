"""Debian machines that boot a real systemd in namespaces, and terminals that are logged in to them. Needs root."""

import hashlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from tests.harness import ROOT, network, run, wait_until

PACKAGES = "systemd,dbus,sudo,openssh-server,ca-certificates,curl,redis-tools,prometheus,haproxy"
# The user `reader` may use sudo, and log in to every machine.
CUSTOMIZE = r"""
useradd --create-home --shell /bin/bash reader
echo 'reader ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/reader
su reader -c 'cd && ssh-keygen -q -t ed25519 -N "" -f ~/.ssh/id_ed25519 && cp .ssh/id_ed25519.pub .ssh/authorized_keys'
echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >/etc/ssh/ssh_known_hosts
echo 'KexAlgorithms curve25519-sha256' >/etc/ssh/sshd_config.d/fast.conf
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
: >/etc/machine-id
systemctl disable prometheus haproxy
systemctl mask timers.target getty.target systemd-logind systemd-binfmt systemd-sysctl systemd-pstore e2scrub_reap
systemctl mask dev-hugepages.mount sys-fs-fuse-connections.mount sys-kernel-config.mount sys-kernel-debug.mount
systemctl mask sys-kernel-tracing.mount proc-sys-fs-binfmt_misc.automount
"""
IMAGE = ROOT / "target/debian" / hashlib.sha256((PACKAGES + CUSTOMIZE).encode()).hexdigest()[:12]


def build_image():
    partial = IMAGE.with_suffix(".partial")
    partial.parent.mkdir(parents=True, exist_ok=True)
    run("rm", "-rf", "--one-file-system", partial)
    options = ["--variant=apt", f"--include={PACKAGES}", '--customize-hook=chroot "$1" sh -ec "$CUSTOMIZE"']
    command = ["unshare", "--mount", "mmdebstrap", *options, "bookworm", partial]
    subprocess.run(command, check=True, env={**os.environ, "CUSTOMIZE": CUSTOMIZE})
    partial.rename(IMAGE)


def isolate():
    """Works like `network.isolate`, and leaves a parent behind to remove the cgroups, which outlive namespaces."""
    if "MACHINES_CGROUP" in os.environ:
        network.isolate()
        # The disks are in memory, because an overlay cannot be stored on the overlay of a container.
        tempfile.tempdir = "/run"
        return
    if not IMAGE.exists():
        build_image()
    cgroup = Path(run("findmnt", "-fn", "-t", "cgroup2", "-o", "TARGET").strip()) / f"catstore-machines-{os.getpid()}"
    for number in [signal.SIGTERM, signal.SIGHUP]:
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(subprocess.call([sys.executable, *sys.orig_argv[1:]], env={**os.environ, "MACHINES_CGROUP": cgroup}))
    finally:
        remove_cgroup(cgroup)


def remove_cgroup(cgroup):
    def remove():
        for directory, _, _ in os.walk(cgroup, topdown=False):
            os.rmdir(directory)
        return True

    wait_until(f"{cgroup} is empty", remove)


class Host:
    """A machine that runs Debian."""

    def __init__(self, site, name):
        self.name = name
        self.machine = site.add(name)
        self.cgroup = Path(os.environ["MACHINES_CGROUP"]) / name
        self.pid = self.terminal = None

    def boot(self):
        # `ip netns exec` would hide the cgroups.
        enter = ["nsenter", f"--net=/run/netns/{self.machine.namespace}"]
        command = [*enter, ROOT / "tests/machines/boot", self.name, IMAGE, self.cgroup]
        parent = subprocess.Popen(command, cwd=self.machine.home, stdin=subprocess.DEVNULL, start_new_session=True)
        self.machine.processes.append(parent)
        self.machine.connect()
        wait_until(f"{self.name} has booted", lambda: not socket.create_connection((self.name, 22), 1).close())
        (self.pid,) = run("pgrep", "--parent", parent.pid).split()
        self.terminal = Terminal(self.name)

    def cut_power(self):
        self.terminal.close()
        self.machine.disconnect()
        self.machine.kill()
        remove_cgroup(self.cgroup)
        self.pid = None

    def erase(self, path):
        """Removes a directory from the disk of a machine that has no power."""
        shutil.rmtree(self.machine.home / f"disk{path}")

    def path(self, path):
        return Path(f"/proc/{self.pid}/root{path}")

    def run(self, line):
        """Runs a shell command that must succeed as root, and returns its standard output."""
        env = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root"}
        return run("nsenter", "--all", "--target", self.pid, "sh", "-ec", line, env=env, stdin=subprocess.DEVNULL)


class Terminal:
    """An interactive shell of the user `reader`, over SSH."""

    def __init__(self, host):
        options = ["-F", "none", "-i", IMAGE / "home/reader/.ssh/id_ed25519", "-o", "UserKnownHostsFile=/dev/null"]
        options += ["-o", f"GlobalKnownHostsFile={IMAGE}/etc/ssh/ssh_known_hosts"]
        shell = "stty -echo -onlcr; TERM=dumb PAGER=cat PS1='<exit $?>' PS2= exec bash --norc --noediting"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "bufsize": 0}
        self.ssh = subprocess.Popen(["ssh", "-qtt", *options, f"reader@{host}", shell], **pipes)
        self.received = bytearray()
        threading.Thread(target=self.receive, daemon=True).start()
        self.wait()

    def receive(self):
        while data := self.ssh.stdout.read(65536):
            self.received += data

    def screen(self):
        """Returns the output of the latest command, without colors and overwritten lines."""
        text = re.sub(r"\x1b\[[0-9;?]*\w|\r+(?=\n)", "", self.received.decode(errors="replace"))
        return re.sub(r"(?m)^.*\r", "", text)

    def type(self, line):
        self.received.clear()
        self.ssh.stdin.write(f"{line}\n".encode())

    def wait(self, until="(?!)"):
        """Agrees to every question, and returns the exit status, or `None` once the output matches `until`."""

        def has_ended():
            if re.search(r"(?i)\[y/n\] *\Z", self.screen()):
                self.received += b"y\n"
                self.ssh.stdin.write(b"y\n")
            return re.search(rf"<exit (\d+)>|{until}", self.screen())

        status = wait_until("the command ends", has_ended, 180)[1]
        return status and int(status)

    def close(self):
        self.ssh.kill()
        self.ssh.wait()
