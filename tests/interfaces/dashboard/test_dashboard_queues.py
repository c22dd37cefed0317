"""The page Queues, in a browser."""

from __future__ import annotations

import pytest

from coordq import Client
from tests.interfaces.dashboard.browsing import Tab, expect

pytestmark = pytest.mark.integration


def test_a_queue_is_paused_resumed_and_purged(client: Client, tab: Tab) -> None:
    """Only purging asks first. It says how many tasks it is about, and "Back" leaves them."""
    client.tasks.enqueue_many([("job", {})] * 3, queue="mail")
    other = client.tasks.enqueue("job")
    tab.open("/queues")
    tab.check_accessibility()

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
    assert (client.queues.get("mail").backlog, other.get().state) == (0, "ready")
