#!/usr/bin/env python3
"""Tests the web UI in headless Chromium against a two-group cluster under load.

Usage: page.py CATSTORE_BINARY [SCREENSHOT_DIR]

Run it with `make test-web-ui`. If SCREENSHOT_DIR is given, a screenshot is saved there as page.png.
"""
import json
import os
import pathlib
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

from playwright.sync_api import sync_playwright

CATSTORE_BIN = sys.argv[1]
SCREENSHOT_DIR = pathlib.Path(sys.argv[2]) if len(sys.argv) > 2 else None
CAT_IMAGE = pathlib.Path(__file__).parents[2] / "examples/cat.jpg"
ADMIN_TOKEN = "test-admin-token"
READER_TOKEN = "test-reader-token"


def free_port():
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return sock.getsockname()[1]


class Cluster:
    """One master and two groups of three workers. `node_args` are passed to every node.

    Group 0 spans three zones, but two workers of group 1 are in zone a.
    """

    def __init__(self, directory, *node_args):
        self.directory, self.node_args, self.nodes = directory, node_args, []
        self.master = self.start("master", free_port())
        for clone, zone in [(None, "a"), (None, "a"), (0, "b"), (0, "c"), (1, "a"), (1, "b")]:
            clone_args = [] if clone is None else ["--clone", str(clone)]
            self.start("worker", free_port(), "--master", str(self.master), "--zone", zone, *clone_args)

    def start(self, role, port, *args):
        data = f"{self.directory}/{role}-{port}"
        command = [CATSTORE_BIN, role, str(port), "--data", data, *args, *self.node_args]
        log = open(f"{data}.log", "w")
        node = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True)
        assert node.stdout.readline().startswith("ready "), open(f"{data}.log").read()
        self.nodes.append(node)
        return port

    def request(self, method, path, body=None, **headers):
        url = f"http://127.0.0.1:{self.master}{path}"
        if self.node_args:
            headers["Authorization"] = f"Bearer {ADMIN_TOKEN}"
        request = urllib.request.Request(url, data=body, method=method, headers=headers)
        with urllib.request.urlopen(request, timeout=30) as response:
            return response.read()

    def redis(self, *commands):
        """Sends inline Redis commands whose replies are not arrays, and checks that they succeed."""
        commands = [f"AUTH {ADMIN_TOKEN}", *commands] if self.node_args else commands
        with socket.create_connection(("127.0.0.1", self.master), timeout=30) as sock:
            sock.sendall("".join(f"{command}\r\n" for command in [*commands, "QUIT"]).encode())
            replies = sock.makefile("rb").readlines()
        assert replies and not any(reply.startswith(b"-") for reply in replies), replies

    def status(self):
        return json.loads(self.request("GET", "/master"))

    def stop(self):
        for node in reversed(self.nodes):
            node.send_signal(signal.SIGTERM)
        for node in self.nodes:
            node.wait()


def generate_load(cluster, stop):
    """Writes and reads keys until `stop` is set. Ignores errors, which are expected during a failover."""
    number = 0
    while not stop.is_set():
        number += 1
        try:
            cluster.request("PUT", f"/kv/load/{number % 500}", b"x" * 200, **{"Content-Type": "text/plain"})
            cluster.request("GET", f"/kv/load/{number % 500}")
        except OSError:
            time.sleep(0.1)


def wait_until(page, expression):
    """Polls until a JavaScript expression is true.

    Playwright's `wait_for_function` uses `eval`, which the page's Content Security Policy blocks.
    """
    deadline = time.monotonic() + 30
    while not page.evaluate(expression):
        assert time.monotonic() < deadline, f"timed out waiting for: {expression}"
        time.sleep(0.05)


def brightness(color):
    """Returns the sum of the channels of a CSS color in the form `rgb(r, g, b)`."""
    return sum(int(channel) for channel in color[4:-1].split(","))


def test_web_ui(cluster, browser):
    cluster.request("PUT", "/kv/cat.jpg", CAT_IMAGE.read_bytes(), **{"Content-Type": "image/jpeg"})
    origin = f"http://127.0.0.1:{cluster.master}"
    credentials = {"username": "", "password": ADMIN_TOKEN} if cluster.node_args else None
    context = browser.new_context(viewport={"width": 1280, "height": 900}, http_credentials=credentials)
    page = context.new_page()
    external_requests, dialogs, errors = [], [], []

    def record_if_external(request):
        if not request.url.startswith((origin, "data:", "blob:")):
            external_requests.append(request.url)

    def accept_dialog(dialog):
        dialogs.append(dialog.message)
        dialog.accept()

    page.on("request", record_if_external)
    page.on("dialog", accept_dialog)
    page.on("pageerror", lambda error: errors.append(str(error)))
    started = time.monotonic()
    page.goto(origin)
    wait_until(page, "document.body.innerText.includes('Group 0')")
    print(f"page rendered in {1000 * (time.monotonic() - started):.0f} ms")

    # The page shows the same groups and workers as `GET /master`.
    for group in cluster.status()["groups"]:
        card = page.locator("article", has_text=f"Group {group['group']}")
        card.get_by_text(group["fault_tolerance"]).wait_for()
        for worker in group["members"]:
            assert card.get_by_text(f"worker {worker}", exact=True).is_visible()
    wait_until(page, "Number(document.getElementById('rate').textContent.replace(',', '')) > 0")

    # Only the group that cannot survive the loss of a zone has a warning.
    spread, crowded = (page.locator("article", has_text=f"Group {group}") for group in [0, 1])
    crowded.locator(".warning", has_text="but not the loss of zone a").wait_for()
    spread.locator(".ok", has_text="tolerates 1 failure").wait_for()
    assert spread.get_by_text("zone c").is_visible()

    # Search for, create, edit and delete a key with the keyboard.
    page.keyboard.press("/")
    page.keyboard.type("note")
    page.get_by_text("No matching keys.").wait_for()
    page.get_by_role("button", name="New key").focus()
    page.keyboard.press("Enter")
    page.keyboard.type("s/1")
    page.keyboard.press("Tab")
    page.keyboard.type("first")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    page.get_by_text("Created notes/1.").wait_for()
    assert cluster.request("GET", "/kv/notes/1") == b"first"
    page.get_by_label("Value").focus()
    page.keyboard.press("End")
    page.keyboard.type(" and second")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    page.get_by_text("Saved notes/1.").wait_for()
    assert cluster.request("GET", "/kv/notes/1") == b"first and second"
    # A concurrent write must not replace unsaved text, and saving must not overwrite the concurrent write.
    page.get_by_label("Value").fill("unsaved")
    cluster.request("PUT", "/kv/notes/1", b"concurrent write")
    page.get_by_text("This key has changed").wait_for()
    assert page.get_by_label("Value").input_value() == "unsaved"
    page.get_by_role("button", name="Save").click()
    page.get_by_text("This key was modified by another client").wait_for()
    page.get_by_role("button", name="notes/1").click()
    wait_until(page, "document.querySelector('#value textarea')?.value === 'concurrent write'")
    page.get_by_role("button", name="Delete").focus()
    page.keyboard.press("Enter")
    page.get_by_text("Deleted notes/1.").wait_for()
    assert dialogs == ["Delete notes/1?"], dialogs

    # The list and the value pane reflect changes made by other clients, and the list keeps focus.
    cluster.request("PUT", "/kv/notes/live", b"one")
    page.get_by_role("button", name="notes/live").click()
    wait_until(page, "document.querySelector('#value textarea')?.value === 'one'")
    cluster.request("PUT", "/kv/notes/live", b"two")
    cluster.request("PUT", "/kv/notes/brief?ttl=4s", b"x")
    wait_until(page, "document.querySelector('#value textarea')?.value === 'two'")
    page.get_by_role("button", name="notes/brief").wait_for()
    page.get_by_role("button", name="notes/brief").wait_for(state="detached")
    assert page.evaluate("document.activeElement.textContent").startswith("notes/live")
    # The pane is updated even if the filter excludes its key.
    page.get_by_label("Filter by prefix").fill("other")
    page.get_by_text("No matching keys.").wait_for()
    cluster.request("DELETE", "/kv?prefix=notes/")
    page.get_by_text("This key no longer exists.").wait_for()

    # A plain EventSource receives the existing keys and then the changes, each with a cursor.
    cluster.request("PUT", "/kv/sse/old", b"1")
    events = page.evaluate("""() => new Promise((resolve, reject) => {
        const source = new EventSource('/watch?prefix=sse/&initial=true&values=true'), events = [];
        source.onerror = () => reject(new Error('the stream failed'));
        source.addEventListener('put', event => events.push(JSON.parse(event.data).value));
        source.addEventListener('synced', () => fetch('/kv/sse/old', {method: 'DELETE'}));
        source.addEventListener('delete', event => {
            source.close();
            resolve([...events, JSON.parse(event.data).key, event.lastEventId !== '']);
        });
    })""")
    assert events == ["1", "sse/old", True], events

    # A dropped image is uploaded and previewed.
    page.get_by_label("Filter by prefix").fill("")
    page.evaluate("""async () => {
        const bytes = await (await fetch('/kv/cat.jpg')).blob(), data = new DataTransfer();
        data.items.add(new File([bytes], 'dropped.jpg', {type: 'image/jpeg'}));
        const drop = new DragEvent('drop', {dataTransfer: data, bubbles: true, cancelable: true});
        document.getElementById('keys').dispatchEvent(drop);
    }""")
    page.get_by_text("Uploaded dropped.jpg.").wait_for()
    wait_until(page, "document.querySelector('#value img')?.naturalWidth > 100")
    assert cluster.request("GET", "/kv/dropped.jpg") == CAT_IMAGE.read_bytes()
    if SCREENSHOT_DIR and not cluster.node_args:
        page.get_by_role("button", name="cat.jpg").click()
        time.sleep(100)  # Let the charts fill with samples.
        page.screenshot(path=SCREENSHOT_DIR / "page.png", full_page=True)

    # HTML in keys and values never executes, either in the UI or when a value is opened directly.
    # Large JSON numbers are not rounded. These keys sort before load/, so they are on the first page.
    xss = b"<script>document.title='pwned'; fetch('http://example.com/')</script><img src=x onerror=alert(1)>"
    cluster.request("PUT", "/kv/html", xss, **{"Content-Type": "text/html"})
    cluster.request("PUT", "/kv/%3Cimg%20src=x%20onerror=alert(2)%3E", xss)
    cluster.request("PUT", "/kv/id", b'{"id":9007199254740993}', **{"Content-Type": "application/json"})
    page.reload()
    page.get_by_role("button", name="id ").click()
    wait_until(page, "document.querySelector('#value textarea')?.value.includes('9007199254740993')")
    page.get_by_role("button", name="html").click()
    wait_until(page, "document.querySelector('#value textarea')?.value.startsWith('<script>')")
    value_page = context.new_page()
    value_page.on("request", record_if_external)
    value_page.goto(f"{origin}/kv/html")
    assert value_page.title() != "pwned"
    value_page.close()

    # Collections are paginated, and a string that was modified in place is shown like any other string.
    cluster.redis(
        "HSET a-hash name <b>Tom</b>",
        "RPUSH a-list " + " ".join(f"item{number}" for number in range(150)),
        "SADD a-set member",
        "ZADD a-zset 1.5 scored",
        "XADD a-stream 1-1 field value",
        f"APPEND a-string {'x' * 5000}",
        "APPEND a-string end",
    )
    page.reload()
    for key, text in [
        ("a-hash", "name: <b>Tom</b>"),
        ("a-set", "member"),
        ("a-zset", "1.5  scored"),
        ("a-stream", "1-1  field: value"),
        ("a-list", "item99"),
    ]:
        page.get_by_role("button", name=key).click()
        wait_until(page, f"document.querySelector('#value pre')?.textContent.endsWith('{text}\\n')")
    page.get_by_role("button", name="Show more").last.click()
    wait_until(page, "document.querySelector('#value pre').textContent.endsWith('item149\\n')")
    page.get_by_role("button", name="a-string").click()
    wait_until(page, "document.querySelector('#value textarea')?.value.endsWith('xend')")

    # After a leader is killed, the page reports the failure and keeps working.
    leader = cluster.status()["groups"][0]["leader"]
    address = next(worker["address"] for worker in cluster.status()["workers"] if worker["index"] == leader)
    node = next(node for node in cluster.nodes if address.rsplit(":")[-1] in node.args)
    node.kill()
    page.get_by_text("1 worker down").wait_for()
    page.get_by_text("one more failure makes group", exact=False).wait_for()
    cluster.request("PUT", "/kv/after", b"failover")
    page.get_by_label("Filter by prefix").fill("after")
    page.get_by_role("button", name="after").click()
    wait_until(page, "document.querySelector('#value textarea')?.value === 'failover'")

    # The layout fits a phone screen, and dark mode has enough contrast.
    page.emulate_media(color_scheme="dark")
    page.set_viewport_size({"width": 380, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") <= 380, "the page overflows horizontally"
    text_color = page.evaluate("getComputedStyle(document.body).color")
    background_color = page.evaluate("getComputedStyle(document.body).backgroundColor")
    assert brightness(text_color) > brightness(background_color) + 300, (text_color, background_color)
    assert not external_requests and not errors, (external_requests, errors)

    # Without the master and the other group, a surviving worker does not pass off old news as the current state.
    status = cluster.status()
    survivor = next(worker for worker in status["workers"] if worker["group"] == 0 and worker["alive"])
    ports = [worker["address"].rsplit(":")[-1] for worker in status["workers"] if worker["group"] == 1]
    for node in cluster.nodes:
        if node.args[2] in [str(cluster.master), *ports]:
            node.kill()
    page.get_by_text("The state of the cluster is unknown").wait_for()
    page.goto(f"http://{survivor['address']}")
    page.get_by_text("workers in an unknown state, no master is reachable").wait_for()
    assert "number of keys unknown" in page.inner_text("#summary") and page.locator("#summary .ok").count() == 0
    assert page.locator("article", has_text="Group 1").locator("li.leader").count() == 0
    assert not errors, errors
    context.close()


def test_web_ui_with_tokens(cluster, browser):
    """Browsers authenticate with HTTP Basic authentication, using the token as the password."""
    origin = f"http://127.0.0.1:{cluster.master}"
    context = browser.new_context()
    assert context.request.get(origin).status == 401
    context.close()
    context = browser.new_context(http_credentials={"username": "", "password": READER_TOKEN})
    page = context.new_page()
    page.goto(origin)
    page.get_by_role("heading", name="Group 0").wait_for()
    page.get_by_text("All workers are up").wait_for()
    # A read-only token sees only keys with its prefix, and a write shows the authorization error.
    page.get_by_role("button", name="load/1").first.click()
    assert page.get_by_role("button", name="load/2").count() == 0
    page.get_by_role("button", name="Save").click()
    page.get_by_text("this request requires the write role").wait_for()
    # The browser also sends the token with the watch request.
    page.get_by_label("Filter by prefix").fill("load/1-")
    page.get_by_text("No matching keys.").wait_for()
    cluster.request("PUT", "/kv/load/1-live", b"x")
    page.get_by_role("button", name="load/1-live").wait_for()
    context.close()
    test_web_ui(cluster, browser)


def main():
    with sync_playwright() as playwright, tempfile.TemporaryDirectory() as temp_dir:
        chromium = os.environ.get("CHROMIUM", shutil.which("chromium"))
        browser = playwright.chromium.launch(executable_path=chromium)
        token_file = pathlib.Path(temp_dir, "token")
        token_file.write_text(f"admin {ADMIN_TOKEN}\nread {READER_TOKEN} load/1\n")
        token_file.chmod(0o600)
        cases = [(test_web_ui, ()), (test_web_ui_with_tokens, ("--token-file", str(token_file)))]
        for test, node_args in cases:
            directory = tempfile.mkdtemp(dir=temp_dir)
            cluster, stop = Cluster(directory, *node_args), threading.Event()
            writers = [threading.Thread(target=generate_load, args=(cluster, stop)) for _ in range(4)]
            for writer in writers:
                writer.start()
            try:
                test(cluster, browser)
                print(f"{test.__name__}: ok")
            finally:
                stop.set()
                for writer in writers:
                    writer.join()
                cluster.stop()
        browser.close()


if __name__ == "__main__":
    main()
