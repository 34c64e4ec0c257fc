"""Runs a recipe from docs/job-queues.md against a server with TLS. Usage: recipe.py HEADING DIRECTORY

A recipe consists of a source file and two commands: one starts a worker, and the other adds a job. The first line
of the file is a comment that gives the file name. The file is written under DIRECTORY, so that Node.js can
find the installed packages.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.harness import BINARY, ROOT, Cluster, free_port, run, wait_until

heading, parent = sys.argv[1:]
section = (ROOT / "docs/job-queues.md").read_text().split(f"\n### {heading}\n")[1].split("\n##")[0]
source, commands = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
worker_command, client_command = commands.splitlines()
os.environ["PATH"] = os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]

with tempfile.TemporaryDirectory(dir=parent) as directory, Cluster() as cluster:
    os.chdir(directory)
    run(BINARY, "token", "tls", "localhost")
    credentials = ["--ca", "catstore-ca.pem", "--token-file", "catstore-token"]
    cluster.add("server", "--tls-cert", "localhost.pem", "--tls-key", "localhost.key", *credentials)
    os.environ["REDIS_URL"] = cluster.run("database", "create", "jobs", *credentials).strip()

    Path(source.split()[1]).write_text(source)
    worker = cluster.spawn(free_port(), ["sh", "-c", worker_command.removesuffix(" &")])
    subprocess.run(client_command, shell=True, check=True)
    wait_until("the job has run", lambda: "Hello, Tom" in worker.output(), 60)
