"""Runs the test suite of redis-py against Redis and against catstore, and fails on a difference that is not listed in
redis_py_tests.differences. Usage: redis_py_tests.py REDIS_PY_SOURCE_DIR"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from xml.etree import ElementTree

from tests.harness import Processes, call, free_port, wait_until

# The other files test the library itself, modules, or topologies that need containers.
FILES = "cache commands connection connection_pool encoding lock monitor pipeline pubsub scripting".split()
MARKERS = "not onlycluster and not redismod and not ssl and not replica"


def run_suite(address, directory):
    """Returns the outcome of each test: an empty string if it passed, and the reason otherwise."""
    report = Path(directory, "report.xml")
    options = ["-q", "-p", "no:cacheprovider", "-p", "no:warnings", "--tb=line", "--timeout=20", "-m", MARKERS]
    files = [f"tests/test_{name}.py" for name in FILES]
    command = [sys.executable, "-m", "pytest", *options, f"--junitxml={report}", f"--redis-url=redis://{address}/0"]
    subprocess.run([*command, *files], cwd=sys.argv[1], capture_output=True, check=False)
    outcomes = {}
    for case in ElementTree.parse(report).iter("testcase"):
        problems = [child.get("message") or child.tag for child in case if child.tag in ("failure", "error", "skipped")]
        outcomes[f"{case.get('classname').removeprefix('tests.')}.{case.get('name')}"] = " ".join(problems)
    return outcomes


def run_on_redis(directory):
    with Processes() as servers:
        port = free_port()
        servers.spawn(port, ["redis-server", "--port", port, "--bind", "127.0.0.1", "--save", "", "--dir", directory])
        wait_until("Redis is ready", lambda: call(port, "PING"))
        return run_suite(f"127.0.0.1:{port}", directory)


def main():
    lines = Path(__file__).with_suffix(".differences").read_text().splitlines()
    known = [line.split(" | ", 1)[1] for line in lines if line and not line.startswith("#")]
    with tempfile.TemporaryDirectory() as directory:
        expected = [name for name, problem in run_on_redis(directory).items() if not problem]
        ours = run_suite(os.environ["CATSTORE_ADDRESS"], directory)
    failed = [name for name in expected if ours.get(name, "not run")]
    unexplained = [name for name in failed if not any(re.search(pattern, name) for pattern in known)]
    for name in unexplained:
        print(f"{name}: {ours.get(name, 'not run')[:200]!r}")
    print(f"catstore passes {len(expected) - len(failed)} of the {len(expected)} tests that Redis passes")
    return 1 if unexplained or not expected else 0


sys.exit(main())
