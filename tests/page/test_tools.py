"""The command line, and finding out what is slow."""
import functools
import os
import pathlib
import re
import subprocess

from playwright.sync_api import expect

from tests.harness import BINARY

from .console import HOSTILE
from .nodes import repeating

SLOW_FSYNC = pathlib.Path(__file__).parents[1] / "common/faults/slow_fsync.c"


def test_command_line(cluster, console):
    cluster.add("server")
    redis, page = cluster.redis(db=4), console.open("terminal")
    assert console.run("select 4") == "OK"
    expect(page.get_by_label("Database", exact=True)).to_have_value("4")
    assert console.run(r"""RPUSH list "a b\xff\n\"" 'it\'s \n' "" é\n""") == "(integer) 4"
    assert redis("LRANGE", "list", 0, -1) == [b'a b\xff\n"', rb"it's \n", b"", r"é\n".encode()]
    for line, reply in [
        ("LRANGE list 0 0", r'1) "a b\xff\n\""'),
        ("SCAN 0", '1) "0"\n2) 1) "list"'),
        ("INCRBY number 9007199254740993", "(integer) 9007199254740993"),
        (f"ECHO {HOSTILE}", f'"{HOSTILE}"'),
        ("GET missing", "(nil)"),
        ("GET list", "(error) WRONGTYPE"),
        ('GET "list', "(error) a quote"),
        ('GET "li"st', "(error) a quote"),
        ("MULTI", "(error)"),
        ("INFO keyspace", "# Keyspace"),
        ("AUTH hunter2", "(error)"),
    ]:
        assert console.run(line).startswith(reply), line
    assert "hunter2" not in page.content()
    for key, line in [("ArrowUp", "INFO keyspace"), ("ArrowUp", "MULTI"), ("ArrowDown", "INFO keyspace")]:
        page.keyboard.press(key)
        expect(page.get_by_label("Redis command")).to_have_value(line)
    console.check_page()

    console.confirms = False
    assert console.run(r'"\x66lushall"') == "(canceled)" and redis("DBSIZE") == 2
    console.confirms = True
    assert console.run("FLUSHDB") == "OK" and redis("DBSIZE") == 0
    assert "ALL databases" in console.questions[0] and "database 4" in console.questions[1]
    assert "cannot be undone" in console.questions[1]
    cluster.spawn(0, [BINARY, "backup", "--follow", cluster.directory / "backups", "--master", cluster.port, *cluster.token_options])
    console.wait_until(lambda: console.run("FLUSHDB") == "OK" and "catstore undo --flush" in console.questions[-1])


def test_finding_the_cause(cluster, console):
    """Among fifty light clients, one runs a slow script and another hammers a key. Then the disk becomes slow."""
    library, flag = cluster.directory / "slow_fsync.so", cluster.directory / "slow-fsync"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, SLOW_FSYNC, "-ldl"], check=True)
    cluster.add("server", env={**os.environ, "LD_PRELOAD": str(library), "SLOW_FSYNC_FLAG": str(flag)})

    def client(name, *command, **options):
        return functools.partial(cluster.redis(db=1, name=name), *command, **options)

    hot_key = f"hot{HOSTILE}"
    cluster.redis(db=1)("SET", hot_key, "popular")
    light = [client(f"light-{number}", "INCR", f"counter:{number}") for number in range(50)]
    slow = client(f"report{HOSTILE}", "EVAL", "for i = 1, 1e7 do end", 1, "totals", HOSTILE)
    page = console.open("top")
    with repeating(0.5, *light):
        with repeating(0.2, slow), repeating(0.01, client("hammer", "GET", hot_key, times=500)):
            console.see("report<img", "#findings")
            console.see("hot<img", "#findings")
            console.see("hammer", "#top-clients tbody tr:first-child")
            console.click("Evaluation/s", page.locator("#top-clients"))
            console.see("report<img", "#top-clients tbody tr:first-child")
            console.check_page()
            page.locator("#top-keys a").first.click()
            expect(console.editor).to_have_value("popular")
            console.go("Slow log")
            console.row("report<img").first.wait_for()
            console.check_page()
            page.get_by_label("Cause").select_option("evaluation")
            expect(console.row("report<img").first).to_contain_text("eval totals")

        flag.touch()
        console.go("Overview")
        console.see(re.compile("slow disk", re.IGNORECASE), "#overview-findings")
        console.check_page()
        console.go("Slow log")
        page.get_by_label("Cause").select_option("fsync")
        expect(console.row("light-").first.locator(".bar")).to_have_text(re.compile(r"^fsync [\d.]+ ms"))
        console.go("Clients")
        expect(console.row("light-")).to_have_count(50)
        console.check_page()


def test_only_visible_views_poll(cluster, console):
    cluster.add("server")
    page = console.open()
    for view in ["Keys", "Hot spots", "Clients", "Slow log"]:
        console.go(view)
    console.see("All causes")
    console.requests.clear()
    console.wait_until(lambda: console.requests.count("/slowlog") >= 2)
    assert set(console.requests) <= {"/slowlog", "/session", "/cluster", "/health", "/master"}, console.requests
    page.evaluate("""() => {
        Object.defineProperty(document, 'hidden', {value: true});
        document.dispatchEvent(new Event('visibilitychange'));
    }""")
    console.requests.clear()
    page.wait_for_timeout(3500)
    assert not {"/slowlog", "/cluster"} & set(console.requests), console.requests
