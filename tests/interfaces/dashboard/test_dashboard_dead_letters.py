"""The page Dead letters, in a browser."""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.base.clock import now_ms, sync_with_redis
from tests.fixtures.commands import end
from tests.interfaces.dashboard.browsing import Tab, expect
from tests.interfaces.dashboard.dashboard_process import DashboardProcess
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def add_letters(client: Client, message: str, amount: int) -> None:
    for handle in client.tasks.enqueue_many([("crawl", {})] * amount):
        end(client, handle.id, "failed", message)


@pytest.mark.parametrize(
    ("verb", "outcome", "ready"),
    [("Requeue", "Requeued 3", 3), pytest.param("Delete", "Deleted 3", 0, marks=pytest.mark.long)],
)
def test_an_action_takes_only_the_dead_letters_that_were_counted(
    client: Client, tab: Tab, verb: str, outcome: str, ready: int
) -> None:
    """Another group stays, and so does an older task that fails while the question is open."""
    late = client.tasks.enqueue("crawl")
    add_letters(client, "no such host", 3)
    add_letters(client, "the disk is full", 2)
    tab.open("/dead-letters")
    button = tab.rows("Groups of errors").filter(has_text="no such host").get_by_text(verb)

    button.click()
    expect(tab.dialog).to_contain_text(f"{verb} 3 dead letters?")
    tab.button("Back").click()
    assert client.dead_letters.count() == 5
    button.click()
    expect(tab.dialog).to_be_visible()
    end(client, late.id, "failed", "no such host")
    tab.button(f"{verb} 3 dead letters").click()

    expect(tab.toast).to_contain_text(f"{outcome} dead letters.")
    assert [task.id for task in client.dead_letters.list(error="no such host")] == [late.id]
    assert (client.dead_letters.count(), client.queues.get("default").ready) == (3, ready)


@pytest.mark.long
def test_dead_letters_are_filtered_paged_and_deleted(client: Client, tab: Tab) -> None:
    """A group lists its tasks, and "Delete all" keeps to the filter."""
    add_letters(client, "no such host", 52)
    add_letters(client, "the host is down", 1)
    add_letters(client, "the disk is full", 1)
    tab.open("/dead-letters")

    tab.page.get_by_label("Error contains").fill("host")
    tab.follow(tab.button("Filter"))
    expect(tab.rows("Groups of errors")).to_have_count(2)
    tab.follow(tab.link("ValueError").first)
    expect(tab.rows("Tasks")).to_have_count(50)
    tab.follow(tab.link("Next"))
    expect(tab.rows("Tasks")).to_have_count(2)
    tab.open("/dead-letters?error=host")
    tab.button("Delete all 53").click()
    tab.button("Delete 53 dead letters").click()

    expect(tab.content).to_contain_text("No dead letter matches.")
    assert client.dead_letters.count() == 1


@pytest.mark.long
def test_a_link_cannot_skip_the_question(client: Client, tab: Tab) -> None:
    """The buttons pass on the page's filters, and nothing else that its URL has."""
    add_letters(client, "no such host", 2)
    tab.open("/dead-letters?confirmed=yes&action=purge-queue&getAttribute=1&matches=1&elements=1")

    tab.button("Delete ValueError").click()

    expect(tab.page.locator("#feedback")).to_contain_text("Delete 2 dead letters?")
    assert client.dead_letters.count() == 2


def test_the_question_takes_its_time_from_redis(client: Client) -> None:
    """A clock that has run ahead would include what fails while the question is open."""
    pytest.importorskip("jinja2")
    from coordq.interfaces.dashboard.cache import ReadCache
    from coordq.interfaces.dashboard.page import Params, Visit
    from coordq.interfaces.dashboard.pages import ACTIONS

    action, params = ACTIONS["delete-dead-letters"], Params()
    visit = Visit(client, ReadCache(), "", "/actions", params, can_write=True)
    assert action.ask
    sync_with_redis(now_ms() + 3_600_000, asked_ms=now_ms())
    try:
        question = action.ask(visit)
        assert question
        params.update(question.params or {})
    finally:
        sync_with_redis(now_ms(), asked_ms=now_ms())
    add_letters(client, "no such host", 1)

    assert action.run(visit) == "Deleted 0 dead letters."


@pytest.mark.long
def test_a_damaged_time_does_not_hide_the_others(
    client: Client, dashboard: DashboardProcess
) -> None:
    """No date has that many milliseconds."""
    add_letters(client, "the disk is full", 1)
    (damaged,), shard = client.dead_letters.list(), ShardClient(client.engine)
    shard.execute("ZADD", shard.key("dead"), 10**17, damaged.id)
    add_letters(client, "no such host", 1)

    assert "no such host" in dashboard.content("/dead-letters", dashboard.cookie())
