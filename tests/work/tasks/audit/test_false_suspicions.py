"""A suspicion is checked again before anything is repaired, and a wrong one changes nothing.

An audit reads page by page while tasks move, so it may suspect anything of anything.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from coordq import Flow
from coordq.engine.codes import DUE
from coordq.work.flows import calls
from coordq.work.flows.model import Edge
from coordq.work.tasks.audit.calls import Suspect, repair_inconsistency
from tests.work.flows.flow_client import FlowClient, node, plan
from tests.work.limits.limit_helpers import set_limit
from tests.work.replay.waits.wait_helpers import (
    condition,
    first_of,
    send_signal_page,
    suspended_task,
)
from tests.work.shard_client import ShardClient, task_request
from tests.work.tasks.audit.planted_errors import UNKNOWN_ID, fill_shard, run_audit
from tests.work.tasks.audit.planted_limit_errors import held_up

pytestmark = pytest.mark.integration

KINDS_OF_IDS = (
    *("task", "standing", "due", "dead", "cancel", "payload", "saved", "budget", "journal"),
    *("output", "need", "children", "spawned", "needs", "flow", "ripple", "waiting"),
)
KINDS_OF_KEYS = {"ready": "line", "unique": "unique", "queue": "queue"}


def all_suspects(shard: ShardClient) -> list[Suspect]:
    """Each kind of suspicion against everything on the shard, and against what does not exist."""
    names = [key.removeprefix(shard.root).partition(":") for key in shard.keys_of_shard()]
    ids = {UNKNOWN_ID} | {rest[:22] for kind, _, rest in names if kind in {"t", "flow"}}
    suspects = [(kind, one) for one in ids for kind in KINDS_OF_IDS]
    for one in ids:
        suspects += [("lease", f"{one}|7"), ("listening", f"{one} go"), ("orphan", f"{one} 99 ")]
    for index in ("lease", "due"):
        members = shard.execute("ZRANGE", shard.key(index), 0, -1)
        suspects += [(index, member.decode()) for member in members]
    suspects += [(KINDS_OF_KEYS[kind], rest) for kind, _, rest in names if kind in KINDS_OF_KEYS]
    kinds = ("line", "unique", "queue", "permit", "park", "order", "orphan")
    return suspects + [(kind, subject) for kind in kinds for subject in ("x", "no:such")]


def a_task_in_each_state(shard: ShardClient) -> list[Suspect]:
    ids = fill_shard(shard)
    shard.cancel(ids["running"])
    return [("orphan", f"{ids['ready']} 0 "), ("orphan", f"{ids['last']} 2 {ids['first']}")]


def tasks_that_are_ready_again(shard: ShardClient) -> list[Suspect]:
    released, retried = (shard.claim_by_id(shard.enqueue(name)) for name in ("one", "two"))
    shard.claim(served=("one", "two"))  # removes their first entries
    shard.release(released)
    shard.finish_one(retried, "failed")
    shard.requeue(retried.id)
    return []


def tasks_with_limits(shard: ShardClient) -> list[Suspect]:
    held_up(shard)
    set_limit(shard, "slow", rate="1/h")
    shard.claim_by_id(shard.enqueue(limits=["slow"]))
    return []


def a_task_over_its_total_timeout(shard: ShardClient) -> list[Suspect]:
    shard.make_due(DUE.TOTAL_TIMEOUT + shard.claim_by_id(shard.enqueue(total_timeout=90)).id)
    shard.promote()
    return []


def a_task_that_cleans_up(shard: ShardClient) -> list[Suspect]:
    shard.claim_by_id(shard.cleaning_task())
    return []


def an_ended_task_with_a_total_timeout(shard: ShardClient) -> list[Suspect]:
    shard.finish_one(shard.claim_by_id(shard.enqueue(total_timeout=90)))
    return []


def a_task_that_runs_beside_an_open_wait(shard: ShardClient) -> list[Suspect]:
    suspended_task(shard, first_of(condition("signal", "go"), condition("signal", "other")))
    send_signal_page(shard, "other")
    return []


def a_dependent_task(shard: ShardClient) -> list[Suspect]:
    shard.run(calls.add_dependent_task(task_request(), [Edge(shard.enqueue())]))
    return []


def a_flow_that_has_not_started(shard: ShardClient) -> list[Suspect]:
    flow = plan(node("first"))
    FlowClient(shard).stage(flow)
    return [("orphan", f"{flow.nodes[0].id} 0 {flow.id}")]


def a_flow_with_signals_and_a_callback(shard: ShardClient) -> list[Suspect]:
    flow = Flow("f")
    flow.signal("go", key="limited", timeout=600)
    flow.signal("go", key="patient")
    flow.on_success("report")
    nodes = flow.compile().nodes
    FlowClient(shard).start(*nodes)
    return [("orphan", f"{one.id} 0 ") for one in nodes]


def a_fallback_that_has_not_ended(shard: ShardClient) -> list[Suspect]:
    fallback = node("fallback", is_fallback=True)
    first = node("first", fallback=fallback.id)
    last = node("last", first)
    flows = FlowClient(shard)
    flows.start(first, fallback, last)
    flows.end("first", how="failed")
    return [("orphan", f"{last.id} 0 {first.id}")]


def a_flow_that_is_being_cancelled(shard: ShardClient) -> list[Suspect]:
    flow = FlowClient(shard).start(node("a"), node("b"), node("c"))
    shard.run(calls.cancel(flow.id, limit=1))
    return []


@pytest.mark.parametrize(
    "fill",
    [
        a_task_in_each_state,
        tasks_that_are_ready_again,
        tasks_with_limits,
        a_task_over_its_total_timeout,
        a_task_that_cleans_up,
        an_ended_task_with_a_total_timeout,
        a_task_that_runs_beside_an_open_wait,
        a_dependent_task,
        a_flow_that_has_not_started,
        a_flow_with_signals_and_a_callback,
        a_fallback_that_has_not_ended,
        a_flow_that_is_being_cancelled,
    ],
)
def test_nothing_is_repaired_that_is_right(
    shard: ShardClient, fill: Callable[[ShardClient], list[Suspect]]
) -> None:
    """A needless repair would run a task twice, or make a dead letter of one that only waits."""
    suspects = fill(shard) + all_suspects(shard)
    before = shard.dump()

    assert shard.run(repair_inconsistency(0, suspects)) == []
    assert shard.dump() == before


@pytest.mark.parametrize(
    "member",
    [
        DUE.WAIT_EDGES + UNKNOWN_ID,
        DUE.REMOTE_WAIT + UNKNOWN_ID,
        DUE.CYCLE_SEARCH + UNKNOWN_ID * 2,
    ],
)
def test_work_that_ends_by_itself_stays_due(shard: ShardClient, member: str) -> None:
    """Its task may be on another shard, so a missing record proves nothing."""
    shard.make_due(member)

    assert run_audit(shard).findings == []
    shard.promote()
    assert shard.execute("EXISTS", shard.key("due")) == 0


def test_a_task_that_asks_for_a_permit_needs_no_ready_list(shard: ShardClient) -> None:
    """A second entry would let it ask twice."""
    shard.audit_at_end = False
    new, retried = shard.enqueue(), shard.enqueue()
    shard.cancel(retried)
    shard.requeue(retried)
    first, _outdated, last = shard.execute("LPOP", shard.key("ready:default:2job"), 3)
    shard.execute("ZADD", shard.key("limit-waiting:~asking"), 1, first, 2, last)

    assert shard.run(repair_inconsistency(0, [("standing", new), ("standing", retried)])) == []


def test_a_long_ready_list_is_not_deleted_for_its_first_entries(shard: ShardClient) -> None:
    """Only 250 entries are read, and a task may stand behind them."""
    shard.audit_at_end = False
    shard.execute("RPUSH", shard.key("ready:default:3job"), *[UNKNOWN_ID] * 251)

    assert run_audit(shard).findings == []
