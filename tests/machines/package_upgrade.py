"""Upgrades the Debian package of the last release under load, on three machines without TLS, as the changelog says.

Usage (as root): python3 -m tests.machines.package_upgrade
"""

import os
import shutil
from pathlib import Path

from tests.harness import BINARY, ROOT, run, wait_until
from tests.harness.network import Site
from tests.harness.writer import Writer

from .debian import Host, isolate

NAMES = ["alpha", "beta", "gamma"]
SETTINGS = "/etc/catstore/catstore.env"


def build_package(sources, binary, path):
    architecture = run("dpkg", "--print-architecture").strip()
    env = {**os.environ, "HOST_BINARY": binary, "COMPRESSION": "none"}
    run(sources / "packaging/build-deb", binary, architecture, "/dev/null", path, env=env)
    return path


def install_release(site):
    release = Path(run(ROOT / "scripts/build-release", timeout=3600).strip())
    old = build_package(release, release / "catstore", site.directory / "old.deb")
    new = build_package(ROOT, Path(BINARY), site.directory / "new.deb")
    run(BINARY, "token", cwd=site.directory)
    hosts = [Host(site, name) for name in NAMES]
    for host in hosts:
        host.boot()
        for file in [old, new, site.directory / "catstore-token"]:
            shutil.copy(file, host.path("/root"))
        host.run("dpkg -i /root/old.deb && mv /root/catstore-token /etc/catstore")
        host.run(f"echo CATSTORE_PEERS={','.join(NAMES)} >>{SETTINGS}")
        host.run(f"echo CATSTORE_TOKEN_FILE=/etc/catstore/catstore-token >>{SETTINGS}")
        host.run("systemctl enable --now catstore")
    hosts[0].run("catstore status --wait")
    return hosts


def replace(package, hosts):
    for host in hosts:
        host.run(f"dpkg -i /root/{package}.deb && systemctl restart catstore && catstore status --wait")


def main():
    isolate()
    with Site() as site:
        hosts = install_release(site)
        alpha = hosts[0]
        writer = Writer(alpha.run("catstore database create shop"), lambda: [(3000, name) for name in NAMES])
        with writer.measuring("an upgrade from the release, with a rollback", 15):
            binary = alpha.run("sha256sum /usr/bin/catstore")
            assert "CATSTORE_PLAINTEXT=true" in alpha.run("! dpkg -i /root/new.deb 2>&1")
            assert alpha.run("sha256sum /usr/bin/catstore") == binary
            for host in hosts:
                host.run(f"echo CATSTORE_PLAINTEXT=true >>{SETTINGS}")
            replace("new", hosts[:2])
            replace("old", hosts[:2])
            replace("new", hosts)
        writer.stop()
        assert not writer.errors, writer.errors
        writer.check_stored()

        for host in hosts:
            wait_until("the cluster is pinned", lambda host=host: host.run(f"grep ^CATSTORE_CLUSTER_ID {SETTINGS}"))
            host.run("systemctl stop catstore && rm -r /var/lib/catstore/server")
        for host in hosts:
            host.run("systemctl start catstore")
        # A server that waits for its pinned cluster closes the connections of applications.
        writer.check_refused()
        said = alpha.run("systemctl is-active catstore && ! catstore status 2>&1")
        print(said)
        assert "--await-restore" in said
    print("package upgrade: passed")


if __name__ == "__main__":
    main()
