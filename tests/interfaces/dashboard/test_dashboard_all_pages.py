"""What holds for every page. The pages come from `PAGES`, so a new one is tested too."""

from __future__ import annotations

import html
import re
import shlex
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import click
import pytest

import coordq.interfaces
from coordq.interfaces.cli.root import cli
from dashboard import sample
from tests.interfaces.dashboard.browsing import Tab, expect
from tests.interfaces.dashboard.conftest import Shop
from tests.interfaces.dashboard.test_dashboard_states import add_dead_message

pytestmark = pytest.mark.long

TEMPLATES = Path(coordq.interfaces.__file__).with_name("dashboard") / "templates"


@pytest.fixture(scope="module")
def addresses(shop: Shop) -> list[str]:
    """Follows the links from the overview and the navigation, and returns one of each kind.

    Addresses are of one kind if they have the same path, view and names of parameters.
    """
    sample.add_flows(shop.client)
    sample.add_agents(shop.client)
    sample.add_plan_and_memory(shop.client)
    add_dead_message(shop.client, {"order": 7})
    shop.client.schedules.add("refresh-prices", "prepare", every="1h")
    shop.client.schedules.trigger("refresh-prices")
    server, cookie = shop.dashboard, shop.dashboard.cookie()
    found = ["/", *(f"/tasks/show?id={task_id}" for task_id in shop.ids.values())]
    kinds: set[tuple[str | None, ...]] = {("/", None)}
    for address in found:
        content, whole = server.content(address, cookie), server.request(address, Cookie=cookie)
        assert whole.status == 200, address
        links = re.findall(r'(?:href|data-url)="(/(?!static/)[^"#]*)', content + whole.text)
        for link in map(html.unescape, links):
            parts = urlsplit(link)
            query = dict(parse_qsl(parts.query))
            if (kind := (parts.path, query.get("view"), *sorted(query))) not in kinds:
                kinds.add(kind)
                found.append(link)
    return found


def one_of_each_page(addresses: list[str]) -> list[str]:
    """The first address of each page and view."""
    from coordq.interfaces.dashboard.pages import PAGES

    paths = {page.path for page in PAGES if page.template}
    first: dict[tuple[str, str | None], str] = {}
    for address in addresses:
        parts = urlsplit(address)
        if parts.path in paths:
            first.setdefault((parts.path, dict(parse_qsl(parts.query)).get("view")), address)
    return list(first.values())


def test_links_lead_to_every_page(addresses: list[str]) -> None:
    """No link is dead. If a new page is missing here, give it data in scripts/dashboard."""
    from coordq.interfaces.dashboard.pages import PAGES

    assert {urlsplit(address).path for address in addresses} == {page.path for page in PAGES}


def test_every_page_is_accessible(addresses: list[str], shop_tab: Tab) -> None:
    """axe-core finds no violation, and the console has no error."""
    for address in one_of_each_page(addresses):
        shop_tab.open(address)
        shop_tab.check_accessibility()


@pytest.mark.timeout(900)  # axe-core takes minutes for all pages on a busy machine
def test_every_page_is_accessible_in_all_looks(addresses: list[str], shop_tab: Tab) -> None:
    """The same in the dark and on a phone, and for tasks in each state and lists with filters."""
    from coordq.interfaces.dashboard.pages import PAGES

    paths = {page.path for page in PAGES if page.template}
    for address in addresses:
        if urlsplit(address).path in paths:
            shop_tab.open(address)
            shop_tab.content.locator("details").evaluate_all(
                "all => all.slice(0, 3).forEach(one => one.open = true)"
            )
            shop_tab.check_all_looks()


def test_updates_keep_every_field(addresses: list[str], shop_tab: Tab) -> None:
    """A field that an update replaces loses its text and the focus."""
    for address in one_of_each_page(addresses):
        shop_tab.open(address)
        fields = shop_tab.content.locator("input:visible").element_handles()
        if fields:
            shop_tab.content.evaluate("content => content.dataset.version = 'old'")
            expect(shop_tab.content).not_to_have_attribute("data-version", "old")
            assert all(field.evaluate("field => field.isConnected") for field in fields), address


def test_a_question_is_accessible(shop_tab: Tab) -> None:
    """The dialog has colours and a width of its own."""
    shop_tab.open("/queues")
    shop_tab.check_all_looks()

    shop_tab.button("Purge mail").click()

    expect(shop_tab.dialog).to_be_visible()
    shop_tab.check_all_looks()


def test_an_empty_page_says_what_fills_it(tab: Tab) -> None:
    """A new user sees these pages first."""
    from coordq.interfaces.dashboard.pages import NAVIGATION

    for page in NAVIGATION:
        tab.open(page.path)
        expect(tab.page.get_by_role("heading", level=1)).to_have_text(page.title)
        expect(tab.content.locator(".empty code").first).to_be_visible()


def named_commands() -> list[str]:
    text = "".join(file.read_text() for file in sorted(TEMPLATES.glob("*.html")))
    pattern = r"""(["'`])(coordq [a-z].*?)\1|<code>(coordq [a-z].*?)</code>"""
    return sorted({quoted or marked for _, quoted, marked in re.findall(pattern, text)})


@pytest.mark.parametrize("line", named_commands())
def test_the_commands_in_templates_exist(line: str) -> None:
    """Each has the options that the page names."""
    command: click.Command | None = cli
    # click keeps the help option that it makes for the first context, so that must have -h
    context, (_, *words) = click.Context(cli, **cli.context_settings), shlex.split(line)
    while isinstance(command, click.Group) and words:
        command = command.get_command(context, words.pop(0))

    assert command is not None
    known = {name for one in command.get_params(context) for name in one.opts + one.secondary_opts}
    assert {word for word in words if word.startswith("--")} <= known
