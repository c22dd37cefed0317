"""Approvals and signals, and their time limits."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from coordq.work.flows.model import CompiledNode
from tests.work.flows.flow_client import FlowClient, after, node
from tests.work.replay.waits.wait_helpers import resolve, send_signal_page
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """Flows on the shard of this test."""
    return FlowClient(shard)


def approval(*parents: CompiledNode, **how: Any) -> CompiledNode:
    """A node that waits for an approval."""
    return node("ok", *parents, name="coordq.approval", kind="approval", **how)


def signal(*parents: CompiledNode, **how: Any) -> CompiledNode:
    """A node that waits for a signal."""
    return node("heard", *parents, name="coordq.signal", kind="signal", signal="go", **how)


def time_limit(shard: ShardClient, waiting: CompiledNode) -> Any:
    """When the wait of a node times out."""
    return shard.execute("ZSCORE", shard.key("due"), f"z{waiting.id}")


@pytest.mark.parametrize("make", [approval, signal])
def test_a_wait_fails_after_its_timeout(flows: FlowClient, make: Any) -> None:
    """It starts when the parents have ended."""
    first = node("first")
    waiting = make(first, timeout=60)
    late = node("late", after(waiting, on="failure"))
    submitted = flows.start(first, waiting, late)
    assert time_limit(flows.shard, waiting) is None
    flows.end("first")
    assert flows.state(waiting) == "suspended"
    assert float(time_limit(flows.shard, waiting)) > flows.shard.now_ms()

    flows.shard.make_due(f"z{waiting.id}")
    flows.shard.promote()

    assert (flows.state(waiting), flows.shard.task(waiting.id).reason) == ("failed", "timeout")
    flows.end("late")
    assert flows.outcome(submitted) == "succeeded"


def test_a_fallback_runs_after_a_timeout(flows: FlowClient) -> None:
    """For example when a person is away."""
    instead = node("instead", is_fallback=True)
    waiting = replace(approval(timeout=60), fallback=instead.id)
    submitted = flows.start(waiting, instead)

    flows.shard.make_due(f"z{waiting.id}")
    flows.shard.promote()
    flows.end("instead")

    assert flows.outcome(submitted) == "succeeded"


@pytest.mark.parametrize("make", [approval, signal])
def test_an_answer_removes_the_time_limit(flows: FlowClient, make: Any) -> None:
    """The node cannot fail afterwards."""
    waiting = make(timeout=60)
    submitted = flows.start(waiting)

    if make is approval:
        resolve(flows.shard, waiting.id, value=1)
    else:
        send_signal_page(flows.shard, "go", 1)

    assert time_limit(flows.shard, waiting) is None
    assert (flows.state(waiting), flows.outcome(submitted)) == ("succeeded", "succeeded")


def test_a_wait_without_a_timeout_does_not_end(flows: FlowClient) -> None:
    """By default."""
    waiting = approval()
    flows.start(waiting)

    assert flows.state(waiting) == "suspended"
    assert time_limit(flows.shard, waiting) is None


def test_a_retried_wait_has_a_new_time_limit(flows: FlowClient) -> None:
    """With the whole timeout."""
    waiting = approval(timeout=60)
    submitted = flows.start(waiting)
    flows.shard.make_due(f"z{waiting.id}")
    flows.shard.promote()
    assert flows.outcome(submitted) == "failed"

    flows.retry(submitted)

    assert flows.state(waiting) == "suspended"
    assert float(time_limit(flows.shard, waiting)) > flows.shard.now_ms()


def test_a_signal_that_is_still_valid_ends_a_node_at_once(flows: FlowClient) -> None:
    """It was sent before the parent had ended."""
    first = node("first")
    heard = signal(first)
    flows.start(first, heard)
    send_signal_page(flows.shard, "go", ttl=600)

    flows.end("first")

    assert flows.state(heard) == "succeeded"
