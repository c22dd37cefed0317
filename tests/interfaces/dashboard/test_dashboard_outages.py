"""A page says when Redis or the dashboard's server is away, and recovers by itself."""

from __future__ import annotations

from collections.abc import Callable

import pytest

import coordq
from coordq import Client
from tests.interfaces.dashboard.browsing import NewTab, Tab, expect
from tests.interfaces.dashboard.conftest import NewDashboard
from tests.interfaces.dashboard.dashboard_process import DashboardProcess
from tests.servers import Server

pytestmark = pytest.mark.integration

TOKEN = "a-token-0123456789"


def enqueue(server: Server, queue: str) -> None:
    with coordq.connect(server.url) as client:
        client.tasks.enqueue("job", queue=queue)


@pytest.mark.parametrize("fault", ["stopped", pytest.param("frozen", marks=pytest.mark.long)])
def test_a_page_outlasts_redis(
    new_server: Callable[..., Server], new_dashboard: NewDashboard, new_tab: NewTab, fault: str
) -> None:
    """Meanwhile it keeps what it last knew."""
    server = new_server(appendonly="yes")
    away, back = (
        (server.stop, server.start) if fault == "stopped" else (server.pause, server.resume)
    )
    enqueue(server, "before")
    tab = new_tab(new_dashboard(url=server.url))
    tab.open("/queues")

    away()
    expect(tab.page.get_by_role("alert")).to_contain_text("Redis")
    expect(tab.rows("Queues")).to_contain_text("before")
    tab.check_accessibility()
    back()
    enqueue(server, "after")

    expect(tab.rows("Queues")).to_have_count(2)
    expect(tab.page.locator("#connection")).to_be_empty()


@pytest.mark.long
def test_a_page_is_opened_while_redis_is_away(
    new_server: Callable[..., Server], new_dashboard: NewDashboard, new_tab: NewTab
) -> None:
    """People open the dashboard because something is wrong."""
    server = new_server()
    tab = new_tab(new_dashboard(url=server.url))
    tab.tolerate("status of 503")
    server.stop()

    tab.page.goto("/queues")
    expect(tab.page.get_by_role("alert")).to_contain_text("Redis")
    server.start()
    enqueue(server, "mail")

    expect(tab.rows("Queues")).to_contain_text("mail")
    expect(tab.page.locator("#connection")).to_be_empty()


@pytest.mark.long
def test_an_action_says_that_redis_is_away(
    new_server: Callable[..., Server], new_dashboard: NewDashboard, new_tab: NewTab
) -> None:
    """The message stays until the user closes it."""
    server = new_server()
    enqueue(server, "mail")
    tab = new_tab(new_dashboard(url=server.url))
    tab.open("/queues")
    server.stop()

    tab.button("Pause mail").click()

    expect(tab.page.locator(".toast.bad")).to_contain_text(server.address)
    tab.button("Close").click()
    expect(tab.toast).to_have_count(0)


@pytest.mark.long
def test_an_action_that_a_frozen_redis_has_received_has_an_unknown_outcome(
    new_server: Callable[..., Server], new_dashboard: NewDashboard, new_tab: NewTab
) -> None:
    """Redis may still run it, so neither the page nor the log may say that it has failed."""
    server = new_server()
    enqueue(server, "mail")
    dashboard = new_dashboard(url=server.url, COORDQ_REDIS_TIMEOUT="2")
    tab = new_tab(dashboard)
    tab.open("/queues")
    server.pause()

    tab.button("Pause mail").click()

    expect(tab.toast).to_contain_text("The outcome is unknown")
    server.resume()
    assert "may or may not have done" in dashboard.log()


@pytest.mark.long
def test_a_page_outlasts_its_server(
    client: Client, new_dashboard: NewDashboard, new_tab: NewTab
) -> None:
    """An action without an answer is reported. With a token of one's own, the login stays valid."""
    client.tasks.enqueue("job", queue="before")
    dashboard = new_dashboard(COORDQ_TOKEN=TOKEN)
    tab = new_tab(dashboard, TOKEN)
    tab.tolerate("ERR_CONNECTION_|ERR_EMPTY_RESPONSE|Failed to fetch")
    tab.open("/queues")

    dashboard.stop()
    tab.button("Pause before").click()
    expect(tab.toast).to_contain_text("The server has not confirmed this action.")
    expect(tab.page.get_by_role("alert")).to_contain_text("server is not reachable")
    tab.button("Close").click()
    client.tasks.enqueue("job", queue="after")
    dashboard.start()

    expect(tab.rows("Queues")).to_have_count(2)
    expect(tab.page.locator("#connection")).to_be_empty()


@pytest.mark.long
def test_a_new_token_is_asked_for_after_a_restart(dashboard: DashboardProcess, tab: Tab) -> None:
    """A token that the command has made ends with it. The form leads to the page that was open."""
    tab.tolerate("ERR_CONNECTION_|ERR_EMPTY_RESPONSE|status of 403")
    tab.open("/queues?sort=oldest")

    dashboard.stop()
    dashboard.start()

    expect(tab.page.get_by_role("alert")).to_contain_text("no longer logged in")
    tab.page.reload()
    tab.check_all_looks()
    tab.page.get_by_label("Token").fill(dashboard.link.partition("token=")[2])
    tab.follow(tab.button("Open"))
    expect(tab.page.get_by_role("heading", level=1)).to_have_text("Queues")
