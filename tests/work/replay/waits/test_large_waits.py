"""A wait for many tasks adds and removes its edges in pages."""

from __future__ import annotations

import pytest

from coordq import Agent, Context
from coordq.errors import Conflict
from coordq.testing import FakeContext
from coordq.work.replay.waits.waits import COPIED_MAX
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.calls.finish import TaskOutcome
from tests.work.replay.waits.wait_helpers import suspend, suspended_task, wait, wait_result
from tests.work.shard_client import ShardClient, task_requests

AMOUNT = 250


@pytest.fixture
def ids(shard: ShardClient) -> tuple[str, ...]:
    """Ready tasks, more than two pages of them."""
    requests = task_requests(AMOUNT)
    shard.enqueue_requests(requests)
    return tuple(one.id for one in requests)


def count_edges(shard: ShardClient, ids: tuple[str, ...], waiter: str) -> int:
    """How many edges lead from these tasks to the waiter."""
    lists = (shard.execute("LRANGE", shard.key(f"children:{one}"), 0, -1) for one in ids)
    return sum(edges.count(f"{waiter}aw".encode()) for edges in lists)


def settle(shard: ShardClient) -> None:
    """Runs all further pages."""
    for _ in range(5):
        shard.promote()


def succeed(shard: ShardClient, amount: int) -> None:
    """Ends the oldest tasks, without running what is due."""
    for task_id in shard.execute("LRANGE", shard.key("ready:default:2job"), 0, amount - 1):
        if shard.state(task_id.decode()) == "ready":
            held = shard.claim_by_id(task_id.decode())
            shard.finish(TaskOutcome("succeeded", held.id, held.fence, b"1"))


@pytest.mark.integration
def test_the_last_task_resumes_it(shard: ShardClient, ids: tuple[str, ...]) -> None:
    """The end of all tasks of the first page does not, and an audit meanwhile repairs nothing."""
    waiter = suspended_task(shard, wait("tasks", ids=ids)).id
    assert count_edges(shard, ids, waiter) == 100

    succeed(shard, 120)
    assert not Audit(shard.engine).run().findings
    settle(shard)
    for task_id in ids[120:-1]:
        shard.cancel(task_id)
    assert shard.state(waiter) == "suspended"

    shard.cancel(ids[-1])
    assert (shard.state(waiter), wait_result(shard, waiter)) == ("ready", None)


@pytest.mark.integration
def test_the_last_page_resumes_it_if_all_have_ended(
    shard: ShardClient, ids: tuple[str, ...]
) -> None:
    """No edge is left that could."""
    waiter = suspended_task(shard, wait("tasks", ids=ids)).id
    succeed(shard, AMOUNT)

    settle(shard)

    assert (shard.state(waiter), wait_result(shard, waiter)) == ("ready", None)


def test_a_later_page_finds_a_cycle(shard: ShardClient, ids: tuple[str, ...]) -> None:
    """The task becomes a dead letter, and leaves no edges."""
    held = shard.claim_by_id(shard.enqueue("waiter"))
    other = suspended_task(shard, wait("tasks", ids=(held.id,))).id
    assert suspend(shard, held, wait("tasks", ids=(*ids, other))) == "ok"

    settle(shard)

    assert (shard.state(held.id), shard.state(other)) == ("failed", "ready")
    assert b"dependency-cycle" in shard.execute("GET", shard.key(f"t:{held.id}"))
    assert count_edges(shard, ids, held.id) == 0


@pytest.mark.integration
def test_a_timeout_resumes_it_after_its_edges_are_gone(
    shard: ShardClient, ids: tuple[str, ...]
) -> None:
    """They would count for its next wait."""
    waiter = suspended_task(shard, wait("tasks", ids=ids), timeout_ms=60_000).id
    settle(shard)
    shard.make_due(f"z{waiter}")

    shard.promote()
    assert (shard.state(waiter), count_edges(shard, ids, waiter)) == ("suspended", 150)
    assert not Audit(shard.engine).run().findings
    settle(shard)

    assert (wait_result(shard, waiter), count_edges(shard, ids, waiter)) == (
        {"error": "timeout"},
        0,
    )


@pytest.mark.integration
@pytest.mark.parametrize("is_requeued", [False, True])
def test_a_cancel_ends_it_at_once(
    shard: ShardClient, ids: tuple[str, ...], *, is_requeued: bool
) -> None:
    """Its edges go later, but before it waits again."""
    waiter = suspended_task(shard, wait("tasks", ids=ids)).id
    settle(shard)

    shard.cancel(waiter)
    assert (shard.state(waiter), count_edges(shard, ids, waiter)) == ("cancelled", 150)
    if is_requeued:
        shard.requeue(waiter)
        suspend(shard, shard.claim_by_id(waiter), wait("tasks", ids=ids[:2]))
    settle(shard)

    assert count_edges(shard, ids, waiter) == (2 if is_requeued else 0)


@pytest.mark.integration
def test_an_audit_resumes_a_wait_whose_pages_have_stopped(
    shard: ShardClient, ids: tuple[str, ...]
) -> None:
    """An earlier build drops the due member that it does not know."""
    waiter = suspended_task(shard, wait("tasks", ids=ids)).id
    shard.execute("ZREM", shard.key("due"), f"w{waiter}")

    Audit(shard.engine).run()

    assert (shard.state(waiter), count_edges(shard, ids, waiter)) == ("ready", 0)


@pytest.mark.parametrize("has_run_again", [False, True])
async def test_a_replay_reads_large_results_again_and_refuses_changed_ones(
    *, has_run_again: bool
) -> None:
    """They are too large for the journal, which keeps only their digests, and short errors."""
    report = ["x" * COPIED_MAX]

    @Agent("a").task
    async def parent(ctx: Context) -> list[str]:
        children = [await ctx.spawn("report"), await ctx.spawn("broken")]
        results = await ctx.wait_for(children, return_errors=True)
        if has_run_again:
            report[0] = "changed"
        await ctx.step("fails once", lambda: 1 / (ctx.attempt - 1))
        return [results[0][0], type(results[1]).__name__]

    ctx = FakeContext(results={"report": report, "broken": KeyError()})
    if has_run_again:
        with pytest.raises(Conflict, match="has run again"):
            await parent(ctx)
    else:
        assert await parent(ctx) == [*report, "TaskFailed"]
