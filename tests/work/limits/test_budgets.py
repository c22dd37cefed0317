"""Spending is booked once, and a budget stops a task together with its descendants."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.call import Call
from coordq.errors import BudgetExceeded, FlowFailed, InvalidOption, TaskFailed
from coordq.testing import InProcessWorker
from coordq.work.tasks.calls.budgets import spend, update_budget
from tests.waiting import wait_until

PERIOD = "1000000/365days"
agent = Agent("spender")
paid: list[str] = []
go_on = threading.Event()


async def pay(ctx: Context, units: float) -> None:
    """A call that costs money."""
    paid.append(ctx.task_id)
    ctx.spend(units)


@agent.task(backoff=Backoff.fixed(0))
async def bumpy(ctx: Context) -> None:
    """Spends between waits and retries."""
    await ctx.sleep(0.01)
    await ctx.step("first", pay, ctx, 10)
    await ctx.sleep(0.01)
    await ctx.step("second", pay, ctx, 20)
    if ctx.attempt < 3:
        raise ConnectionError


@agent.task
def slow(ctx: Context[Client]) -> None:
    """Spends in a thread, and goes on running."""
    ctx.spend(5)
    go_on.wait(60)


@agent.task
async def work(ctx: Context, steps: int = 3, signal: str = "") -> int:
    """Spends 100 in each step."""
    if signal:
        await ctx.wait_signal(signal)
    for _ in range(steps):
        await ctx.step("pay", pay, ctx, 100)
    return steps


@agent.task
async def lead(ctx: Context, children: list[dict[str, Any]], task: str = "work") -> Any:
    """Spawns a child for each set of options, and waits unless they are detached."""
    ids = [await ctx.spawn(task, one.pop("args", None), **one) for one in children]
    return ids if children[0].get("detached") else await ctx.wait_for(ids)


@agent.task
async def frugal(ctx: Context) -> str:
    """Uses up its budget, and tries to go on after a wait."""
    await ctx.spawn(work, {"steps": 0})
    await ctx.step("pay", pay, ctx, 100)
    await ctx.sleep(0.01)
    with pytest.raises(BudgetExceeded):
        await ctx.spawn(work, {"steps": 0})
    return "stopped"


@pytest.fixture(
    params=[pytest.param(1, marks=pytest.mark.integration), 3], ids=["one shard", "three shards"]
)
def client(redis_url: str, namespace: str, request: pytest.FixtureRequest) -> Iterator[Client]:
    """A client with a worker, and a budget for each tenant."""
    paid.clear()
    go_on.clear()
    with coordq.connect(f"{redis_url}?shards={request.param}", namespace=namespace) as made:
        made.limits.set("tenant", quota=PERIOD)
        with InProcessWorker(made, agent):
            yield made
            go_on.set()


def expect_spent(client: Client, tenant: str, units: float) -> None:
    """Wait until the tenant's limit, which may be on another shard, has this spending."""
    wait_until(lambda: client.limits.get(f"tenant:{tenant}").spent == units, what=f"{units} units")


def spent(client: Client, task_id: str) -> list[tuple[float, float]]:
    """Spending and cap of each budget of a task."""
    return [(one.spent, one.cap) for one in client.tasks.budgets(task_id)]


def reason(handle: coordq.TaskHandle[Any]) -> tuple[str | None, int]:
    """Reason and attempt of a task that must fail."""
    with pytest.raises(TaskFailed):
        handle.result(30)
    return handle.describe().reason, handle.describe().attempt


@pytest.mark.integration
def test_the_declared_cost_is_replaced_once_across_waits_and_retries(client: Client) -> None:
    """The other task's spending would hide neither a second refund nor a second charge."""
    client.tasks.run("work", tenant="acme", wait_timeout=30)

    handle = client.tasks.enqueue("bumpy", tenant="acme", cost=70, budget=1000)
    handle.result(30)

    expect_spent(client, "acme", 330)
    assert spent(client, handle.id) == [(30, 1000)]


@pytest.mark.integration
def test_spending_is_booked_while_the_task_runs(client: Client) -> None:
    """So a crash does not lose it."""
    handle = client.tasks.enqueue("slow", tenant="acme", cost=2, budget=100)

    expect_spent(client, "acme", 5)

    assert (spent(client, handle.id), handle.describe().state) == ([(5, 100)], "running")


def test_totals_count_once_even_if_they_are_repeated_late_or_of_a_lost_claim(
    client: Client,
) -> None:
    """Replies get lost, and a worker that has lost its claim has still paid."""
    handle = client.tasks.enqueue("work", {"steps": 1}, tenant="acme", budget=500)
    handle.result(30)
    lost = f"{handle.id}|7"

    for total in (10, 10, 25, 10):
        client.engine.run(spend(lost, total))
        client.engine.run(update_budget(handle.id, lost, total))

    expect_spent(client, "acme", 125)
    assert spent(client, handle.id) == [(125, 500)]


@pytest.mark.integration
def test_children_inherit_the_tenant_unless_they_name_one(client: Client) -> None:
    """Also as nodes of a flow; the parent, which reports nothing, counts with its cost."""
    args = {"children": [{}, {"tenant": "other"}]}
    flow = coordq.Flow("f")
    flow.task("lead", args, tenant="acme", budget=5000)

    client.tasks.run("lead", args, tenant="acme", wait_timeout=30)
    client.flows.run(flow).result(30)

    expect_spent(client, "acme", 602)
    expect_spent(client, "other", 600)


def test_a_higher_budget_continues_the_whole_tree(client: Client) -> None:
    """Unique keys spread the grandchildren over the shards. No step is paid for twice."""
    three = [{"unique": key, "args": {"signal": "go"}} for key in "abc"]
    handle = client.tasks.enqueue(
        "lead", {"task": "lead", "children": [{"args": {"children": three}}]}, budget=100
    )
    wait_until(lambda: len(client.tasks.list(state="suspended")) == 5, what="all tasks")
    client.tasks.signal("go")
    assert reason(handle) == ("task-failed", 1)
    stopped = client.dead_letters.list(name="work")
    assert [(one.reason, one.attempt) for one in stopped] == [("budget-exceeded", 1)] * 3
    assert 1 <= len(paid) <= 3
    with pytest.raises(InvalidOption, match=handle.id):
        client.tasks.retry(stopped[0].id, budget=1000)

    client.tasks.retry(handle.id, budget=1000)

    assert handle.result(30) == [[3, 3, 3]]
    assert (len(paid), spent(client, stopped[0].id)) == (9, [(900, 1000)])


def test_a_child_with_its_own_budget_counts_against_both(client: Client) -> None:
    """The smaller one stops it."""
    handle = client.tasks.enqueue("lead", {"children": [{"budget": 200}]}, budget=1000)

    assert reason(handle)[0] == "task-failed"
    (child,) = client.tasks.children(handle.id).values()
    assert spent(client, child) == [(200, 1000), (200, 200)]


def test_at_the_cap_only_new_steps_and_spawns_are_refused(client: Client) -> None:
    """The second run replays a spawn and a step with nothing left."""
    handle = client.tasks.enqueue("frugal", budget=100)

    assert handle.result(30) == "stopped"
    assert len(client.tasks.children(handle.id)) == len(paid) == 1


def test_a_budget_lives_until_its_last_descendant_has_ended(client: Client) -> None:
    """A detached child may outlive the result of its parent by any time."""
    child = {"detached": True, "unique": "a", "args": {"signal": "go"}}
    handle = client.tasks.enqueue("lead", {"children": [child]}, budget=100)
    (child_id,) = handle.result(30)
    shard = shard_of(handle.id)
    root = keys.root(client.engine.namespace, shard)

    def ttls() -> list[int]:
        names = (f"{root}{kind}:{handle.id}" for kind in ("t", "budget"))
        return [client.engine.execute(shard, "PTTL", name) for name in names]

    client.tasks.signal("go", ttl=60)
    with pytest.raises(TaskFailed, match="budget"):
        client.tasks.result(child_id, timeout=30)
    assert ttls() == [-1, -1]

    client.tasks.retry(handle.id, budget=300)

    assert client.tasks.result(child_id, timeout=30) == 3
    wait_until(lambda: min(ttls()) > 0, what="the expiry of the budget")


@pytest.mark.integration
@pytest.mark.parametrize("booked_against", ["budget", "limits"])
def test_an_ended_task_still_expires_after_late_spending(
    client: Client, booked_against: str
) -> None:
    """The first report rewrites the record, which would else stay in Redis for ever."""
    handle = client.tasks.enqueue("work", {"steps": 0}, tenant="acme", budget=500)
    handle.result(30)
    lost = f"{handle.id}|7"
    reports: dict[str, Call[Any]] = {
        "budget": update_budget(handle.id, lost, 10),
        "limits": spend(lost, 10),
    }

    client.engine.run(reports[booked_against])

    shard = shard_of(handle.id)
    root = keys.root(client.engine.namespace, shard)
    for kind in ("t", "budget"):
        assert client.engine.execute(shard, "PTTL", f"{root}{kind}:{handle.id}") > 0, kind


@pytest.mark.integration
def test_a_purge_deletes_a_stopped_tree_and_its_budget(client: Client) -> None:
    """A parent needs its children, and they need its budget; that must not keep them for ever."""
    children = [{"unique": key, "args": {"signal": "go"}} for key in "abcdef"]
    handle = client.tasks.enqueue("lead", {"children": children}, budget=100)
    wait_until(lambda: len(client.tasks.list(state="suspended")) == 7, what="all tasks")
    client.tasks.signal("go")
    assert reason(handle)[0] == "task-failed"

    client.dead_letters.purge(everything=True)

    def left() -> list[bytes]:
        """Children have the time of their parent in their ids. Some keys expire anyway."""
        names = client.engine.execute(0, "KEYS", f"*{client.engine.namespace}*")
        expiring = b"probed:", b"gone:", b"bill:", b"job-log:"
        names = [name for name in names if not any(kind in name for kind in expiring)]
        return [name for name in names if handle.id[:9].encode() in name]

    wait_until(lambda: not left(), what="the deletion of all keys")


@agent.task
async def step_counts() -> list[int]:
    """The input of a map."""
    return [3]


@agent.task
async def delegate(ctx: Context, way: str, options: dict[str, Any]) -> str:
    """Starts `work` without spawning it, and returns its id."""
    tasks = ctx.client.tasks
    if way == "bulk":
        return (await tasks.enqueue_many([("work", {})], **options))[0].id
    if way == "delay":
        return (await asyncio.to_thread(work.delay)).id
    if way == "depends_on":
        options = {"depends_on": [ctx.task_id]}
    if way == "replace":
        await tasks.enqueue("work", unique="key", delay="1h", budget=1)
        options = {"unique": "key", "on_duplicate": "replace"}
    if way in {"flow", "map"}:
        flow = coordq.Flow("delegated")
        if way == "flow":
            flow.task("work")
        else:
            flow.map("work", over=flow.task("step_counts"), into="steps")
        return (await ctx.client.flows.run(flow)).id
    return (await tasks.enqueue("work", **options)).id


def is_kept(client: Client, task_id: str) -> bool:
    """Returns whether the record of a task has no expiry."""
    shard = shard_of(task_id)
    key = keys.task(keys.root(client.engine.namespace, shard), task_id)
    return bool(client.engine.execute(shard, "PTTL", key) == -1)


@pytest.mark.integration
@pytest.mark.parametrize("way", ["single", "bulk", "delay", "depends_on", "replace", "flow", "map"])
def test_what_a_handler_enqueues_shares_its_budget(client: Client, way: str) -> None:
    """Agents that pass work on to each other in this way would spend without an end."""
    owner = client.tasks.enqueue("delegate", {"way": way, "options": {}}, budget=150)
    started = owner.result(60)
    is_flow = way in {"flow", "map"}
    api: Any = client.flows if is_flow else client.tasks
    with pytest.raises((TaskFailed, FlowFailed), match=f"task {owner.id} and its descendants"):
        api.result(started, timeout=60)
    wait_until(lambda: is_kept(client, owner.id))

    client.tasks.retry(owner.id, budget=1000)

    api.result(started, timeout=60)
    assert client.tasks.budgets(owner.id)[0].spent == 300
    if is_flow:
        client.flows.delete(started)
    wait_until(lambda: not is_kept(client, owner.id))


@pytest.mark.integration
def test_an_enqueued_task_with_its_own_budget_shares_none(client: Client) -> None:
    """A job that enqueues its next run would otherwise stop one day."""
    arguments = {"way": "single", "options": {"budget": 300}}

    started = client.tasks.enqueue("delegate", arguments, budget=1).result(60)

    assert client.tasks.result(started, timeout=60) == 3
