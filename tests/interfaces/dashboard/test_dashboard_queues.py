"""The page Queues, in a browser."""

from __future__ import annotations

import re

import pytest

from coordq import Client
from tests.interfaces.dashboard.browsing import Tab, expect

pytestmark = pytest.mark.integration


def test_a_queue_is_paused_resumed_and_purged(client: Client, tab: Tab) -> None:
    """Only purging asks first. It says how many tasks it is about, and "Back" leaves them."""
    client.tasks.enqueue_many([("job", {})] * 3, queue="mail")
    other = client.tasks.enqueue("job")
    tab.open("/queues")

    tab.button("Pause mail").click()
    expect(tab.rows("Queues").filter(has_text="mail")).to_contain_text("paused")
    assert client.queues.get("mail").paused
    tab.button("Resume mail").click()
    expect(tab.toast).to_contain_text("Resumed the queue mail.")
    assert not client.queues.get("mail").paused

    tab.button("Purge mail").click()
    expect(tab.dialog).to_contain_text("It has 3 of them now.")
    tab.button("Back").click()
    expect(tab.dialog).to_be_hidden()
    assert client.queues.get("mail").backlog == 3
    tab.button("Purge mail").click()
    tab.button("Purge the queue").click()
    expect(tab.toast).to_contain_text("Cancelled 3 tasks.")
    assert (client.queues.get("mail").backlog, other.describe().state) == (0, "ready")


@pytest.mark.long
def test_queues_are_filtered_sorted_and_paged(client: Client, tab: Tab) -> None:
    """The filters are in the URL, and the next page keeps them. Limits and tenants are shown."""
    for number in range(52):
        client.tasks.enqueue("job", queue=f"mail-{number:02}")
    client.tasks.enqueue("job", queue="mail-51", tenant="acme")
    client.tasks.enqueue("job", queue="images")
    client.limits.set("openai", concurrency=8)
    tab.open("/queues")
    expect(tab.rows("Limits")).to_contain_text("openai")
    expect(tab.rows("Tenants").filter(has_text="acme")).to_be_visible()

    tab.page.get_by_label("Name contains").fill("MAIL")
    tab.page.get_by_label("Sort by").select_option("Backlog")
    tab.follow(tab.button("Filter"))

    assert tab.page.url.endswith("/queues?q=MAIL&sort=backlog")
    expect(tab.rows("Queues").first).to_contain_text("mail-51")
    expect(tab.content).to_contain_text("1 to 50 of 52 queues")
    tab.follow(tab.link("Next"))
    expect(tab.rows("Queues")).to_have_text([re.compile("mail-49"), re.compile("mail-50")])
    tab.follow(tab.link("Previous"))
    expect(tab.rows("Queues")).to_have_count(50)


@pytest.mark.long
def test_the_keyboard_is_enough(client: Client, tab: Tab) -> None:
    """The focus stays on the button that was pressed, and returns to it after a question."""
    client.tasks.enqueue("job", queue="mail")
    keyboard = tab.page.keyboard
    tab.open("/")
    tab.tab_to(tab.page.get_by_label("Pages").get_by_role("link", name="Queues"))
    with tab.page.expect_navigation():
        keyboard.press("Enter")
    tab.wait_for_content()
    keyboard.press("Tab")
    expect(tab.page.get_by_role("link", name="Skip to the content")).to_be_focused()
    keyboard.press("Enter")
    keyboard.press("Tab")
    expect(tab.page.get_by_label("Name contains")).to_be_focused()

    tab.tab_to(tab.button("Pause mail"))
    keyboard.press("Space")
    expect(tab.button("Resume mail")).to_be_focused()
    keyboard.press("Tab")
    keyboard.press("Enter")
    expect(tab.button("Back")).to_be_focused()
    keyboard.press("Escape")
    expect(tab.button("Purge mail")).to_be_focused()
    # A busy browser handles keys before timers, so the question must work without any timer.
    tab.page.evaluate("() => { window.setTimeout = () => 0; }")
    keyboard.press("Enter")
    expect(tab.button("Back")).to_be_focused()
    keyboard.press("Tab")
    keyboard.press("Enter")

    expect(tab.toast).to_contain_text("Cancelled 1 task.")
    expect(tab.button("Purge mail")).to_be_focused()
