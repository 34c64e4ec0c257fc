"""Tests the web UI in headless Chromium. Run it with `make qualify SUITES=web-ui`.

Each test gets new nodes, and runs twice: on a desktop without tokens, and on a phone with tokens.
"""
import argparse
import contextlib
import functools
import os
import pathlib
import shutil

from playwright.sync_api import sync_playwright

from tests.harness import Cluster

from . import test_cluster, test_databases, test_keys, test_proxy, test_tools
from .console import DESKTOP, PHONE, Console
from .nodes import TOKENS

TESTS = {
    name: test
    for module in [test_keys, test_databases, test_tools, test_cluster, test_proxy]
    for name, test in vars(module).items()
    if name.startswith("test_")
}


def run(test, browser, device, with_tokens):
    with (
        Cluster(TOKENS if with_tokens else None) as cluster,
        contextlib.closing(Console(browser, cluster, device)) as console,
    ):
        try:
            test(cluster, console)
        except Exception:
            if console.page:
                print(f"The page shows:\n{console.page.inner_text('body')[:3000]}")
            raise


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("screenshot_dir", nargs="?", type=pathlib.Path, help="where to save page.png")
    parser.add_argument("--only", default="", help="run only the tests whose name contains this text")
    args = parser.parse_args()
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=os.environ.get("CHROMIUM", shutil.which("chromium")),
            args=["--no-proxy-server", "--host-resolver-rules=MAP *.example.com 127.0.0.1, MAP *.example.net 127.0.0.1"],
        )
        for name, test in TESTS.items():
            for variant, device in [(f"{name} (desktop)", DESKTOP), (f"{name} (phone)", PHONE)]:
                if args.only in variant:
                    # Tests of tokens need them on both devices.
                    run(test, browser, device, with_tokens=device is PHONE or name.endswith("_token"))
                    print(f"{variant}: ok", flush=True)
        if args.screenshot_dir:
            screenshot = functools.partial(test_cluster.take_screenshot, args.screenshot_dir / "page.png")
            run(screenshot, browser, DESKTOP, with_tokens=False)
        browser.close()


if __name__ == "__main__":
    main()
