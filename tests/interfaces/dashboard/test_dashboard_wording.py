"""What the pages tell an operator who looks for a cause, read without a browser."""

from __future__ import annotations

import html
import re

import pytest

from coordq import Agent, Client, Flow
from coordq.engine import keys
from coordq.testing import InProcessWorker
from tests.fixtures.commands import end, failure
from tests.interfaces.dashboard.dashboard_process import DashboardProcess
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, finish_task

pytestmark = pytest.mark.integration


def read(dashboard: DashboardProcess, path: str) -> str:
    """The text of a page, without its tags."""
    content = dashboard.content(path, dashboard.cookie())
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", content)).split())


@pytest.mark.long
def test_a_backlog_does_not_hide_the_oldest_task(
    client: Client, dashboard: DashboardProcess
) -> None:
    """The overview's link leads to its reason, although it is not on the first page of the list."""
    oldest = client.tasks.enqueue("job", queue="mail")
    client.tasks.enqueue_many([("job", {})] * 60, queue="mail")

    overview = dashboard.content("/", dashboard.cookie())
    (link,) = map(html.unescape, re.findall(r'href="([^"]*)">Find out why', overview))

    assert oldest.id in dashboard.content(link, dashboard.cookie())
    assert client.tasks.why(oldest.id).replace("`", "") in read(dashboard, link)
    assert "No matching task" in read(dashboard, "/tasks?state=ready&queue=unknown")


@pytest.mark.long
def test_the_overview_names_a_data_loss(client: Client, dashboard: DashboardProcess) -> None:
    """Another process has noticed it."""
    client.tasks.enqueue("job")
    client.engine.execute(0, "DEL", f"{keys.root(client.namespace, 0)}marks")
    (loss,) = client.fleet.data_losses()

    assert f"Data loss{loss}." in read(dashboard, "/")


@pytest.mark.long
def test_the_overview_names_a_limit_that_holds_tasks_back(
    client: Client, dashboard: DashboardProcess
) -> None:
    """Such tasks have left their ready list, so the age of the queue does not tell of them."""
    agent = Agent("caller")

    @agent.task
    def job() -> None: ...

    client.limits.set("openai", rate="1/hour")
    client.limits.set("unused", rate="1/hour")
    client.tasks.enqueue_many([("job", {})] * 3, limits=["openai"])

    with InProcessWorker(client, agent):
        wait_until(lambda: client.limits.get("openai").waiting == 2)

    assert "2 tasks may not start yet because of openai." in read(dashboard, "/")


@pytest.mark.long
def test_a_group_says_that_it_has_several_messages(
    client: Client, dashboard: DashboardProcess
) -> None:
    """Otherwise somebody deletes the tasks that got a 503, and takes them all for a 404."""
    for message in ("HTTP 503", "HTTP 404", "HTTP 404", "disk full", "disk full"):
        end(client, client.tasks.enqueue("job").id, "failed", message)

    text = read(dashboard, "/dead-letters")

    assert "and 1 message with other numbers or ids" in text
    assert text.count("with other numbers") == 1


def test_a_text_is_not_shortened_into_a_longer_one() -> None:
    """The note about what was left out takes room too."""
    rendering = pytest.importorskip("coordq.interfaces.dashboard.rendering")

    assert rendering.shorten("x" * 203, 200) == "x" * 203
    assert "100 more characters" in rendering.shorten("x" * 300, 200)


@pytest.mark.long
def test_an_approval_of_a_flow_has_the_name_of_the_flow(
    client: Client, dashboard: DashboardProcess
) -> None:
    """The question alone does not say what would be shipped."""
    flow = Flow("release")
    flow.approval("ship", "Ship it?")
    client.flows.run(flow)

    assert "release in the flow release" in read(dashboard, "/approvals")
    assert "coordq.approval" not in read(dashboard, "/")


@pytest.mark.long
def test_a_task_that_waits_shows_its_failed_attempts(
    client: Client, dashboard: DashboardProcess
) -> None:
    """A wait gives its attempt back, so "Attempt 1" would stand beside steps of the second."""
    task_id = client.tasks.enqueue("job").id
    finish_task(client, claim_task(client), "retry", failure("overloaded"))
    finish_task(client, claim_task(client), "suspend", {"kind": "approval", "key": "go"})

    assert "Failed attempts1" in read(dashboard, f"/tasks/show?id={task_id}")
