"""Keeps container engines from changing this machine. They get namespaces without a route out, and a cgroup of their own."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.harness import ROOT, network, run, wait_until

from . import images

# The address of the test, on the bridge.
BRIDGE = "10.9.0.1"
TOOLS = [ROOT / "target" / path for path in ["engine/usr/bin", "engine/usr/sbin", "kubernetes/bin"]]
# A kubelet would set these for the whole machine. It is shown files that have its values already.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


def isolate():
    """Builds the images, runs this program again in the sandbox, and there returns a `Site`.

    Every process and mount ends with the sandbox. The parent then removes the cgroups and the files.
    """
    mounts = [Path(path) for path in run("findmnt", "-rn", "-t", "cgroup,cgroup2", "-o", "TARGET").split()]
    if name := os.environ.get("SANDBOX_CGROUP"):
        network.isolate()
        for mount in mounts:
            run("mount", "--bind", mount / name, mount)
        for setting, value in KERNEL_SETTINGS.items():
            file = Path("/run", setting.replace("/", "."))
            file.write_text(f"{value}\n")
            run("mount", "--bind", file, f"/proc/sys/{setting}")
        return network.Site()

    os.environ["PATH"] = os.pathsep.join(map(str, [*TOOLS, os.environ["PATH"]]))
    images.build_all()
    directory = tempfile.mkdtemp(prefix="catstore-")
    name = Path(directory).name
    cgroups = [mount / name for mount in mounts]
    for number in [signal.SIGTERM, signal.SIGHUP]:
        signal.signal(number, signal.default_int_handler)
    try:
        for cgroup in cgroups:
            cgroup.mkdir()
            # A cpuset of cgroup v1 starts empty.
            for file in ["cpuset.cpus", "cpuset.mems"]:
                if (cgroup.parent / "tasks").exists() and (cgroup / file).exists():
                    (cgroup / file).write_text((cgroup.parent / file).read_text())
        join = "".join(f"echo $$ >{cgroup}/cgroup.procs && " for cgroup in cgroups)
        command = ["sh", "-c", join + 'exec unshare --cgroup "$@"', "-", sys.executable, *sys.orig_argv[1:]]
        sys.exit(subprocess.call(command, env={**os.environ, "SANDBOX_CGROUP": name, "TMPDIR": directory}))
    finally:
        for cgroup in cgroups:
            wait_until(f"{cgroup} is empty", lambda: remove_cgroup(cgroup))
        shutil.rmtree(directory)


def remove_cgroup(cgroup):
    for directory, _, _ in os.walk(cgroup, topdown=False):
        os.rmdir(directory)
    return True
