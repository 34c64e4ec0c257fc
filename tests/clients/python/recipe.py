"""Runs a recipe from docs/job-queues.md. Usage: recipe.py HEADING DIRECTORY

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

from support import URL, background

heading, parent = sys.argv[1:]
document = (Path(__file__).resolve().parents[3] / "docs/job-queues.md").read_text()
section = document.split(f"\n### {heading}\n")[1].split("\n##")[0]
source, commands = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
worker_command, client_command = commands.splitlines()
os.environ["PATH"] = os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]

with tempfile.TemporaryDirectory(dir=parent) as directory:
    assert "redis://localhost:3001/1" in source
    Path(directory, source.split()[1]).write_text(source.replace("redis://localhost:3001/1", URL))
    options = {"shell": True, "cwd": directory, "text": True}
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with background(worker_command.removesuffix(" &"), **output, **options) as worker:
        subprocess.run(client_command, check=True, **options)
        for line in worker.stdout:
            print(line, end="")
            if "Hello, Tom" in line:
                break
        else:
            sys.exit("the worker exited without running the job")
