"""The overview, and what the UI shows when nodes fail."""
import functools
import random
import re
import signal
import time

from playwright.sync_api import expect

from .console import HOSTILE
from .nodes import repeating


def start_two_groups(cluster):
    """Starts a master and six workers. Group 0 spans three zones, but two workers of group 1 are in zone a."""
    cluster.add("master")
    for clone, zone in [(None, "a"), (None, "a"), (0, "b"), (0, "c"), (1, "a"), (1, "b")]:
        clone_options = [] if clone is None else ["--clone", clone]
        cluster.add("worker", "--master", cluster.port, "--zone", zone, *clone_options)


def port_of(worker):
    return int(worker["address"].rsplit(":")[-1])


def write_and_read(redis):
    key = f"load/{random.randrange(5000)}"
    redis("SET", key, "x" * 200)
    redis("GET", key)


def brightness(page, style):
    """Returns the sum of the channels of one of the page's colors."""
    return sum(map(int, re.findall(r"\d+", page.evaluate(f"getComputedStyle(document.body).{style}"))))


def test_two_groups(cluster, console):
    start_two_groups(cluster)
    page = console.open()

    # Only the group that cannot survive the loss of a zone has a warning.
    spread, crowded = cards = [page.locator("article", has_text=f"Group {group}") for group in [0, 1]]
    crowded.locator(".warning", has_text="but not the loss of zone a").wait_for()
    spread.locator(".ok", has_text="tolerates 1 failure").wait_for()
    spread.get_by_text("zone c").wait_for()
    for card, group in zip(cards, cluster.status()["groups"]):
        for worker in group["members"]:
            card.get_by_text(f"worker {worker}", exact=True).wait_for()

    # The legends of the charts show the latest values.
    with repeating(0.02, functools.partial(write_and_read, cluster.redis())):
        console.see(re.compile(r"requests\s*[1-9]\d"), "[aria-label='Requests per second']")
        console.see(re.compile(r"p99\s*[1-9]"), "[aria-label=Latency]")
        console.see(re.compile(r"worker 5\s*[\d.]+ MiB"), "[aria-label=Memory]")
    console.check_page()
    page.get_by_label("Node", exact=True).select_option(label="worker 2")
    expect(page.get_by_label("Memory")).not_to_contain_text("worker 5")
    page.get_by_label("Node", exact=True).select_option(label="All nodes")
    contrast = brightness(page, "color") - brightness(page, "backgroundColor")
    assert contrast > 300 if console.device.get("color_scheme") == "dark" else contrast < -300

    # The clients of all nodes are listed, and can be disconnected.
    local, remote = cluster.redis(name=HOSTILE), cluster.redis(name="remote", port=cluster.servers[-1].port)
    console.go("Clients")
    console.click("Disconnect", console.row("remote"))
    console.see("Disconnected")
    assert remote.input.read() == b""
    assert local("PING") == b"PONG"
    page.get_by_label("Filter clients").fill("<img")
    console.click("Disconnect")
    console.see("Disconnected")
    assert local.input.read() == b""

    # After a leader is killed, the page reports the failure and keeps working.
    status = cluster.status()
    leader = next(worker for worker in status["workers"] if worker["index"] == status["groups"][0]["leader"])
    cluster.node_at(port_of(leader)).kill()
    console.see("1 worker down")
    for view in ["Clients", "Slow log", "Hot spots"]:
        console.go(view)
        console.see(f"no current data from {leader['address']}")
    console.go("Overview")
    console.see("one more failure makes group", "#outages")
    console.see("was elected leader of group 0", "#events")
    expect(page.locator("#overview-findings")).to_be_hidden()
    console.see(f"no current data from worker {leader['index']}")
    console.check_page()
    cluster.request("PUT", "/kv/after", b"failover")
    console.go("Keys")
    console.key("after").click()
    expect(console.editor).to_have_value("failover")

    # Without the master and the other group, a surviving worker does not pass off old news as the current state.
    workers = cluster.status()["workers"]
    survivor = next(worker for worker in workers if worker["group"] == 0 and worker["alive"])
    for port in [cluster.port, *(port_of(worker) for worker in workers if worker["group"] == 1)]:
        cluster.node_at(port).kill()
    console.see("The state of the cluster is unknown")
    page = console.open(port=port_of(survivor))
    console.see("workers in an unknown state, no master is reachable")
    assert "number of keys unknown" in page.inner_text("#summary") and page.locator("#summary .ok").count() == 0
    assert page.locator("article", has_text="Group 1").locator("li.leader").count() == 0
    console.go("Keys")
    console.see("Cannot update")
    assert "No matching keys" not in page.inner_text("#list")


def test_outage(cluster, console):
    cluster.add("server")
    cluster.redis()("SET", "key", "before")
    page = console.open("keys")
    console.key("key").click()
    expect(console.editor).to_have_value("before")
    views = {
        "Overview": "#traffic",
        "Databases": "#databases",
        "Slow log": "#slow-requests",
        "Clients": "#connections",
        "Keys": "#value",
        "Hot spots": "#top-content",
    }
    for view, panel in views.items():
        console.go(view)
        page.locator(f"{panel}:not(.stale)").wait_for()

    # The node hangs, and then it dies.
    cluster.entry.child.send_signal(signal.SIGSTOP)
    console.see("The data below is from")
    console.see("The state of the cluster is unknown")
    cluster.entry.kill()
    for view, panel in views.items():
        console.go(view)
        console.see("did not reply. The data below is from", f".notice:has(+ {panel}.stale)")
    console.go("Command line")
    assert "may or may not have taken effect" in console.run("INCR number")
    console.go("Keys")
    console.check_page()

    cluster.restart(cluster.entry)
    cluster.redis()("SET", "key", "after")
    expect(console.editor).to_have_value("after")
    console.see("All servers are up")
    expect(page.locator(".notice:visible, .stale:visible")).to_have_count(0)


def take_screenshot(path, cluster, console):
    """Saves a picture of the overview, after enough varying load to fill the charts."""
    cluster.found(3, zones="abc")
    ports = [server.port for server in cluster.servers]
    numbers = [cluster.database("create", name)["number"] for name in ["shop", "jobs", "pages"]]
    for count in [3, 5, 6, 9, 11, 8, 7, 9, 10]:
        clients = [cluster.redis(numbers[index % 3], port=ports[index % 3]) for index in range(count)]
        with repeating(0.03, *(functools.partial(write_and_read, client) for client in clients)):
            time.sleep(15)
    page = console.open()
    console.see("All servers are up")
    page.locator("#traffic:not(.stale) canvas").first.wait_for()
    page.screenshot(path=path)
