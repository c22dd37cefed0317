"""Chapter 28. Combining the results of several steps."""

from __future__ import annotations

import json

import pytest

from coordq import AgentAnswer, Client, Flow, synthesize
from coordq.errors import FlowFailed
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

AGENTS = """
from typing import Any

from coordq import Agent, Reject

ada = Agent("ada", role="historian")
bob = Agent("bob", role="librarian")


@ada.task
async def recall(question: str) -> dict:
    return {"value": "Moon", "evidence": ["diary, p. 3"], "about": {"confidence": 0.4}}


@bob.task
async def look_up(question: str) -> str:
    return "moon"


@bob.task
async def guess(question: str) -> dict:
    return {"value": "Mars", "about": {"confidence": 0.99}}


@bob.task(max_attempts=1)
async def refuse(question: str) -> None:
    raise Reject("never heard of it")


@ada.task
async def names() -> list[str]:
    return ["one", "two", "three"]


@ada.task
async def echo(value: Any) -> Any:
    return value
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]
QUESTION = {"question": "Where is it?"}


def test_all_results_in_order(client: Client) -> None:
    """`reduce` needs all results: it does not run if one of its parents fails."""
    flow = Flow("in-order")
    parts = flow.map("echo", [3, 1, 2], into="value")
    parts.reduce("echo", into="value", key="all")

    assert client.flows.run(flow).result(timeout=60) == {"all": [3, 1, 2]}


def test_settled_collects_results_and_errors(client: Client) -> None:
    """`settled` gives {"ok": result} or {"error": ...} for each step, like `Promise.allSettled`."""
    flow = Flow("all-settled")
    asked = flow.group(("recall", QUESTION), ("refuse", QUESTION))
    asked.settled.reduce("echo", into="value", key="all")

    known, unknown = client.flows.run(flow).result(timeout=60)["all"]

    assert known["ok"]["value"] == "Moon"
    assert unknown["error"]["message"] == "never heard of it"


def test_a_step_can_take_the_first_successful_result(client: Client) -> None:
    """`first=1` starts the step at the first success, and `first_result` is that result.

    The other parents keep running.
    """
    flow = Flow("first-success")
    asked = flow.group(("refuse", QUESTION), ("look_up", QUESTION))
    flow.task("echo", {"value": asked.first_result}, first=1, key="answer")

    handle = client.flows.run(flow)

    assert handle.result(timeout=60) == {"answer": "moon"}
    assert handle.get().step("refuse").state == "failed"


def test_several_agents_answer_one_question(client: Client) -> None:
    """`synthesize` groups equal answers, and keeps the agent and the evidence of each.

    Each agent has one vote, however confident it is. An agent that fails is listed as `silent`, and
    supports no answer.
    """
    flow = Flow("question")
    panel = [
        flow.task("recall", QUESTION, key="ada"),
        flow.task("look_up", QUESTION, key="bob"),
        flow.task("guess", QUESTION, key="carl"),
        flow.task("refuse", QUESTION, key="dora"),
    ]
    flow.synthesize("verdict", panel, same="casefold")

    verdict = client.flows.run(flow).result(timeout=60)["verdict"]

    opinions = [(one["value"], one["agents"]) for one in verdict["opinions"]]
    assert opinions == [("Moon", ["ada", "bob"]), ("Mars", ["carl"])]
    assert verdict["opinions"][0]["answers"][0]["evidence"] == ["diary, p. 3"]
    assert (verdict["asked"], verdict["answered"], verdict["silent"]) == (4, 3, ["dora"])


def test_synthesize_fails_without_answers(client: Client) -> None:
    """The flow's error says why each agent failed. With `at_least=0` the flow continues instead."""
    flow = Flow("question")
    flow.synthesize("verdict", [flow.task("refuse", QUESTION, key="dora")])
    with pytest.raises(
        FlowFailed, match=r"verdict: TooFewAnswers.*dora: Reject: never heard of it"
    ):
        client.flows.run(flow).result(timeout=60)

    loose = Flow("question")
    loose.synthesize("verdict", [loose.task("refuse", QUESTION, key="dora")], at_least=0)
    assert client.flows.run(loose).result(timeout=60)["verdict"]["silent"] == ["dora"]


def test_a_flow_can_branch_on_agreement(client: Client) -> None:
    """A later step can require agreement.

    Here "Moon" and "moon" differ, so neither has a majority.
    """
    flow = Flow("careful")
    panel = flow.group(("recall", QUESTION), ("look_up", QUESTION))
    verdict = flow.synthesize("verdict", panel)
    flow.branch(
        verdict,
        ("unanimous", ("echo", {"value": "they agree"}, {"key": "agreed"})),
        otherwise=("echo", {"value": verdict["opinions"]}, {"key": "ask_a_person"}),
    )

    results = client.flows.run(flow).result(timeout=60)

    assert [one["value"] for one in results["ask_a_person"]] == ["Moon", "moon"]


def test_synthesize_takes_a_map_over_a_result(client: Client) -> None:
    """The answers of a map are named by its key and their index, such as `ask.2`."""
    flow = Flow("crowd")
    flow.synthesize("verdict", flow.map("echo", over=flow.task("names"), into="value", key="ask"))

    verdict = client.flows.run(flow).result(timeout=60)["verdict"]

    assert (verdict["asked"], verdict["majority"]) == (3, None)
    assert verdict["opinions"][2]["agents"] == ["ask.2"]


def test_synthesize_works_without_a_flow() -> None:
    """`coordq.synthesize` is a plain function, for answers that you have collected yourself."""
    answers = [AgentAnswer("ada", 42), AgentAnswer("bob", 42.0), AgentAnswer("carl", 41)]

    outcome = synthesize(answers, asked=["ada", "bob", "carl", "dora"])

    assert outcome.majority is None
    assert [opinion.agents for opinion in outcome.opinions] == [("ada", "bob"), ("carl",)]
    assert outcome.silent == ("dora",)


def test_results_are_combined_in_a_flow_file(shell: Shell) -> None:
    """A flow file has `synthesize`, too.

    The input `ada=` is the result or the error of step `ada`.
    """
    (shell.folder / "panel.yaml").write_text(
        """
name: panel
tasks:
  ada: {task: recall, args: {question: "Where?"}}
  dora: {task: refuse, args: {question: "Where?"}}
  verdict: {synthesize: {of: [ada, dora], same: casefold}}
  ended: {task: echo, inputs: {value: ["ada=", "dora="]}}
"""
    )

    outcome = json.loads(shell("flow", "run", "panel.yaml", "--wait", "--json"))

    assert outcome["results"]["verdict"]["silent"] == ["dora"]
    assert [list(one) for one in outcome["results"]["ended"]] == [["ok"], ["error"]]


def test_agent_stats_count_successes_and_failures(shell: Shell, client: Client) -> None:
    """`client.agents.stats()` and `coordq agent stats` sum over all live workers."""
    for task in ("recall", "look_up"):
        client.tasks.run(task, QUESTION, wait_timeout=60)
    client.tasks.enqueue("refuse", QUESTION)

    wait_until(
        lambda: {one.name for one in client.agents.stats() if one.succeeded} >= {"ada", "bob"},
        what="the next heartbeat",
    )
    wait_until(lambda: any(one.failed for one in client.agents.stats()), what="the failure")

    seen = {one.name: one for one in client.agents.stats()}
    assert seen["ada"].roles == ("historian",)
    assert seen["ada"].success_percent == 100.0
    assert seen["bob"].failed > 0
    assert "librarian" in shell("agent", "stats")
