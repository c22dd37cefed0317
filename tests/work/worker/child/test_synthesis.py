"""Tests of the built-in task that compares the answers of several agents."""

from __future__ import annotations

import textwrap
from pathlib import Path
from typing import Any

import pytest

from coordq import Client
from coordq.errors import FlowFailed
from coordq.testing import InProcessWorker
from coordq.work.flows.flow import Flow
from tests.fixtures.processes import NewThreadWorker
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

PANEL = """
    import asyncio
    from pathlib import Path
    from typing import Any

    from coordq import Agent, Reject

    agent = Agent("panel")

    @agent.task
    async def say(value: Any) -> Any:
        return value

    @agent.task
    async def claim(value: Any, evidence: list[str], score: float) -> dict:
        return {"value": value, "evidence": evidence, "about": {"score": score}}

    @agent.task(max_attempts=1)
    async def refuse() -> None:
        raise Reject("no comment")

    @agent.task
    async def wait(path: str) -> str:
        while not Path(path).exists():
            await asyncio.sleep(0.02)
        return "late"
"""


@pytest.fixture
def panel(new_thread_worker: NewThreadWorker, tmp_path: Path) -> InProcessWorker:
    """A worker with the agent of this module."""
    (tmp_path / "panel.py").write_text(textwrap.dedent(PANEL))
    return new_thread_worker(targets=(str(tmp_path / "panel.py"),), concurrency=4)


def run(client: Client, flow: Flow) -> Any:
    """Run a flow, and return its results by key."""
    return client.flows.run(flow).result(timeout=60)


@pytest.mark.usefixtures("panel")
def test_equal_answers_are_grouped(client: Client) -> None:
    """Failed and cancelled nodes are silent, skipped ones were not asked, and null is an answer."""
    flow = Flow("question")
    first = flow.task("say", {"value": 0}, key="first")
    ada = flow.task("claim", {"value": "yes", "evidence": ["p. 3"], "score": 0.1}, key="ada")
    bob = flow.task("say", {"value": "Yes"}, key="bob")
    eve = flow.task("say", {"value": None}, key="eve")
    fay = flow.task("refuse", key="fay")
    gus = flow.task("say", {"value": "yes"}, after=fay, key="gus")
    hal = flow.task("say", {"value": "yes"}, after=first, when="result > 1", key="hal")
    flow.synthesize("verdict", [ada, bob, eve, fay, gus, hal], same="casefold")

    verdict = run(client, flow)["verdict"]

    assert (verdict["asked"], verdict["answered"], verdict["majority"]) == (5, 3, None)
    assert verdict["silent"] == ["fay", "gus"]
    assert [(one["value"], one["agents"]) for one in verdict["opinions"]] == [
        ("yes", ["ada", "bob"]),
        (None, ["eve"]),
    ]
    assert verdict["opinions"][0]["answers"][0] == {
        "agent": "ada",
        "value": "yes",
        "evidence": ["p. 3"],
        "about": {"score": 0.1},
    }


@pytest.mark.usefixtures("panel")
def test_nodes_of_a_map_may_be_compared(client: Client) -> None:
    """So may a node that succeeds through its fallback."""
    flow = Flow("crowd")
    listed = flow.task("say", {"value": [1, 1.0, 2]}, key="listed")
    flow.synthesize("crowd", flow.map("say", over=listed, into="value", key="ask"))
    stood = flow.task("refuse", key="ada", fallback=[("say", {"value": 7})])
    flow.synthesize("one", [stood])

    results = run(client, flow)

    assert results["crowd"]["majority"] == 1
    assert results["crowd"]["opinions"][1]["agents"] == ["ask.2"]
    assert (results["one"]["unanimous"], results["one"]["majority"]) == (True, 7)


@pytest.mark.usefixtures("panel")
def test_map_that_cannot_be_expanded_counts_as_silent(client: Client) -> None:
    """Its agents were never asked."""
    flow = Flow("crowd")
    asked = flow.map("say", over=flow.task("say", {"value": 3}, key="three"), into="value")
    flow.synthesize("crowd", asked, at_least=0)
    flow.task("say", {"value": asked.settled}, key="settled")

    results = run(client, flow)

    assert (results["crowd"]["answered"], len(results["crowd"]["silent"])) == (0, 1)
    assert [list(one) for one in results["settled"]] == [["error"]]


@pytest.mark.usefixtures("panel")
def test_group_offers_all_outcomes_and_the_first_result(client: Client, tmp_path: Path) -> None:
    """The first result is available while another node still runs."""
    flow = Flow("race")
    gate = tmp_path / "gate"
    slow = flow.task("wait", {"path": str(gate)}, key="slow")
    quick = flow.group(slow, flow.task("refuse"), flow.task("say", {"value": "quick"}, key="quick"))
    flow.task("say", {"value": quick.first_result}, first=1, key="winner")
    flow.task("say", {"value": quick.settled}, key="settled")
    handle = client.flows.run(flow)

    wait_until(lambda: handle.describe().node("winner").state == "succeeded", what="the winner")
    wait_until(lambda: handle.describe().node("slow").state == "running", what="the other one")
    gate.touch()

    results = handle.result(timeout=60)
    assert results["winner"] == "quick"
    late, failed, ok = results["settled"]
    assert (late, ok) == ({"ok": "late"}, {"ok": "quick"})
    assert failed["error"]["message"] == "no comment"


@pytest.mark.usefixtures("panel")
def test_invalid_answer_fails_the_task_at_once(client: Client) -> None:
    """Another attempt would not help; the error names the agent."""
    flow = Flow("odd")
    odd = flow.task("say", {"value": {"value": 1, "about": "sure"}}, key="ada")
    flow.synthesize("verdict", [odd])
    handle = client.flows.run(flow)

    wait_until(lambda: handle.summary().ended, what="the end")

    verdict = handle.describe().node("verdict")
    assert (verdict.state, verdict.attempt) == ("failed", 1)
    assert "'ada' cannot be read" in str(client.tasks.get(verdict.id).error)


@pytest.mark.usefixtures("panel")
def test_flow_fails_if_no_agent_answers(client: Client) -> None:
    """The error contains the reasons of all agents; with `at_least=0` the flow goes on."""
    flow = Flow("silence")
    asked = [flow.task("refuse", key=name) for name in ("ada", "bob")]
    flow.synthesize("verdict", asked)
    loose = Flow("silence")
    loose.synthesize("verdict", [loose.task("refuse", key="ada")], at_least=0)
    handle = client.flows.run(flow)

    with pytest.raises(FlowFailed, match="0 of 2 agents answered") as caught:
        handle.result(timeout=60)

    assert list(caught.value.failed) == ["verdict", "ada", "bob"]  # the cause comes first
    assert ".. " not in caught.value.message
    assert handle.describe().node("verdict").attempt == 1
    assert run(client, loose)["verdict"]["silent"] == ["ada"]
