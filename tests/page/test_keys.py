"""Browsing and editing keys."""
import pathlib

from playwright.sync_api import expect

from .console import HOSTILE
from .nodes import READER_TOKEN

CAT_IMAGE = pathlib.Path(__file__).parents[2] / "examples/cat.jpg"
CONFLICT = "modified by another client"


def test_strings(cluster, console):
    cluster.add("server")
    redis, page = cluster.redis(), console.open()

    # Search for, create and edit a key with the keyboard. Saving keeps the TTL.
    page.keyboard.press("/")
    expect(page.get_by_label("Filter by prefix")).to_be_focused()
    page.keyboard.type("note")
    console.see("No matching keys.")
    page.get_by_role("button", name="New key").press("Enter")
    for keys, text in [(["End"], "s/1"), (["Tab"] * 3, "first"), (["Tab"] * 2, "1000\n")]:
        for key in keys:
            page.keyboard.press(key)
        page.keyboard.type(text)
    expect(console.editor).to_have_value("first")
    console.editor.press("End")
    page.keyboard.type(" and second")
    page.get_by_role("button", name="Save").press("Enter")
    console.see("Saved notes/1.")
    assert redis("GET", "notes/1") == b"first and second" and 900 < redis("TTL", "notes/1") <= 1000
    console.click("Set TTL")
    console.submit({"TTL in seconds": ""})
    console.see("never expires")
    console.click("New key")
    console.submit({"Key": "notes/1"}, error="already exists")

    # A concurrent write must not replace unsaved text, and saving must not overwrite the concurrent write.
    console.editor.fill("unsaved")
    redis("SET", "notes/1", "concurrent write")
    console.see("This key has changed")
    console.click("Save")
    console.see(CONFLICT)
    expect(console.editor).to_have_value("unsaved")
    console.key("notes/1").click()
    expect(console.editor).to_have_value("concurrent write")
    console.click("Delete")
    console.see("Deleted notes/1.")
    assert console.questions == ["Delete notes/1?"] and not redis("EXISTS", "notes/1")

    # The list and the value pane reflect changes made by other clients, and the list keeps focus.
    redis("SET", "notes/live", "one")
    console.key("notes/live").click()
    expect(console.editor).to_have_value("one")
    redis("SET", "notes/live", "two")
    redis("SET", "notes/brief", "x", "EX", 4)
    console.key("notes/brief").wait_for()
    expect(console.editor).to_have_value("two")
    console.key("notes/brief").wait_for(state="detached")
    expect(console.key("notes/live")).to_be_focused()
    # The pane is updated even if the filter excludes its key.
    page.get_by_label("Filter by prefix").fill("other")
    console.see("No matching keys.")
    redis("DEL", "notes/live")
    console.see("This key no longer exists.")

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
    cluster.request("PUT", "/kv/cat.jpg", CAT_IMAGE.read_bytes())
    page.get_by_label("Filter by prefix").fill("")
    page.evaluate("""async () => {
        const bytes = await (await fetch('/kv/cat.jpg')).blob(), data = new DataTransfer();
        data.items.add(new File([bytes], 'dropped.jpg', {type: 'image/jpeg'}));
        const drop = new DragEvent('drop', {dataTransfer: data, bubbles: true, cancelable: true});
        document.getElementById('keys').dispatchEvent(drop);
    }""")
    page.get_by_text("Uploaded dropped.jpg.").wait_for()
    console.wait_until(lambda: page.evaluate("document.querySelector('#value img')?.naturalWidth > 100"))
    with page.expect_download() as download:
        console.click("Download")
    assert download.value.path().read_bytes() == redis("GET", "dropped.jpg") == CAT_IMAGE.read_bytes()
    console.check_page()


def test_hostile_data(cluster, console):
    cluster.add("server")
    redis, page = cluster.redis(), console.open("keys")

    # Whatever its name, a key can be edited without changing the bytes that the user did not touch.
    for key, label, value in [
        (HOSTILE, HOSTILE, HOSTILE.encode()),
        (b"\xff\x00", r'"\xff\x00"', bytes(range(256))),
        ("a/../b?db=1#%2F+", "a/../b?db=1#%2F+", b"one\r\ntwo \\x41"),
        ("\u202egpj.exe", r'"\xe2\x80\xaegpj.exe"', "\ufeffcafé 🐈 \\n".encode()),
        ("w" * 3000, "w" * 200 + "…", b""),
    ]:
        redis("SET", key, value)
        console.key(label).click()
        console.editor.press("Control+End")
        page.keyboard.type("!")
        console.click("Save")
        console.see("Saved")
        assert redis("GET", key) == value + b"!", key
        console.check_page()
    redis("HSET", "hash", b"\xfe", b"\x00\xff", HOSTILE, HOSTILE * 100)
    console.key("hash").click()
    console.click("Edit", console.row(r'"\xfe"'))
    console.submit({"Value": r"\x00\xfd\r"})
    assert redis("HGET", "hash", b"\xfe") == b"\x00\xfd\r"
    console.check_page()
    redis("SET", "..", "x")
    console.key("..").click()
    console.see("browsers cannot request")

    # Large JSON numbers are not rounded, and a string that was modified in place is like any other.
    cluster.request("PUT", "/kv/id", b'{"id":9007199254740993}', "application/json")
    console.key("id").click()
    expect(console.editor).to_have_value('{\n  "id": 9007199254740993\n}')
    console.editor.fill('{\n  "id": 9007199254740995, "a b": []\n}')
    console.click("Save")
    console.wait_until(lambda: redis("GET", "id") == b'{"id":9007199254740995,"a b":[]}')
    redis("APPEND", "appended", "x" * 5000)
    redis("APPEND", "appended", "end")
    console.key("appended").click()
    expect(console.editor).to_have_value("x" * 5000 + "end")
    # A value that is shown in part cannot be saved.
    redis("SET", "large", b"\xff" * (2 << 20))
    console.key("large").click()
    console.see("Showing the start")
    expect(page.get_by_role("button", name="Save")).to_have_count(0)

    # A value that is opened directly does not execute either.
    script = b"<script>document.title='pwned'; fetch('http://example.com/')</script>"
    cluster.request("PUT", "/kv/html", script, "text/html")
    value_page = page.context.new_page()
    value_page.goto(f"{console.origin}/kv/html")
    assert value_page.title() != "pwned"


def test_collections(cluster, console, node_args=()):
    cluster.add("server", *node_args)
    redis, page = cluster.redis(db=1), console.open("keys")
    page.get_by_label("Database", exact=True).select_option("1")

    def create(kind, fields, error=None):
        console.click("New key")
        page.get_by_role("dialog").get_by_label("Type").select_option(kind)
        console.check_page()
        console.submit({"Key": kind, **fields}, error)

    def add(noun, fields, error=None):
        console.click(f"Add {noun}")
        console.submit(fields, error)

    def edit(text, fields, meanwhile=None, error=None):
        console.click("Edit", console.row(text))
        if meanwhile:
            redis(*meanwhile)
        console.submit(fields, error)

    def remove(row):
        console.click("Remove", row)
        console.see("Removed the")

    create("hash", {"Field": "name", "Value": "Tom", "TTL in seconds": "1000"})
    create("hash", {"Field": "other"}, error="already exists")
    add("field", {"Field": "name", "Value": "Felix"}, error="already exists")
    add("field", {"Field": "color", "Value": "gray"})
    edit("Tom", {"Value": "lost"}, meanwhile=["HSET", "hash", "name", "Kitty"], error=CONFLICT)
    redis("HEXPIRE", "hash", 500, "FIELDS", 1, "name")
    edit("Kitty", {"Value": "Felix"}, meanwhile=["HSET", "hash", "color", "black"])
    assert redis("HTTL", "hash", "FIELDS", 1, "name")[0] > 400
    remove(console.row("black"))
    assert redis("HGETALL", "hash") == [b"name", b"Felix"] and redis("TTL", "hash") > 900

    create("list", {"Value": "twin"})
    add("element", {"Value": "middle"})
    add("element", {"Value": "twin"})
    edit("middle", {"Value": "lost"}, meanwhile=["LPUSH", "list", "head"], error=CONFLICT)
    console.row("head").wait_for()
    edit("middle", {"Value": "center"})
    remove(console.row("twin").nth(1))
    assert redis("LRANGE", "list", 0, -1) == [b"head", b"twin", b"center"]

    create("set", {"Member": "one"})
    edit("one", {})
    edit("one", {"Member": "two"})
    add("member", {"Member": "three"})
    remove(console.row("three"))
    assert redis("SMEMBERS", "set") == [b"two"]

    create("zset", {"Member": "Tom", "Score": "0.1"})
    add("member", {"Member": "Felix", "Score": "1e100"})
    edit("Tom", {"Score": "many"}, error="not a valid float")
    edit("Tom", {"Score": "2"}, meanwhile=["ZADD", "zset", "-inf", "Tom"], error=CONFLICT)
    edit("-inf", {"Score": "2"}, meanwhile=["ZADD", "zset", "inf", "Tom"], error=CONFLICT)
    console.row("-inf").wait_for(state="detached")
    edit("inf", {"Score": "2.5"})
    remove(console.row("Felix"))
    assert redis("ZRANGE", "zset", 0, -1, "WITHSCORES") == [b"Tom", b"2.5"]

    create("stream", {"ID": "1-1", "Field": "event", "Value": "woke"})
    add("entry", {"Field": "event", "Value": "slept"})
    remove(console.row("event: woke"))
    assert [fields for _, fields in redis("XRANGE", "stream", "-", "+")] == [[b"event", b"slept"]]
    console.click("Set TTL")
    console.submit({"TTL in seconds": "500"})
    assert 400 < redis("TTL", "stream") <= 500
    console.click("Delete")
    console.key("stream").wait_for(state="detached")
    assert cluster.redis()("DBSIZE") == 0


def test_collections_without_scripts(cluster, console):
    test_collections(cluster, console, ["--no-scripts"])


def test_paging(cluster, console):
    cluster.add("server")
    redis = cluster.redis(db=1)
    redis("RPUSH", "a-list", *(f"item{number}" for number in range(20000)))
    redis("MSET", *(part for number in range(150) for part in [f"key{number:03}", "x"]))
    page = console.open("keys?db=1")
    console.click("Load more")
    console.key("key149").wait_for()
    console.key("a-list").click()
    console.click("Next")
    console.click("Edit", console.row("item150"))
    console.submit({"Value": "changed"})
    console.row("changed").wait_for()
    console.see("101–200 of 20,000")
    assert redis("LINDEX", "a-list", 150) == b"changed" and page.locator("#value tbody tr").count() == 100
    console.click("Previous")
    console.see("1–100 of 20,000")
    console.check_page()


def test_search(cluster, console):
    cluster.add("server")
    fields = [part for number in range(3000) for part in [f"field{number}", f'{{"n":{number}}}']]
    cluster.redis()("HSET", "hash", *fields)
    page = console.open("keys")
    console.key("hash").click()
    page.get_by_label("Search the elements").fill("FIELD299")
    console.see("11 found in 1–3,000 of 3,000")
    expect(page.locator("#value tbody tr").first).to_contain_text('"n": 299')
    console.check_page()


def test_tree_with_many_flat_keys(cluster, console):
    cluster.add("server")
    cluster.redis()("MSET", "user:1", "x", *(part for number in range(1300) for part in [f"flat{number}", "x"]))
    console.open("keys")
    console.key("user:").wait_for()
    console.see("Incomplete: showing 100 of 1,301 entries")


def test_tree(cluster, console):
    cluster.add("server")
    redis = cluster.redis()
    # The jobs span two pages of /usage.
    for start in range(0, 34000, 2000):
        redis("MSET", *(part for number in range(start, start + 2000) for part in [f"bull:mail:{number}", "x"]))
    redis("RPUSH", "bull:mail:wait", "x" * 500)
    redis("MSET", b"\xff:binary", "found", f"{HOSTILE}:", "x", "plain", "x")
    page = console.open("keys")
    expect(console.key("bull:")).to_contain_text("34,001 keys")
    console.see("34,004 keys", "#key-count")
    console.see("bull:mail:wait", "#value tbody tr:first-child")
    expect(page.locator("#list li")).to_have_count(4)
    console.key(r'"\xff:"').click()
    console.key("binary").click()
    expect(console.editor).to_have_value("found")

    # A large folder is counted again only on request, but the rows in it are live.
    for name in ["bull:", "mail:", "0"]:
        console.key(name).click()
    console.see("bull:mail:0", "#value")
    console.check_page()
    console.click("Delete")
    console.key("0").wait_for(state="detached")
    expect(console.key("bull:")).to_contain_text("34,001 keys")
    page.get_by_role("button", name="Refresh").last.click()
    expect(console.key("bull:")).to_contain_text("34,000 keys")
    console.key("bull:").click()
    console.key("mail:").wait_for(state="detached")

    page.get_by_label("Filter by type").select_option("list")
    expect(page.locator("#list code")).to_have_text(["bull:mail:wait"])
    page.get_by_label("Filter by type").select_option("string")
    page.get_by_label("Filter by prefix or pattern").fill("*:[89]999")
    expect(page.locator("#list code")).to_have_text(["bull:mail:8999", "bull:mail:9999"])


def test_read_only_token(cluster, console):
    cluster.add("server")
    redis = cluster.redis()
    redis("HSET", "public/hash", "name", "Tom")
    page = console.open("keys", READER_TOKEN)
    anonymous = console.browser.new_context()
    assert [anonymous.request.get(console.origin + path).status for path in ["/", "/session"]] == [401, 401]
    anonymous.close()
    console.see("All servers are up")
    console.key("public/hash").click()
    console.row("Tom").wait_for()
    assert page.locator("#value button:visible, #new:visible").count() == 0
    redis("SET", "public/live", "x")
    console.key("public/live").click()
    expect(console.editor).not_to_be_editable()
    console.go("Command line")
    assert console.run("SET public/live y").startswith("(error)")
    assert console.run("GET public/live") == '"x"'


def test_database_token(cluster, console):
    cluster.add("server")
    other = cluster.redis(db=1, name="secret-client")
    other("SET", "secret", "x")
    other("EVAL", "for i = 1, 4e6 do end", 1, "secret")
    cluster.redis(db=2)("SET", "mine", "x")
    page = console.open("keys?db=1", cluster.database("token", "2", "--name", "app")["token"])
    console.key("mine").click()
    expect(console.editor).to_have_value("x")
    assert page.locator("#database option").evaluate_all("all => all.map(option => option.value)") == ["0"]
    # What the token may not see is not mistaken for an outage.
    console.see("All servers are up")
    for view, text in [
        ("Overview", "this token may not see them"),
        ("Hot spots", "mean latency"),
        ("Slow log", "All causes"),
        ("Clients", "0 Redis connections"),
    ]:
        console.go(view)
        console.see(text)
        assert "secret" not in page.content()
        expect(page.locator(".notice:visible")).to_have_count(0)
        console.check_page()


def test_links_and_renaming(cluster, console):
    cluster.add("server")
    redis = cluster.redis()
    cluster.request("PUT", "/kv/A", b"happy", "text/plain; charset=utf-8")
    redis("SET", "taken", "x")
    page = console.open("keys")
    console.key("A").click()
    expect(console.key("A")).to_contain_text("31 bytes")
    console.see("5 bytes (31 bytes with its name and metadata)", "#value")

    console.confirms = False
    console.click("Rename")
    console.submit({"New key": "taken"}, error="already exists")
    console.click("Rename")
    console.submit({"New key": "a b&c#d+e%"})
    console.key("a b&c#d+e%").wait_for()
    assert redis("MGET", "A", "a b&c#d+e%", "taken") == [None, b"happy", b"x"]
    console.check_page()

    # The link leads to the key in a new session, even through the page that asks for a token.
    link = page.get_by_title("Link to this key").get_attribute("href")
    assert page.url.endswith(link)
    console.open(link.removeprefix("#"))
    expect(console.editor).to_have_value("happy")
    console.open("keys?db=gone&key=taken")
    console.see("This token has no database gone.")
    console.see("Select a key")
