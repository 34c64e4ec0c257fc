"""Tests the alert rules and the dashboard with Prometheus, and the Redis statistics with redis_exporter.

Usage: python3 -m tests.monitoring.monitoring [rules] [exporter] [alerts]

Normally called by `make qualify SUITES=monitoring`. It takes about three minutes, because the rules run with their real delays.
"""

import json
import re
import shutil
import subprocess
import sys
import time
import urllib.parse
from pathlib import Path

from tests.harness import BINARY, ROOT, Cluster, Redis, ReplyError, free_port, http, wait_until

RULES = ROOT / "packaging/helm/catstore/files/alerts.yml"
TLS_METRIC = "catstore_certificate_expiry_timestamp_seconds"
LOAD_SECONDS = 30


def get(port, path, **parameters):
    query = "?" + urllib.parse.urlencode(parameters) if parameters else ""
    return http(port, path + query).decode()


def assert_equal(actual, expected):
    assert actual == expected, f"expected {expected}, got {actual}"


def assert_error(client, command, prefix):
    try:
        client(*command.split())
    except ReplyError as error:
        assert str(error).startswith(prefix), error
    else:
        raise AssertionError(f"{command} has succeeded")


class Servers(Cluster):
    def start(self):
        """Starts three servers."""
        self.nodes = self.found(3, "--cache", "64MiB", "--reserve", "64MiB")
        self.addresses = [f"127.0.0.1:{node.port}" for node in self.nodes]
        is_healthy = lambda: all(get(node.port, "/readyz") for node in self.nodes) and self.check() == 0
        wait_until("the cluster is healthy", is_healthy)

    def check(self):
        """Returns the exit status of `catstore status --check`."""
        command = [BINARY, "status", "--check", "--master", ",".join(self.addresses)]
        return subprocess.run(command, capture_output=True, timeout=60).returncode


class Prometheus:
    def __init__(self, servers, targets):
        self.port, path = free_port(), servers.directory / "prometheus.yml"
        config = {
            "global": {"scrape_interval": "3s", "evaluation_interval": "3s"},
            "rule_files": [str(RULES)],
            "scrape_configs": [{"job_name": "catstore", "static_configs": [{"targets": targets}]}],
        }
        path.write_text(json.dumps(config))
        options = [f"--config.file={path}", f"--storage.tsdb.path={servers.directory / 'prometheus'}"]
        servers.spawn(self.port, ["prometheus", f"--web.listen-address=127.0.0.1:{self.port}", *options])
        wait_until("all nodes are scraped", lambda: len(self.query("up == 1")) == len(targets))
        disk = shutil.disk_usage(servers.directory)
        self.ignored = {"CatstoreDiskSpaceLow"} if disk.free < 0.15 * disk.total else set()

    def api(self, path, **parameters):
        return json.loads(get(self.port, f"/api/v1/{path}", **parameters))["data"]

    def query(self, expression):
        return self.api("query", query=expression)["result"]

    def alerts(self, states=("pending", "firing")):
        """Returns the names of the alerts, except the one about disk space if this machine really is short of it."""
        alerts = self.api("alerts")["alerts"]
        return {alert["labels"]["alertname"] for alert in alerts if alert["state"] in states} - self.ignored

    def wait_for_firing(self, names):
        wait_until(f"{names} fire", lambda: names <= self.alerts(["firing"]), timeout=120)


def test_rules():
    subprocess.run(["promtool", "check", "rules", RULES], check=True)
    unit_tests = Path(__file__).with_name("alerts_test.yml")
    subprocess.run(["promtool", "test", "rules", unit_tests], check=True)
    for rule in RULES.read_text().split("- alert: ")[1:]:
        name = rule.split()[0]
        assert f'"{name}"' in unit_tests.read_text(), f"{name} has no unit test"
        path, anchor = re.search(r"runbook_url: (.+)#(.+)", rule).groups()
        heading = anchor.replace("-", " ")
        assert f"\n## {heading}\n" in (ROOT / path).read_text().lower(), f"{name} has no runbook"


def check_exporter(exporter, port):
    """The exporter sends CLIENT SETNAME, CONFIG GET *, INFO ALL, LATENCY LATEST, SLOWLOG and CLIENT LIST."""

    def scrape():
        text = get(exporter, "/scrape", target=f"127.0.0.1:{port}")
        return {name: float(value) for name, value in re.findall(r"^redis_(.+) (\S+)$", text, re.MULTILINE)}

    wait_until("the exporter reaches the server", lambda: scrape()["up"])
    with Redis(port) as client, Redis(port) as blocked, Redis(port) as subscriber:
        assert_equal(client("CLIENT", "SETNAME", "shop"), b"OK")
        assert_equal(client("CONFIG", "RESETSTAT"), b"OK")
        started = time.monotonic()
        for index in range(40):
            assert_equal(client("SET", f"key{index}", "value"), b"OK")
        elapsed = time.monotonic() - started
        for index in range(65):
            assert_equal(client("GET", f"key{index}"), b"value" if index < 40 else None)
        for _ in range(3):
            assert_error(client, "LPUSH key0 value", "WRONGTYPE")
        assert_error(client, "GET", "ERR")
        started = time.monotonic()
        assert_equal(client("EVAL", "local n = 0 for i = 1, 2e7 do n = n + 1 end return n", 0), 20_000_000)
        script_elapsed = time.monotonic() - started
        blocked.send("BLPOP", "jobs", 0)
        subscriber.send("SUBSCRIBE", "news", "weather")
        subscriber.send("PSUBSCRIBE", "sport*")
        expired = scrape()["expired_keys_total"]
        assert_equal(client("PSETEX", "brief", 1, "value"), b"OK")

        # The exporter is the fourth client, once the server has noticed the end of its previous connection.
        gauges = {"connected_clients": 4, "blocked_clients": 1, 'db_keys{db="db0"}': 40}
        gauges |= {"pubsub_channels": 2, "pubsub_patterns": 1, "expired_keys_total": expired + 1}
        metrics = wait_until(f"it reports {gauges}", lambda: gauges.items() <= (found := scrape()).items() and found)

    counts = {
        'exporter_last_scrape_error{err=""}': 0,
        'commands_total{cmd="set"}': 40,
        'commands_total{cmd="get"}': 65,
        'commands_total{cmd="lpush"}': 3,
        'commands_failed_calls_total{cmd="lpush"}': 3,
        'commands_rejected_calls_total{cmd="get"}': 1,
        'errors_total{err="WRONGTYPE"}': 3,
        'errors_total{err="ERR"}': 1,
        "evicted_keys_total": 0,
        "rejected_connections_total": 0,
        "rdb_bgsave_in_progress": 0,
        "rdb_last_bgsave_status": 1,
        "keyspace_hits_total": 40,
        "keyspace_misses_total": 25,
        'latency_percentiles_usec_count{cmd="set"}': 40,
    }
    assert_equal({name: metrics.get(name) for name in counts}, counts)
    assert 0 <= time.time() - metrics["rdb_last_save_timestamp_seconds"] < 3600
    assert any(name.startswith("connected_clients_details") and 'name="shop"' in name for name in metrics)
    assert metrics["slowlog_length"] > 0 and metrics["config_maxclients"] > 0
    assert 0 < metrics['commands_duration_seconds_total{cmd="set"}'] <= elapsed

    # Nearly all of the script's time is spent in the server. Percentiles are rounded to the buckets of a histogram.
    seconds = metrics['commands_duration_seconds_total{cmd="eval"}']
    assert script_elapsed / 4 <= seconds <= script_elapsed, (seconds, script_elapsed)
    median = metrics['latency_percentiles_usec{cmd="eval",quantile="50"}'] / 1e6
    # Redis records at most one second.
    assert min(seconds, 1) / 2 <= median <= seconds * 2, (median, seconds)


def test_exporter():
    with Servers() as servers:
        exporter, redis = free_port(), free_port()
        options = [f"-web.listen-address=127.0.0.1:{exporter}", "-redis.addr=", "-export-client-list"]
        servers.spawn(exporter, ["prometheus-redis-exporter", *options])
        # Redis shows that the expectations are right.
        servers.spawn(redis, ["redis-server", "--bind", "127.0.0.1", "--port", redis, "--dir", servers.directory])
        check_exporter(exporter, redis)
        servers.start()
        for node in servers.nodes:
            check_exporter(exporter, node.port)


def run_load(cluster, prometheus):
    """Sends requests to every node, including some that fail through the client's fault. No alert may be pending."""
    deadline = time.monotonic() + LOAD_SECONDS
    while time.monotonic() < deadline:
        for node in cluster.nodes:
            with Redis(node.port) as client:
                for index in range(10):
                    assert_equal(client("SET", f"key{index}", "value"), b"OK")
                    client("GET", f"key{index * 2}")
                assert_error(client, "LPUSH key0 value", "WRONGTYPE")
            assert_equal(get(node.port, "/kv/key0"), "value")
        assert_equal(prometheus.alerts(), set())
        time.sleep(0.2)


def check_queries(prometheus):
    """A query with a misspelled name is valid, so this also requires that the queries find data."""
    for name in set(re.findall(r"catstore_\w+", RULES.read_text())) - {TLS_METRIC}:
        assert prometheus.query(name), f"the rules use the unknown metric {name}"
    for rule in prometheus.api("rules")["groups"][0]["rules"]:
        assert rule["health"] == "ok", rule
    for panel in json.loads((ROOT / "docs/grafana.json").read_text())["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$__rate_interval", "1m").replace("$job", "catstore")
            assert prometheus.query(query) or TLS_METRIC in query or '"5.."' in query, f"no data for {query}"


def test_alerts():
    with Servers() as cluster:
        cluster.start()
        cluster.database("create", "shop", "--max-size", "1GiB")
        backup = [BINARY, "backup", "--master", str(cluster.nodes[0].port)]
        archiver = cluster.spawn(free_port(), [*backup, "--follow", cluster.directory / "repository"])
        prometheus = Prometheus(cluster, cluster.addresses)
        # The rules may have run before the first scrape of the masters' leader.
        wait_until("no alert is pending", lambda: not prometheus.alerts())
        run_load(cluster, prometheus)
        check_queries(prometheus)
        archiver.kill()
        subprocess.run([BINARY, "backup", "end", "--master", str(cluster.nodes[0].port)], check=True)
        assert_equal(cluster.check(), 0)

        cluster.nodes[0].kill()
        degraded = {"CatstoreGroupDegraded", "CatstoreMastersDegraded", "CatstoreNodeDown"}
        prometheus.wait_for_firing(degraded)
        assert_equal(prometheus.alerts(), degraded)
        assert_equal(cluster.check(), 7)

        cluster.nodes[1].kill()
        prometheus.wait_for_firing({"CatstoreGroupUnavailable"})
        assert {"CatstoreMastersUnavailable", "CatstoreNodeNotReady"} <= prometheus.alerts(), prometheus.alerts()
        assert_equal(cluster.check(), 3)

        for node in cluster.nodes[:2]:
            node.start()
        wait_until("all alerts are resolved", lambda: not prometheus.alerts(["firing"]) and cluster.check() == 0)


TESTS = {"rules": test_rules, "exporter": test_exporter, "alerts": test_alerts}

if __name__ == "__main__":
    if not set(sys.argv[1:]) <= set(TESTS):
        sys.exit(__doc__)
    for test in sys.argv[1:] or TESTS:
        TESTS[test]()
        print(f"ok: {test}", flush=True)
