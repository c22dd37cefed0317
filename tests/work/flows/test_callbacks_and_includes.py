"""Waits, callbacks and included flows."""

from __future__ import annotations

import json
from datetime import timedelta

from coordq.work.flows.flow import Flow
from tests.work.flows.read_plan import edges, inputs


def test_waits_are_nodes_without_a_handler() -> None:
    """The plan says what each waits for."""
    flow = Flow("f")
    flow.approval("ok", message="Ship it?", timeout=60)
    flow.signal("deploy", after=flow["ok"])
    flow.timer(timedelta(minutes=5), after=flow["deploy"])
    ok, deploy, timer = flow.compile().nodes

    assert [(one.kind, one.template.spec.name) for one in (ok, deploy, timer)] == [
        ("approval", "coordq.approval"),
        ("signal", "coordq.signal"),
        ("timer", "coordq.timer"),
    ]
    assert json.loads(ok.args) == {"message": "Ship it?"}
    assert ok.template.spec.timeout_ms == 60_000
    assert (deploy.signal, timer.delay_ms) == ("deploy", 300_000)


def test_callbacks_run_after_all_nodes() -> None:
    """They do not handle failures."""
    flow = Flow("f")
    flow.on_failure("page")
    flow.on_success("cheer")
    first = flow.task("a")
    flow.task("b", after=first, if_failed="skip")
    flow.task("c", fallback="d")

    assert edges(flow.compile()) == {
        ("a", "b", "success", "skip", None),
        ("b", "page", "failure", "ignore", None),
        ("c", "page", "failure", "ignore", None),
        ("a", "page", "failure", "ignore", None),
        ("b", "cheer", "success", "skip", None),
        ("c", "cheer", "success", "skip", None),
    }


def test_callbacks_are_named_in_the_plan() -> None:
    """So that they are not results of the flow."""
    flow = Flow("f")
    flow.on_success("cheer", key="hooray")
    flow.task("a")

    assert flow.compile().about == {"callbacks": ["hooray"]}


def test_a_compiled_flow_keeps_its_description_labels_and_ttl() -> None:
    """The ttl is in seconds."""
    flow = Flow("f", description="d", labels={"team": "x"}, ttl=timedelta(hours=2))
    flow.task("a")
    plan = flow.compile()

    assert plan.ttl_s == 7200
    assert plan.about == {
        "description": "d",
        "labels": {"team": "x"},
    }


def test_a_flow_can_be_included_several_times() -> None:
    """It is not changed."""
    sub = Flow("sub")
    files = sub.task("list")
    checked = sub.map("check", files["names"], into="file", fallback=())
    sub.task("report", {"found": checked, "first": files}, fallback="excuse", key="end")
    flow = Flow("f")
    start = flow.task("start")
    once = flow.include(sub, after=start)
    twice = flow.include(sub, key="again", after=once["end"])
    flow.task("done", {"a": once["end"], "b": twice["end"]})
    plan = flow.compile()

    assert {node.key for node in sub} == {"list", "check", "end", "end.fallback"}
    assert ("start", "sub.list", "success", "fail", None) in edges(plan)
    assert ("sub.end", "again.list", "success", "fail", None) in edges(plan)
    assert inputs(plan, "again.end") == {"found": "again.check*", "first": "again.list"}
    assert inputs(plan, "done") == {"a": "sub.end", "b": "again.end"}
    assert len(plan.nodes) == 10
    assert len(sub.compile().nodes) == 4


def test_an_included_flow_has_parents() -> None:
    """All its nodes without parents get these edges."""
    sub = Flow("sub")
    sub.chain("a", "b")
    flow = Flow("f")
    start, other = flow.task("start"), flow.task("other")
    flow.include(sub, after=[start.link(when="x > 1", if_failed="skip"), other.link(on="always")])

    assert edges(flow.compile()) == {
        ("start", "sub.a", "success", "skip", "x > 1"),
        ("other", "sub.a", "always", "ignore", None),
        ("sub.a", "sub.b", "success", "fail", None),
    }


def test_representations() -> None:
    """Of flows, nodes and groups."""
    flow = Flow("f")
    node = flow.task("a", key="x")

    assert (repr(flow), repr(node)) == ("<Flow f: 1 node>", "<Node x (a) of flow f>")
    assert repr(flow.group(node)) == "<Group of 1 in flow f>"
    assert repr(flow.map("b", node)) == "<Group over b in flow f>"


def test_an_included_flow_avoids_the_keys_that_are_taken() -> None:
    """Even if only one key collides, and no node has the flow's name."""
    inner, flow = Flow("inner"), Flow("f")
    inner.task("a")
    flow.task("a", key="inner.a")

    (copy,) = flow.include(inner)

    assert copy.key != "inner.a"
    assert len(flow.compile().nodes) == 2


def test_a_callback_does_not_decide_what_a_failure_means() -> None:
    """The one for success is skipped, and the one for failure leaves the failure unhandled."""
    flow = Flow("f")
    first = flow.task("a")
    flow.on_success("cheer", {"x": first})
    flow.on_failure("page", {"why": first.error})

    assert {
        spec.node.key: [edge.policy for edge in spec.edges.values()]
        for spec in flow._specs.values()
    } == {
        "a": [],
        "cheer": ["skip"],
        "page": ["ignore"],
    }


def test_only_a_signal_that_is_awaited_twice_is_numbered() -> None:
    """Each wait gets a signal of its own, in the order of the edges."""
    flow = Flow("f")
    first = flow.signal("go", key="first")
    second = flow.signal("go", key="second", after=flow.task("between", after=first))
    flow.signal("stop", key="other", after=second)

    assert [node.occurrence for node in flow.compile().nodes] == [1, 1, 2, 1]
