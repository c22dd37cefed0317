"""A held task has not failed, so it keeps all that an unfinished task has."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context
from coordq.base.ids import new_id, shard_of
from coordq.testing import InProcessWorker, run_burst
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.model import format_state
from coordq.work.worker.child.startup.loader import load
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, finish_task
from tests.work.replay.deploys.refunds import asking, held_refund, hold_all, paying
from tests.work.replay.deploys.releases import begin, release, run
from tests.work.shard_client import ShardClient
from tests.work.tasks.shards.sharded_namespace import ShardedNamespace

pytestmark = pytest.mark.integration


@pytest.fixture(params=[1, pytest.param(3, marks=pytest.mark.integration)])
def client(request: pytest.FixtureRequest, redis_url: str, namespace: str) -> Iterator[Client]:
    """A client with one shard or several."""
    with coordq.connect(f"{redis_url}?shards={request.param}", namespace=namespace) as made:
        yield made


def assert_audit_finds_nothing(client: Client) -> None:
    """Runs the audit of `coordq queue audit` on each shard."""
    for shard in range(client.engine.shards):
        assert Audit(client.engine, shard, dry_run=True).run().findings == []


def test_it_keeps_its_unique_key(client: Client) -> None:
    """No later call replaces its arguments, and one with keep-last waits for it."""
    modes = ("return", "replace", "debounce", "keep-last")
    held = {mode: client.tasks.enqueue("job", unique=mode) for mode in modes}
    hold_all(client, approved=len(modes))

    later = {}
    for mode in modes:
        delay = "1h" if mode == "debounce" else 0
        options = {"unique": mode, "on_duplicate": mode, "delay": delay}
        later[mode] = client.tasks.enqueue("job", {"later": True}, **options)  # type: ignore[arg-type]
    run_burst(client, release(paying))

    assert [mode for mode in modes if later[mode].id == held[mode].id] == ["return", "replace"]
    assert [(one.describe().held, one.describe().args) for one in held.values()] == [
        (True, {})
    ] * len(modes)
    assert later["keep-last"].describe().state == "ready"
    assert_audit_finds_nothing(client)
    run_burst(client, release(asking))
    assert {one.describe().result for one in held.values()} == {"paid"}


def test_it_keeps_its_ordered_key(client: Client) -> None:
    """The next task starts only when it has ended, and `why` names the cause."""
    client.limits.set("account", ordered=True)
    first = held_refund(client, limits=["account:7"])
    second = client.tasks.enqueue("job", limits=["account:7"])

    assert run(client, second, paying).state == "ready"
    assert "About that task: It is held" in client.tasks.why(second.id)
    assert_audit_finds_nothing(client)
    client.tasks.resume(first.id)

    assert run(client, second, paying).state == first.describe().state == "succeeded"
    assert first.describe().since_ms <= second.describe().since_ms


def test_it_keeps_its_children_and_its_parent_goes_on_waiting(client: Client) -> None:
    """After the rollback, the parent gets the result of the child that was spawned before."""
    family = Agent("family")

    @family.task
    async def parent(ctx: Context) -> object:
        return await ctx.wait_for(await ctx.spawn("job"))

    async def old(ctx: Context) -> object:
        child = await ctx.spawn("child")
        await ctx.wait_approval("refund")
        return await ctx.wait_for(child)

    top = client.tasks.enqueue("parent")
    run_burst(client, family, release(old))
    client.tasks.approve(client.tasks.approvals()[0].task_id)
    run_burst(client, family, release(paying))

    (child,) = client.tasks.list(name="child")
    assert (top.describe().state, client.stats().held, child.state) == ("suspended", 1, "ready")
    assert_audit_finds_nothing(client)
    finish_task(client, claim_task(client, "child", shard=shard_of(child.id)), "succeeded", 42)
    run_burst(client, family, release(old))
    assert top.describe().result == 42


def test_it_keeps_its_attempts_and_timers_through_a_retry_and_a_resume(client: Client) -> None:
    """A retry is not refused while the task is ready, or its queue is full."""
    handle = client.tasks.enqueue("job", expires="1h", total_timeout="2h")
    shard = ShardClient(client.engine, shard_of(handle.id))
    finish_task(client, claim_task(client, shard=shard.shard), "retry", {"type": "Boom"})
    hold_all(client)
    client.queues.set("default", max_backlog=1)
    timers = ("ZMSCORE", shard.key("due"), f"x{handle.id}", f"y{handle.id}")
    before = shard.execute(*timers)
    error = handle.describe().error

    for _ in range(2):
        task = client.tasks.retry(handle.id)
        assert (task.state, task.held, task.attempt, task.error) == ("ready", True, 1, error)
    assert "It is being tried again" in client.tasks.why(handle.id)
    assert format_state(run(client, handle, paying)) == "held"

    assert client.tasks.resume(handle.id).attempt == 1
    assert shard.execute(*timers) == before
    assert before[0] is None, "a task that has started cannot expire in its queue"
    assert_audit_finds_nothing(client)


@pytest.mark.parametrize(("on_conflict", "is_held"), [("skip", False), ("cancel-oldest", True)])
def test_a_try_and_a_clean_up_wait_for_a_permit(
    client: Client, on_conflict: Any, *, is_held: bool
) -> None:
    """Otherwise the start of any worker could drop a held task."""
    client.limits.set("account", concurrency=1, on_conflict=on_conflict)
    other = Agent("other")

    @other.task
    async def occupy() -> None:
        await asyncio.Event().wait()

    limits = ["account"]
    handle = held_refund(client, limits=limits) if is_held else begin(client, asking, limits=limits)
    blocker = client.tasks.enqueue("occupy", limits=limits)
    with InProcessWorker(client, other, drain_timeout=0):
        wait_until(lambda: blocker.describe().state == "running")
        if not is_held:
            handle.cancel()
        assert run(client, handle, asking).state == "ready"

        blocker.cancel()
        with InProcessWorker(client, release(asking)):
            wait_until(lambda: handle.describe().state.ended)

    assert "not cleaned up" not in str(handle.describe().error)


@pytest.mark.parametrize("on_conflict", ["skip", "cancel-oldest", "cancel-newest"])
def test_a_task_that_wakes_waits_for_a_permit(client: Client, on_conflict: Any) -> None:
    """It would otherwise be dropped half done, or cancel the other task."""
    client.limits.set("queue:default", concurrency=1, on_conflict=on_conflict)
    other = Agent("other")

    @other.task
    async def occupy() -> None:
        await asyncio.Event().wait()

    handle = client.tasks.enqueue("job")
    with InProcessWorker(client, other, release(asking), drain_timeout=0):
        wait_until(lambda: handle.describe().state == "suspended")
        blocker = client.tasks.enqueue("occupy")
        wait_until(lambda: blocker.describe().state == "running")
        client.tasks.approve(handle.id)
        if on_conflict == "cancel-oldest":  # or its result would overwrite the newer one
            wait_until(lambda: handle.describe().cancel_requested)
            blocker.cancel()  # the clean-up needs its permit
            wait_until(lambda: handle.describe().state == "cancelled")
            assert "not cleaned up" not in str(handle.describe().error)
            return
        wait_until(lambda: client.limits.get("queue:default").waiting)
        assert blocker.describe().state == "running"

        blocker.cancel()
        assert handle.result(60) == "paid"


ISOLATED = """
import time, coordq
agent = coordq.Agent("shop")

@agent.task(isolation="process")
async def job(ctx):
    if {reads}:
        await ctx.wait_approval("go")
    time.sleep(600)  # its own timeout cannot fire either
"""


@pytest.mark.long
@pytest.mark.parametrize("client", [1], indirect=True)
@pytest.mark.parametrize(("reads", "state"), [(False, "held"), (True, "failed")])
def test_the_timeout_of_an_isolated_try_counts_only_after_the_replay(
    client: Client, tmp_path: Path, state: str, *, reads: bool
) -> None:
    """Only its process knows how far the handler has come."""

    async def first(ctx: Context) -> None:
        await ctx.wait_approval("go")

    async def second() -> None:
        pass

    handle = begin(client, first, timeout=10, max_attempts=1)
    client.tasks.approve(handle.id)
    assert run(client, handle, second).held
    file = tmp_path / f"isolated_{state}.py"
    file.write_text(ISOLATED.format(reads=reads))

    run_burst(client, *load([str(file)]))

    assert format_state(handle.describe()) == state


@pytest.mark.parametrize("client", [3], indirect=True)
def test_a_task_of_another_shard_that_gives_way_cleans_up(client: Client) -> None:
    """It is ready after a crash, and still has its permit when a newer task comes."""
    client.limits.set("queue:default", concurrency=1, on_conflict="cancel-oldest")
    deleted: list[str] = []

    async def with_sandbox(ctx: Context) -> None:
        await ctx.step("create", int)
        try:
            await ctx.wait_approval("go")
            await ctx.step("use", int)
        finally:
            await ctx.step.options(cleanup=True)("delete", deleted.append, "sandbox")

    other = Agent("other")

    @other.task
    async def newer() -> None:
        pass

    def claim() -> Any:
        return ShardedNamespace(client).claim(1)

    handle = begin(client, with_sandbox, id=new_id(1))
    client.tasks.approve(handle.id)
    with InProcessWorker(client, other):
        ShardClient(client.engine, 1).release(wait_until(claim)[0], reason="crash")
        client.tasks.enqueue("newer", id=new_id(0))
        wait_until(lambda: handle.describe().cancel_requested or handle.describe().state.ended)

        with InProcessWorker(client, release(with_sandbox)):
            wait_until(lambda: handle.describe().state == "cancelled")

    assert deleted == ["sandbox"]


@pytest.mark.parametrize("client", [1], indirect=True)
def test_a_patch_that_came_too_late_is_named(client: Client) -> None:
    """The usual advice is to add one."""

    async def changed(ctx: Context) -> None:
        await ctx.step("check", int)
        await ctx.wait_approval("go")

    async def patched(ctx: Context) -> None:
        if await ctx.patched("fraud"):
            await ctx.step("check", int)
        await ctx.wait_approval("go")

    handle = begin(client, changed)
    client.tasks.approve(handle.id)

    assert run(client, handle, patched).held
    assert "ctx.patched('fraud') is false" in client.tasks.why(handle.id)
    assert run(client, handle, changed).state == "succeeded"
