"""The page of databases, and choosing a database by name."""
import functools
import re

from playwright.sync_api import expect

from tests.harness import Redis

from .nodes import repeating


def fill(redis, count):
    for number in range(count):
        redis("SET", f"item:{number}", "x" * 50000)


def test_sizes_and_limits(cluster, console):
    cluster.add("server")
    shop = cluster.redis(cluster.database("create", "shop", "--max-size", "1MiB")["number"])
    pages = cluster.redis(cluster.database("create", "pages", "--max-size", "1MiB", "--evict")["number"])
    fill(shop, 11)
    fill(pages, 40)
    pages("MGET", "item:39", "a", "b", "c")

    # Neither a full cache nor a lone queue needs anyone to act.
    with repeating(0.03, functools.partial(shop, "LLEN", "queue")):
        page = console.open("databases")
        expect(console.row("shop")).to_contain_text("52% of 1.0 MiB")
        expect(console.row("pages")).to_contain_text(re.compile(r"[1-9]\d keys evicted"))
        expect(console.row("pages").locator("[data-label='Hits']")).to_have_text("25%")
        expect(console.row("shop").locator("[data-label='Requests/s']")).to_have_text(re.compile(r"^[1-9]\d$"))
        console.see(re.compile(r"shop\s*537.\d KiB"), "#sizes")
        expect(page.locator(".findings li:visible")).to_have_count(0)
        console.check_page()
        console.go("Hot spots")
        console.see("shop", "#top-databases")
        assert "hot key" not in page.inner_text("#findings").lower()

    console.go("Overview")
    with repeating(0.5, functools.partial(fill, shop, 30)):
        console.see("Database shop is rejecting writes", "#overview-limits")
    console.see("catstore database set shop --max-size", "#overview-limits")
    console.see("shop, pages", "#groups")
    console.check_page()
    page.get_by_role("link", name="Delete keys").click()
    console.key("item:").wait_for()
    assert page.url.endswith("#keys?db=shop")
    console.go("Command line")
    assert console.run("SELECT pages") == "OK"
    console.see("pages>", "#prompt")


def test_administration(cluster, console):
    cluster.add("server")
    page = console.open("databases")
    console.click("New database")
    console.submit({"Name": "shop", "Size limit": "10"}, error="with a unit")
    console.click("New database")
    console.submit({"Name": "blog/1"}, error="there is no database blog")
    console.click("New database")
    page.get_by_label("Name", exact=True).fill("shop")
    console.click("Create")
    token = re.search("default:(.*)@", page.get_by_label("URL", exact=True).input_value())[1]
    console.click("Copy")
    console.see("Copied", "dialog")
    assert token in page.evaluate("navigator.clipboard.readText()")
    console.check_page()
    console.click("Close")
    redis = Redis(cluster.port)
    redis("AUTH", token)
    console.click("New database")
    console.submit({"Name": "shop/1"})
    console.row("shop/1").wait_for()
    redis("SELECT", 1)

    # A limit that can cost data needs a confirmation.
    for console.confirms, policy in [(False, b"noeviction"), (True, b"allkeys-lru")]:
        console.click("Limit", console.row("shop/1"))
        page.get_by_label("At the limit").select_option("evict any key (allkeys-lru)")
        console.submit({"Size limit": "1MiB"}, error=None if console.confirms else "nothing was changed")
        assert "any key may be deleted" in console.questions.pop()
        assert redis("CONFIG", "GET", "maxmemory-policy")[1] == policy

    console.click("Tokens", console.row("shop").first)
    console.click("New token")
    page.get_by_label("Name", exact=True).fill("reports")
    console.click("Create")
    console.click("Close", page.get_by_role("dialog", name="URL for shop"))
    console.click("Revoke", console.row("default"))
    console.row("default").wait_for(state="detached")
    console.check_page()
    assert [token["name"] for token in cluster.database("token", "shop")["tokens"]] == ["reports"]

    console.click("Close")
    for name, error in [("blog", "nothing was changed"), ("shop", None)]:
        console.click("Drop", console.row("shop").first)
        console.see(re.compile(r"shop/1 has 0 keys.*cannot be undone", re.DOTALL), "dialog")
        console.check_page()
        console.submit({"Type its name to confirm": name}, error=error)
    expect(console.row("shop")).to_have_count(0)
    console.go("Overview")
    console.see("set database shop/1: max size 1.00 MiB, policy allkeys-lru", "#events")
    assert "{" not in page.inner_text("#events")


def test_issued_token(cluster, console):
    cluster.add("server")
    cluster.redis(cluster.database("create", "secret")["number"])("SET", "secret", "x")
    shop = cluster.database("create", "shop")
    cluster.redis(shop["number"])("SET", "mine", "x")
    page = console.open("keys?db=0", shop["token"])
    console.key("mine").click()
    expect(console.editor).to_have_value("x")
    expect(page.locator("#database option")).to_have_text(["shop (1 key)"])
    for view, text in [("Databases", re.compile(r"shop\s*\d bytes")), ("Overview", "this token may not see them")]:
        console.go(view)
        console.see(text)
        assert "secret" not in page.content()
        expect(page.locator(".administers:visible")).to_have_count(0)
        expect(page.locator(".notice:visible")).to_have_count(0)
    points = page.evaluate("import('/ui/api.js').then(api => api.requestJson('/sizes'))")["points"]
    assert {int(number) for point in points for number in point["bytes"]} == {0}

    # Signing out leaves nothing behind, and a revoked token leads back to the form.
    with page.expect_event("load"):
        console.click("Sign out")
    console.sign_in("wrong")
    console.see("this token is not valid", "#signin")
    assert "shop" not in page.content()
    console.check_page()
    console.sign_in(shop["token"])
    console.see("All servers are up")
    cluster.database("revoke", "shop", "default")
    console.see("The token is no longer valid", "#signin")
