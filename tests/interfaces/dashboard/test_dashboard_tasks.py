"""The list of tasks and the page of a task, in a browser."""

from __future__ import annotations

import json
import re
from urllib.parse import parse_qsl, urlsplit

import pytest

import coordq
from coordq import Client
from coordq.testing import run_burst
from tests.fixtures.commands import end, failure
from tests.interfaces.dashboard.browsing import Tab, expect
from tests.interfaces.test_jobs import start_job
from tests.work.manual_worker import claim_task, finish_task
from tests.work.replay.deploys.refunds import PROBLEM, held_refund

pytestmark = pytest.mark.integration


def search(tab: Tab, text: str) -> None:
    box = tab.page.get_by_role("searchbox", name="by its id")
    box.fill(text)
    with tab.page.expect_navigation():
        box.press("Enter")


@pytest.mark.long
def test_tasks_are_filtered_and_paged(client: Client, tab: Tab) -> None:
    """Each filter narrows the list and stands in the URL. Two pages show each task once."""
    wanted = client.tasks.enqueue_many([("send", {})] * 55, queue="mail", tenant="acme")
    client.tasks.enqueue("other", queue="mail", tenant="acme")
    client.tasks.enqueue("send", tenant="acme")
    client.tasks.enqueue("send", queue="mail")
    client.tasks.enqueue("send", queue="mail", tenant="acme", delay=3600)
    filters = {"Task name": "send", "Queue": "mail", "Tenant": "acme"}
    tab.open("/tasks")

    tab.follow(tab.link("Ready"))
    for label, text in filters.items():
        tab.page.get_by_role("textbox", name=label).fill(text)
    tab.page.get_by_label("Newer than").select_option("1 hour")
    tab.follow(tab.button("Filter"))

    query = dict(parse_qsl(urlsplit(tab.page.url).query))
    assert set(query.values()) == {"ready", "1h", *filters.values()}
    shown = tab.rows("Tasks").locator(".id").all_inner_texts()
    tab.follow(tab.link("Next"))
    shown += tab.rows("Tasks").locator(".id").all_inner_texts()
    assert sorted(shown) == sorted(handle.id for handle in wanted)
    tab.follow(tab.link("First page"))
    expect(tab.rows("Tasks")).to_have_count(50)
    tab.open("/tasks?until=1h")
    expect(tab.content).to_contain_text("No matching task was found.")
    tab.open("/tasks?since=yesterday")
    expect(tab.content).to_contain_text("'yesterday' is not a time.")


@pytest.mark.long
def test_tasks_are_found_by_their_arguments(client: Client, tab: Tab) -> None:
    """The search keeps its text across tabs, matches no secret, and offers no bulk cancel."""
    succeeded = client.tasks.enqueue("charge", {"order": "A-123"}).id
    end(client, succeeded, "succeeded")
    retrying = client.tasks.enqueue("ship", unique="a-123").id
    finish_task(client, claim_task(client, "ship"), "retry", failure("no courier"), 3_600_000)
    client.tasks.enqueue("ship", {"order": "A-124", "password": "A-123"})
    ids = tab.rows("Tasks").locator(".id")
    tab.open("/tasks")

    tab.page.get_by_role("textbox", name="Argument or key").fill("a-123")
    tab.follow(tab.button("Filter"))

    expect(ids).to_have_text([retrying, succeeded])
    expect(tab.content).to_contain_text("the search is complete. Secrets, expired arguments and")
    expect(tab.button("Cancel all that match")).to_have_count(0)
    tab.check_accessibility()
    tab.follow(tab.link("Retrying"))
    expect(ids).to_have_text([retrying])
    assert "q=a-123" in tab.page.url
    tab.page.set_viewport_size({"width": 390, "height": 844})
    tab.check_accessibility()


@pytest.mark.long
def test_a_long_search_is_continued(client: Client, tab: Tab) -> None:
    """One page looks at up to 10,000 tasks, and says that the search has not reached the end."""
    oldest = client.tasks.enqueue("ship", {"order": "A-123"})
    client.tasks.enqueue_many([("ship", {})] * 10_100)

    tab.open("/tasks?state=ready&q=A-123")

    expect(tab.content).to_contain_text("No matching task was found.")
    expect(tab.content).to_contain_text("the search has not reached the end")
    tab.follow(tab.link("Search further"))
    expect(tab.rows("Tasks").locator(".id")).to_have_text([oldest.id])
    expect(tab.content).to_contain_text("more tasks; the search is complete")


@pytest.mark.long
def test_the_tasks_that_were_counted_are_cancelled(client: Client, tab: Tab) -> None:
    """Tasks that do not match, or that arrive after the question, stay. Ended ones don't count."""
    end(client, client.tasks.enqueue("job", queue="mail").id, "succeeded")
    counted = client.tasks.enqueue_many([("job", {})] * 60, queue="mail")
    other = client.tasks.enqueue("job")
    tab.open("/tasks?queue=mail")

    tab.button("Cancel all that match").click()
    expect(tab.dialog).to_contain_text("Cancel 60 tasks?")
    late = client.tasks.enqueue("job", queue="mail")
    tab.button("Cancel 60 tasks").click()

    expect(tab.toast).to_contain_text("Cancelled 60 tasks.")
    assert {handle.describe().state for handle in counted} == {"cancelled"}
    assert other.describe().state == late.describe().state == "ready"


@pytest.mark.long
def test_a_task_is_retried_from_a_step(client: Client, tab: Tab) -> None:
    """A failed step has its errors, and the question says what will run again."""
    agent = coordq.Agent("a")

    @agent.task(max_attempts=1)
    def job(ctx: coordq.Context[Client]) -> None:
        ctx.step("fetch", str, "page")
        ctx.step("parse", json.loads, ctx.step("draft", str, "no JSON"))

    handle = job.enqueue(client)
    run_burst(client, agent)
    tab.open(f"/tasks/show?id={handle.id}")
    expect(tab.content).to_contain_text("Attempt 1: JSONDecodeError")

    tab.button("Retry from here draft").click()
    expect(tab.page.locator("dialog")).to_contain_text("Steps that run again: draft, parse.")
    tab.button("Retry from this step").click()

    expect(tab.page.locator(".byline .state")).to_have_text("ready")
    assert [step.key for step in client.tasks.steps(handle.id)] == ["fetch"]


def test_a_step_shows_how_many_files_it_has_changed(client: Client, tab: Tab) -> None:
    """The page has neither their names nor their contents."""
    agent = coordq.Agent("a")

    @agent.task
    def job(ctx: coordq.Context[Client]) -> None:
        with ctx.workspace() as folder:
            ctx.step("write", lambda: [(folder / f"{n}.txt").write_text("private") for n in "ab"])

    handle = job.enqueue(client)
    run_burst(client, agent)
    tab.open(f"/tasks/show?id={handle.id}")

    expect(tab.rows("Steps and spawned tasks").filter(has_text="write")).to_contain_text(
        "changed 2 files"
    )
    assert not re.search(r"private|a\.txt", tab.page.content())


@pytest.mark.long
def test_a_held_task_is_found_from_the_overview_and_resumed(client: Client, tab: Tab) -> None:
    """The question names the rejection, and the page later says who has passed over it."""
    handle = held_refund(client)
    state = tab.page.locator(".byline .state")
    tab.open("/")
    expect(tab.content).to_contain_text("1 held task")
    tab.page.get_by_role("link", name="Review the tasks").click()
    expect(tab.content).to_contain_text(PROBLEM)
    tab.open(f"/tasks/show?id={handle.id}")
    expect(state).to_have_text("held")
    expect(tab.page.locator("#why")).to_contain_text(PROBLEM)
    expect(tab.button("Retry from here check")).to_be_visible()

    tab.button("Resume").click()
    expect(tab.page.locator("dialog")).to_contain_text("REJECTIONS that may be passed over")
    tab.button("Resume the task").click()

    expect(state).to_have_text("ready")
    expect(tab.content).to_contain_text("Resumed by ")


def test_a_task_is_run_now_cancelled_and_retried(client: Client, tab: Tab) -> None:
    """The page offers what the state of the task allows, and follows that state."""
    handle = client.tasks.enqueue("job", {"city": "Paris"}, delay=3600)
    state = tab.page.locator(".byline .state")
    tab.open(f"/tasks/show?id={handle.id}")
    expect(tab.content).to_contain_text("Paris")

    tab.button("Run now").click()
    expect(state).to_have_text("ready")
    tab.button("Cancel").click()
    tab.button("Cancel the task").click()
    expect(state).to_have_text("cancelled")
    expect(tab.content).to_contain_text("cancelled by ")
    tab.button("Retry").click()
    expect(state).to_have_text("ready")
    claim_task(client)
    tab.button("Cancel").click()
    tab.button("Cancel the task").click()

    expect(tab.content).to_contain_text("Its worker was asked to stop it.")
    assert handle.describe().cancel_requested
    tab.button("End now").click()
    tab.button("Cancel without clean-up").click()
    expect(state).to_have_text("cancelled")


@pytest.mark.long
def test_any_id_is_found(client: Client, tab: Tab) -> None:
    """People paste the ids of tasks and flows into the same field, often with spaces."""
    task_id = client.tasks.enqueue("crawl").id
    end(client, task_id, "failed", "no such host")
    flow = coordq.Flow("audit")
    flow.task("job")
    flow_id = client.flows.run(flow).id
    tab.tolerate("status of 404")
    tab.open("/")

    search(tab, flow_id)
    expect(tab.page.get_by_role("heading", level=1)).to_have_text("audit")
    for unknown in (coordq.new_id(), "no such id"):
        search(tab, unknown)
        expect(tab.page.get_by_role("heading", level=1)).to_have_text("Not found")
        expect(tab.content).to_contain_text(unknown)
    search(tab, f" {task_id} ")
    expect(tab.content).to_contain_text("ValueError no such host")
    expect(tab.page.get_by_label("Traceback")).to_contain_text("line 1")
    with tab.page.expect_response(re.compile("/tasks/json")) as download:
        tab.link("View as JSON").click()
    assert json.loads(download.value.text())["id"] == task_id


@pytest.mark.long
def test_an_opened_row_of_an_agent_has_the_width_of_the_table(client: Client, tab: Tab) -> None:
    pytest.importorskip("openai")
    from dashboard.screenshots import add_agent_run

    tab.open(f"/tasks/show?id={add_agent_run(client)}")
    row = tab.rows("Steps and spawned tasks").filter(has_text="failed")
    traceback = row.get_by_label("Traceback of attempt 1")
    expect(row.locator("p:visible")).to_contain_text(["method='card'", "card has expired"])
    expect(traceback).to_be_hidden()

    row.locator("summary").click()

    assert traceback.evaluate("one => one.offsetWidth / one.closest('table').offsetWidth") > 0.9
    tab.check_all_looks()


@pytest.mark.long
def test_the_page_of_a_first_task_shows_and_cancels_its_job(client: Client, tab: Tab) -> None:
    job_id = start_job(client)
    card = tab.page.locator("#job")
    tab.open(f"/tasks/show?id={job_id}")

    expect(card).to_contain_text("4,321 units · 2 other unfinished tasks")
    expect(card.get_by_role("row", name="writer large")).to_contain_text("4,300")
    expect(tab.page.locator(".proposal")).to_contain_text("Asked by draft")
    tab.button("Stop all of it").click()
    tab.button("Cancel the job").click()

    expect(card).to_contain_text("The job was cancelled: cancelled by ")
    assert client.tasks.count(state="scheduled").count == 0
