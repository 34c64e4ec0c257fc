"""Types the sections of docs/containers.md on Docker and Compose, and checks their outcomes.

Usage (as root): python3 -m tests.containers.compose
"""

import json
import os
import re
import shutil
import urllib.request

from tests.harness import ROOT, Process, Redis, run, wait_until
from tests.harness.writer import Writer, log_in

from . import images
from .page import Page
from .sandbox import BRIDGE, isolate


def start_docker(directory):
    plugins = directory / "client/cli-plugins"
    plugins.mkdir(parents=True)
    (plugins / "docker-compose").symlink_to(shutil.which("docker-compose"))
    os.environ.update(DOCKER_CONFIG=str(plugins.parent), DOCKER_HOST="unix:///run/docker.sock", COMPOSE_PROGRESS="quiet")
    # An old engine writes its key to /etc/docker, unless it is told otherwise.
    settings = {"data-root": str(directory / "docker"), "deprecated-key-path": str(directory / "key.json"), "dns": [BRIDGE]}
    (directory / "daemon.json").write_text(json.dumps(settings))
    engine = Process(["dockerd", "--config-file", directory / "daemon.json"], directory / "dockerd.log")
    wait_until("Docker runs", lambda: not engine.is_running() or run("docker", "info"))
    assert engine.is_running(), engine.output()
    for archive in images.ARCHIVES.values():
        run("docker", "load", "--input", archive)


def shop(path, method="GET"):
    return json.load(urllib.request.urlopen(urllib.request.Request(f"http://localhost:8080/{path}", method=method), timeout=30))


def check_no_token_is_shown():
    for container in run("docker", "ps", "--all", "--quiet").split():
        shown = run("sh", "-c", f"docker logs {container} 2>&1; docker inspect {container}")
        assert not re.search(r"catdb_\w{32}", shown), shown


def one_container(page):
    url = page.type("One container").splitlines()[-1]
    assert url.endswith(("@127.0.0.1:3000", "@localhost:3000")), url
    log_in(url)("SET", "A", "happy")
    run("docker", "restart", "catstore")
    assert wait_until("the server is back", lambda: log_in(url)("GET", "A")) == b"happy"
    run("docker", "rm", "--force", "catstore")


def application(page):
    page.type("An application in Compose")
    order = shop("orders", "POST")["id"]
    wait_until("the order is shipped", lambda: shop(f"orders/{order}")["shipped"])
    cached = shop("pages/cats")
    page.type("Undo in Compose")
    assert shop("pages/cats") == cached

    page.shell("sed -i 's/--max-size 1GiB/--max-size 1MiB/' compose.yaml && docker compose down && docker compose up --detach")
    assert "--yes" in page.shell("docker compose logs databases")
    wait_until("the shop has started nevertheless", lambda: shop("orders"))
    page.shell("sed -i 's/--max-size 1MiB/--max-size 1GiB/' compose.yaml")

    page.type("A lost server in Compose")
    assert wait_until("the shop is back", lambda: shop(f"orders/{order}"))["shipped"]
    check_no_token_is_shown()
    page.shell("docker compose down")
    page.shell("cd ../..")


def published_ports():
    return [(port, "127.0.0.1") for port in [3000, 3001, 3002]]


def shop_url(page):
    return run("docker", "compose", "run", "--rm", "--no-deps", "--entrypoint=cat", "databases", "/run/catstore/url", cwd=page.directory)


def upgrade_from_the_release(page):
    """Follows the changelog, after first skipping its step. Then all three servers lose their volumes."""

    def replace(image, *services):
        page.shell(f"docker tag catstore:{image} catstore:latest")
        for service in services:
            page.shell(f"docker compose up --detach --wait --no-deps {service}")

    page.shell(f"docker tag catstore:latest catstore:new && cp {images.release()}/compose.yaml .")
    replace("released")
    page.shell("docker compose up --detach --wait")
    writer = Writer(shop_url(page), published_ports)
    with writer.measuring("an upgrade from the release, with a rollback", 15):
        replace("new")
        page.shell("docker compose up --detach --wait --no-deps alpha", succeeds=False)
        assert "CATSTORE_PLAINTEXT" in page.shell("docker compose logs alpha")
        page.shell(f"cp {ROOT}/compose.yaml .")
        replace("new", "backup", "alpha", "beta")
        replace("released", "beta", "alpha")
        replace("new", "alpha", "beta", "gamma")
        page.shell("docker compose up --detach --wait")
    writer.stop()
    assert not writer.errors, writer.errors
    writer.check_stored()

    page.shell("docker compose down && docker volume rm catstore_{alpha,beta,gamma}")
    page.shell("docker compose up --detach --wait", succeeds=False)
    assert "stays closed" in page.shell("docker compose logs init")
    assert writer.check_refused()
    page.shell("docker compose down --volumes")


def three_servers(page):
    page.type("Three servers in Compose", 2)
    url = shop_url(page)
    old = Process(["redis-server", "--protected-mode", "no", "--save", ""], page.directory / "redis.log", cwd=page.directory)
    wait_until("Redis runs", lambda: Redis(6379)("SET", "imported", "yes"))
    page.replacements["//old:"] = f"//{BRIDGE}:"
    page.type("Three servers in Compose")
    old.kill()
    assert log_in(url)("GET", "imported") == b"yes"

    writer = Writer(url, published_ports)
    run("docker", "tag", "catstore:latest", "catstore:previous")
    with writer.measuring("a rolling upgrade", 15):
        run("docker", "tag", "catstore:next", "catstore:latest")
        page.type("Upgrade in Compose")
    assert len(run("docker", "ps", "--quiet", "--filter=label=release=next").split()) == 4
    with writer.measuring("an upgrade of all servers at once", 30):
        run("docker", "tag", "catstore:previous", "catstore:latest")
        page.shell("docker compose up --detach --wait")
    with writer.measuring("a lost volume", 15):
        page.shell("docker compose kill gamma")
        wait_until("gamma is down", lambda: "docker compose up" in run("docker", "exec", "catstore-alpha-1", "catstore", "status"))
        page.type("A lost volume in Compose")
    writer.stop()

    def check_data():
        page.shell("docker compose exec alpha catstore status --wait")
        writer.check_stored()

    check_data()
    page.shell("docker compose kill beta gamma && docker compose rm --force beta gamma && docker volume rm catstore_{beta,gamma}")
    page.type("A lost majority in Compose")
    check_data()
    page.shell("docker compose down && docker volume rm catstore_{alpha,beta,gamma}")
    page.type("A restore in Compose")
    check_data()
    wait_until("the backup continues", lambda: "restorable up to" in run("docker", "exec", "catstore-alpha-1", "catstore", "status"))
    check_no_token_is_shown()


def main():
    site = isolate()
    start_docker(site.directory)
    page = Page("One container", "Kubernetes", site.directory)
    try:
        one_container(page)
        application(page)
        upgrade_from_the_release(page)
        three_servers(page)
    except BaseException:
        os.system("docker ps --all; for name in $(docker ps --all --format {{.Names}}); do echo --- $name; docker logs --tail 15 $name; done")
        raise
    page.check_all_typed()
    print("compose: passed")


if __name__ == "__main__":
    main()
