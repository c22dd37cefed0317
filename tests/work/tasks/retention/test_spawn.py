"""A child is made once for each key, and is cancelled with its ancestors."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

from coordq import Client
from coordq.base.ids import child_id
from coordq.engine.call import Call
from coordq.errors import QueueFull, StaleClaim, TaskCancelled, UnrecognizedData
from coordq.work.flows import calls
from coordq.work.journal.calls import read_page
from coordq.work.journal.model import Entry, WriteLabel
from coordq.work.replay.context_protocols import SpawnRequest
from coordq.work.replay.spawn_calls import as_spawn, keep_tasks, spawn_digest
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.enqueue import enqueue
from coordq.work.tasks.calls.finish import TaskOutcome
from tests.raising import raises_code
from tests.waiting import wait_until
from tests.work.flows.flow_client import FlowClient, node
from tests.work.limits.limit_helpers import set_limit
from tests.work.shard_client import ShardClient, task_request
from tests.work.tasks.retention.spawn_helpers import (
    let_results_expire,
    run_due,
    spawn,
    spawn_call,
    task_keys,
)

pytestmark = pytest.mark.integration


@pytest.fixture
def parent(shard: ShardClient) -> Claim:
    """A running task."""
    return shard.claim_by_id(shard.enqueue())


@pytest.mark.quick
@pytest.mark.parametrize("detached", [False, True])
@pytest.mark.parametrize("end", ["succeeded", "failed"])
def test_a_requeued_parent_makes_no_second_child(
    shard: ShardClient, parent: Claim, end: str, *, detached: bool
) -> None:
    """Neither expiry nor a purge of the child makes the parent forget it."""
    child = spawn(shard, parent, detached=detached)
    shard.finish_one(shard.claim_by_id(child), end)
    shard.finish_one(parent, "failed")
    let_results_expire(shard)
    shard.delete(child)
    shard.requeue(parent.id)

    assert spawn(shard, shard.claim_by_id(parent.id), detached=detached) == child
    assert shard.queue().ready == 0


def test_the_holder_of_a_unique_key_stays_the_answer(shard: ShardClient, parent: Claim) -> None:
    """The key is free when the parent runs again, but the work has been done."""
    holder = shard.enqueue("child", unique="order-1")
    assert spawn(shard, parent, unique="order-1") == holder
    shard.finish_one(shard.claim_by_id(holder))
    let_results_expire(shard)

    assert spawn(shard, parent, unique="order-1") == holder
    assert shard.state(holder) == "succeeded"


def test_a_key_with_other_arguments_is_refused(shard: ShardClient, parent: Claim) -> None:
    """The order of the arguments makes no difference."""
    child = spawn(shard, parent, args={"a": 1, "b": 2})

    assert spawn(shard, parent, args={"b": 2, "a": 1}) == child
    with raises_code("spawn-key-reused", match=child):
        spawn(shard, parent, args={"a": 2, "b": 1})


def test_equal_sets_are_equal_arguments() -> None:
    """Another process iterates over a set in another order. The order of a list counts."""

    def digest(value: Any) -> str:
        return spawn_digest(
            SpawnRequest("t", {"v": value}, key="", has_key=False, after=(), options={})
        )

    assert digest({0, 8}) == digest({8} | {0})
    assert digest([0, 8]) != digest([8, 0])


def test_a_spawn_that_was_refused_does_not_count(shard: ShardClient, parent: Claim) -> None:
    """Or the parent would wait for a child that was never made."""
    shard.set_queue_options(max_backlog=1)
    other = shard.enqueue()
    with pytest.raises(QueueFull):
        spawn(shard, parent, on_full="reject")
    shard.cancel(other)

    assert shard.state(spawn(shard, parent, on_full="reject")) == "ready"


def test_a_lost_claim_spawns_nothing(shard: ShardClient, parent: Claim) -> None:
    """A frozen worker may wake up long after the parent's keys have gone."""
    shard.finish_one(parent)

    with pytest.raises(StaleClaim):
        spawn(shard, parent)


@pytest.mark.parametrize("caller_dies", [False, True])
def test_a_cancel_reaches_any_depth_and_number(
    shard: ShardClient, parent: Claim, *, caller_dies: bool
) -> None:
    """The way leads through tasks that succeeded long ago, and takes several calls."""
    last = shard.claim_by_id(spawn(shard, parent))
    for _ in range(160):
        child = shard.claim_by_id(spawn(shard, last))
        shard.finish_one(last)
        last = child
    for number in range(400):
        spawn(shard, last, str(number))
    shard.finish_one(last)
    let_results_expire(shard)

    if caller_dies:
        shard.cancel(parent.id)
        assert shard.queue().ready > 0
        run_due(shard)
    else:
        Client(shard.engine).tasks.cancel(parent.id, reason="enough")

    assert (shard.queue().ready, shard.queue().cancelled) == (0, 400)
    shard.finish_one(parent, "cancelled")
    let_results_expire(shard)
    assert task_keys(shard) == []


def test_a_cancel_spares_what_is_not_a_child(shard: ShardClient, parent: Claim) -> None:
    """Waiting for a task, or finding it by its unique key, does not make it one's own."""
    holder = shard.enqueue("child", unique="shared")
    spawn(shard, parent, "duplicate", unique="shared")
    others = [holder, shard.enqueue(), spawn(shard, parent, detached=True)]
    shard.run(keep_tasks(parent.key, others))

    shard.cancel(parent.id)

    assert [shard.state(one) for one in others] == ["ready"] * 3


def test_a_spawn_that_races_a_cancel_leaves_no_child(shard: ShardClient, parent: Claim) -> None:
    """It comes first and its child is cancelled, or it comes second and is refused."""

    def spawn_until_refused(thread: int) -> None:
        with suppress(TaskCancelled):
            for number in count():
                spawn(shard, parent, f"{thread}.{number}")

    with ThreadPoolExecutor(3) as pool:
        ends = pool.map(spawn_until_refused, range(3))
        try:
            wait_until(lambda: shard.queue().ready > 10, what="some children")
        finally:
            shard.cancel(parent.id)
        list(ends)
    run_due(shard)

    assert shard.queue().ready == 0


def test_a_retried_parent_starts_its_cancelled_children_again(
    shard: ShardClient, parent: Claim
) -> None:
    """They wait for the same tasks as before. One that was cancelled by itself stays so."""
    outside = shard.enqueue()

    def run(claim: Claim) -> list[str]:
        first = spawn(shard, claim, "first")
        second = spawn(shard, claim, "second", after=(first, outside))
        return [first, second, spawn(shard, claim, "unwanted")]

    first, second, unwanted = run(parent)
    shard.cancel(unwanted)
    shard.cancel(parent.id)
    shard.finish_one(parent, "cancelled")
    shard.requeue(parent.id)

    again = run(shard.claim_by_id(parent.id))
    shard.finish_one(shard.claim_by_id(outside))

    assert [shard.state(one) for one in again] == ["ready", "waiting", "cancelled"]
    shard.finish_one(shard.claim_by_id(first))
    assert shard.state(second) == "ready"


@pytest.mark.quick
def test_the_cancel_of_a_flow_goes_on_without_its_caller(shard: ShardClient) -> None:
    """The caller dies after the first page."""
    flows = FlowClient(shard)
    flow = flows.start(*(node(f"n{number}") for number in range(7)))

    shard.run(calls.cancel(flow.id, limit=2))
    shard.execute("ZADD", shard.key("due"), "XX", 1, f"f{flow.id}")
    run_due(shard)

    assert flows.outcome(flow) == "cancelled"


def test_a_delayed_child_is_scheduled_since_its_spawn(
    client: Client, shard: ShardClient, parent: Claim
) -> None:
    """Its id has its parent's time, by which an `until` from before the spawn would take it."""
    child = client.tasks.get(spawn(shard, parent, delay=600))
    record = shard.execute("GET", shard.key(f"t:{child.id}"))

    assert child.state == "scheduled"
    assert child.since_ms >= client.tasks.get(parent.id).since_ms
    assert b" %d " % child.since_ms in record


def spawn_with(parent: Claim, how: dict[str, Any], **options: Any) -> Call[Any]:
    """Like `spawn_call`, with further arguments for `as_spawn`."""
    request = task_request("child", id=child_id(parent.id, "child"), **options)
    child = SpawnRequest("child", {}, "child", has_key=True, after=(), options=options)
    return as_spawn(enqueue(request), parent.key, child, request.id, **how)


def test_a_repeated_spawn_is_in_the_journal_once(shard: ShardClient, parent: Claim) -> None:
    """Its reply was lost."""
    call = spawn_with(
        parent, {"label": WriteLabel(1), "entry": Entry("spawn", "child", "succeeded")}
    )

    assert shard.run(call) == shard.run(call)
    assert len(shard.run(read_page(parent.id))[0]) == 1


def test_a_rejected_duplicate_does_not_become_the_child(shard: ShardClient, parent: Claim) -> None:
    """When the key is free again, the same spawn makes a child of its own."""
    holder = shard.enqueue("child", unique="k")
    call = spawn_with(parent, {"strict": True}, unique="k")
    assert shard.run(call).id == holder

    shard.cancel(holder)

    assert shard.run(call).id == child_id(parent.id, "child")


def test_a_child_that_cannot_be_ordered_is_refused_each_time(
    shard: ShardClient, parent: Claim
) -> None:
    """A second run must not take it for created."""
    for name in "ab":
        set_limit(shard, name, ordered=True)

    for _ in range(2):
        assert shard.run(spawn_call(parent, limits=["a", "b"])).order_refusal


def test_a_spawn_that_fails_leaves_no_child(shard: ShardClient, parent: Claim) -> None:
    """The next try makes it."""
    shard.execute("SET", shard.key("ready:default:2child"), "junk")
    with pytest.raises(UnrecognizedData):
        spawn(shard, parent)
    shard.execute("DEL", shard.key("ready:default:2child"))

    assert shard.state(spawn(shard, parent)) == "ready"


def test_a_child_may_shed_a_less_urgent_task(shard: ShardClient, parent: Claim) -> None:
    """As an enqueue does."""
    low = shard.enqueue("other", priority="low")
    shard.set_queue_options(max_backlog=1)

    child = spawn(shard, parent, on_full="shed")

    assert (shard.state(child), shard.state(low)) == ("ready", "failed")


def test_a_cancelled_child_stays_as_it_was_if_its_restart_is_refused(
    shard: ShardClient, parent: Claim
) -> None:
    """Its record is taken away while the new one is made."""
    child = spawn(shard, parent, on_full="reject")
    shard.cancel(parent.id)
    shard.finish_one(parent, "cancelled")
    shard.requeue(parent.id)
    shard.set_queue_options(max_backlog=1)
    before = shard.task(child)
    again = shard.claim_by_id(parent.id)
    shard.enqueue()

    with pytest.raises(QueueFull):
        spawn(shard, again, on_full="reject")

    assert (shard.state(child), shard.task(child).version) == ("cancelled", before.version)


def test_a_cancel_passes_over_a_child_that_is_gone(shard: ShardClient, parent: Claim) -> None:
    """The others are cancelled all the same."""
    shard.audit_at_end = False
    gone, other = spawn(shard, parent, "a"), spawn(shard, parent, "b")
    shard.execute("DEL", shard.key(f"t:{gone}"))

    shard.cancel(parent.id)

    assert shard.state(other) == "cancelled"


def test_a_cancel_reaches_more_children_than_one_call_can(
    shard: ShardClient, parent: Claim
) -> None:
    """They do not wait until the handler of their parent has stopped."""
    for number in range(120):
        spawn(shard, parent, str(number))

    shard.cancel(parent.id)
    run_due(shard)

    assert shard.queue().ready == 0


def test_children_are_cancelled_before_their_parent_cleans_up(
    shard: ShardClient, parent: Claim
) -> None:
    """The parent has not ended yet, and is not running."""
    child = spawn(shard, parent)
    shard.finish(TaskOutcome("snooze", parent.id, parent.fence, b"", 60_000, has_clean_up=True))

    shard.cancel(parent.id)

    assert (shard.state(parent.id), shard.state(child)) == ("ready", "cancelled")


def test_a_cancelled_node_takes_its_children_with_it(shard: ShardClient) -> None:
    """If only the node is cancelled, its flow does not do that."""
    flows = FlowClient(shard)
    flows.start(node("parent"), node("other"))
    parent = flows.take()["parent"]
    child = spawn(shard, parent)

    shard.cancel(parent.id)

    assert shard.state(child) == "cancelled"


def test_a_lost_claim_keeps_no_task(shard: ShardClient, parent: Claim) -> None:
    """Nothing would release it."""
    other = shard.enqueue()
    shard.release(parent)

    assert not shard.run(keep_tasks(parent.key, [other]))
    assert shard.execute("EXISTS", shard.key(f"needed-by:{other}")) == 0


@pytest.mark.parametrize(
    ("how", "outcome", "handled"), [("failed", "succeeded", "1"), ("succeeded", "succeeded", "0")]
)
def test_a_node_handles_a_failure_by_waiting_for_it_afterwards(
    shard: ShardClient, how: str, outcome: str, handled: str
) -> None:
    """As it would have if it had waited first. Tasks outside its flow are not affected."""
    flows = FlowClient(shard)
    flow, other_flow = (
        flows.start(node("waiter"), node("awaited")),
        flows.start(node("x"), node("y")),
    )
    held = flows.take()
    flows.finish(held["awaited"], how)
    flows.finish(held["x"], "failed")

    shard.run(keep_tasks(held["waiter"].key, [held["awaited"].id, held["x"].id, "0" * 22]))

    flows.finish(held["waiter"])
    flows.finish(held["y"])
    assert (flows.outcome(flow), flows.outcome(other_flow)) == (outcome, "failed")
    assert flows.fields(flow).get("handled", "0") == handled
