"""Starts servers and talks to them, for the suites and benchmarks in Python. `tests/common` does the same for Rust.

    processes.py   commands, child processes, free ports and waiting
    redis.py       a Redis client
    cluster.py     catstore nodes on this machine
    network.py     machines in network namespaces
    __main__.py    runs any command against a temporary cluster

CATSTORE_BIN is the path of the binary under test.
"""

from .cluster import BINARY, Cluster, http
from .processes import ROOT, WAIT_TIMEOUT, Process, Processes, free_port, run, wait_until
from .redis import Redis, ReplyError, call, encode, info
