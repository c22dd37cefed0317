"""Plans contain the tasks, edges, inputs and fallbacks of a flow."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.base.ids import is_id, shard_of
from coordq.errors import InvalidArguments, InvalidFlow
from coordq.work.flows.condition_parser import parse
from coordq.work.flows.flow import Flow
from coordq.work.flows.node import Node
from coordq.work.handlers.agent import Agent
from tests.work.flows.read_plan import edges, inputs, nodes_by_key

agent = Agent("auditor")


@agent.task(queue="audits", timeout=30, on_full="reject")
def audit(path: str, depth: int, tags: list[str] | None = None) -> int:
    """An example task."""
    return len(path) * depth + len(tags or ())


# -- tasks and inputs ------------------------------------------------------------------------------


def test_a_node_as_an_argument_is_its_result_and_an_edge() -> None:
    """Without further options."""
    flow = Flow("f")
    page = flow.task("fetch", {"url": "u"})
    flow.task("parse", {"page": page, "title": page["head"]["title"], "depth": 2})
    plan = flow.compile()

    assert edges(plan) == {("fetch", "parse", "success", "fail", None)}
    assert inputs(plan, "parse") == {"page": "fetch", "title": "fetch/head/title"}
    assert json.loads(plan.nodes[1].args)["depth"] == 2


def test_ids_are_new_for_each_plan_and_on_the_wanted_shard() -> None:
    """Each plan is a flow of its own."""
    flow = Flow("f")
    flow.chain("a", "b")
    first, second = flow.compile(7), flow.compile(7)

    ids = [first.id, second.id, *(node.id for plan in (first, second) for node in plan.nodes)]
    assert len(set(ids)) == 6
    assert {(is_id(one), shard_of(one)) for one in ids} == {(True, 7)}
    assert first.shard == 7


def test_repeated_keys_get_numbers() -> None:
    """So that keys are optional."""
    flow = Flow("f")
    nodes = [flow.task("a"), flow.task("a"), flow.task("a", key="x"), flow.task("a")]

    assert [node.key for node in nodes] == ["a", "a.2", "x", "a.3"]
    assert flow["a.2"] is nodes[1]
    assert ("x" in flow, "y" in flow, len(flow)) == (True, False, 4)


@pytest.mark.parametrize(
    ("options", "mark", "edge"),
    [
        ({}, "", ("success", "fail")),
        ({"if_failed": "skip"}, "", ("success", "skip")),
        ({"if_failed": "continue"}, "?", ("success", "continue")),
        ({"on": "always"}, "?", ("always", "ignore")),
        ({"need": 1}, "?", ("success", "ignore")),
        ({"first": 1}, "?", ("success", "ignore")),
    ],
)
def test_an_input_that_may_be_missing_is_null(
    options: dict[str, Any], mark: str, edge: tuple[str, str]
) -> None:
    """Other missing inputs are errors."""
    flow = Flow("f")
    first = flow.task("a")
    flow.task("b", {"x": first}, **options)
    plan = flow.compile()

    assert inputs(plan, "b") == {"x": f"a{mark}"}
    assert edges(plan) == {("a", "b", *edge, None)}


def test_an_error_as_an_argument_is_an_edge_on_failure() -> None:
    """With the result, it is an edge after any outcome."""
    flow = Flow("f")
    first = flow.task("a")
    flow.task("mend", {"why": first.error["message"]})
    flow.task("log", {"why": first.error, "result": first.or_none})
    flow.task("both", {"why": first.error, "result": first})
    plan = flow.compile()

    assert edges(plan) == {
        ("a", "mend", "failure", "fail", None),
        ("a", "log", "always", "fail", None),
        ("a", "both", "always", "fail", None),
    }
    assert inputs(plan, "mend") == {"why": "a!/message"}
    assert inputs(plan, "both") == {"why": "a!", "result": "a?"}


def test_need_and_first() -> None:
    """With `first`, a task does not wait for all parents."""
    flow = Flow("f")
    three = flow.group("a", "b", "c")
    three.reduce("most", need=2)
    three.reduce("any", first=1)
    three.reduce("one", first=1, cancel_losers=True)
    planned = nodes_by_key(flow)

    assert (planned["most"].need, planned["most"].early) == (2, False)
    assert (planned["any"].need, planned["any"].early) == (1, True)
    assert (planned["one"].cancel_losers, planned["any"].cancel_losers) == (True, False)


def test_a_link_has_conditions_of_its_own() -> None:
    """So parents can have different ones."""
    flow = Flow("f")
    a, b, c = flow.group("a", "b", "c")
    flow.task("d", after=[a, b.link(on="failure"), c.link(if_failed="skip", when="x > 1")])

    assert edges(flow.compile()) == {
        ("a", "d", "success", "fail", None),
        ("b", "d", "failure", "fail", None),
        ("c", "d", "success", "skip", "x > 1"),
    }


def test_a_condition_is_about_the_first_parent_or_about_of() -> None:
    """`unless` negates it."""
    flow = Flow("f")
    a, b = flow.group("a", "b")
    flow.task("one", after=[a, b], when="x > 1")
    flow.task("two", after=[a, b], of=b, when="x > 1")
    flow.task("three", {"y": a}, unless="x > 1")
    flow.task("four", of=b, when="x > 1")
    found = {(parent, child, text) for parent, child, _, _, text in edges(flow.compile()) if text}

    assert found == {
        ("a", "one", "x > 1"),
        ("b", "two", "x > 1"),
        ("a", "three", "not (x > 1)"),
        ("b", "four", "x > 1"),
    }


def test_precedence_of_options() -> None:
    """Those of the call, of the task, of the flow."""
    flow = Flow("f", priority="low", queue="slow")
    flow.task(audit, {"path": "p", "depth": 1})
    flow.task(audit, {"path": "p", "depth": 1}, queue="other", delay=1.5)
    flow.task("plain")
    first, second, plain = flow.compile().nodes

    assert first.template.spec.queue == "audits"
    assert (first.template.spec.priority, first.template.spec.timeout_ms) == ("low", 30_000)
    assert (second.template.spec.queue, second.delay_ms) == ("other", 1500)
    assert plain.template.spec.queue == "slow"


def test_known_arguments_are_checked() -> None:
    """Inputs are checked by the worker."""
    flow = Flow("f")
    path = flow.task("find")
    flow.task(audit, {"path": path, "depth": "3", "tags": ("a", "b")})

    plan = flow.compile()

    assert json.loads(plan.nodes[1].args) == {
        "depth": 3,
        "tags": ["a", "b"],
        "$from": {"path": plan.nodes[0].id},
    }


# -- fallbacks -------------------------------------------------------------------------------------


def test_a_fallback_has_the_arguments_of_its_task() -> None:
    """Unless it has its own, which may contain the error."""
    flow = Flow("f")
    page = flow.task("fetch")
    flow.task(
        "audit",
        {"page": page},
        fallback=[
            "simple",
            ("note", {"why": Flow.ERROR["message"]}, {"queue": "slow", "key": "last"}),
        ],
    )
    plan = flow.compile()
    by_key = {node.key: node for node in plan.nodes}

    assert by_key["audit"].fallback == by_key["audit.fallback"].id
    assert by_key["audit.fallback"].fallback == by_key["last"].id
    assert [by_key[key].is_fallback for key in ("audit", "audit.fallback", "last")] == [
        False,
        True,
        True,
    ]
    assert inputs(plan, "audit.fallback") == {"page": "fetch"}
    assert inputs(plan, "last") == {"why": "audit.fallback!/message"}
    assert by_key["last"].template.spec.queue == "slow"
    assert (by_key["audit.fallback"].parents, by_key["last"].parents) == ((), ())


def test_a_node_may_be_a_fallback() -> None:
    """For example an approval."""
    flow = Flow("f")
    person = flow.approval("by_hand", "Do it yourself?")
    audited = flow.task("audit", fallback=person)
    flow.task("report", {"x": audited})
    plan = flow.compile()
    by_key = {node.key: node for node in plan.nodes}

    assert by_key["audit"].fallback == by_key["by_hand"].id
    assert by_key["by_hand"].is_fallback
    assert edges(plan) == {("audit", "report", "success", "fail", None)}


# -- any graph -------------------------------------------------------------------------------------

GRAPHS = st.integers(1, 12).flatmap(
    lambda size: st.lists(
        st.tuples(st.integers(0, size - 1), st.integers(0, size - 1)), max_size=30, unique=True
    ).map(lambda pairs: (size, [(a, b) for a, b in pairs if a < b]))
)


@pytest.mark.integration
@given(GRAPHS, st.randoms(use_true_random=False))
def test_a_plan_puts_every_task_after_its_parents(
    graph: tuple[int, list[Any]], random: Any
) -> None:
    """In any graph, without losing a task."""
    size, pairs = graph
    flow = Flow("f")
    nodes: list[Node] = [flow.task("t", key=f"k{at}") for at in range(size)]
    random.shuffle(pairs)
    for parent, child in pairs:
        flow.edge(nodes[parent], nodes[child])
    plan = flow.compile()

    view: set[str] = set()
    for node in plan.nodes:
        assert {edge.parent for edge in node.parents} <= view
        view.add(node.id)
    assert len(plan.nodes) == size
    assert {(a, b) for a, b, *_ in edges(plan)} == {(f"k{a}", f"k{b}") for a, b in pairs}


def test_plans_are_values() -> None:
    """They can be compared."""
    flow = Flow("f")
    flow.task("a")
    plan = flow.compile()

    assert replace(plan) == plan
    assert flow.compile() != plan


def test_a_result_cannot_be_tested_while_the_flow_is_built() -> None:
    """It would always count as true."""
    with pytest.raises(InvalidFlow, match="when="):
        bool(Flow("check").task("first")["passed"])


def test_a_parsed_condition_stands_for_its_text() -> None:
    """In an edge and in a branch."""
    flow = Flow("f")
    first = flow.task("a")
    flow.task("b", after=first, when=parse("x > 1"))
    flow.branch(first, (parse("y"), "c"))

    assert {(edge[1], edge[4]) for edge in edges(flow.compile())} == {("b", "x > 1"), ("c", "y")}


def test_alternatives_can_be_combined_further() -> None:
    """Brackets do not matter."""
    flow = Flow("f")
    a, b, c = (flow.task(name) for name in "abc")
    flow.task("left", {"x": (a | b) | c})
    flow.task("right", {"x": a | (b | c)})
    plan = flow.compile()

    assert inputs(plan, "left") == inputs(plan, "right")


def test_a_node_that_continues_may_take_the_error_of_its_parent() -> None:
    """It runs after a failure too, although its edge is one for success."""
    flow = Flow("f")
    flow.task("b", {"why": flow.task("a").error}, on="success", if_failed="continue")

    assert inputs(flow.compile(), "b") == {"why": "a!"}


def test_a_group_finds_a_node_by_its_whole_key() -> None:
    """And not only by the end of it."""
    flow = Flow("f")

    assert flow.group("a", "b")["b"] is flow["b"]


def test_the_first_task_of_a_chain_gets_no_input() -> None:
    """`into` would otherwise replace the default of its parameter with null."""
    flow = Flow("f")
    flow.chain("a", "b", into="x")

    assert json.loads(nodes_by_key(flow)["a"].args) == {}


def test_a_fallback_may_take_an_empty_map_as_its_task_does() -> None:
    """A flow that is valid for one item must be valid for none."""
    flow = Flow("f")
    parts = flow.map("each", [])
    flow.task("main", {"parts": parts}, fallback=[("rescue", {"parts": parts})])

    assert json.loads(nodes_by_key(flow)["main.fallback"].args) == {"parts": []}


def test_an_empty_map_has_only_the_queue_and_the_tenant_of_its_tasks() -> None:
    """Its tenant must see the flow, but no limit is used up by tasks that do not exist."""
    flow = Flow("f")
    flow.map("each", [], queue="slow", tenant="acme", limits=["api"])
    (empty,) = flow.compile().nodes
    spec = empty.template.spec

    assert (spec.queue, spec.tenant, spec.limits) == ("slow", "acme", ())


def test_arguments_that_contain_themselves_are_refused() -> None:
    """The search for nodes among them must end."""
    endless: list[Any] = [{1}]
    endless.append(endless)

    with pytest.raises(InvalidArguments):
        Flow("f").task("a", {"x": endless})


def test_a_second_fallback_may_take_the_inputs_of_the_first() -> None:
    """Whether they may be missing follows from the edges of the task itself."""
    flow = Flow("f")
    source = flow.task("source")
    spare = flow.task("spare", {"x": source})
    flow.task("main", after=source, if_failed="continue", fallback=[spare, ("last", {"x": source})])
    plan = flow.compile()

    assert inputs(plan, "spare") == inputs(plan, "main.fallback") == {"x": "source?"}


def test_a_node_as_a_fallback_may_come_after_an_empty_group() -> None:
    """That is no parent that it would have to wait for."""
    flow = Flow("f")
    parts = flow.map("each", [])
    spare = flow.task("spare", {"parts": parts})
    flow.task("main", {"parts": parts}, fallback=spare)

    assert nodes_by_key(flow)["spare"].is_fallback


def test_a_verdict_is_the_one_task_of_coordq_that_a_flow_may_name() -> None:
    """The others are made by methods of the flow."""
    assert Flow("f").task("coordq.verdict", key="verdict").key == "verdict"
