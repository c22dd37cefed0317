"""A waiting run goes on from where it is, and ends as a replayed one would."""

from __future__ import annotations

import asyncio
import io
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Annotated, Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context, Depends, Middleware, SyncContext, TaskHandle
from coordq.errors import TaskCancelled, TaskFailed, WaitExpired
from coordq.testing import InProcessWorker
from coordq.work.replay.waits import suspension
from coordq.work.worker.child.running import run_cache
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.worker.caching_worker import caching_worker

starts: Counter[str] = Counter()
exits: Counter[str] = Counter()
Body = Callable[[Context], Any]


async def double(n: int) -> int:
    return 2 * n


def agent_with(body: Body, *middleware: Middleware, **options: Any) -> Agent:
    """Returns an agent whose task `job` counts how often it starts and exits."""
    agent = Agent("cached", middleware=middleware)
    agent.task(double)

    async def job(ctx: Context) -> Any:
        starts[ctx.task_id] += 1
        try:
            return await body(ctx)
        finally:
            exits[ctx.task_id] += 1

    agent.task(backoff=Backoff.fixed(0), **options)(job)
    return agent


def run_without_replay(client: Client, expected: Any, **options: Any) -> TaskHandle[Any]:
    """Runs `job` until it has needed no replay, since a stalled machine evicts any run."""
    for _ in range(10):
        handle = client.tasks.enqueue("job", **options)
        assert handle.result(60) == expected
        if starts[handle.id] == 1:
            return handle
    raise AssertionError("each of the tasks was replayed")


def suspended_job(client: Client, **options: Any) -> TaskHandle[Any]:
    handle = client.tasks.enqueue("job", **options)
    wait_until(lambda: handle.describe().state == "suspended")
    return handle


@pytest.fixture
def kept_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    """No run is evicted for its age, so a test that relied on that would hang."""
    monkeypatch.setattr(run_cache, "WAIT_MAX_S", 3600)
    monkeypatch.setattr(run_cache, "RENEW_S", 0.05)


async def call(ctx: Context, n: int, **options: Any) -> Any:
    return await ctx.wait_for(await ctx.spawn("double", {"n": n}, key=str(n), **options))


async def children(ctx: Context) -> Any:
    return [await call(ctx, n) for n in range(3)]


async def branches(ctx: Context) -> Any:
    sleeps = (ctx.sleep(0.01, key="short"), ctx.sleep(0.03, key="long"))
    return await asyncio.gather(call(ctx, 1), call(ctx, 2, delay=0.02), *sleeps)


async def kept_signal(ctx: Context) -> Any:
    await ctx.step("send", ctx.client.tasks.signal, ctx.task_id, "hello", ttl=600)
    return await ctx.wait_signal(ctx.task_id)


async def timeouts(ctx: Context) -> Any:
    with pytest.raises(WaitExpired):
        await ctx.wait_signal("never", timeout=0.01)
    return (await ctx.wait_first(signals="never", timeout=0.01)).kind


async def unreliable(ctx: Context, text: str) -> str:
    await ctx.emit(ctx.attempt)
    if ctx.attempt < 3:
        raise ConnectionError
    return f"{text} {ctx.attempt}"


async def retried_step(ctx: Context) -> Any:
    return await ctx.step("ask", unreliable, ctx, "attempt")


async def waits_for_signal(ctx: Context) -> Any:
    return await ctx.wait_signal(ctx.task_id)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (children, [0, 2, 4]),
        (branches, [2, 4, None, None]),
        (kept_signal, "hello"),
        (timeouts, "timeout"),
    ],
)
def test_a_run_goes_on_without_a_replay(client: Client, body: Body, expected: Any) -> None:
    """With one slot and a limit of one, its children could not run if it held either."""
    client.limits.set("queue:default", concurrency=1)
    with caching_worker(client, agent_with(body), concurrency=1):
        assert run_without_replay(client, expected).describe().attempt == 1


@pytest.fixture
def no_time_for_branches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Waits begin at once, even if a branch is working."""
    monkeypatch.setattr(suspension, "BUSY_MAX_S", 0)


@pytest.mark.usefixtures("no_time_for_branches")
def test_the_timers_and_readers_of_libraries_cause_no_replay(client: Client) -> None:
    """A connection pool has such a timer, and a websocket or MCP client has such a reader."""

    async def read_forever() -> None:
        async with asyncio.Lock():
            await asyncio.get_running_loop().create_future()

    async def body(ctx: Context) -> Any:
        asyncio.get_running_loop().call_later(3600, print)
        reader = asyncio.create_task(read_forever())
        try:
            return await children(ctx)
        finally:
            reader.cancel()

    with caching_worker(client, agent_with(body)):
        run_without_replay(client, [0, 2, 4])


@pytest.mark.parametrize("new_worker", [caching_worker, InProcessWorker])
def test_a_signal_is_not_lost_while_background_work_delays_its_wait(
    client: Client, monkeypatch: pytest.MonkeyPatch, new_worker: Any
) -> None:
    """With `ttl=0`, a signal reaches only the waits that Redis knows of."""
    monkeypatch.setattr(suspension, "BUSY_MAX_S", 3600)
    is_sent = threading.Event()

    async def work() -> None:
        while not is_sent.is_set():  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def body(ctx: Context) -> Any:
        return (await asyncio.gather(waits_for_signal(ctx), work()))[0]

    with new_worker(client, agent_with(body)):
        handle = client.tasks.enqueue("job")
        wait_until(lambda: client.tasks.signal(handle.id, "reply", ttl=0))
        is_sent.set()

        assert handle.result(60) == "reply"


def test_a_handler_without_a_context_parameter_is_cached(client: Client) -> None:
    """The adapters of agent frameworks find the context in the same way."""
    agent = Agent("cached")
    agent.task(double)

    @agent.task
    async def job() -> Any:
        ctx = coordq.current_context()
        starts[ctx.task_id] += 1
        return await children(ctx)

    with caching_worker(client, agent):
        run_without_replay(client, [0, 2, 4])


async def cancel_wait(ctx: Context, deadline: Any) -> str:
    answer = asyncio.create_task(waits_for_signal(ctx))
    watchdog = asyncio.create_task(deadline)
    watchdog.add_done_callback(lambda _: answer.cancel())
    await asyncio.wait([answer])
    return "gave up" if answer.cancelled() else "answered"


async def cancel_second_wait(ctx: Context, deadline: Any) -> str:
    other = asyncio.create_task(ctx.wait_signal("other"))
    try:
        return await cancel_wait(ctx, deadline)
    finally:
        other.cancel()


async def cancel_and_step(ctx: Context, deadline: Any) -> str:
    answer = asyncio.create_task(waits_for_signal(ctx))

    async def watchdog() -> str:
        await deadline
        answer.cancel()
        return await ctx.step("fallback", str, "gave up")

    return str((await asyncio.gather(answer, watchdog(), return_exceptions=True))[1])


async def raise_beside_wait(ctx: Context, deadline: Any, *, has_fallback: bool = False) -> str:
    async def watchdog() -> None:
        await deadline
        raise TimeoutError

    with suppress(TimeoutError):
        await asyncio.gather(waits_for_signal(ctx), watchdog())
    return await ctx.step("fallback", str, "gave up") if has_fallback else "gave up"


@pytest.mark.usefixtures("kept_for_ever", "no_time_for_branches")
@pytest.mark.parametrize(
    "guarded_wait",
    [
        cancel_wait,
        cancel_second_wait,
        cancel_and_step,
        raise_beside_wait,
        partial(raise_beside_wait, has_fallback=True),
    ],
)
def test_a_watchdog_ends_the_wait_of_a_cached_run(client: Client, guarded_wait: Any) -> None:
    """The task is suspended in Redis by then, and nothing else would resume it."""
    has_passed = asyncio.Event()

    async def deadline() -> None:
        await has_passed.wait()
        await asyncio.sleep(0.05)  # which the replay has to wait for, too

    agent = agent_with(lambda ctx: guarded_wait(ctx, deadline()))

    @agent.task
    async def pass_deadline() -> None:
        has_passed.set()

    with caching_worker(client, agent):
        handle = suspended_job(client)
        client.tasks.run("pass_deadline")

        assert (handle.result(60), handle.describe().attempt) == ("gave up", 1)


def test_a_step_is_retried_in_memory(client: Client) -> None:
    """Its attempts are counted, and only the output of the last one stays."""
    with caching_worker(client, agent_with(retried_step)):
        handle = run_without_replay(client, "attempt 3")

    (step,) = client.tasks.steps(handle.id)
    assert [error["attempt"] for error in step.errors] == [1, 2]
    output = [item.kind for item in handle.stream() if item.kind in {"chunk", "drop"}]
    assert output == ["chunk", "drop", "chunk", "drop", "chunk"]


async def upload(ctx: Context, stream: io.StringIO) -> str:
    return await unreliable(ctx, stream.read())


@pytest.mark.integration
@pytest.mark.parametrize("is_enclosed", [False, True])
def test_a_retry_never_gets_a_used_stream(client: Client, *, is_enclosed: bool) -> None:
    """It would upload an empty file."""

    async def body(ctx: Context) -> Any:
        stream = io.StringIO("content")
        if is_enclosed:
            return await ctx.step("upload", lambda: upload(ctx, stream))
        return await ctx.step("upload", upload, ctx, stream)

    with caching_worker(client, agent_with(body)):
        assert client.tasks.run("job") == "content 3"


@pytest.mark.integration
def test_a_task_returns_to_the_worker_that_has_its_run(client: Client) -> None:
    """The worker that ends a child is the first to come to its parent."""

    async def body(ctx: Context) -> Any:
        return [await call(ctx, n, queue=queue) for n, queue in enumerate("abab")]

    agent = agent_with(body)
    with (
        caching_worker(client, agent, queues=["default", "a"]),
        caching_worker(client, agent, queues=["default", "b"]),
    ):
        run_without_replay(client, [0, 2, 4, 6])


@pytest.mark.integration
@pytest.mark.usefixtures("kept_for_ever")
def test_a_busy_worker_ends_the_run_and_leaves_its_task_to_another(client: Client) -> None:
    """The task must not wait for one worker while others have room."""
    agent = agent_with(waits_for_signal)

    @agent.task
    async def endless() -> None:
        await asyncio.Event().wait()

    with caching_worker(client, agent, concurrency=1, drain_timeout=0):
        handle = suspended_job(client)
        blocker = client.tasks.enqueue("endless")
        wait_until(lambda: blocker.describe().state == "running")
        with InProcessWorker(client, agent):
            client.tasks.signal(handle.id, "go")

            assert handle.result(60) == "go"
            wait_until(lambda: exits[handle.id] == 2)


def test_spending_and_the_fence_follow_the_claims(client: Client) -> None:
    """Redis counts what each claim has spent, so a running total would be booked twice."""

    async def body(ctx: Context) -> Any:
        fences = set()
        for _ in range(3):
            await ctx.step("pay", ctx.spend, 10, tokens=100)
            fences.add(await ctx.step("fence", lambda: ctx.fence))
            await ctx.sleep(0.001)
        return len(fences)

    client.limits.set("api", quota="1000/365days")
    with caching_worker(client, agent_with(body)):
        handle = run_without_replay(client, 3, budget=31, limits=["api"])

    assert client.history.get(handle.id).cost == 30
    assert client.limits.get("api").spent == 300


def test_a_resumed_run_can_time_out_and_be_cancelled(client: Client) -> None:
    """Stops have to find the run under its new claim."""
    hanging = set()

    async def body(ctx: Context) -> None:
        await ctx.sleep(0.001)
        hanging.add(ctx.task_id)
        await asyncio.Event().wait()

    with caching_worker(client, agent_with(body, max_attempts=1)):
        with pytest.raises(TaskFailed, match="timeout"):
            client.tasks.run("job", timeout=0.1)
        handle = client.tasks.enqueue("job")
        wait_until(lambda: handle.id in hanging)
        handle.cancel()
        with pytest.raises(TaskCancelled):
            handle.result(60)


@pytest.mark.integration
@pytest.mark.usefixtures("kept_for_ever")
@pytest.mark.parametrize("is_evicted", [False, True])
def test_a_cancel_runs_the_first_step_of_a_task_if_it_cleans_up(
    client: Client, *, is_evicted: bool
) -> None:
    """Redis learns of such a step only when the handler unwinds."""
    released: list[str] = []

    async def body(ctx: Context) -> None:
        try:
            await waits_for_signal(ctx)
        finally:
            await ctx.step.options(cleanup=True)("release", released.append, "sandbox")

    with caching_worker(client, agent_with(body)):
        handle = suspended_job(client)
        if not is_evicted:
            handle.cancel()
            wait_until(lambda: handle.describe().state == "cancelled")
    if is_evicted:
        handle.cancel()
        with InProcessWorker(client, agent_with(body)):
            wait_until(lambda: handle.describe().state == "cancelled")

    assert released == ["sandbox"]


@pytest.mark.usefixtures("kept_for_ever")
def test_a_forced_cancel_and_a_drain_evict(client: Client) -> None:
    """No claim follows either, so nothing else would end the handler."""
    with caching_worker(client, agent_with(waits_for_signal), drain_timeout=3600):
        cancelled, drained = suspended_job(client), suspended_job(client)
        cancelled.cancel(force=True)
        wait_until(lambda: exits[cancelled.id])

    assert (exits[drained.id], drained.describe().state) == (1, "suspended")


def test_an_old_run_is_evicted(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may hold something that coordq cannot see, such as a connection of a pool."""
    monkeypatch.setattr(run_cache, "WAIT_MAX_S", 0.01)
    monkeypatch.setattr(run_cache, "RENEW_S", 0.01)
    with caching_worker(client, agent_with(waits_for_signal)):
        handle = suspended_job(client)
        wait_until(lambda: exits[handle.id])
        client.tasks.signal(handle.id, "late")

        assert (handle.result(60), starts[handle.id]) == ("late", 2)


@pytest.mark.usefixtures("kept_for_ever")
def test_the_cache_has_a_bound(client: Client) -> None:
    """A wide fan-out must not fill the worker's memory."""
    with caching_worker(client, agent_with(waits_for_signal), size=2):
        handles = [suspended_job(client) for _ in range(5)]

        assert sum(exits[handle.id] for handle in handles) >= 3


class Transaction(Middleware):
    async def wrap_run(self, ctx: Context, call_next: Any) -> Any:
        return await call_next()


async def session() -> AsyncIterator[str]:
    yield "session"


def test_a_run_that_holds_something_or_waits_long_is_not_cached(client: Client) -> None:
    """Its children or its neighbours may need what it holds."""
    agent = Agent("holders")

    async def counting(ctx: Context, wait: Any) -> None:
        try:
            await wait
        finally:
            exits[ctx.task_id] += 1

    @agent.task
    async def with_lock(ctx: Context) -> None:
        async with asyncio.Semaphore():
            await counting(ctx, waits_for_signal(ctx))

    @asynccontextmanager
    async def throttled() -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(asyncio.BoundedSemaphore())
            yield

    @agent.task
    async def with_wrapped_lock(ctx: Context) -> None:
        async with throttled():
            await counting(ctx, waits_for_signal(ctx))

    @agent.task
    async def with_dependency(ctx: Context, _db: Annotated[str, Depends(session)]) -> None:
        await counting(ctx, waits_for_signal(ctx))

    @agent.task
    async def for_long(ctx: Context) -> None:
        await counting(ctx, asyncio.gather(ctx.sleep("1h"), ctx.wait_approval("go")))

    @agent.task
    def with_thread(ctx: SyncContext) -> None:
        try:
            ctx.wait_signal("go")
        finally:
            exits[ctx.task_id] += 1

    with caching_worker(client, agent, agent_with(waits_for_signal, Transaction())):
        ids = [client.tasks.enqueue(name).id for name in (*agent.handlers, "job")]
        wait_until(lambda: {client.tasks.get(one).state for one in ids} == {"suspended"})

        assert [exits[one] for one in ids] == [1] * 6


def database_session(_: Context) -> Any:
    from sqlalchemy.ext.asyncio import AsyncSession

    return AsyncSession()


def leader_term(ctx: Context) -> Any:
    return ctx.client.consensus.lead("chief", lease=60)


def breaker_guard(ctx: Context) -> Any:
    return ctx.client.breakers.guard("model")


@pytest.mark.integration
@pytest.mark.parametrize("resource", [database_session, leader_term, breaker_guard])
def test_a_wait_releases_a_shared_resource_at_once(
    new_server: Callable[..., Server], resource: Body
) -> None:
    """A child that needs it would otherwise be held up until the eviction."""
    pytest.importorskip("sqlalchemy.ext.asyncio")

    async def body(ctx: Context) -> None:
        async with resource(ctx):
            await waits_for_signal(ctx)

    server = new_server(appendonly="yes")  # which consensus requires
    with coordq.connect(server.url) as client, caching_worker(client, agent_with(body)):
        assert exits[suspended_job(client).id] == 1


@pytest.mark.usefixtures("kept_for_ever")
def test_a_branch_that_wakes_starts_no_step_without_a_claim(client: Client) -> None:
    """The task holds no limit meanwhile, and Redis would not store the result."""
    event = asyncio.Event()
    states = []

    async def note_state(ctx: Context) -> None:
        states.append((await ctx.client.tasks.get(ctx.task_id)).state)

    async def branch(ctx: Context) -> None:
        await event.wait()
        await ctx.step("late", note_state, ctx)

    agent = agent_with(lambda ctx: asyncio.gather(waits_for_signal(ctx), branch(ctx)))

    @agent.task
    async def wake() -> None:
        event.set()

    with caching_worker(client, agent):
        handle = suspended_job(client)
        client.tasks.run("wake")
        client.tasks.signal(handle.id, "go")

        assert (handle.result(60), states) == (["go", None], ["running"])


def test_a_run_that_ignores_its_eviction_does_not_keep_its_task(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has no claim, so neither a timeout nor a cancel would end it."""
    for name in ("WAIT_MAX_S", "RENEW_S", "UNWIND_MAX_S"):
        monkeypatch.setattr(run_cache, name, 0.01)
    evicted, replayed = asyncio.Event(), asyncio.Event()

    async def body(ctx: Context) -> None:
        try:
            await waits_for_signal(ctx)
            replayed.set()
        finally:
            evicted.set()
            while not replayed.is_set():
                with suppress(asyncio.CancelledError):
                    await replayed.wait()

    with caching_worker(client, agent_with(body)):
        handle = suspended_job(client)
        wait_until(evicted.is_set)
        client.tasks.signal(handle.id)

        assert handle.result(60) is None


@pytest.mark.usefixtures("kept_for_ever")
def test_a_handler_that_has_ended_while_it_was_cached_is_replayed(client: Client) -> None:
    """Its run is on its way out, and would end the new claim with the outcome of the old one."""
    woken = asyncio.Event()
    waits: list[asyncio.Task[Any]] = []

    class SlowHook(Middleware):
        may_span_waits = True

        async def on_suspend(self, ctx: Context, **_: Any) -> None:
            await ctx.client.tasks.signal(ctx.task_id, "go", ttl=600)
            await asyncio.wait(waits)

    async def body(ctx: Context) -> Any:
        if waits:
            return await waits_for_signal(ctx)
        waits.append(asyncio.create_task(waits_for_signal(ctx)))
        return await woken.wait()

    agent = agent_with(body, SlowHook())

    @agent.task
    async def wake() -> None:
        woken.set()

    with caching_worker(client, agent):
        handle = client.tasks.enqueue("job")
        wait_until(lambda: handle.describe().state in {"suspended", "succeeded"})
        client.tasks.run("wake")

        assert (handle.result(60), handle.describe().crashes) == ("go", 0)


def test_the_worker_for_tests_always_replays(client: Client) -> None:
    """A mistake has to show in the test, and not after a crash."""
    with InProcessWorker(client, agent_with(timeouts)):
        handle = client.tasks.enqueue("job")
        handle.result(60)

    assert starts[handle.id] == 3
