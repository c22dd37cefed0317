"""Three questions about yesterday, which an operator answers in at most four clicks each."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.engine import keys
from tests.fixtures.processes import NewWorker
from tests.interfaces.dashboard.browsing import Tab, expect

pytestmark = pytest.mark.integration

CLICKS_MAX = 4
agent = coordq.Agent("shop")


@agent.task(max_attempts=2, backoff=coordq.Backoff.fixed(0))
async def sync_contact(ctx: coordq.Context[Any], *, is_broken: bool) -> None:
    if is_broken and ctx.attempt == 1:
        raise ConnectionError("the CRM answered 502")


@agent.task
async def summarize(ctx: coordq.Context[Any], tokens: int) -> None:
    ctx.spend(tokens)


def run_release(new_worker: NewWorker, client: Client, release: str, *, is_broken: bool) -> str:
    """Lets a worker of a release run some tasks. Returns the id of the last one."""
    worker = new_worker(targets=(__file__,), release=release)
    items: Any = [("summarize", {"tokens": 700})] + [("sync_contact", {"is_broken": is_broken})] * 5
    handles = client.tasks.enqueue_many(items, tenant="acme")
    for handle in handles:
        handle.result(60)
    worker.stop()
    return handles[-1].id


@contextmanager
def in_four_clicks(tab: Tab) -> Iterator[None]:
    """Begins on the overview, and counts the clicks of the block."""
    tab.open("/")
    tab.page.evaluate("sessionStorage.clicks = 0")
    yield
    assert 0 < tab.page.evaluate("+sessionStorage.clicks") <= CLICKS_MAX


@pytest.mark.long
def test_an_operator_finds_out_what_happened(
    new_worker: NewWorker, client: Client, tab: Tab
) -> None:
    """One test, since the questions share two real workers."""
    run_release(new_worker, client, "v1", is_broken=False)
    task_id = run_release(new_worker, client, "v2", is_broken=True)
    client.engine.execute(0, "DEL", f"{keys.root(client.namespace, 0)}t:{task_id}")
    tab.page.add_init_script(
        "addEventListener('click', () => sessionStorage.clicks = +(sessionStorage.clicks ?? 0) + 1)"
    )

    with in_four_clicks(tab):  # What happened to a task whose result has expired?
        tab.follow(tab.page.get_by_role("navigation", name="Pages").get_by_text("Tasks"))
        expect(tab.page.locator("#history")).to_contain_text("reaches back to")
        tab.follow(tab.rows("Tasks").filter(has_text="have expired").get_by_role("link"))
        expect(tab.page.locator("#attempts")).to_contain_text("the CRM answered 502")
        expect(tab.content).to_contain_text("v2")
    tab.check_all_looks()

    with in_four_clicks(tab):  # Which task began to fail with the last deploy?
        tab.follow(tab.link("See the statistics"))
        tab.follow(tab.page.locator(".callout").get_by_role("link", name="sync_contact"))
        expect(tab.page.locator("#regression")).to_contain_text("50% of runs instead of 0%")
        expect(tab.page.locator(".chart").first.locator(".deploy")).to_have_count(2)
        expect(tab.rows("Releases").first).to_contain_text("v2")

    with in_four_clicks(tab):  # Which task name spent the most today?
        tab.follow(tab.page.get_by_role("navigation", name="Pages").get_by_text("Statistics"))
        tab.follow(tab.link("Last day"))
        tab.follow(tab.link("Highest cost"))
        costliest = tab.rows("Statistics for each task name").first
        expect(costliest).to_contain_text("summarize")
        expect(costliest).to_contain_text("1,400")
