"""A browser tab that notes what goes wrong in it, and checks that apply to any page."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Dialog, Locator, Page, ViewportSize
    from playwright.sync_api._generated import LocatorAssertions

TIMEOUT_MS = 60_000
"""It only ends a test that hangs."""
DESKTOP: ViewportSize = {"width": 1280, "height": 800}
PHONE: ViewportSize = {"width": 360, "height": 740}

_REPORT_CSP = """document.addEventListener("securitypolicyviolation", (event) =>
    console.error(`CSP: ${event.violatedDirective} ${event.blockedURI}`))"""


def expect(locator: Locator) -> LocatorAssertions:
    """Playwright's `expect`. Modules of tests must be importable without Playwright."""
    from playwright import sync_api

    sync_api.expect.set_options(timeout=TIMEOUT_MS)
    return sync_api.expect(locator)


class Tab:
    """A page with cookies of its own. `close` fails if anything has gone wrong in it.

    That is an error in the console, an uncaught exception, a violation of the content security
    policy, an `alert()`, or a request to another host.
    """

    def __init__(self, browser: Browser, origin: str) -> None:
        self._context = browser.new_context(base_url=origin, viewport=DESKTOP)
        self._context.set_default_timeout(TIMEOUT_MS)
        self._context.add_init_script(_REPORT_CSP)
        self._problems: list[str] = []
        self._tolerated: list[str] = []
        self.page: Page = self._context.new_page()
        self.content = self.page.locator("#content")
        self.dialog = self.page.get_by_role("dialog")
        self.toast = self.page.locator(".toast")
        note, host = self._problems.append, urlsplit(origin).netloc
        self.page.on("console", lambda said: note(said.text) if said.type == "error" else None)
        self.page.on("pageerror", lambda error: note(f"uncaught: {error}"))
        self.page.on("dialog", self._dismiss)
        self.page.on(
            "request",
            lambda sent: None if urlsplit(sent.url).netloc == host else note(f"sent: {sent.url}"),
        )

    def _dismiss(self, box: Dialog) -> None:
        self._problems.append(f"alert: {box.message}")
        box.dismiss()

    def tolerate(self, pattern: str) -> None:
        """Accepts the problems that a test causes on purpose: `tab.tolerate("status of 404")`."""
        self._tolerated.append(pattern)

    def close(self) -> None:
        """Closes the tab."""
        self._context.close()
        unexpected = [
            text for text in self._problems if not any(re.search(p, text) for p in self._tolerated)
        ]
        assert not unexpected, [text[:300] for text in unexpected]

    def open(self, path: str) -> None:
        """Goes to an address, and waits for its content."""
        self.page.goto(path)
        self.wait_for_content()

    def wait_for_content(self) -> None:
        """A slow page comes without its content at first."""
        self.page.wait_for_load_state()
        expect(self.page.locator(".loading")).to_have_count(0)

    def button(self, name: str) -> Locator:
        """The button with this accessible name."""
        return self.page.get_by_role("button", name=name, exact=True)

    def link(self, name: str) -> Locator:
        """The link with this accessible name in the content."""
        return self.content.get_by_role("link", name=name, exact=True)

    def rows(self, table: str) -> Locator:
        """The rows of the table with this label."""
        return self.page.get_by_role("group", name=table, exact=True).locator("tbody tr")

    def follow(self, target: Locator) -> None:
        """Clicks on a link or button that leads to another page, and waits for its content."""
        with self.page.expect_navigation():
            target.click()
        self.wait_for_content()

    def tab_to(self, target: Locator) -> None:
        """Presses the tab key until an element has the focus."""
        for _ in range(50):
            self.page.keyboard.press("Tab")
            if target.evaluate("element => element === document.activeElement"):
                return
        raise AssertionError(f"the tab key does not reach {target}")

    def check_accessibility(self) -> None:
        """Fails if axe-core finds a violation, or if the page can be scrolled sideways."""
        from axe_playwright_python.base import AXE_SCRIPT

        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(AXE_SCRIPT)
        found = self.page.evaluate("axe.run({resultTypes: ['violations'], preload: false})")
        violations = [
            f"{rule['id']}: {node['html'][:200]} {node['failureSummary']}"
            for rule in found["violations"]
            for node in rule["nodes"][:3]
        ]
        assert not violations, f"{self.page.url}\n" + "\n".join(violations)
        self.check_width()

    def check_width(self) -> None:
        """Fails if the page can be scrolled sideways."""
        extra = "document.documentElement.scrollWidth - document.documentElement.clientWidth"
        assert self.page.evaluate(extra) == 0, f"{self.page.url[:200]} is too wide"

    def check_all_looks(self) -> None:
        """Checks the accessibility of the page in light, in dark, and on a phone."""
        self.check_accessibility()
        self.page.emulate_media(color_scheme="dark")
        self.check_accessibility()
        self.page.emulate_media(color_scheme="light")
        self.page.set_viewport_size(PHONE)
        self.check_accessibility()
        self.page.set_viewport_size(DESKTOP)


NewTab = Callable[..., Tab]
