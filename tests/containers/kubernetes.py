"""Types the sections of docs/containers.md on Kubernetes, while the example application takes orders.

Stand-ins: SeaweedFS for S3, and servers that ask for less CPU and memory, because the nodes share one machine.

Usage (as root): python3 -m tests.containers.kubernetes
"""

import base64
import contextlib
import json
import os
import re
import threading
import time
import urllib.request

from tests.harness import ROOT, Process, Redis, run, wait_until
from tests.harness.writer import Writer

from . import cluster, images
from .cluster import get, is_ready, kubectl
from .page import Page
from .sandbox import BRIDGE, isolate

CHART = "packaging/helm/catstore"
UPGRADE = f"helm upgrade catstore {CHART} --reuse-values --wait"
# How long the leader's node is off, and how long any single event may pause the application, in seconds.
ABSENCE = int(os.environ.get("ABSENCE", 300))
MAX_PAUSE = 15
SERVERS = "--selector=app.kubernetes.io/name=catstore"
# Every option that adds something to a template.
EVERYTHING = """
groups: [{replicas: 3}, {name: b}]
databases: {shop: {group: b, maxTransactionTime: 2s, numbers: {1: {}}}, Old_name: {existingSecret: old, proxyPort: 6380}}
proxy: {enabled: true}
tls: {existingSecret: certificates}
backup: {volumeSize: 1Gi, storageClassName: local, keep: 1d, serviceAccountName: default}
port: 6379
sentinel: {enabled: true}
redisCluster: {enabled: true}
serviceMonitor: {enabled: true}
prometheusRule: {enabled: true, labels: {team: a}}
zoneSpread: required
priorityClassName: system-cluster-critical
podAnnotations: {a: b}
podLabels: {a: b}
service: {annotations: {a: b}, labels: {a: b}}
tolerations: [{key: a, operator: Exists}]
extraArgs: [--cache, 64MiB]
extraEnv: [{name: A, value: b}]
extraVolumes: [{name: extra, emptyDir: {}}]
extraVolumeMounts: [{name: extra, mountPath: /extra}]
"""


def catstore(*arguments):
    return kubectl("exec", "catstore-default-0", "--", "catstore", *arguments)


def secret(name, key):
    return base64.b64decode(get("secret", name)["data"][key]).decode()


def request(address, path, method="GET"):
    return json.load(urllib.request.urlopen(urllib.request.Request(f"http://{address}:8080/{path}", method=method), timeout=60))


class Customers:
    """Places orders at every pod of the application, and records when each pod has accepted one, and when any was shipped."""

    def __init__(self):
        self.orders, self.pods, self.shipped, self.shipped_at = [], {}, 0, []
        self.off, self.is_waiting = None, False
        threading.Thread(target=self.follow_pods, daemon=True).start()

    def follow_pods(self):
        while True:
            with contextlib.suppress(OSError):
                for pod in get("pods", "--selector=app=shop")["items"]:
                    name = pod["metadata"]["name"]
                    if name not in self.pods and is_ready(pod):
                        self.pods[name] = {"address": pod["status"]["podIP"], "node": pod["spec"]["nodeName"], "times": []}
                        threading.Thread(target=self.order, args=[self.pods[name]], daemon=True).start()
                    if name in self.pods and "deletionTimestamp" in pod["metadata"]:
                        self.pods[name]["is_gone"] = True
            time.sleep(3)

    def order(self, pod):
        while "is_gone" not in pod:
            time.sleep(0.2)
            if self.is_waiting:
                continue
            try:
                self.orders.append(request(pod["address"], "orders", "POST")["id"])
                pod["times"].append(time.monotonic())
                if (shipped := request(pod["address"], "orders")["shipped"]) > self.shipped:
                    self.shipped = shipped
                    self.shipped_at.append(time.monotonic())
            except OSError:
                if pod["node"] != self.off and not any(each["status"].get("podIP") == pod["address"] for each in get("pods")["items"]):
                    pod["is_gone"] = True

    def serving(self):
        return [pod for pod in list(self.pods.values()) if "is_gone" not in pod and pod["node"] != self.off]

    def request(self, path, method="GET"):
        return request(self.serving()[0]["address"], path, method)

    def wait_until_served(self):
        now = time.monotonic()
        wait_until("all pods accept orders", lambda: self.serving() and all(pod["times"][-1:] > [now] for pod in self.serving()))
        wait_until("orders are shipped", lambda: self.shipped_at[-1:] > [now])

    @contextlib.contextmanager
    def measuring(self, name):
        """Checks the longest pause of any pod whose node is on."""
        self.wait_until_served()
        start = time.monotonic()
        yield
        self.wait_until_served()

        def longest(times):
            return max((later - earlier for earlier, later in zip(times, times[1:]) if later > start), default=0)

        accepting = max(longest(pod["times"]) for pod in list(self.pods.values()) if pod["node"] != self.off)
        shipping = longest(self.shipped_at)
        print(f"{name}: orders paused for {accepting:.1f} s, and jobs for {shipping:.1f} s", flush=True)
        assert max(accepting, shipping) <= MAX_PAUSE

    @contextlib.contextmanager
    def waiting(self):
        """Places no orders. Before and afterwards, all accepted ones must have been shipped."""
        self.is_waiting = True
        self.check_orders()
        yield
        self.check_orders()
        self.is_waiting = False
        self.wait_until_served()

    def check_orders(self):
        for order in list(self.orders):
            wait_until(f"order {order} is shipped", lambda: self.request(f"orders/{order}")["shipped"])
        print(f"all {len(self.orders)} orders were shipped", flush=True)


def check_templates(page):
    """Renders the chart without a cluster, and submits the result to the API server's validation."""
    for kind in ["ServiceMonitor", "PrometheusRule"]:
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        names = {"kind": kind, "plural": f"{kind.lower()}s"}
        versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        spec = {"group": "monitoring.coreos.com", "scope": "Namespaced", "names": names, "versions": versions}
        metadata = {"name": f"{names['plural']}.monitoring.coreos.com"}
        cluster.create({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": metadata, "spec": spec})
        wait_until(f"{kind} is known", lambda: kubectl("get", names["plural"]) is not None)
    kubectl("create", "namespace", "restricted")
    kubectl("label", "namespace", "restricted", "pod-security.kubernetes.io/warn=restricted")
    kubectl("--namespace=restricted", "create", "serviceaccount", "catstore-prepare")
    wait_until("pods can be created", lambda: kubectl("--namespace=restricted", "get", "serviceaccount", "default"))

    template = ["helm", "template", "other", ROOT / CHART, "--namespace=restricted", "--values=-"]
    for values, version in [("", "1.34.0"), ("groups: [{replicas: 1}]", "1.34.0"), (EVERYTHING, "1.34.0"), (EVERYTHING, "1.25.0")]:
        manifest = run(*template, f"--kube-version={version}", input=values)
        assert manifest == run(*template, f"--kube-version={version}", input=values), "the chart renders differently each time"
        kubectl("--namespace=restricted", "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f-", input=manifest)
    for setting, reason in [
        ("replicas=5", "replicas"),
        ("databases.shop.maxSize=10", "maxSize"),
        ("databases.shop.evict=allkeys-lru", "needs a maxSize"),
        ("databases.tls.maxSize=1GiB", "has another use"),
        ("groups[1].replicas=3", "needs a name"),
    ]:
        assert reason in page.shell(f"helm template catstore {CHART} --set '{setting}'", succeeds=False)


def server_addresses():
    with contextlib.suppress(OSError):
        return [(3000, pod["status"]["podIP"]) for pod in get("pods", SERVERS)["items"] if "podIP" in pod["status"]]
    return []


def upgrade_from_the_release(page):
    """Follows the changelog for a release without TLS, after first skipping its step. Then all three servers lose their volumes."""
    values = "--set antiAffinity=preferred,resources.requests.cpu=50m,resources.requests.memory=256Mi,databases.shop.maxSize=1GiB"
    page.shell(f"helm install catstore {images.release()}/{CHART} --wait {values},image.tag=released")
    writer = Writer(secret("catstore-shop", "url"), server_addresses)
    with writer.measuring("an upgrade from the release, with a rollback", MAX_PAUSE):
        for upgrade in [f"{UPGRADE} --set image.tag=latest", f"helm upgrade catstore {CHART} {values},image.tag=latest"]:
            assert "plaintext=true" in page.shell(upgrade, succeeds=False)
        page.shell(f"{UPGRADE} --set image.tag=latest,plaintext=true,updatePartition=1")
        page.shell("helm rollback catstore 1 --wait && kubectl rollout status statefulset/catstore-default")
        page.shell(f"{UPGRADE} --set image.tag=latest,plaintext=true")
        wait_until_healthy(3)
    writer.stop()
    assert not writer.errors, writer.errors
    writer.check_stored()

    page.shell("kubectl scale statefulset catstore-default --replicas 0 && kubectl delete pvc --all")
    page.shell("kubectl scale statefulset catstore-default --replicas 3 && kubectl rollout restart deploy/catstore-init")
    wait_until("the new cluster is refused", lambda: "stays closed" in kubectl("logs", "deploy/catstore-init"))
    assert writer.check_refused()
    page.shell("helm uninstall catstore --wait --cascade foreground && kubectl delete pvc,secret --all && kubectl delete configmap catstore-installed")


def install(page):
    page.type("Kubernetes", 1)
    page.shell("echo 'resources: {requests: {cpu: 50m, memory: 256Mi}, limits: {memory: 1Gi}}' >>values.yaml")
    page.type("Kubernetes", 3)
    assert secret("catstore-shop", "url").startswith("rediss://")
    old = Process(["redis-server", "--protected-mode", "no", "--save", ""], page.directory / "redis.log", cwd=page.directory)
    wait_until("Redis runs", lambda: Redis(6379)("SET", "imported", "yes"))
    page.replacements["//old:"] = f"//{BRIDGE}:"
    page.type("Kubernetes")
    old.kill()
    assert catstore("get", "imported", "--db=shop") == "yes"


def turn_off_the_leader(customers, nodes):
    leader = re.search(r"(?m)^(\S+) .* leader ", catstore("status"))[1]
    node = nodes[get("pod", leader)["spec"]["nodeName"]]
    survivor = "catstore-default-1" if leader.endswith("0") else "catstore-default-0"
    with customers.measuring(f"{node.name}, with the leader, is off for {ABSENCE} s"):
        customers.off = node.name
        node.disconnect()
        time.sleep(ABSENCE)
        assert f"kubectl describe pod {leader}" in kubectl("exec", survivor, "--", "catstore", "status")
        node.connect()
        wait_until("the node is back", lambda: is_ready(get("node", node.name)))
        wait_until_healthy(3)
        kubectl("rollout", "status", "deploy/shop")
    customers.off = None


def wait_until_healthy(count):
    wait_until(f"{count} servers are ready", lambda: [is_ready(pod) for pod in get("pods", SERVERS)["items"]] == [True] * count)
    wait_until(f"{count} servers vote", lambda: f"among {count} voters" in catstore("status", "--check"))
    assert len(re.findall(r"(?m)^catstore-default-\d +0 ", catstore("status"))) == count


def rotate_and_upgrade(page, customers):
    old = secret("catstore-shop", "url")
    with customers.measuring("a token is rotated"):
        page.type("Rotate a token")
    assert "not valid" in page.shell(f"kubectl exec catstore-default-0 -- catstore list --master '{old}'", succeeds=False)
    with customers.measuring("the image is upgraded"):
        page.type("Upgrade")
        kubectl("rollout", "status", "daemonset/catstore-proxy")
    assert {pod["spec"]["containers"][0]["image"] for pod in get("pods", SERVERS)["items"]} == {"catstore:next"}


def scale(page, customers):
    for count in [5, 3]:
        with customers.measuring(f"the replicas go to {count}"):
            page.type("Change the number of servers", 1)
            wait_until_healthy(count)
    with customers.measuring("the replicas go to 5 again"):
        page.shell(f"{UPGRADE} --set 'groups[0].replicas=5'")
        wait_until_healthy(5)
    with customers.measuring("two servers are removed without a drain"):
        page.shell("kubectl scale statefulset catstore-default --replicas 3")
        wait_until("the status says so", lambda: "degraded" in catstore("status"))
        wait_until("no eviction is permitted", lambda: get("pdb", "catstore")["status"]["disruptionsAllowed"] == 0)
        page.shell(f"{UPGRADE} --set 'groups[0].replicas=3'")
        wait_until_healthy(3)


def refuse_changes(page, customers):
    kubectl("create", "secret", "generic", "catstore-foreign", "--from-literal=password=secret")
    with customers.measuring("changes are refused, or made with their steps"):
        for setting, advice in [
            ("tls.enabled=false", "plaintext=true"),
            ("plaintext=true", "uninstall catstore"),
            ("groups[0].name=new,groups[1].name=default", "first entry"),
            ("groups[0].replicas=1", "--accept-fewer-copies"),
            ("databases.shop.tokens={first}", "lock its application out"),
            ("databases.shop.maxSize=1GiB", "databases.shop.confirm=true"),
            ("databases.foreign.maxSize=1GiB", "has not created it"),
            ("persistence.size=30Gi", "--cascade=orphan"),
        ]:
            output = page.shell(f"{UPGRADE} --set '{setting}'", succeeds=False)
            assert advice in output
        for step in re.findall(r"`(kubectl .*?)`", output):
            page.shell(step)
        assert "--accept-fewer-copies" in page.shell(f"{UPGRADE} --set 'persistence.size=30Gi,groups[0].replicas=2'", succeeds=False)
        page.shell(f"{UPGRADE} --set persistence.size=30Gi")

        page.shell(f"{UPGRADE} --set databases.shop.maxSize=1GiB,databases.shop.confirm=true,port=6379")
        page.shell("helm test catstore")


def undo(page, customers):
    cached = customers.request("pages/cats")
    with customers.measuring("a flush is undone"):
        customers.request("pages", "DELETE")
        page.type("Undo in Kubernetes")
    assert customers.request("pages/cats") == cached


def start_bucket(site, page):
    machine = site.add("bucket")
    run("ip", "-n", machine.namespace, "route", "add", "default", "via", BRIDGE)
    for number, node in enumerate(each for each in site.machines if each.name.startswith("node")):
        run("ip", "-n", machine.namespace, "route", "add", f"10.244.{number}.0/24", "via", node.ip)
    keys = {"AWS_ACCESS_KEY_ID": "example-key", "AWS_SECRET_ACCESS_KEY": "example-secret"}
    options = ["-s3", "-dir=/tmp", f"-ip={machine.ip}", "-master.volumeSizeLimitMB=64", "-volume.max=32", "-s3.port.iceberg=0"]
    # SeaweedFS leaves sockets with fixed names in /tmp, so it gets its own, which may hide the program.
    private = 'exec 3<"$0"; mount -t tmpfs none /tmp; exec /proc/self/fd/3 "$@"'
    machine.start("sh", "-ec", private, ROOT / "target/seaweedfs/bin/weed", "server", *options, env=keys)
    endpoint = f"http://{machine.ip}:8333"
    curl = ["curl", "-fi", "-XPUT", "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", ":".join(keys.values())]
    wait_until("the bucket exists", lambda: run(*curl, "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", f"{endpoint}/backups"))
    page.replacements["https://s3.example.com"] = endpoint


def wait_until_archived():
    """Waits until the backup has the writes up to now."""
    start = time.monotonic()

    def has_passed_start():
        age = re.search(r"restorable up to (\d+) seconds? ago", catstore("status"))
        return age and int(age[1]) + 3 < time.monotonic() - start

    wait_until("the backup has caught up", has_passed_start)


def recover(site, page, customers):
    with customers.measuring("a volume is lost"):
        page.type("A lost volume in Kubernetes")
        wait_until_healthy(3)
    with customers.waiting():
        page.type("A lost majority in Kubernetes")
        wait_until_healthy(3)

    start_bucket(site, page)
    page.type("Back up to a bucket")
    url = secret("catstore-shop", "url")
    pods = set(customers.pods)
    with customers.waiting():
        wait_until_archived()
        assert "s3://backups" in kubectl("logs", "deploy/catstore-backup", "--container=archiver")
        page.type("A restore in Kubernetes", 1)
        page.shell("kubectl delete pvc --all")
        page.type("A restore in Kubernetes")
    assert (secret("catstore-shop", "url"), set(customers.pods)) == (url, pods)
    wait_until_archived()


def check_no_token_is_shown(nodes):
    tokens = ["catdb_[0-9a-f]", secret("catstore-tokens", "tokens").split()[0]]
    shown = kubectl("get", "pods,events,configmaps", "--output=json") + run("helm", "get", "all", "catstore")
    for node in nodes.values():
        shown += "".join(log.read_text() for log in node.home.glob("var/log/pods/*/*/*.log"))
    assert not re.search("|".join(tokens), shown)


def main():
    site = isolate()
    nodes = cluster.start(site)
    page = Page("Kubernetes", None, site.directory)
    try:
        check_templates(page)
        upgrade_from_the_release(page)
        install(page)
        customers = Customers()
        turn_off_the_leader(customers, nodes)
        rotate_and_upgrade(page, customers)
        check_no_token_is_shown(nodes)
        scale(page, customers)
        undo(page, customers)
        refuse_changes(page, customers)
        recover(site, page, customers)
        check_no_token_is_shown(nodes)
    except BaseException:
        os.system("kubectl get pods -o wide; kubectl get events | tail -30")
        os.system("kubectl logs --selector app.kubernetes.io/part-of=catstore --all-containers --prefix --tail 15")
        raise
    page.check_all_typed()
    print("kubernetes: passed")


if __name__ == "__main__":
    main()
