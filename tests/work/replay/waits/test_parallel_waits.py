"""Waits in asyncio's and threads' own constructs work, or fail in the first run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Generator, Iterator
from concurrent import futures
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Middleware, SyncContext
from coordq.errors import Conflict, TaskFailed
from coordq.testing import InProcessWorker
from coordq.work.replay.waits import suspension
from coordq.work.tasks.stored_waits import CONDITIONS_MAX, PROPOSAL_MAX
from tests.work.replay.waits.wait_helpers import reach

pytestmark = pytest.mark.integration

agent = Agent("parallel")
HOUR = 3600


class LimitEachRun(Middleware):
    """Its timeouts are none of the handler's."""

    async def wrap_run(self, ctx: Context, call_next: Any) -> Any:
        async with asyncio.timeout(HOUR):
            return await asyncio.wait_for(call_next(), HOUR)


limited = Agent("limited", middleware=[LimitEachRun()])


async def first_of(*calls: Any) -> Any:
    """Returns the result of the winner, and leaves the losers alone."""
    done, _ = await asyncio.wait(map(asyncio.create_task, calls), return_when="FIRST_COMPLETED")
    return done.pop().result()


async def in_group(*calls: Any) -> list[Any]:
    """Gathers with a TaskGroup."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(call) for call in calls]
    return [task.result() for task in tasks]


async def in_order(*calls: Any, limit: float | None = None) -> list[Any]:
    """Returns the results as they come."""
    return [await call for call in asyncio.as_completed(calls, timeout=limit)]


@asynccontextmanager
async def own_timeout() -> AsyncIterator[None]:
    """Hides a timeout."""
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(asyncio.timeout(HOUR))
        yield


async def within(manager: Any, call: Any) -> None:
    """Awaits a call in a `with` block, and hides its errors."""
    with suppress(Exception):
        async with manager:
            await call


async def behind_event(call: Any) -> None:
    """Awaits a call only indirectly."""
    has_ended = asyncio.Event()
    task = asyncio.create_task(call)
    task.add_done_callback(lambda _: has_ended.set())
    await has_ended.wait()


async def approved(ctx: Context, key: str) -> Any:
    """Returns the value of an approval."""
    return (await ctx.wait_approval(key, timeout=HOUR)).value


@agent.task
async def echo(value: int) -> int:
    """A child."""
    return value


@agent.task
async def collect(ctx: Context, how: str) -> Any:
    """Waits for two approvals and two signals."""
    ways: dict[str, Any] = {"gather": asyncio.gather, "group": in_group, "order": in_order}
    signals = [ctx.wait_signal("c"), ctx.wait_signal("d")]
    return await ways[how](approved(ctx, "a"), approved(ctx, "b"), *signals)


@agent.task
async def fan_out(ctx: Context, count: int) -> Any:
    """Mixes children, steps, sleeps and plain work behind a semaphore."""
    semaphore = asyncio.Semaphore(count - 1)

    async def branch(number: int) -> Any:
        async with semaphore:
            await ctx.step(f"before {number}", asyncio.sleep, 0)
            return await ctx.wait_for(await ctx.spawn(echo, {"value": number}, key=str(number)))

    async def notify() -> None:
        await asyncio.sleep(0.01)
        await ctx.step("notify", ctx.client.tasks.signal, "ready", ttl=60)

    await asyncio.gather(ctx.wait_signal("ready"), notify(), ctx.sleep(0.001), ctx.sleep(0.002))
    return await asyncio.gather(*map(branch, range(count)))


@agent.task
async def forget_loser(ctx: Context, busy_s: float) -> Any:
    """Goes on beside a loser."""
    winner = await first_of(approved(ctx, "a"), ctx.sleep(HOUR), ctx.wait_signal("c"))
    await asyncio.sleep(busy_s)
    return await ctx.step("go on", asyncio.sleep, 0, winner)


async def in_generator(call: Any) -> None:
    """Hides a timeout behind `async for`."""

    async def results() -> AsyncIterator[Any]:
        yield await asyncio.wait_for(call, HOUR)

    async for _ in results():
        pass


class TimedAwaitable:
    """Hides a timeout behind `__await__`."""

    def __init__(self, call: Any) -> None:
        self.call = call

    def __await__(self) -> Generator[Any]:
        yield from within(asyncio.timeout(HOUR), self.call).__await__()


REFUSED: dict[str, Any] = {
    "async for": lambda _, wait: in_generator(wait),
    "awaitable": lambda _, wait: TimedAwaitable(wait),
    "timeout": lambda _, wait: within(asyncio.timeout(HOUR), wait),
    "hidden timeout": lambda _, wait: within(own_timeout(), in_group(wait)),
    "wait_for": lambda _, wait: asyncio.wait_for(wait, HOUR),
    "shield": lambda _, wait: asyncio.wait_for(asyncio.shield(wait), HOUR),
    "in a branch": lambda _, wait: asyncio.gather(asyncio.wait_for(wait, HOUR)),
    "behind an event": lambda _, wait: behind_event(within(asyncio.timeout(HOUR), wait)),
    "wait": lambda _, wait: asyncio.wait([asyncio.create_task(wait)], timeout=HOUR),
    "as_completed": lambda _, wait: in_order(wait, limit=HOUR),
    "sleep": lambda _, wait: first_of(wait, asyncio.sleep(HOUR)),
    "step": lambda ctx, wait: first_of(wait, ctx.step("slow", asyncio.sleep, HOUR)),
}


@agent.task
async def refused(ctx: Context, how: str) -> None:
    """Would hang."""
    await REFUSED[how](ctx, ctx.wait_signal("never"))


@agent.task
async def background(ctx: Context) -> None:
    """Never awaits its wait."""
    await asyncio.sleep(HOUR, asyncio.create_task(ctx.wait_signal("never")))


@agent.task(isolation="process")
async def isolated(ctx: Context) -> None:
    """Is refused only after waits that work."""
    await asyncio.gather(ctx.sleep(0.001), ctx.wait_first(signals="never", timeout=0))
    await asyncio.wait_for(ctx.wait_signal("never"), HOUR)


@limited.task
async def in_middleware(ctx: Context) -> None:
    """Has a timeout of its own."""
    await asyncio.wait_for(ctx.wait_signal("never"), HOUR)


@limited.task
async def after_timeout(ctx: Context) -> Any:
    """Its own timeout is over when it waits."""
    async with asyncio.timeout(HOUR) as timeout:
        await ctx.step("first", asyncio.sleep, 0)
    await ctx.sleep(0.001)
    return timeout.expired()


@agent.task
def threads(ctx: SyncContext, options: dict[str, Any]) -> Any:
    """Waits in a pool."""
    with futures.ThreadPoolExecutor() as pool:
        waits = [pool.submit(ctx.wait_signal, name) for name in "cd"]
        futures.wait(waits, **options)
        return [wait.result() for wait in waits]


@pytest.fixture
def idle(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client without a worker."""
    with coordq.connect(redis_url, namespace=namespace) as client:
        yield client


@pytest.fixture
def client(idle: Client) -> Iterator[Client]:
    """A client with a worker."""
    with InProcessWorker(idle, agent, limited):
        yield idle


@pytest.mark.parametrize("how", ["gather", "group", "order"])
def test_answers_may_come_before_the_task_has_run_again(idle: Client, how: str) -> None:
    """After the first answer the task is not suspended, but still hears the others."""
    with InProcessWorker(idle, agent):
        task_id = reach(idle, collect.enqueue(idle, how).id)
    first, second = sorted(idle.tasks.approvals(), key=lambda request: request.key)

    idle.tasks.approve(task_id, request=second.id, value="b")
    assert [idle.tasks.signal("d", value) for value in "dx"] == [1, 0]
    assert [request.id for request in idle.tasks.approvals()] == [first.id]
    idle.tasks.approve(task_id, request=first.id, value="a")
    idle.tasks.signal("c", "c", ttl=60)

    with InProcessWorker(idle, agent):
        assert idle.tasks.result(task_id, timeout=30) == list("bdac" if how == "order" else "abcd")


def test_a_deadline_outlasts_the_other_waits(client: Client) -> None:
    """So three gathered sleeps take as long as one."""
    task_id = reach(client, collect.enqueue(client, "gather").id)
    deadline_ms = client.tasks.approvals()[0].deadline_ms
    for name in "cd":
        client.tasks.signal(name)
        reach(client, task_id)
    client.tasks.approve(task_id, key="b")

    (request,) = client.tasks.approvals(reach(client, task_id))
    assert (request.key, request.deadline_ms) == ("a", deadline_ms)


@pytest.mark.parametrize("count", [3, pytest.param(250, marks=pytest.mark.integration)])
def test_waits_run_beside_steps_and_other_work(client: Client, count: int) -> None:
    """Also if there are more than Redis is told about at a time."""
    assert fan_out.enqueue(client, count).result(60) == list(range(count))


@pytest.mark.parametrize("busy_s", [0.01, pytest.param(2.3, marks=pytest.mark.integration)])
def test_a_loser_does_not_suspend_the_task(client: Client, busy_s: float) -> None:
    """It is withdrawn when the task ends."""
    task_id = reach(client, forget_loser.enqueue(client, busy_s).id)
    client.tasks.signal("c", "won")
    assert client.tasks.result(task_id, timeout=30) == "won"
    assert client.tasks.approvals() == []


@pytest.mark.parametrize(
    ("name", "args"),
    [
        *[pytest.param("refused", {"how": how}, id=how) for how in REFUSED],
        ("threads", {"options": {"timeout": HOUR}}),
        ("threads", {"options": {"return_when": "FIRST_COMPLETED"}}),
        ("in_middleware", {}),
        pytest.param("isolated", {}, marks=pytest.mark.integration),
        pytest.param("background", {}, marks=pytest.mark.integration),
    ],
)
def test_what_would_hang_is_refused(client: Client, name: str, args: dict[str, Any]) -> None:
    """The handler cannot catch that, and is not retried."""
    handle = client.tasks.enqueue(name, args)
    with pytest.raises(TaskFailed, match=r"unsupported-wait.*ctx\.wait_first"):
        handle.result(30)
    assert handle.describe().attempt == 1


def test_other_timeouts_are_no_reason_to_refuse(client: Client) -> None:
    """Those of middleware, of the task, and those that are over."""
    assert client.tasks.enqueue("after_timeout", timeout=HOUR).result(30) is False


def test_threads_wait_together(client: Client) -> None:
    """The answers may come in any order."""
    task_id = reach(client, threads.enqueue(client, {}).id)
    for name in "dc":
        client.tasks.signal(name, name, ttl=60)
    assert client.tasks.result(task_id, timeout=30) == ["c", "d"]


@agent.task
async def beside_endless_work(ctx: Context) -> None:
    """Awaits its wait, and work that never ends."""
    await asyncio.gather(ctx.wait_signal("never"), asyncio.sleep(HOUR))


@pytest.mark.quick
def test_work_outside_steps_holds_up_a_wait_only_for_a_while(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Then an awaited wait suspends the task, a loser is ignored, and any other is refused."""
    monkeypatch.setattr(suspension, "BUSY_MAX_S", 0)
    reach(client, beside_endless_work.enqueue(client).id)

    task_id = reach(client, forget_loser.enqueue(client, 0.06).id)
    client.tasks.signal("c", "won")
    assert client.tasks.result(task_id, timeout=60) == "won"

    with pytest.raises(TaskFailed, match="runs in the background"):
        background.enqueue(client).result(60)


@agent.task
async def ask_many(ctx: Context, count: int, size: int) -> None:
    """Waits for several approvals at once."""
    await asyncio.gather(*(ctx.wait_approval(str(n), proposal="x" * size) for n in range(count)))


@pytest.mark.parametrize(
    ("count", "size", "asked"), [(CONDITIONS_MAX + 1, 0, CONDITIONS_MAX), (3, PROPOSAL_MAX - 9, 2)]
)
def test_too_many_waits_for_one_call_begin_later(
    client: Client, count: int, size: int, asked: int
) -> None:
    """A call of a script has to stay short."""
    task_id = reach(client, ask_many.enqueue(client, count, size).id)

    assert len(client.tasks.approvals(task_id)) == asked


def test_a_late_click_does_not_answer_the_question_of_a_retry(client: Client) -> None:
    """Somebody else has rejected the request that it was meant for."""
    handle = ask_many.enqueue(client, 1, 1)
    for _ in range(2):
        (request,) = client.tasks.approvals(reach(client, handle.id))
        client.tasks.reject(handle.id, request=request.id)
        with pytest.raises(TaskFailed):
            handle.result(60)
        client.tasks.retry(handle.id)

        with pytest.raises(Conflict):
            client.tasks.approve(reach(client, handle.id), request=request.id)
