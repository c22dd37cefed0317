"""With replace, debounce and keep-last, the last call of a unique key decides what runs."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context
from coordq.errors import Conflict, QueueFull
from coordq.testing import run_burst
from tests.work.blobs.support import LARGE, expire, sweep_later, tracked
from tests.work.manual_worker import claim_task, claim_tasks, fail, finish_task, succeed
from tests.work.shard_client import ShardClient, task_request

HOUR_MS = 3_600_000
MODES = ["replace", "debounce", "keep-last"]
# A replaced task moves between lists, timers and counters, and this fixture audits them all.
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("shard")]


def call(client: Client, price: object, mode: str = "keep-last", **options: Any) -> str:
    """Enqueues a price with the one key of these tests, and returns the id of its task."""
    if mode == "debounce":
        options.setdefault("delay", 60)
    how: Any = {"unique": "price", "on_duplicate": mode, **options}
    return client.tasks.enqueue("job", {"price": price}, **how).id


def due_in_hours(client: Client, task_id: str) -> int:
    """Returns in how many hours a scheduled task becomes ready."""
    return round((client.tasks.get(task_id).due_in_ms or 0) / HOUR_MS)


# -- options -------------------------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.parametrize("mode", MODES)
def test_the_task_gets_all_options_of_the_last_call(client: Client, mode: str) -> None:
    """Also those that the last call leaves out go back to their defaults."""
    first = call(client, 1, mode, headers={"user": "ada"}, timeout=5, budget=3, limits=["old"])
    options: dict[str, Any] = {
        "queue": "other",
        "priority": "high",
        "role": "clerk",
        "headers": {"user": "bob"},
        "max_attempts": 2,
        "backoff": Backoff.fixed(7),
        "total_timeout": "9h",
        "expires": "8h",
        "limits": ["new"],
    }

    assert call(client, 2, mode, **options) == first

    with coordq.connect("fake://") as fresh:
        expected = fresh.tasks.get(call(fresh, 2, mode, **options))
    task = client.tasks.get(first)
    assert (task.args, task.spec) == (expected.args, expected.spec)


def test_the_task_reaches_an_agent_with_the_role_of_the_last_call(client: Client) -> None:
    """No task has required that role before."""
    clerk = Agent("clerk", role="clerk")

    @clerk.task
    async def job(price: int) -> int:
        return price

    task_id = call(client, 1, "replace")
    call(client, 2, "replace", role="clerk")
    run_burst(client, clerk)

    assert client.tasks.get(task_id).result == 2


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("by_time", [False, True])
def test_a_reminder_runs_at_the_time_of_the_last_call(
    client: Client, mode: str, *, by_time: bool
) -> None:
    """It is moved to a later time, and then to an earlier one."""
    task_id = call(client, 1, mode, delay="2h")
    for hours in (30, 1):
        if by_time and mode != "debounce":
            call(client, hours, mode, at=datetime.now(UTC) + timedelta(hours=hours))
        else:
            call(client, hours, mode, delay=f"{hours}h")
        assert due_in_hours(client, task_id) == hours


@pytest.mark.parametrize("mode", ["replace", "keep-last"])
def test_the_same_delay_does_not_postpone_a_task(
    client: Client, shard: ShardClient, mode: str
) -> None:
    """Otherwise steady calls would keep it from ever running."""
    task_id = call(client, 1, mode, delay="5h")
    shard.execute("ZINCRBY", shard.key("due"), -3 * HOUR_MS, task_id)

    call(client, 2, mode, delay="5h")

    assert due_in_hours(client, task_id) == 2


@pytest.mark.parametrize("tenant", [None, "acme"])
def test_a_ready_task_moves_to_the_queue_of_the_last_call(
    client: Client, tenant: str | None
) -> None:
    """As after a deploy that has changed its queue. No worker of the old one may get it."""
    task_id = call(client, 1, tenant=tenant)
    neighbour = client.tasks.enqueue("job", tenant=tenant).id

    call(client, 2, queue="other", tenant=tenant)

    assert [claim.id for claim in claim_tasks(client, want=5)] == [neighbour]
    assert claim_task(client, queue="other").id == task_id


def test_a_delay_takes_a_task_from_its_list_and_puts_it_back(client: Client) -> None:
    """The call without a delay wants it to run now."""
    task_id = call(client, 1)

    call(client, 2, delay="1h")
    assert not claim_tasks(client)
    call(client, 3)

    assert [claim.id for claim in claim_tasks(client, want=5)] == [task_id]


def test_a_task_changes_its_ordered_key_with_the_last_call(client: Client) -> None:
    """It no longer holds up its old key, and goes behind the tasks of the new one."""
    client.limits.set("account", ordered=True)
    task_id = call(client, 1, "replace", limits=["account:a"])
    behind = client.tasks.enqueue("job", limits=["account:a"]).id
    ahead = client.tasks.enqueue("job", limits=["account:b"]).id

    call(client, 2, "replace", limits=["account:b"], priority="high")

    claims = {claim.id: claim for claim in claim_tasks(client, want=5)}
    assert claims.keys() == {behind, ahead}
    succeed(client, claims[ahead])
    assert claim_task(client).id == task_id


def test_the_last_call_has_all_its_attempts(client: Client) -> None:
    """The failures were those of other arguments."""
    task_id = call(client, 1)
    finish_task(client, claim_task(client), "retry", {"type": "Boom"}, delay_ms=HOUR_MS)

    call(client, 2)

    task = client.tasks.get(task_id)
    assert (task.attempt, task.error, due_in_hours(client, task_id)) == (0, None, 1)


def test_the_last_call_has_its_whole_budget_and_no_crashes(
    client: Client, shard: ShardClient
) -> None:
    """Otherwise it could become a dead letter for what other arguments have done."""
    agent = Agent("prices")

    @agent.task
    async def job(ctx: Context, price: int) -> None:
        ctx.spend(price)
        raise coordq.Retry(after="1h")

    task_id = call(client, 6, budget=7)
    shard.release(shard.claim_only(), reason="crash")
    run_burst(client, agent)
    assert (client.tasks.get(task_id).crashes, client.tasks.budgets(task_id)[0].spent) == (1, 6)

    call(client, 5, budget=7)

    assert (client.tasks.get(task_id).crashes, client.tasks.budgets(task_id)[0].spent) == (0, 0)


@pytest.mark.parametrize("shards", [pytest.param(1, marks=pytest.mark.integration), 4])
def test_a_child_that_another_parent_has_replaced_belongs_to_that_call(
    url: str, shards: int
) -> None:
    """It spends that parent's budget, and is not cancelled with its first parent."""
    agent = Agent("prices")

    @agent.task(budget=10)
    async def parent(ctx: Context, price: int) -> None:
        options: Any = {"unique": "price", "on_duplicate": "keep-last"}
        await ctx.wait_for([await ctx.spawn("job", {"price": price}, **options)])

    with coordq.connect(f"{url}-own&shards={shards}") as client:
        parents = []
        for price in (1, 2):
            parents.append(parent.enqueue(client, price))
            run_burst(client, agent)

        parents[0].cancel()

        (child,) = client.tasks.list(name="job")
        assert (child.state, child.args) == ("ready", {"price": 2})
        assert child.spec.inherited_budgets == (parents[1].id,)


def test_large_arguments_of_the_last_call_live_as_long_as_the_task(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their blob is named after a call that has created no task."""
    monkeypatch.setenv("COORDQ_BLOB_URL", tmp_path.as_uri())
    task_id = call(client, 1)
    call(client, LARGE)

    sweep_later(client)
    assert client.tasks.get(task_id).args == {"price": LARGE}

    succeed(client, claim_task(client))
    expire(client, task_id)
    sweep_later(client)
    assert not tracked(client)


# -- room ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["return", *MODES])
@pytest.mark.parametrize("on_full", ["reject", "shed"])
def test_a_duplicate_needs_no_room(client: Client, mode: str, on_full: str) -> None:
    """It adds no task, so it is not refused, and no other task is shed for it."""
    client.queues.set("default", max_backlog=2)
    client.tasks.enqueue("job", priority="low")
    first = call(client, 1, mode)

    assert call(client, 2, mode, on_full=on_full) == first
    assert client.dead_letters.count() == 0


def test_a_replacement_needs_the_room_that_it_adds(client: Client) -> None:
    """That is a place in another queue, or more bytes. A refused call changes nothing."""
    client.queues.set("default", max_bytes=500)
    client.queues.set("full", max_backlog=1)
    client.tasks.enqueue("job", queue="full")
    task_id = call(client, 1)

    with pytest.raises(QueueFull, match="'full'"):
        call(client, 2, queue="full", on_full="reject")
    with pytest.raises(QueueFull, match="'default'"):
        call(client, "x" * 500, on_full="reject")

    assert client.tasks.get(task_id).args == {"price": 1}


@pytest.mark.parametrize("key", [{"limits": ["account:a"]}, {"unique": "k"}])
def test_no_task_of_a_bulk_overtakes_one_that_waits_for_room(
    client: Client, shard: ShardClient, key: dict[str, Any]
) -> None:
    """The second task of the key would fit, and so does a task without that key."""
    client.limits.set("account", ordered=True)
    client.queues.set("default", max_bytes=500)
    large = task_request(args={"text": "x" * 500}, **key)

    results = shard.enqueue_requests([large, task_request(**key), task_request()])

    assert [result.no_room for result in results] == [True, True, False]


# -- repeated calls ------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["replace", "keep-last"])
def test_a_repeated_replacement_has_one_effect(shard: ShardClient, mode: str) -> None:
    """The repeat neither undoes a later call, nor makes a task when the holder has ended."""
    first, second, third = (
        task_request(args={"n": n}, unique="k", on_duplicate=mode) for n in range(3)
    )
    for request in (first, second, third, second, first):
        assert shard.enqueue_request(request).id == first.id
    held = shard.claim_only()
    shard.finish_one(held)

    assert shard.enqueue_request(third).id == first.id

    assert (held.args, shard.claim().claims) == (third.args, ())


# -- keep-last -----------------------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.parametrize("pause", ["retry", "snooze", "release", "suspend"])
def test_a_later_call_waits_until_the_earlier_task_has_ended(
    client: Client, shard: ShardClient, pause: str
) -> None:
    """Between two of its runs the earlier task holds no permit, but it must not come last."""
    old = call(client, 10)
    running = shard.claim_only()
    new = call(client, 20)
    assert not shard.claim(5).claims

    shard.finish_one(running, pause, delay_ms=HOUR_MS)
    if pause != "release":
        assert not shard.claim(5).claims
        shard.make_due(f"z{old}" if pause == "suspend" else old)

    (again,) = shard.claim(5).claims
    assert again.id == old
    shard.finish_one(again)
    assert shard.claim_only().id == new


def test_a_later_call_starts_when_the_earlier_task_is_cancelled(client: Client) -> None:
    """That also holds for a third call, after the second was cancelled."""
    old = call(client, 10)
    running = claim_task(client)
    client.tasks.cancel(call(client, 20))
    finish_task(client, running, "retry", {"type": "Boom"}, delay_ms=HOUR_MS)
    last = call(client, 30)
    assert not claim_tasks(client)

    client.tasks.cancel(old)

    assert claim_task(client).id == last


@pytest.mark.quick
@pytest.mark.parametrize("fails_first", [False, True])
def test_an_operator_cannot_run_an_earlier_call_last(client: Client, *, fails_first: bool) -> None:
    """The later call comes while the earlier one runs, or when that is a dead letter already."""
    old = call(client, 10)
    running = claim_task(client)
    if fails_first:
        fail(client, running)
    call(client, 20)
    if not fails_first:
        fail(client, running)
    succeed(client, claim_task(client))

    with pytest.raises(Conflict, match="superseded"):
        client.tasks.retry(old)


@pytest.mark.parametrize("mode", MODES)
def test_a_requeue_does_not_overwrite_the_result_of_a_later_call(
    client: Client, shard: ShardClient, mode: str
) -> None:
    """`why` does not recommend it either."""
    old = call(client, 10, mode, delay=60)
    shard.make_due(old)
    fail(client, claim_task(client))
    shard.make_due(call(client, 20, mode, delay=60))
    succeed(client, claim_task(client))

    assert client.dead_letters.requeue(everything=True) == 0
    assert "cannot be retried" in client.tasks.why(old)


def test_a_call_that_was_shed_supersedes_the_running_one(client: Client) -> None:
    """It never held the key, but it is the later call."""
    old = call(client, 10)
    running = claim_task(client)
    client.queues.set("default", max_bytes=10)
    call(client, 20, on_full="shed")
    client.queues.set("default", max_bytes=0)
    fail(client, running)

    with pytest.raises(Conflict, match="superseded"):
        client.tasks.retry(old)


def test_a_requeue_of_all_dead_letters_runs_the_last_call(
    client: Client, shard: ShardClient
) -> None:
    """One of them was shed as it came. A purged task leaves no trace of its key."""
    for price in (10, 20):
        call(client, price)
        fail(client, claim_task(client))
    client.queues.set("default", max_bytes=10)
    call(client, 30, on_full="shed")
    client.queues.set("default", max_bytes=0)

    assert client.dead_letters.requeue(everything=True) == 1

    last = claim_task(client)
    assert last.args == b'{"price":30}'
    fail(client, last)
    client.dead_letters.purge(everything=True)
    assert not [key for key in shard.keys_of_shard() if "-call:" in key and "newest" not in key]


def test_a_task_that_waits_for_a_later_call_of_its_key_is_a_deadlock(client: Client) -> None:
    """The later call cannot start before it has ended, and `why` has to say so."""
    agent = Agent("prices")

    @agent.task(unique="price", on_duplicate="keep-last")
    async def publish(ctx: Context, price: int) -> None:
        await ctx.wait_for([await ctx.spawn(publish, {"price": price + 1})])

    handle = publish.enqueue(client, 1)
    run_burst(client, agent)

    assert "has the same unique key as" in client.tasks.why(handle.id)


@pytest.mark.parametrize("has_later_call", [False, True])
def test_a_task_that_outlives_its_period_is_superseded_too(
    client: Client, shard: ShardClient, *, has_later_call: bool
) -> None:
    """Its retry would overwrite the newer price. A call that replaces it does not count."""
    old = call(client, 10, "debounce")
    assert call(client, 11, "debounce") == old
    client.tasks.retry(old)  # ends its delay
    running = claim_task(client)
    end_period = ("PEXPIREAT", shard.key(f"unique:{running.spec.unique}"), 1)
    shard.execute(*end_period)
    if has_later_call:
        client.tasks.retry(call(client, 20, "debounce"))
        succeed(client, claim_task(client))
        shard.execute(*end_period)
        assert not shard.execute("EXISTS", shard.key(f"last-call:{running.spec.unique}"))
    fail(client, running)

    assert client.dead_letters.requeue(everything=True) == (0 if has_later_call else 1)
