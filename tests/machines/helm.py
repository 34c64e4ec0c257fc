"""Lints the Helm chart, submits it to a Kubernetes API server as a dry run, and runs the command lines that it renders.

Usage (as root): python3 -m tests.machines.helm. Needs helm, kubectl, kube-apiserver and etcd on the PATH.

There is no kubelet: each pod is a network namespace, in which the volumes are directories.
"""

import base64
import json
import re
import shutil
import socket
import ssl
import sys
import urllib.request
from pathlib import Path

from tests.harness import BINARY, ROOT, run, wait_until
from tests.harness.network import Site, isolate, status

CHART = ROOT / "packaging/helm/catstore"
DOMAIN = "catstore-peers.default.svc"
ACCOUNT = Path("/run/secrets/kubernetes.io/serviceaccount")
EVERYTHING = {
    "groups": [{"name": "default", "replicas": 3}, {"name": "b", "replicas": 3}],
    "tls": {"existingSecret": "certificates"},
    "sentinel": {"enabled": True},
    "redisCluster": {"enabled": True},
    "serviceMonitor": {"enabled": True},
    "antiAffinity": "preferred",
    "extraArgs": ["--cache", "64MiB"],
}
# The API server accepts any fields in a ServiceMonitor, because this test does not have its schema.
SERVICE_MONITOR = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: servicemonitors.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: ServiceMonitor, plural: servicemonitors}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""


def start_kubernetes(site):
    """Starts an API server, and returns the `kubectl` command for it."""
    machine = site.add("kubernetes.default.svc")
    (machine.home / "users.csv").write_text("secret,admin,admin,system:masters\n")
    run("openssl", "genrsa", "-out", machine.home / "accounts.key")
    machine.start("etcd")
    accounts = [f"--service-account-{name}-file=accounts.key" for name in ["key", "signing-key"]]
    options = ["--service-account-issuer=test", "--token-auth-file=users.csv", f"--advertise-address={machine.ip}"]
    options.append("--authorization-mode=RBAC")
    machine.start("kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--cert-dir=.", *accounts, *options)
    kubectl = ["kubectl", f"--server=https://{machine.ip}:6443", "--insecure-skip-tls-verify", "--token=secret"]
    kubectl.append(f"--cache-dir={machine.home}")
    wait_until("the API server is ready", lambda: run(*kubectl, "get", "namespace", "default"))
    run(*kubectl, "label", "namespace", "default", "pod-security.kubernetes.io/warn=restricted")
    run(*kubectl, "apply", "-f", "-", input=SERVICE_MONITOR)
    wait_until("ServiceMonitors are known", lambda: run(*kubectl, "get", "servicemonitors") is not None)
    ACCOUNT.mkdir(parents=True)
    shutil.copy(machine.home / "apiserver.crt", ACCOUNT / "ca.crt")
    return kubectl


def create_tokens(kubectl, objects):
    """Runs the command of the job twice with its permissions, and returns the Secret."""
    run(*kubectl, "apply", "-f", "-", input=run("helm", "template", "catstore", CHART, "-s", "templates/tokens.yaml"))
    [pod] = [each["spec"]["template"]["spec"] for each in objects if each["kind"] == "Job"]
    (ACCOUNT / "token").write_text(run(*kubectl, "create", "token", pod["serviceAccountName"]))
    secrets = []
    for _ in range(2):
        run(*pod["containers"][0]["command"], env={"KUBERNETES_SERVICE_PORT": "6443"})
        secrets.append(json.loads(run(*kubectl, "get", "secret", "catstore-tokens", "-o", "json")))
    assert secrets[0] == secrets[1], "the tokens have changed"
    return secrets[0]


def render(site, kubectl, values):
    """Returns the objects as the API server would store them."""
    file = site.directory / "values.json"
    file.write_text(json.dumps(values))
    run("helm", "lint", "--strict", CHART, "--values", file)
    template = ["helm", "template", "catstore", CHART, "--values", file, "--kube-version", "1.30.0"]
    manifest = run(*template)
    assert manifest == run(*template), "the chart renders differently each time"
    dry_run = ["create", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-o", "json", "-f", "-"]
    text, objects = run(*kubectl, *dry_run, input=manifest), []
    while text.strip():
        document, end = json.JSONDecoder().raw_decode(text.lstrip())
        objects, text = objects + document.get("items", [document]), text.lstrip()[end:]
    return objects


def start_pod(site, stateful_set, ordinal, secrets):
    """Returns the machine, the environment and the container of the pod."""
    name, pod = f"{stateful_set['metadata']['name']}-{ordinal}", stateful_set["spec"]["template"]["spec"]
    machine = site.add(f"{name}.{stateful_set['spec']['serviceName']}.default.svc")
    [container] = pod["containers"]
    volumes = {volume["name"]: secrets[volume["secret"]["secretName"]] for volume in pod["volumes"]}
    for mount in container["volumeMounts"]:
        directory = machine.home / mount["mountPath"][1:]
        directory.mkdir(parents=True)
        for key, content in volumes.get(mount["name"], {}).items():
            (directory / key).write_bytes(content)
            (directory / key).chmod(0o440)
    env = {}

    def expand(text):
        text = re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], text)
        return f"{machine.home}{text}" if text.startswith("/") else text

    for variable in container["env"]:
        field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
        env[variable["name"]] = name if field == "metadata.name" else expand(variable.get("value", ""))
    machine.start(BINARY, *map(expand, container["args"]), env=env)
    return machine, env, container


def probe(machine, container, kind):
    request = container[kind]["httpGet"]
    [port] = [port["containerPort"] for port in container["ports"] if port["name"] == request["port"]]
    url = f"{request['scheme'].lower()}://{machine.ip}:{port}{request['path']}"
    return urllib.request.urlopen(url, timeout=5, context=ssl._create_unverified_context()).status == 200


def check_ports(objects, machine, container):
    """Checks that the server listens on every declared port, and that the Services and the NetworkPolicy have them all."""
    declared = {port["containerPort"] for port in container["ports"]}
    for port in declared:
        socket.create_connection((machine.ip, port), timeout=5).close()
    services = [each["spec"] for each in objects if each["kind"] == "Service"]
    rules = [each["spec"]["ingress"][0] for each in objects if each["kind"] == "NetworkPolicy"]
    for each in services + rules:
        assert {port["port"] for port in each["ports"]} == declared, each


def run_pods(objects):
    with Site() as site:
        run(BINARY, "token", "tls", "catstore.default.svc", "--san", f"*.{DOMAIN}", cwd=site.directory)
        files = {"tls.crt": "catstore.default.svc.pem", "tls.key": "catstore.default.svc.key", "ca.crt": "catstore-ca.pem"}
        secrets = {"certificates": {key: (site.directory / file).read_bytes() for key, file in files.items()}}
        for secret in [each for each in objects if each["kind"] == "Secret"]:
            secrets[secret["metadata"]["name"]] = {key: base64.b64decode(data) for key, data in secret["data"].items()}
        sets = [each for each in objects if each["kind"] == "StatefulSet"]
        pods = [start_pod(site, each, ordinal, secrets) for each in sets for ordinal in range(each["spec"]["replicas"])]
        for machine, _, container in pods:
            for kind in ["livenessProbe", "readinessProbe"]:
                wait_until(f"the {kind} of {machine.name} passes", lambda: probe(machine, container, kind))
            check_ports(objects, machine, container)
        env = pods[-1][1]
        run(BINARY, "put", "A", "happy", env=env)
        expected = [(16384 // len(sets), each["spec"]["replicas"]) for each in sets]
        groups = lambda: [(group["slots"], len(group["voters"])) for group in status(env)["groups"]]
        wait_until("the groups have their slots and voters", lambda: groups() == expected)
        assert run(BINARY, "get", "A", env=pods[0][1]) == "happy"
        url = run(BINARY, "database", "create", "shop", env=env)
        assert "@catstore.default.svc:3000" in url, url
        for monitor in [each for each in objects if each["kind"] == "ServiceMonitor"]:
            credentials = monitor["spec"]["endpoints"][0]["authorization"]["credentials"]
            token = secrets[credentials["name"]][credentials["key"]].decode()
            curl = ["curl", "-sk", "-o", "/dev/null", "-w", "%{http_code}", "--oauth2-bearer", token]
            assert [run(*curl, f"https://{machine.ip}:3000/{path}") for path in ["metrics", "kv/A"]] == ["200", "403"]
        print(f"{len(objects)} objects were accepted, and {len(pods)} pods formed a cluster")


if missing := [name for name in ["helm", "kubectl", "kube-apiserver", "etcd"] if not shutil.which(name)]:
    sys.exit(f"install {', '.join(missing)}")
isolate()
with Site() as control:
    command = start_kubernetes(control)
    single = {"groups": [{"name": "default", "replicas": 1}]}
    rendered = [render(control, command, values) for values in [{}, single, EVERYTHING]]
    tokens = create_tokens(command, rendered[0])
for each in rendered:
    run_pods([*each, tokens])
