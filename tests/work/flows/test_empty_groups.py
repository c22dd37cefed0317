"""A flow behaves the same whether a group has no task or one."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coordq import Agent, Client, Flow
from coordq.errors import InvalidFlow
from coordq.testing import InlineRunner, run_burst
from coordq.work.flows.file.parser import parse_file

pytestmark = pytest.mark.integration

agent = Agent("shop", task_defaults={"max_attempts": 1})


@agent.task(name="shop.charge")
async def charge(*, declined: bool) -> dict[str, bool]:
    if declined:
        raise ConnectionError
    return {"ships": False}


@agent.task(name="shop.work")
async def work(item: Any = None, parts: Any = None) -> Any:
    return item if parts is None else parts


def mapped(flow: Flow, size: int, **options: Any) -> Any:
    return flow.map(work, range(size), into="item", key="pack", **options)


def inner_flow(size: int) -> Flow:
    inner = Flow("inner")
    for _ in range(size):
        inner.task(work)
    return inner


def flow_with_map(size: int) -> Flow:
    inner = Flow("inner")
    mapped(inner, size)
    return inner


GROUPS: dict[str, Callable[[Flow, int, Any], Any]] = {
    "map": lambda flow, size, paid: mapped(flow, size, after=paid),
    "input": lambda flow, size, paid: mapped(flow, size, args={"parts": paid}),
    "when": lambda flow, size, paid: mapped(flow, size, after=paid, when="ships"),
    "on failure": lambda flow, size, paid: mapped(flow, size, after=paid, on="failure"),
    "skip": lambda flow, size, paid: mapped(flow, size, after=paid, if_failed="skip"),
    "two maps": lambda flow, size, paid: flow.map(
        work, mapped(flow, size, after=paid), into="item"
    ),
    "group": lambda flow, size, paid: flow.group(*[work] * size, after=paid),
    "nested": lambda flow, size, paid: flow.group(mapped(flow, size, after=paid), work),
    "chain": lambda flow, size, paid: flow.chain(*[work] * size, after=paid),
    "include": lambda flow, size, paid: flow.include(inner_flow(size), after=paid),
    "included map": lambda flow, size, paid: flow.include(flow_with_map(size), after=paid),
    "branch": lambda flow, size, paid: flow.branch(
        paid, ("not ships", mapped(flow, size)), otherwise=work
    ),
}
"""Ways to build a group of some size that comes after the node `paid`."""

FOLLOWERS: dict[str, Callable[[Flow, Any], Any]] = {
    "after": lambda flow, group: flow.task(work, key="last", after=group),
    "reduce": lambda _, group: group.reduce(work, key="last"),
    "join": lambda flow, group: flow.join(work, group, key="last"),
    "chain": lambda flow, group: flow.chain(flow.task(work, key="last"), after=group),
    "always": lambda flow, group: flow.task(work, key="last", after=group, on="always"),
    "on failure": lambda flow, group: flow.task(work, key="last", after=group, on="failure"),
    "also parent": lambda flow, group: flow.task(work, key="last", after=[flow["paid"], group]),
}
"""Ways to add the node `last` after a group."""


def test_what_follows_ends_the_same_for_no_task_and_for_one(client: Client) -> None:
    """Otherwise an order without parcels gets its receipt although its charge has failed."""
    pairs = [(group, "after") for group in GROUPS] + [("map", follower) for follower in FOLLOWERS]
    handles = {}
    for group, follower in pairs:
        for declined in (False, True):
            for size in (0, 1):
                flow = Flow("order")
                paid = flow.task(charge, {"declined": declined}, key="paid")
                FOLLOWERS[follower](flow, GROUPS[group](flow, size, paid))
                handles[size, group, follower, declined] = client.flows.run(flow)

    run_burst(client, agent)

    endings: tuple[dict[Any, Any], ...] = ({}, {})
    for (size, *case), handle in handles.items():
        view = handle.describe()
        (last,) = (node for node in view.nodes if node.key == "last")
        endings[size][tuple(case)] = (view.state, last.state)
    assert endings[0] == endings[1]
    assert endings[0]["map", "after", True] == ("failed", "cancelled")


@pytest.fixture
def inline_client() -> Iterator[Client]:
    with InlineRunner() as runner:
        runner.raise_errors = False
        yield runner.client


def test_a_flow_of_one_empty_map_ends_without_a_worker(client: Client) -> None:
    """No worker may be listening to the queue of the node that stands for the map."""
    flow = Flow("alone")
    mapped(flow, 0)

    assert client.flows.run(flow).result(timeout=60) == {}


def test_an_empty_map_is_reduced_as_an_empty_list(inline_client: Client) -> None:
    """The node that stands for the map adds no item."""
    reduced = Flow("reduced")
    mapped(reduced, 0, after=reduced.task(work)).reduce(work, key="last")

    assert inline_client.flows.run(reduced).result(timeout=60) == {"last": []}


def test_settled_does_not_hide_the_failure_before_an_empty_map(inline_client: Client) -> None:
    """The task runs after any outcome, but an empty list does not tell it of the error."""
    flow = Flow("order")
    packed = mapped(flow, 0, after=flow.task(charge, {"declined": True}))
    flow.task(work, {"parts": packed.settled}, key="last")

    view = inline_client.flows.run(flow).describe()

    assert view.state == "failed"
    assert [node.state for node in view.nodes if node.key == "last"] == ["succeeded"]


def test_an_empty_map_in_a_file_keeps_its_parents() -> None:
    """Callers of the servers send their flows in this form."""
    tasks = {
        "charge": None,
        "pack": {"after": "charge", "map": {"over": [], "into": "item"}},
        "receipt": {"inputs": {"parcels": "pack"}},
    }
    flow = parse_file(json.dumps({"name": "order", "tasks": tasks}), Path("flow.json"))

    parents = {node.key: [one.key for one in spec.edges] for node, spec in flow._specs.items()}
    assert parents == {"charge": [], "pack.empty": ["charge"], "receipt": ["pack.empty"]}


def test_an_empty_group_is_not_one_of_the_needed_parents() -> None:
    """The task would run without any answer."""
    flow = Flow("vote")
    mapped(flow, 0).reduce(work, need=1)

    with pytest.raises(InvalidFlow, match="needs 1 of 0 parents"):
        flow.compile()


@pytest.mark.parametrize("combine", [Flow.group, Flow.chain])
@pytest.mark.parametrize("on", ["success", "failure"])
def test_after_applies_to_a_part_that_is_a_node_already(
    client: Client, combine: Any, on: str
) -> None:
    """Otherwise it would start at once, or after the wrong outcome."""
    flow = Flow("order")
    charge = flow.task("charge")
    combine(flow, flow.task("notify"), after=charge.link(on=on))

    view = client.flows.run(flow).describe()

    notify = view.node("notify")
    assert notify.state == "waiting"
    assert [edge.on for edge in view.edges if edge.child == notify.id] == [on]
