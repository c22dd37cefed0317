"""Chapter 23. Waiting inside a task.

A task can wait for other tasks, an approval, a signal or a timer. Meanwhile it is suspended and
occupies no worker. When the wait is over, the handler runs again from its start, and this time the
waiting call returns at once.

So the code before a wait runs more than once. Put side effects that must not be repeated into a
child task (`ctx.spawn`), or guard them with a checkpoint.
"""

from __future__ import annotations

import pytest

from coordq import Client, Flow, TaskState
from coordq.errors import TaskFailed
from tests.waiting import wait_until

AGENTS = """
from coordq import Agent, Context
from coordq.errors import ApprovalRejected, WaitExpired

agent = Agent("worker")


@agent.task
async def square(n: int) -> int:
    return n * n


@agent.task(max_attempts=1)
async def broken() -> None:
    raise ValueError("no")


@agent.task
async def total(ctx: Context, numbers: list[int]) -> int:
    parts = [await ctx.spawn(square, {"n": n}) for n in numbers]
    return sum(await ctx.wait_for(parts))


@agent.task
def total_in_a_thread(ctx: Context, numbers: list[int]) -> int:
    parts = [ctx.spawn(square, {"n": n}) for n in numbers]
    return sum(ctx.wait_for(parts))


@agent.task
async def collect_errors(ctx: Context) -> list[str]:
    parts = [await ctx.spawn("square", {"n": 3}), await ctx.spawn("broken")]
    good, bad = await ctx.wait_for(parts, return_errors=True)
    return [str(good), bad.code]


@agent.task
async def deploy(ctx: Context, version: str) -> str:
    try:
        approval = await ctx.wait_approval("deploy", timeout=3600)
    except ApprovalRejected as rejection:
        return f"not deployed: {rejection.by} said {rejection.note}"
    return f"{version} deployed to {approval.value['region']}"


@agent.task
async def listen(ctx: Context) -> str:
    weather = await ctx.wait_signal("weather")
    try:
        await ctx.wait_signal("thunder", timeout=0.1)
    except WaitExpired:
        return f"{weather}, and nothing since"
    return "two"


@agent.task
async def instalments(ctx: Context, order: int) -> list[int]:
    return [await ctx.wait_signal(f"paid:{order}") for _ in range(2)]


@agent.task
async def order(ctx: Context, queue: str) -> None:
    work = await ctx.spawn("pack", queue=queue)
    await ctx.spawn("write_audit_log", queue=queue, detached=True)
    await ctx.wait_for(work)


@agent.task
async def square_the_attempt(ctx: Context) -> None:
    await ctx.spawn(square, {"n": ctx.attempt})
    raise Retry(after=0)


@agent.task
async def nap(ctx: Context) -> int:
    await ctx.sleep(0.2)
    return ctx.attempt
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def wait_until_suspended(client: Client, task_id: str) -> None:
    """Waits until the task is suspended."""
    wait_until(lambda: client.tasks.get(task_id).state is TaskState.SUSPENDED)


@pytest.mark.parametrize("task", ["total", "total_in_a_thread"])
def test_a_task_spawns_children_and_waits_for_their_results(client: Client, task: str) -> None:
    """Results come in order.

    Child ids derive from the parent's, so a rerun spawns no duplicates.
    """
    assert client.tasks.run(task, {"numbers": [1, 2, 3]}, wait_timeout=60) == 14


def test_errors_of_children_can_be_returned(client: Client) -> None:
    """`wait_for` raises `TaskFailed` or `TaskCancelled`, or returns them with `return_errors`."""
    assert client.tasks.run("collect_errors", wait_timeout=60) == ["9", "task-failed"]


def test_a_task_waits_for_an_approval(client: Client) -> None:
    """`wait_approval` returns `by`, `note` and `value`. The command is `coordq approve <id>`."""
    handle = client.tasks.enqueue("deploy", {"version": "1.2"})
    wait_until_suspended(client, handle.id)

    client.tasks.approve(handle.id, by="ann", value={"region": "eu"})

    assert handle.result(timeout=60) == "1.2 deployed to eu"


def test_a_rejected_approval_raises_in_the_handler(client: Client) -> None:
    """`ApprovalRejected` has the person's name and note. If uncaught, it fails the attempt."""
    handle = client.tasks.enqueue("deploy", {"version": "1.3"})
    wait_until_suspended(client, handle.id)

    client.tasks.reject(handle.id, by="bob", note="not on a Friday")

    assert handle.result(timeout=60) == "not deployed: bob said not on a Friday"


def test_a_signal_resumes_all_tasks_that_wait_for_it(client: Client) -> None:
    """Each task gets the signal's value. A wait that times out raises `WaitExpired`."""
    handles = [client.tasks.enqueue("listen") for _ in range(2)]
    for handle in handles:
        wait_until_suspended(client, handle.id)

    assert client.tasks.signal("weather", "rain") == 2
    assert [handle.result(timeout=60) for handle in handles] == ["rain, and nothing since"] * 2


def test_signals_with_a_ttl_are_a_queue(client: Client) -> None:
    """They are kept for that many seconds. Each task gets each of them once, oldest first."""
    client.tasks.signal("paid:7", 40, ttl=600)
    client.tasks.signal("paid:7", 60, ttl=600)

    assert client.tasks.run("instalments", {"order": 7}, wait_timeout=60) == [40, 60]


def test_sleep_suspends_the_task(client: Client) -> None:
    """`ctx.sleep` can last for months: it occupies no worker and uses no attempt."""
    assert client.tasks.run("nap", wait_timeout=60) == 1


@pytest.mark.parametrize("what", ["task", "step", "flow"])
def test_a_cancel_reaches_all_children_that_are_not_detached(client: Client, what: str) -> None:
    """Nobody would read their results. `detached=True` is for work that counts by itself."""
    queue = f"warehouse-{what}"  # no worker serves it
    if what == "task":
        client.tasks.enqueue("order", {"queue": queue})
    else:
        flow = Flow("shop")
        flow.task("order", {"queue": queue})
        client.flows.run(flow)
    (order,) = wait_until(lambda: client.tasks.list(name="order", state="suspended"))

    if what == "flow":
        client.flows.cancel(order.spec.flow)
    else:
        client.tasks.cancel(order.id)

    states = {task.name: task.state for task in client.tasks.list(queue=queue)}
    assert states == {"pack": TaskState.CANCELLED, "write_audit_log": TaskState.READY}


def test_a_later_run_must_spawn_the_same_child(client: Client) -> None:
    """Other arguments raise `InvalidInput`, which is not retried. Compute them in `ctx.step`."""
    with pytest.raises(TaskFailed, match="spawn-key-reused"):
        client.tasks.run("square_the_attempt", wait_timeout=60)
