"""Operates the web UI, and records what must never happen in it."""
import time

from playwright.sync_api import expect

DESKTOP = {"viewport": {"width": 1280, "height": 900}}
PHONE = {"viewport": {"width": 360, "height": 760}, "color_scheme": "dark", "has_touch": True}
TIMEOUT_SECONDS = 30
# It has no spaces, so it is also a valid client name.
HOSTILE = "<img/src=x/onerror=alert(1)><script>alert(2)</script>"

expect.set_options(timeout=1000 * TIMEOUT_SECONDS)


class Console:
    def __init__(self, browser, cluster, device):
        self.browser, self.cluster, self.device = browser, cluster, device
        self.page = None
        self.requests, self.questions, self.problems = [], [], []
        self.confirms = True

    def open(self, route="", token=None, port=None):
        """Opens the UI in a new session, and signs in if there is a token."""
        self.close()
        token = token or self.cluster.token
        # The browser uses these only if it is asked for a password, which the console's own requests avoid.
        credentials = {"username": "", "password": token} if token else None
        self.origin = f"http://127.0.0.1:{port or self.cluster.port}"
        context = self.browser.new_context(
            http_credentials=credentials, permissions=["clipboard-read", "clipboard-write"], **self.device
        )
        context.on("request", self.on_request)
        self.page = context.new_page()
        self.page.on("dialog", self.on_dialog)
        self.page.on("console", self.on_message)
        self.page.on("pageerror", lambda error: self.problems.append(error.stack))
        self.page.goto(f"{self.origin}/#{route}")
        if token:
            with self.page.expect_event("load"):
                self.sign_in(token)
        return self.page

    def sign_in(self, token):
        self.page.get_by_label("Token", exact=True).fill(token)
        self.click("Sign in")

    def close(self):
        if self.page:
            self.page.context.close()
        assert not self.problems, self.problems

    def on_request(self, request):
        self.requests.append(request.url.removeprefix(self.origin).split("?")[0])
        if not request.url.startswith((self.origin, "data:", "blob:")):
            self.problems.append(f"external request: {request.url}")

    def on_message(self, message):
        if "Content Security Policy" in message.text:
            self.problems.append(message.text)

    def on_dialog(self, dialog):
        (self.questions if dialog.type == "confirm" else self.problems).append(dialog.message)
        if self.confirms:
            dialog.accept()
        else:
            dialog.dismiss()

    def wait_until(self, condition):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            assert time.monotonic() < deadline, "timed out"
            self.page.wait_for_timeout(50)

    def see(self, text, within="body"):
        expect(self.page.locator(within)).to_contain_text(text, use_inner_text=True)

    def go(self, view):
        self.page.get_by_role("link", name=view, exact=True).click()
        self.page.get_by_role("region", name=view).wait_for()

    def click(self, name, within=None):
        (within or self.page).get_by_role("button", name=name, exact=True).click()

    def row(self, text):
        return self.page.locator(".table tbody tr:visible", has_text=text)

    def key(self, name):
        return self.page.locator("#list button", has=self.page.locator("code").get_by_text(name, exact=True))

    @property
    def editor(self):
        return self.page.locator("#value textarea")

    def submit(self, fields, error=None):
        """Fills in the open dialog by label and submits it. If an `error` is expected, cancels it afterwards."""
        dialog = self.page.get_by_role("dialog")
        for label, value in fields.items():
            dialog.get_by_label(label, exact=True).fill(value)
        dialog.locator(".primary").click()
        if error:
            self.see(error, "dialog")
            self.click("Cancel")
        expect(self.page.locator("dialog")).to_have_count(0)

    def run(self, line):
        """Enters a line on the command line, and returns the reply."""
        self.page.get_by_label("Redis command").fill(line)
        self.page.keyboard.press("Enter")
        return self.page.locator("#output > :last-child .reply").text_content()

    def check_page(self):
        """Checks that the page fits the screen, and that no data has become markup."""
        too_wide = self.page.evaluate("""[...document.querySelectorAll('html, dialog, .table')]
            .filter(element => element.scrollWidth > element.clientWidth)
            .map(element => element.ariaLabel ?? element.tagName)""")
        assert not too_wide, too_wide
        assert self.page.locator("body script, img:not([src^='blob:'])").count() == 0
