"""Neither a deploy nor a question makes a node of a graph repeat its effects."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, TypedDict

import pytest

pytest.importorskip("langgraph")

import requests
from langchain_core.language_models.fake_chat_models import FakeListChatModel
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt

import coordq
from coordq import Agent, Client
from coordq.integrations.langchain import run_agent
from coordq.testing import InProcessWorker, run_burst
from coordq.work.handlers import drain
from coordq.work.replay.steps import hand_over
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


class State(TypedDict):
    text: str


@pytest.fixture(autouse=True)
def _hand_over_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drain, "HAND_OVER_AFTER", 0)


def post(path: str) -> None:
    requests.post(f"{os.environ['SERVICE']}/{path}", timeout=60)


def ask_model() -> None:
    FakeListChatModel(responses=["done"]).invoke("Go on.")


def outlast_the_signal() -> None:
    ctx = coordq.current_context()
    wait_until(lambda: ctx.draining)


def chain(*nodes: Any) -> Any:
    names = [f"node{number}" for number in range(len(nodes))]
    builder = StateGraph(State).add_sequence(list(zip(names, nodes, strict=True)))
    return builder.add_edge(START, names[0]).compile()


def agent_for(graph: Any) -> Agent:
    agent = Agent("graphs")

    @agent.task
    def job() -> None:
        run_agent(graph, {"text": ""})

    return agent


def deploy(client: Client, agent: Agent, has_begun: Callable[[], object]) -> Any:
    handle = client.tasks.enqueue("job", {})
    with InProcessWorker(client, agent, drain_timeout=3600):
        wait_until(has_begun)
    return handle


@pytest.mark.parametrize("is_subgraph", [False, True])
def test_a_node_that_has_begun_finishes_and_the_next_is_left(
    client: Client, received: list[str], *, is_subgraph: bool
) -> None:
    """The effect of the next node is new, although no later step proves that."""

    def first(_: State) -> None:
        post("first")
        outlast_the_signal()
        ask_model()
        chain(lambda _: ask_model()).invoke({"text": ""})

    graph = chain(first, lambda _: post("second"))
    agent = agent_for(chain(graph) if is_subgraph else graph)

    handle = deploy(client, agent, lambda: received)

    assert (handle.describe().state, received) == ("ready", ["POST /first"])
    run_burst(client, agent)
    assert (handle.describe().state, received) == ("succeeded", ["POST /first", "POST /second"])


def test_a_node_starts_no_call_that_would_outlast_the_drain(
    client: Client, received: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The margin makes the first call count as a very long one."""
    monkeypatch.setattr(hand_over, "MARGIN", 1e12)

    def write(_: State) -> None:
        step = coordq.current_context().step
        step("chapter", lambda: [post("1"), outlast_the_signal()])
        step("chapter", post, "2")

    agent = agent_for(chain(write))

    handle = deploy(client, agent, lambda: received)

    assert (handle.describe().state, received) == ("ready", ["POST /1"])
    run_burst(client, agent)
    assert (handle.describe().state, received) == ("succeeded", ["POST /1", "POST /2"])


@pytest.mark.parametrize(("order", "is_held"), [("post, ask", True), ("ask, post", False)])
def test_only_an_effect_before_an_interrupt_is_held(
    client: Client, received: list[str], order: str, *, is_held: bool
) -> None:
    def send(_: State) -> None:
        for action in order.split(", "):
            (post if action == "post" else interrupt)("mail")

    agent = agent_for(chain(lambda _: post("earlier"), send))
    handle = client.tasks.enqueue("job", {})
    run_burst(client, agent)

    client.tasks.approve(handle.id)
    run_burst(client, agent)

    assert handle.describe().state == ("scheduled" if is_held else "succeeded")
    assert received == ["POST /earlier", "POST /mail"]


@pytest.mark.parametrize("has_stored_call", [False, True])
def test_a_node_that_was_cut_off_is_held_before_its_effect(
    client: Client, received: list[str], *, has_stored_call: bool
) -> None:
    def notify(_: State) -> None:
        ctx = coordq.current_context()
        post("mail")
        if has_stored_call:
            ask_model()
        post("reached")
        wait_until(lambda: ctx.cancelled)

    agent = agent_for(chain(lambda _: None, notify))
    handle = client.tasks.enqueue("job", {})
    with InProcessWorker(client, agent, drain_timeout=0):
        wait_until(lambda: "POST /reached" in received)
    run_burst(client, agent)

    assert handle.describe().held
    assert received == ["POST /mail", "POST /reached"]
