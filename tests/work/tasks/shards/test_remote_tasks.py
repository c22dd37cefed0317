"""A task waits for, keeps, spawns and cancels tasks of other shards."""

from __future__ import annotations

import json
from itertools import pairwise
from typing import Any

import pytest

from coordq import Flow
from coordq.base.ids import child_id, new_id
from coordq.errors import CoordqError, StaleClaim, TaskCancelled, TaskNotFound
from coordq.work.flows.calls import add_dependent_task
from coordq.work.flows.model import Edge
from coordq.work.replay.context_protocols import SpawnRequest
from coordq.work.replay.spawn_calls import announce_spawn, as_spawn, keep_tasks
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.enqueue import enqueue
from coordq.work.tasks.shards._sync.api import flush_outbox
from tests.work.shard_client import task_request
from tests.work.tasks.retention.spawn_helpers import run_due
from tests.work.tasks.shards.sharded_namespace import ShardedNamespace

pytestmark = pytest.mark.integration

CHILD = SpawnRequest("job", {}, "child", has_key=True, after=(), options={})


def start(shards: ShardedNamespace, *where: int) -> list[Claim]:
    return [shards[shard].claim_by_id(shards[shard].enqueue()) for shard in where]


def wait(shards: ShardedNamespace, waiter: Claim, *others: Claim) -> None:
    ids = [one.id for one in others]
    shards[0].run(keep_tasks(waiter.key, ids))
    shards.finish(waiter, "suspend", json.dumps({"kind": "tasks", "key": "k", "ids": ids}).encode())


def announce(shards: ShardedNamespace, parent: Claim) -> str:
    task_id = child_id(parent.id, CHILD.key, 3)
    shards[0].run(announce_spawn(parent.key, CHILD, task_id))
    shards.deliver()
    return task_id


def create(shards: ShardedNamespace, parent: Claim, task_id: str) -> None:
    call = enqueue(task_request(id=task_id, unique="one"))
    assert shards[0].run(as_spawn(call, parent.key, CHILD, task_id)).id == task_id


def test_a_task_resumes_when_the_last_has_ended(shards: ShardedNamespace) -> None:
    """One ends before its shard knows of the wait. All are kept until the waiter is done."""
    waiter, near, early, late = start(shards, 1, 1, 0, 2)
    wait(shards, waiter, near, early, late)
    for one in (early, near, late):
        assert shards[1].state(waiter.id) == "suspended"
        shards.audit()
        shards.finish(one)
        shards.deliver()

    assert shards[0].execute("TTL", shards[0].key(f"t:{early.id}")) == -1
    shards.finish(*shards.claim_all())
    shards.deliver()
    assert shards[0].execute("TTL", shards[0].key(f"t:{early.id}")) > 0
    assert shards.keys("need", "remote-waits", "children", "outbox:") == []


def test_a_wait_survives_a_lost_message(shards: ShardedNamespace) -> None:
    """A failover may lose one."""
    waiter, other = start(shards, 1, 2)
    wait(shards, waiter, other)
    shards[1].execute("DEL", shards[1].key("outbox:2"))
    shards.finish(other)
    shards.skip_time()

    assert shards.state(waiter.id) == "ready"


@pytest.mark.parametrize("at_once", [True, False])
@pytest.mark.parametrize("where", [(0, 1), (1, 2, 3), (1, 2, 2, 1)], ids=str)
def test_a_cycle_is_found(
    shards: ShardedNamespace, where: tuple[int, ...], *, at_once: bool
) -> None:
    """No shard sees all of it. The error names the whole way round."""
    ring = start(shards, *where)
    for waiter, other in pairwise([*ring, ring[0]]):
        if not at_once:
            assert "failed" not in {shards.state(one.id) for one in ring}
        wait(shards, waiter, other)

    failed, *_ = (one.id for one in ring if shards.state(one.id) == "failed")
    error = shards[failed].task(failed).error or {}
    assert sorted(error["path"]) == sorted(one.id for one in ring)


def test_a_long_search_for_a_cycle_goes_on_to_other_shards(shards: ShardedNamespace) -> None:
    """Many tasks wait for a task in the middle of the cycle, so its shard needs several calls."""
    last, middle, first = start(shards, 0, 1, 2)
    shards.client.tasks.enqueue_many([("job", {})] * 200, depends_on=middle.id)
    wait(shards, middle, first)
    wait(shards, last, middle)
    shards.deliver()
    run_due(shards[middle.id])

    wait(shards, first, last)
    shards.deliver()
    run_due(shards[middle.id])
    shards.deliver()

    error = shards[last.id].task(last.id).error or {}
    assert error["path"] == [middle.id, first.id, last.id]


@pytest.mark.parametrize(("outcome", "state"), [("succeeded", "ready"), ("failed", "cancelled")])
def test_a_task_depends_on_several_shards(
    shards: ShardedNamespace, outcome: str, state: str
) -> None:
    """Meanwhile `why` names the task that is left, and the audit sees no orphan."""
    first, second = start(shards, 1, 2)
    handle = shards.client.tasks.enqueue("job", depends_on=[first.id, second.id])
    shards.finish(first)
    shards.audit()
    assert second.id in shards.client.tasks.why(handle.id)
    shards.finish(second, outcome)

    assert shards.state(handle.id) == state


def test_a_child_on_another_shard_is_made_once(shards: ShardedNamespace) -> None:
    """Although it has ended and was purged. Then only the parent's list of it is left."""
    (parent,) = start(shards, 1)
    create(shards, parent, child := announce(shards, parent))
    shards.finish(*shards.claim_all(), "failed")
    shards.client.dead_letters.purge(everything=True)
    shards.audit()
    create(shards, parent, announce(shards, parent))

    assert shards.state(child) == "failed"
    shards.finish(parent)
    shards.deliver()
    assert shards.keys("need", "spawned", f"t:{child}") == [f"spawned:{parent.id}"]


def test_a_child_on_another_shard_is_cancelled_with_its_parent(shards: ShardedNamespace) -> None:
    """If the cancel comes between the two calls of a spawn, there is no child."""
    parent, slow_parent = start(shards, 1, 2)
    create(shards, parent, child := announce(shards, parent))
    late_child = announce(shards, slow_parent)
    for one in (parent, slow_parent):
        shards[one.id].cancel(one.id)

    assert shards.state(child) == "cancelled"
    with pytest.raises(TaskCancelled):
        create(shards, slow_parent, late_child)


def test_a_cancel_reaches_other_shards_without_a_worker(shards: ShardedNamespace) -> None:
    """Or the child would start as soon as there is one."""
    (parent,) = start(shards, 1)
    create(shards, parent, child := announce(shards, parent))
    shards.client.tasks.cancel(parent.id)

    assert shards[child].state(child) == "cancelled"


def test_a_child_is_not_made_before_its_parent_has_announced_it(shards: ShardedNamespace) -> None:
    """Its shard could not tell whether the parent still runs."""
    (parent,) = start(shards, 1)

    with pytest.raises(StaleClaim):
        create(shards, parent, child_id(parent.id, CHILD.key, 3))


def test_a_key_of_a_local_child_is_not_given_to_a_remote_one(shards: ShardedNamespace) -> None:
    """The parent would have two children for one key."""
    (parent,) = start(shards, 1)
    announce(shards, parent)

    with pytest.raises(CoordqError, match="child"):
        shards[0].run(announce_spawn(parent.key, CHILD, child_id(parent.id, CHILD.key, 2)))


def test_a_task_that_is_named_twice_is_awaited_once(shards: ShardedNamespace) -> None:
    """Its shard reports its end only once."""
    waiter, other = start(shards, 1, 2)
    wait(shards, waiter, other, other)
    shards.deliver()

    shards.finish(other)
    shards.deliver()

    assert shards.state(waiter.id) == "ready"


def test_a_task_waits_for_the_fallback_of_a_node_on_another_shard(shards: ShardedNamespace) -> None:
    """The node has failed before the wait began, and its fallback has taken over."""
    flow = Flow("f")
    flow.task("job", fallback="job")
    shards.client.flows.run(flow.compile(2))
    (first,) = shards.claim_all()
    shards.finish(first, "failed")
    (waiter,) = start(shards, 1)

    wait(shards, waiter, first)
    assert shards.state(waiter.id) == "suspended"
    shards.finish(*shards.claim_all())

    assert shards.state(waiter.id) == "ready"


@pytest.mark.parametrize("shard", [1, 3], ids=["own shard", "other shard"])
def test_a_new_round_keeps_only_the_tasks_that_have_not_ended(
    shards: ShardedNamespace, shard: int
) -> None:
    """Otherwise an endless task would keep all that it has ever waited for."""
    holder, ended, running = start(shards, 1, shard, shard)
    shards[0].run(keep_tasks(holder.key, [ended.id, running.id]))
    shards.deliver()
    shards.finish(ended)

    shards.finish(holder, "continue", b"{}")
    shards.deliver()

    assert set(shards.keys("needed-by:")) == {f"needed-by:{running.id}"}
    shards.finish(running)
    shards.finish(shards[1].claim_by_id(holder.id), "continue", b"{}")
    shards.deliver()
    assert shards.keys("needed-by:") == []


def test_a_long_outbox_is_passed_on_completely(shards: ShardedNamespace) -> None:
    """It is read in pages."""
    (holder,) = start(shards, 1)
    shards[0].run(keep_tasks(holder.key, [shards[2].enqueue() for _ in range(51)]))

    assert flush_outbox(shards.client.engine, 1, 2) == 51


def test_a_wait_ends_if_the_task_on_the_other_shard_is_gone(shards: ShardedNamespace) -> None:
    """Nobody would ever tell of its end."""
    (waiter,) = start(shards, 1)

    what = {"kind": "tasks", "key": "k", "ids": [new_id(2)]}
    shards.finish(waiter, "suspend", json.dumps(what).encode())

    assert shards.state(waiter.id) == "ready"


def test_a_repeated_message_about_a_wait_adds_no_second_edge(shards: ShardedNamespace) -> None:
    """It is sent again and again while the wait lasts, which may be for weeks."""
    waiter, other = start(shards, 1, 2)
    wait(shards, waiter, other)
    for _ in range(2):
        shards.deliver()
        shards.skip_time()

    assert shards[2].execute("LLEN", shards[2].key(f"children:{other.id}")) == 1


def test_a_cycle_through_a_dependency_on_another_shard_is_found(shards: ShardedNamespace) -> None:
    """A handler waits for a task that was enqueued to run after it."""
    (first,) = start(shards, 1)
    later = shards.client.tasks.enqueue("job", id=new_id(2), depends_on=first.id)

    what = {"kind": "tasks", "key": "k", "ids": [later.id]}
    shards.finish(first, "suspend", json.dumps(what).encode())
    shards.deliver()

    assert "dependency-cycle" in {shards[one.id].task(one.id).reason for one in (first, later)}


def test_a_dependency_that_has_succeeded_on_another_shard_counts_at_once(
    shards: ShardedNamespace,
) -> None:
    """The task takes the room that it was admitted to, but still waits for its other parents."""
    done, running = start(shards, 1, 3)
    shards.finish(done)
    free, held = (task_request(shard=2) for _ in range(2))

    for request, parents in ((free, [done]), (held, [done, running])):
        edges = [Edge(parent.id) for parent in parents]
        shards[2].run(add_dependent_task(request, edges, succeeded=[done.id]))

    assert [shards[2].state(one.id) for one in (free, held)] == ["ready", "waiting"]
    shards.deliver()


def enqueue_batch(shards: ShardedNamespace, where: tuple[int, ...], parent: str) -> list[str]:
    items: list[Any] = [("job", {}, {"id": new_id(shard)}) for shard in where]
    return [one.id for one in shards.client.tasks.enqueue_many(items, depends_on=parent)]


@pytest.mark.parametrize("where", [(1, 1), (1, 2), (2, 3)], ids=["near", "mixed", "remote"])
def test_no_task_of_a_batch_is_enqueued_if_its_dependency_is_missing(
    shards: ShardedNamespace, where: tuple[int, ...]
) -> None:
    """Only the shard of the dependency can see that, and the others would accept their part."""
    with pytest.raises(TaskNotFound):
        enqueue_batch(shards, where, new_id(1))

    assert shards.keys("t:") == []


def test_a_batch_on_several_shards_starts_when_its_dependency_has_succeeded(
    shards: ShardedNamespace,
) -> None:
    """Each shard tells that of the dependency at once, which may otherwise let it expire."""
    (parent,) = start(shards, 1)
    ids = enqueue_batch(shards, (1, 2, 3), parent.id)
    assert shards.keys("outbox:") == []
    assert [shards.state(task_id) for task_id in ids] == ["waiting"] * 3

    shards.finish(parent)
    assert [shards.state(task_id) for task_id in ids] == ["ready"] * 3
