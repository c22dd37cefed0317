"""Chapter 44. Plans with tasks: start items, and see whether a milestone will hold.

An item of a shared plan may carry a task or a flow. `plan.start(item)` enqueues it once, whoever
asks and however often. From then on the item's status, progress and assignee follow it.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from coordq import Client
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

AGENTS = """
from coordq import Agent

agent = Agent("ada", role="writer", capabilities=["english"])


@agent.task
async def write(topic: str) -> str:
    return f"All about {topic}"
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def test_an_item_follows_its_task(client: Client) -> None:
    """Only an agent with the item's role and capabilities gets the task."""
    with client.plans.open("docs", me="lead") as plan:
        plan.add("guide", task="write", args={"topic": "plans"})
        plan["guide"].update(role="writer", capabilities=["english"])

        assert plan.start("guide").result(timeout=60) == "All about plans"
        plan.refresh()  # or wait a moment: open replicas do it every second

        assert (plan["guide"].status, plan["guide"].progress) == ("done", 100)
        assert plan["guide"].assignee == "ada"
        assert not plan.start("guide").created  # again=True would repeat it


def test_an_item_can_carry_a_flow(client: Client) -> None:
    """It is written as in a flow file, so that every replica can start it."""
    steps = {
        "draft": {"task": "write", "args": {"topic": "flows"}},
        "index": {"task": "write", "args": {"topic": "words"}, "after": "draft"},
    }
    with client.plans.open("book", me="lead") as plan:
        plan.add("chapter", flow={"name": "chapter", "tasks": steps})
        plan.start("chapter")

        wait_until(lambda: plan["chapter"].status == "done")
        assert plan["chapter"].assignee == "ada"


def test_a_milestone_says_why_it_is_at_risk(client: Client, shell: Shell) -> None:
    """Estimates add up along `after`. Items that people do by hand count as well."""
    with client.plans.open("launch", me="lead") as plan:
        plan.add("review", estimate="6h")
        plan.add("print", estimate="2h", after=["review"])
        plan.set_milestone("beta", needs=["print"], by=datetime.now(UTC) + timedelta(hours=5))

        (beta,) = plan.milestones()
        assert (beta.status, beta.at_risk) == ("late", True)
        assert beta.reasons[0].startswith("print is expected")

        assert "at risk" in shell("plan", "show", "launch")

        plan["review"].update(status="done")

        assert plan.milestones()[0].status == "on-time"
        assert plan.progress().fraction == 0.75
