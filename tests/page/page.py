#!/usr/bin/env python3
"""The page in a headless Chromium, on a cluster of two groups under load: `make page`.

Takes the binary to test; with a second argument, a folder, it leaves screenshots there.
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

PROGRAM = sys.argv[1]
PICTURES = pathlib.Path(sys.argv[2]) if len(sys.argv) > 2 else None
CAT = pathlib.Path(__file__).parents[2] / "examples/cat.jpg"
TOKEN = "a-token-of-this-test"


def free_port():
    with socket.socket() as one:
        one.bind(("127.0.0.1", 0))
        return one.getsockname()[1]


class Cluster:
    """A master, and two groups of three workers."""

    def __init__(self, folder, *words):
        self.folder, self.words, self.nodes = folder, words, []
        self.master = self.start("master", free_port())
        for clone in [None, None, 0, 0, 1, 1]:
            more = [] if clone is None else ["--clone", str(clone)]
            self.start("worker", free_port(), "--master", str(self.master), *more)

    def start(self, role, port, *words):
        data = f"{self.folder}/{role}-{port}"
        line = [PROGRAM, role, str(port), "--data", data, *words, *self.words]
        log = open(f"{data}.log", "w")
        node = subprocess.Popen(line, stdout=subprocess.PIPE, stderr=log, text=True)
        assert node.stdout.readline().startswith("ready "), open(f"{data}.log").read()
        self.nodes.append(node)
        return port

    def request(self, method, path, body=None, **headers):
        url = f"http://127.0.0.1:{self.master}{path}"
        if self.words:
            headers["Authorization"] = f"Bearer {TOKEN}"
        request = urllib.request.Request(url, data=body, method=method, headers=headers)
        with urllib.request.urlopen(request, timeout=30) as answer:
            return answer.read()

    def status(self):
        return json.loads(self.request("GET", "/master"))

    def stop(self):
        for node in reversed(self.nodes):
            node.send_signal(signal.SIGTERM)
        for node in self.nodes:
            node.wait()


def load(cluster, stop):
    """Writes and reads until `stop`; what fails while a leader dies is tried again by the next round."""
    number = 0
    while not stop.is_set():
        number += 1
        try:
            cluster.request("PUT", f"/kv/load/{number % 500}", b"x" * 200, **{"Content-Type": "text/plain"})
            cluster.request("GET", f"/kv/load/{number % 500}")
        except OSError:
            time.sleep(0.1)


def until(page, expression):
    """Waits until this is true in the page, whose policy lets no library do that there."""
    deadline = time.monotonic() + 30
    while not page.evaluate(expression):
        assert time.monotonic() < deadline, f"in vain: {expression}"
        time.sleep(0.05)


def check(cluster, browser):
    cluster.request("PUT", "/kv/cat.jpg", CAT.read_bytes(), **{"Content-Type": "image/jpeg"})
    origin = f"http://127.0.0.1:{cluster.master}"
    credentials = {"username": "", "password": TOKEN} if cluster.words else None
    context = browser.new_context(viewport={"width": 1280, "height": 900}, http_credentials=credentials)
    page = context.new_page()
    elsewhere, dialogs, errors = [], [], []
    page.on("request", lambda it: it.url.startswith((origin, "data:", "blob:")) or elsewhere.append(it.url))
    page.on("dialog", lambda it: (dialogs.append(it.message), it.accept()))
    page.on("pageerror", lambda it: errors.append(str(it)))
    began = time.monotonic()
    page.goto(origin)
    until(page, "document.body.innerText.includes('Group 0')")
    print(f"loaded and drawn after {1000 * (time.monotonic() - began):.0f} ms")

    # It shows what `status` shows.
    for group in cluster.status()["groups"]:
        card = page.locator("article", has_text=f"Group {group['group']}")
        card.get_by_text(group["may_lose"]).wait_for()
        for worker in group["members"]:
            assert card.get_by_text(f"worker {worker}", exact=True).is_visible()
    until(page, "Number(document.getElementById('rate').textContent.replace(',', '')) > 0")

    # A key is put, found, edited and deleted, by keyboard alone.
    page.keyboard.press("/")
    page.keyboard.type("note")
    page.get_by_text("No key begins like that.").wait_for()
    page.get_by_role("button", name="New key").focus()
    page.keyboard.press("Enter")
    page.keyboard.type("s/1")
    page.keyboard.press("Tab")
    page.keyboard.type("first")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    page.get_by_text("notes/1 is stored.").wait_for()
    assert cluster.request("GET", "/kv/notes/1") == b"first"
    page.get_by_label("Value").focus()
    page.keyboard.press("End")
    page.keyboard.type(" and second")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    page.get_by_text("notes/1 is saved.").wait_for()
    assert cluster.request("GET", "/kv/notes/1") == b"first and second"
    # Somebody else was faster.
    cluster.request("PUT", "/kv/notes/1", b"theirs")
    page.get_by_role("button", name="Save").click()
    page.get_by_text("Somebody changed this key meanwhile").wait_for()
    page.get_by_role("button", name="notes/1").click()
    until(page, "document.querySelector('#value textarea')?.value === 'theirs'")
    page.get_by_role("button", name="Delete").focus()
    page.keyboard.press("Enter")
    page.get_by_text("notes/1 is gone.").wait_for()
    assert dialogs == ["Delete notes/1?"], dialogs

    # A file that is dropped is stored, and a picture is seen.
    page.get_by_label("Keys that begin with").fill("")
    page.evaluate("""async () => {
        const bytes = await (await fetch('/kv/cat.jpg')).blob(), data = new DataTransfer();
        data.items.add(new File([bytes], 'dropped.jpg', {type: 'image/jpeg'}));
        document.getElementById('keys').dispatchEvent(new DragEvent('drop', {dataTransfer: data, bubbles: true, cancelable: true}));
    }""")
    page.get_by_text("dropped.jpg is stored.").wait_for()
    until(page, "document.querySelector('#value img')?.naturalWidth > 100")
    assert cluster.request("GET", "/kv/dropped.jpg") == CAT.read_bytes()
    if PICTURES and not cluster.words:
        page.get_by_role("button", name="cat.jpg").click()
        time.sleep(100)  # The curves get something to show.
        page.screenshot(path=PICTURES / "page.png", full_page=True)

    # What is stored is shown and does nothing, here and by itself.
    evil = b"<script>document.title='taken'; fetch('http://example.com/')</script><img src=x onerror=alert(1)>"
    cluster.request("PUT", "/kv/evil", evil, **{"Content-Type": "text/html"})
    cluster.request("PUT", "/kv/%3Cimg%20src=x%20onerror=alert(2)%3E", evil)
    cluster.request("PUT", "/kv/id", b'{"id":9007199254740993}', **{"Content-Type": "application/json"})
    page.reload()
    page.get_by_role("button", name="id ").click()
    until(page, "document.querySelector('#value textarea')?.value.includes('9007199254740993')")
    page.get_by_role("button", name="evil").click()
    until(page, "document.querySelector('#value textarea')?.value.startsWith('<script>')")
    alone = context.new_page()
    alone.on("request", lambda it: it.url.startswith(origin) or elsewhere.append(it.url))
    alone.goto(f"{origin}/kv/evil")
    assert alone.title() != "taken"
    alone.close()

    # A leader dies: the page says so, and goes on.
    leader = cluster.status()["groups"][0]["leader"]
    address = next(worker["address"] for worker in cluster.status()["workers"] if worker["index"] == leader)
    node = next(node for node in cluster.nodes if address.rsplit(":")[-1] in node.args)
    node.kill()
    page.get_by_text("1 worker down").wait_for()
    page.get_by_text("no further loss", exact=False).wait_for()
    cluster.request("PUT", "/kv/after", b"it")
    page.get_by_label("Keys that begin with").fill("after")
    page.get_by_role("button", name="after").click()
    until(page, "document.querySelector('#value textarea')?.value === 'it'")

    # On a phone, in the dark.
    page.emulate_media(color_scheme="dark")
    page.set_viewport_size({"width": 380, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") <= 380, "it scrolls sideways"
    ink, paper = page.evaluate("(style => [style.color, style.backgroundColor])(getComputedStyle(document.body))")
    light = lambda colour: sum(int(part) for part in colour[4:-1].split(","))
    assert light(ink) > light(paper) + 300, (ink, paper)
    assert not elsewhere and not errors, (elsewhere, errors)
    context.close()


def check_token(cluster, browser):
    """A browser asks for a name and a password, which is the token."""
    origin = f"http://127.0.0.1:{cluster.master}"
    context = browser.new_context()
    assert context.request.get(origin).status == 401
    context.close()
    context = browser.new_context(http_credentials={"username": "", "password": "reader-0123456789"})
    page = context.new_page()
    page.goto(origin)
    page.get_by_role("heading", name="Group 0").wait_for()
    page.get_by_text("All workers are up").wait_for()
    # A token that may only read sees its own keys, and is told why it cannot change them.
    page.get_by_role("button", name="load/1").first.click()
    assert page.get_by_role("button", name="load/2").count() == 0
    page.get_by_role("button", name="Save").click()
    page.get_by_text("this needs the role write").wait_for()
    context.close()
    check(cluster, browser)


def main():
    with sync_playwright() as playwright, tempfile.TemporaryDirectory() as folder:
        browser = playwright.chromium.launch(executable_path=os.environ.get("CHROMIUM", shutil.which("chromium")))
        token = pathlib.Path(folder, "token")
        token.write_text(f"admin {TOKEN}\nread reader-0123456789 load/1\n")
        token.chmod(0o600)
        for words, story in [((), check), (("--token-file", str(token)), check_token)]:
            home = tempfile.mkdtemp(dir=folder)
            cluster, stop = Cluster(home, *words), threading.Event()
            writers = [threading.Thread(target=load, args=(cluster, stop)) for _ in range(4)]
            for writer in writers:
                writer.start()
            try:
                story(cluster, browser)
                print(f"{story.__name__}: ok")
            finally:
                stop.set()
                for writer in writers:
                    writer.join()
                cluster.stop()
        browser.close()


main()
