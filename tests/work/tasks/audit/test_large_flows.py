"""A flow that is too large to be counted in one step is counted in pages while nothing changes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordq.base.ids import new_id
from coordq.engine.codes import FLOWS
from coordq.work.flows.model import CompiledFlow
from coordq.work.tasks.audit import calls
from tests.work.flows.flow_client import FlowClient, node
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import found_errors, run_audit


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """The flows of this test's shard."""
    return FlowClient(shard)


def large(flows: FlowClient) -> CompiledFlow:
    """A flow with one task more than are counted at once."""
    first = node("first")
    rest = [replace(first, id=new_id()) for _ in range(FLOWS.COUNTED_MAX)]
    return flows.start(first, *rest)


def test_a_wrong_counter_of_a_large_flow_is_corrected(
    shard: ShardClient, flows: FlowClient
) -> None:
    """The flow would never end."""
    shard.audit_at_end = False  # the audit of the tests would take too long
    made = large(flows)
    assert run_audit(shard).findings == []
    shard.execute("HINCRBY", shard.key(f"flow:{made.id}"), "left", 3)

    found = run_audit(shard)

    total = len(made.nodes)
    assert found_errors(found) == [(made.id, f"left was stored as {total + 3}, but is {total}")]
    assert flows.fields(made)["left"] == str(total)
    assert run_audit(shard).findings == []


def test_pages_of_a_flow_that_changed_are_not_added_up(
    shard: ShardClient, flows: FlowClient
) -> None:
    """The first pages are no longer right, so nothing is corrected."""
    made = flows.start(node("a"), node("b"))
    page = shard.run(calls.count_unfinished_page(0, made.id, "0"))
    assert (page.unfinished, page.after) == (2, "")
    held = flows.take()
    flows.finish(held["a"])

    suspect = ("left", f"{made.id} {page.token} 7 0")
    assert shard.run(calls.repair_inconsistency(0, [suspect])) == []
    token = shard.run(calls.count_unfinished_page(0, made.id, "0")).token
    assert token != page.token

    flows.finish(held["b"])
    assert shard.run(calls.count_unfinished_page(0, made.id, "0")).token == ""


@pytest.mark.parametrize("subject", ["", "x", "a b c", "1k7vdl1kn0061sqkvv2r02 1,1,- 1 0"])
def test_invalid_suspects_are_ignored(shard: ShardClient, subject: str) -> None:
    """They may name a flow that does not exist, or be no names at all."""
    assert shard.run(calls.repair_inconsistency(0, [("left", subject)])) == []
