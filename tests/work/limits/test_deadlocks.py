"""Tasks that wait for a task which can never start, because of their own limits or keys."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Flow, allow_blocking_waits
from coordq.base.handler_state import FOLLOWING
from coordq.engine import keys
from coordq.testing import InProcessWorker
from coordq.work.explain.deadlock import DeadlockFinder, Need, Waiter
from tests.fixtures.commands import Shell
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, claim_tasks, succeed

agent = Agent("a")
LIMITED: dict[str, Any] = {"limits": ["model:x y"]}
may_go_on = threading.Event()


@agent.task
async def leaf() -> int:
    return 1


@agent.task
async def busy() -> None:
    await asyncio.to_thread(may_go_on.wait)


@agent.task
async def blocks(ctx: Context, child: str = "leaf", options: dict[str, Any] = LIMITED) -> Any:
    with allow_blocking_waits():
        return await ctx.client.tasks.run(child, **options)


@agent.task
def blocks_thread(ctx: Context[Client]) -> Any:
    with allow_blocking_waits():
        return ctx.client.tasks.enqueue("leaf", **LIMITED).result()


@agent.task(batch=coordq.Batch(size=2, delay=60))
async def blocks_batch(ctx: Context, number: list[int]) -> list[int]:
    with allow_blocking_waits():
        return [await ctx.client.tasks.run("leaf", **LIMITED)] * len(number)


@agent.task
async def suspends(ctx: Context, child: str = "leaf") -> Any:
    return await ctx.wait_for(await ctx.spawn(child, **(LIMITED if child == "leaf" else {})))


@agent.task
async def runs_flow(ctx: Context) -> Any:
    flow = Flow("two")
    flow.task("leaf", after=flow.task("leaf", **LIMITED))
    with allow_blocking_waits():
        return await (await ctx.client.flows.run(flow)).result()


@agent.task
def follows(ctx: Context[Client], how: str) -> None:
    with allow_blocking_waits():
        list(getattr(ctx.client.tasks.enqueue("leaf", **LIMITED), how)())


@agent.task
async def gives_up(ctx: Context) -> None:
    with allow_blocking_waits(), pytest.raises(coordq.errors.WaitTimeout):
        await ctx.client.tasks.run("leaf", wait_timeout=0.5, **LIMITED)
    await ctx.client.tasks.enqueue("gave_up", queue="unserved")
    await asyncio.to_thread(may_go_on.wait)


@pytest.fixture
def fleet(client: Client) -> Iterator[Client]:
    """A client with a worker, and a limit with one permit for each key."""
    client.limits.set("model", concurrency=1)
    may_go_on.clear()
    with InProcessWorker(client, agent):
        yield client
        may_go_on.set()
        client.limits.delete("model")
        for task in client.tasks.list():
            client.tasks.cancel(task.id)


def wait_for_reason(client: Client, task_id: str, beginning: str) -> None:
    """After a pause of the machine, a deadlock counts only once its handlers have confirmed it."""
    wait_until(lambda: client.tasks.why(task_id).startswith(beginning), what=beginning)


def assert_deadlock(client: Client, parent_id: str, words: str) -> None:
    """There is one cycle, and `why` says so for the parent and the task that cannot start."""
    (deadlock,) = wait_until(client.tasks.deadlocks)
    assert words in deadlock.description
    (child,) = client.tasks.list(state="ready")
    for task_id in (parent_id, child.id):
        assert task_id in deadlock.ids
        wait_for_reason(client, task_id, f"It is part of a deadlock: task {task_id}")


@pytest.mark.quick
def test_a_task_that_blocks_on_its_own_limit_is_reported(fleet: Client) -> None:
    """Raising the limit ends the deadlock, and the report."""
    parent = fleet.tasks.enqueue("blocks", **LIMITED)

    assert_deadlock(
        fleet, parent.id, "needs the only permit of the limit 'model:x y', held by task"
    )

    fleet.limits.set("model", concurrency=2)
    assert parent.result(60) == 1
    assert fleet.tasks.deadlocks() == []


@pytest.mark.long
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize(
    ("name", "args"),
    [
        ("blocks_thread", {}),
        ("blocks", {"child": "suspends", "options": {}}),
        ("follows", {"how": "follow"}),
        ("follows", {"how": "stream"}),
    ],
)
def test_each_way_to_block_is_reported(
    fleet: Client, name: str, args: dict[str, Any], *, ordered: bool
) -> None:
    """One of them waits for a grandchild."""
    if ordered:
        fleet.limits.set("model", ordered=True)
    parent = fleet.tasks.enqueue(name, args, **LIMITED)

    assert_deadlock(fleet, parent.id, "in the ordered key" if ordered else "the only permit")


@pytest.mark.long
def test_a_suspended_task_keeps_its_key_from_a_grandchild(fleet: Client) -> None:
    """No script sees this cycle, since the child blocks."""
    fleet.limits.set("model", ordered=True)
    parent = fleet.tasks.enqueue("suspends", {"child": "blocks"}, **LIMITED)

    assert_deadlock(fleet, parent.id, "waits in the ordered key 'model:x y' behind task")


@pytest.mark.long
def test_a_cycle_may_lead_through_a_flow(fleet: Client) -> None:
    """The second node is not part of it, but cannot start either."""
    parent = fleet.tasks.enqueue("runs_flow", **LIMITED)

    assert_deadlock(fleet, parent.id, "(two)")
    (flow,) = fleet.flows.list()
    (second,) = [
        node for node in fleet.flows.get(flow.id, nodes=True).nodes if node.state == "waiting"
    ]
    wait_for_reason(fleet, second.id, "It waits behind a deadlock")


@pytest.mark.long
def test_a_unique_key_is_reported(fleet: Client) -> None:
    """With keep-last, the second task starts when the first has ended."""
    unique: dict[str, Any] = {"unique": "report", "on_duplicate": "keep-last"}
    parent = fleet.tasks.enqueue("blocks", {"child": "blocks", "options": unique}, **unique)

    assert_deadlock(fleet, parent.id, "has the same unique key as")


@pytest.mark.long
def test_the_tasks_of_a_batch_hold_their_permits_together(fleet: Client) -> None:
    """They have one handler."""
    fleet.limits.set("model", concurrency=2)
    fleet.tasks.enqueue_many([("blocks_batch", {"number": n}) for n in range(2)], **LIMITED)

    (deadlock,) = wait_until(fleet.tasks.deadlocks)

    assert "whose 2 permits are all held" in deadlock.description


@pytest.mark.integration
def test_a_permit_that_will_be_free_is_no_deadlock_until_a_parent_takes_it(
    fleet: Client, shell: Shell
) -> None:
    """The second parent is older than the first one's child, so it gets the permit."""
    fleet.limits.set("model", concurrency=2)
    other = fleet.tasks.enqueue("busy", **LIMITED)
    wait_until(lambda: other.describe().state == "running")
    first, second = fleet.tasks.enqueue_many([("blocks", {})] * 2, **LIMITED)
    waits = keys.question_waits(keys.root(fleet.namespace, 0), first.id)
    wait_until(lambda: fleet.engine.execute(0, "EXISTS", waits))
    assert fleet.tasks.deadlocks() == []
    assert fleet.tasks.why(first.id).startswith("It is running")

    may_go_on.set()

    wait_until(
        lambda: "whose 2 permits are all held by tasks that wait" in fleet.tasks.why(second.id)
    )

    def check_fails_for_it() -> bool:
        check = shell("fleet", "check", "--timeout", "10ms", "--json")
        return check.exit_code == 1 and "1 deadlock, such as: task" in check.output

    wait_until(check_fails_for_it)


@pytest.mark.long
def test_a_wait_that_has_timed_out_is_no_deadlock(fleet: Client) -> None:
    """Redis still has its record."""
    parent = fleet.tasks.enqueue("gives_up", **LIMITED)
    wait_until(lambda: fleet.tasks.list(queue="unserved"))

    assert fleet.tasks.why(parent.id).startswith("It is running")


def test_only_waiters_whose_blockers_never_end_are_stuck() -> None:
    """`either` needs one of two tasks, and `both` needs both."""
    deadlocks = DeadlockFinder(
        {
            "a": Waiter("a", (Need(("b",)),)),
            "b": Waiter("b", (Need(("free", "a")),)),
            "both": Waiter("both", (Need(("a", "either")),)),
            "either": Waiter("either", (Need(("a", "free"), blocked_by=2),)),
            "after": Waiter("after", (Need(("either",)),)),
        }
    )

    assert deadlocks.stuck == {"a", "b", "both"}
    assert [deadlock.ids for deadlock in deadlocks.find_all()] == [("a", "b")]
    assert deadlocks.explain("both").startswith("It waits behind a deadlock: a waits for b, which")


def test_a_long_cycle_is_shortened_in_words() -> None:
    """Its ends have the limit, and the task that was asked about."""
    ring = {str(n): Waiter(str(n), (Need((str((n + 1) % 50),)),)) for n in range(50)}

    (deadlock,) = DeadlockFinder(ring).find_all()

    assert len(deadlock.ids) == 50
    assert "for 3, which waits through others for 47, which waits for 48," in deadlock.description


def block(client: Client, waiter: str, needs: object, kind: str = "result") -> None:
    """Records that a handler blocks, as its worker does. The record stays fresh."""
    key = keys.question_waits(keys.root(client.namespace, 0), waiter)
    client.engine.execute(0, "ZADD", key, 2**52, json.dumps({"kind": kind, "needs": needs}))


def hold_permit(client: Client, **options: Any) -> str:
    client.tasks.enqueue("parent", **options or LIMITED)
    return claim_task(client, "parent").id


def test_permits_are_a_deadlock_only_while_all_their_holders_wait(
    client: Client, shell: Shell
) -> None:
    """Damaged records of waits are ignored. A holder that is asked to stop will free its permit."""
    client.limits.set("model", concurrency=2)
    first, second = hold_permit(client), hold_permit(client)
    child = client.tasks.enqueue("leaf", **LIMITED).id
    assert claim_tasks(client, "leaf") == []
    block(client, first, [child, "no id", "v" * 22])
    block(client, second, 7)
    assert client.tasks.deadlocks() == []

    block(client, second, [child])
    assert "whose 2 permits are all held" in client.tasks.why(child)
    assert "1 deadlock, such as" in shell("fleet", "check", "--timeout", "10ms").stdout

    client.tasks.cancel(second)
    assert "deadlock" not in client.tasks.why(child)


def test_a_follower_is_stuck_only_behind_a_task_that_has_not_started(client: Client) -> None:
    """It may be content with what a running task has reported."""
    client.limits.set("model", concurrency=1)
    follower = hold_permit(client)
    running = hold_permit(client, priority="high")
    child = client.tasks.enqueue("leaf", **LIMITED).id
    block(client, running, [child])
    block(client, follower, [running, coordq.new_id()], FOLLOWING)
    assert "deadlock" not in client.tasks.why(follower)

    block(client, follower, [child], FOLLOWING)
    assert "is part of a deadlock" in client.tasks.why(follower)


def test_a_flow_waits_for_its_nodes_that_have_begun(client: Client) -> None:
    """A node that is not due yet needs no permit, so the deadlock begins only when it is."""
    client.limits.set("model", concurrency=1)
    parent = hold_permit(client)
    flow = Flow("three")
    flow.task("last", after=flow.task("leaf", after=flow.task("first"), **LIMITED))
    handle = client.flows.run(flow)
    block(client, parent, [handle.id])
    assert "deadlock" not in client.tasks.why(parent)

    succeed(client, claim_task(client, "first"))
    assert f"waits for flow {handle.id} (three), which waits for task" in client.tasks.why(parent)


def test_a_need_that_others_can_meet_is_no_part_of_a_cycle() -> None:
    """A false report would make an operator cancel tasks that were going to finish."""
    deadlocks = DeadlockFinder(
        {
            "a": Waiter("a", (Need(("a", "free"), blocked_by=2), Need(("b",)))),
            "b": Waiter("b", (Need(("a",)),)),
            "twice": Waiter("twice", (Need(("x", "y"), blocked_by=2),)),
            "x": Waiter("x", ()),
            "y": Waiter("y", ()),
        }
    )
    assert [deadlock.ids for deadlock in deadlocks.find_all()] == [("a", "b")]


def test_a_limit_with_a_free_permit_holds_nobody_up(client: Client) -> None:
    """The child can still start beside its parent, and a rate only delays it."""
    client.limits.set("model", concurrency=2)
    parent = hold_permit(client)
    block(client, parent, [client.tasks.enqueue("leaf", **LIMITED).id])
    assert "deadlock" not in client.tasks.why(parent)

    client.limits.set("model", rate="1/day")
    assert "deadlock" not in client.tasks.why(parent)
