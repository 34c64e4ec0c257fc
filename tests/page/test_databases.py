"""The page of databases, and choosing a database by name."""
import functools
import re

from playwright.sync_api import expect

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

    # Neither a full cache nor a lone queue needs anyone to act.
    with repeating(0.03, functools.partial(shop, "LLEN", "queue")):
        page = console.open("databases")
        expect(console.row("shop")).to_contain_text("52% of 1.0 MiB")
        expect(console.row("pages")).to_contain_text(re.compile(r"[1-9]\d keys evicted"))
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
        expect(page.locator(".notice:visible")).to_have_count(0)
    points = page.evaluate("fetch('/sizes').then(response => response.json())")["points"]
    assert {int(number) for point in points for number in point["bytes"]} == {shop["number"]}
