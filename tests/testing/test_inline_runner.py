"""The runner that runs an application's tasks in the thread of its test."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import sys
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any

import pytest
from freezegun import freeze_time

import coordq
from coordq import Agent, Backoff, Client, Context, Depends, Flow, Retry, SyncContext
from coordq.errors import (
    InvalidInput,
    QueueFull,
    Refused,
    TaskCancelled,
    TaskFailed,
    WaitExpired,
    WaitTimeout,
)
from coordq.testing import InlineRunner, inline_worker

agent = Agent("inline")
events: list[Any] = []


@agent.task
def note(text: Any) -> Any:
    events.append(text)
    return text


@agent.task(max_attempts=3, backoff=Backoff.fixed(600))
def fails(ctx: SyncContext, times: int = 3) -> int:
    if ctx.attempt <= times:
        raise KeyError(ctx.attempt)
    return ctx.attempt


@agent.task(queue="other", unique="one", max_attempts=2)
def only_by_name(ctx: SyncContext) -> tuple[str, int]:
    return ctx.queue, ctx.max_attempts


@pytest.fixture
def runner() -> Iterator[InlineRunner]:
    events.clear()
    with InlineRunner() as inline_runner:
        yield inline_runner


@pytest.mark.usefixtures("runner")
def test_all_kinds_of_code_run_in_the_callers_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """SQLite refuses other threads, and only this connection sees its open transaction."""
    # An earlier test may have imported it. With Django, async code runs where asgiref puts it.
    monkeypatch.delitem(sys.modules, "django.db", raising=False)
    database = sqlite3.connect(":memory:")
    database.execute("create table rows (text)")
    local = Agent("local")

    def insert(text: str) -> None:
        database.execute("insert into rows values (?)", [text])

    def session() -> Iterator[None]:
        insert("dependency")
        yield

    @local.task
    def in_sync(ctx: SyncContext, _session: Annotated[None, Depends(session)] = None) -> None:
        insert("sync")
        ctx.step("step", insert, "step of sync")
        ctx.step.options(timeout=60)("limited", insert, "step with a timeout")

    @local.task
    async def in_async(ctx: Context) -> None:
        insert("async")
        await asyncio.gather(ctx.step("a", insert, "step a"), ctx.step("b", insert, "step b"))
        insert("async again")

    in_sync.delay()
    in_async.delay()

    rows = [text for (text,) in database.execute("select text from rows")]
    database.close()
    assert rows == [
        *("dependency", "sync", "step of sync", "step with a timeout"),
        *("async", "step a", "step b", "async again"),
    ]


def test_arguments_and_results_pass_through_json(runner: InlineRunner) -> None:
    """A test must not pass with values that production refuses or changes."""
    words = ["kept"]
    runner.eager = False
    note.delay(words)
    words.append("changed")
    runner.run()

    assert events == [["kept"]]
    with pytest.raises(InvalidInput):
        note.delay(object())

    @Agent("local").task(max_attempts=1)
    def returns_object() -> Any:
        return object()

    returns_object.delay()
    with pytest.raises(InvalidInput, match="JSON"):
        runner.run()


def test_tasks_wait_until_the_test_says_so(runner: InlineRunner) -> None:
    """Until then they are listed with their arguments. They run in order across queues."""
    runner.eager = False
    note.options(queue="z").delay(1)
    second = note.delay(2)

    assert [(task.name, task.args) for task in runner.enqueued] == [
        ("note", {"text": 1}),
        ("note", {"text": 2}),
    ]
    with pytest.raises(WaitTimeout):
        second.result(timeout=0)
    assert events == []
    runner.run()
    assert sorted(events) == [1, 2]
    assert [(task.state, task.args) for task in runner.enqueued][1] == ("succeeded", {"text": 2})


def test_the_error_of_a_task_is_raised_after_the_others_have_run(runner: InlineRunner) -> None:
    """It is the original exception, and the task waits for its retry as in production."""
    runner.eager = False
    failing = fails.delay()
    note.delay("later")

    with pytest.raises(KeyError, match="Raised by task 'fails' on attempt 1"):
        runner.run()

    assert (events, failing.describe().state) == (["later"], "scheduled")


def test_skipping_delays_runs_retries_and_raises_only_the_last_error(runner: InlineRunner) -> None:
    """A task that recovers is no failure."""
    runner.skip_delays = True

    assert fails.delay(times=2).describe().result == 3
    with pytest.raises(KeyError, match="3"):
        fails.delay()

    runner.raise_errors = False
    assert fails.delay().describe().state == "failed"


@pytest.mark.usefixtures("runner")
def test_a_retry_that_a_task_asks_for_is_no_error() -> None:
    """Celery's `self.retry()` is how many tasks poll."""

    @Agent("local").task
    def polls(ctx: SyncContext) -> int:
        if ctx.attempt == 1:
            raise Retry(after=60)
        return ctx.attempt

    assert polls.delay().result() == 2


def test_waiting_for_a_result_reports_as_production_does(runner: InlineRunner) -> None:
    """The application may catch TaskFailed. The error of an unrelated task is not swallowed."""
    runner.eager = False
    with pytest.raises(TaskFailed):
        fails.delay().result()

    fails.delay()
    with pytest.raises(KeyError):
        note.delay(1).result()


def test_delays_are_skipped_in_the_order_of_time(runner: InlineRunner) -> None:
    """Two sleeps of an hour end after a delay of ninety minutes."""

    @Agent("local").task
    def sleeps(ctx: SyncContext) -> None:
        for hour in (1, 2):
            ctx.sleep(3600)
            ctx.step("note", events.append, f"hour {hour}")

    sleeps.delay()
    note.options(delay=5400).delay("delayed")
    assert events == []

    runner.run(skip_delays=True)

    assert events == ["hour 1", "delayed", "hour 2"]


def test_the_shortest_suspensions_need_no_skipping(runner: InlineRunner) -> None:
    """A run suspends for a millisecond to register its waits. That is no delay of the task.

    These sleeps are equally short, and each is another chance for the runner to find no task.
    """

    @Agent("local").task
    async def naps(ctx: Context) -> None:
        for _ in range(200):
            await ctx.sleep(0.001)

    naps.delay()

    assert [task.state for task in runner.enqueued] == ["succeeded"]


def test_a_wait_times_out_only_if_the_test_waits_for_it(runner: InlineRunner) -> None:
    """Otherwise no test could give the answer."""

    @Agent("local").task
    def asks(ctx: SyncContext) -> str:
        try:
            return str(ctx.wait_signal("answer", timeout=3600))
        except WaitExpired:
            return "nobody"

    runner.skip_delays = True
    answered = asks.delay()
    runner.client.tasks.signal("answer", "yes")

    assert answered.result() == "yes"
    assert asks.delay().result() == "nobody"


def test_a_wait_that_would_never_end_fails_at_once(runner: InlineRunner) -> None:
    """The test says why instead of hanging."""

    @Agent("local").task
    def asks(ctx: SyncContext) -> None:
        ctx.wait_approval("deploy")

    with pytest.raises(WaitTimeout, match="approval"):
        asks.delay().result()
    with pytest.raises(WaitTimeout, match="which agent runs 'misspelled'"):
        runner.client.tasks.run("misspelled")


def test_children_flows_and_further_tasks_run(runner: InlineRunner) -> None:
    """What a task enqueues runs after it, and a blocking wait is refused as in a worker."""

    @Agent("local").task
    def parent(ctx: SyncContext) -> Any:
        return ctx.wait_for(ctx.spawn(note, {"text": "child"}))

    @Agent("local").task
    def enqueues() -> None:
        handle = note.delay("second")
        events.append("first")
        handle.result()

    assert parent.delay().describe().result == "child"
    flow = Flow("map")
    flow.map(note, flow.task(note, {"text": [1, 2]}), into="text")
    runner.client.flows.run(flow)
    with pytest.raises(coordq.CoordqError, match="may not block"):
        enqueues.delay()

    assert events == ["child", [1, 2], 1, 2, "first", "second"]


def test_a_task_is_found_by_its_name(runner: InlineRunner) -> None:
    """It gets its declared options, and its unique key if the runner was given its agent."""
    assert runner.client.tasks.run("only_by_name") == ["other", 2]

    with InlineRunner(agent, eager=False) as inner:
        handles = [inner.client.tasks.enqueue("only_by_name") for _ in range(2)]
        assert [handle.created for handle in handles] == [True, False]
    assert len(runner.enqueued) == 1


def test_async_tests_run_async_tasks_on_their_own_loop(runner: InlineRunner) -> None:
    """An async database session works on one loop only. A blocking `delay` works there too."""

    @Agent("local").task
    async def loop_id() -> int:
        return id(asyncio.get_running_loop())

    async def test() -> None:
        handle = await loop_id.delay_async()
        assert (await handle.describe()).result == id(asyncio.get_running_loop())
        note.delay("blocking")
        runner.eager = False
        await note.delay_async("told")
        await runner.run_async()
        assert await (await note.delay_async("awaited")).result() == "awaited"

    asyncio.run(test())

    assert events == ["blocking", "told", "awaited"]


def test_a_task_runs_in_the_thread_that_enqueues_it(runner: InlineRunner) -> None:
    """Test clients and live servers have threads of their own. Isolation would hide mocks."""
    thread = threading.Thread(target=whose_thread.delay)

    thread.start()
    thread.join()

    assert runner.enqueued[0].result == [os.getpid(), thread.ident]


@agent.task(isolation="process")
def whose_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()


@pytest.mark.usefixtures("runner")
def test_a_timeout_stops_a_task() -> None:
    """The event loop goes on while a sync handler has the test's thread."""

    @Agent("local").task(timeout=0.05, max_attempts=1)
    def loops(ctx: SyncContext) -> None:
        while True:
            ctx.raise_if_cancelled()

    with pytest.raises(Exception, match="longer than its timeout"):
        loops.delay()


@pytest.mark.long
def test_tasks_follow_a_frozen_clock(runner: InlineRunner) -> None:
    """They see its date, and are due when the test has moved it far enough."""

    @Agent("local").task
    def today() -> None:
        events.append(datetime.now(UTC).isoformat())

    with freeze_time("2020-01-01") as frozen:
        today.options(at=datetime.now(UTC) + timedelta(days=1)).delay()
        today.options(delay=3600).delay()
        assert events == []
        for hours in (1, 22, 1):
            frozen.tick(timedelta(hours=hours))
            runner.run()

    assert events == ["2020-01-01T01:00:00+00:00", "2020-01-02T00:00:00+00:00"]


@pytest.mark.long
def test_the_window_of_a_unique_key_follows_a_frozen_clock(runner: InlineRunner) -> None:
    """The key is free again when the test has moved the clock past `unique_for`."""

    @Agent("local").task(unique="digest", unique_for="1h")
    def digest() -> None:
        pass

    created = []
    with freeze_time("2020-01-01") as frozen:
        for _ in range(3):
            created.append(digest.delay().created)
            frozen.tick(timedelta(minutes=40))
            runner.run()

    assert created == [True, False, True]


def test_the_real_redis_is_out_of_reach(
    client: Client, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither through the environment, nor through a client that the application made earlier."""
    monkeypatch.setenv("COORDQ_URL", url)

    with InlineRunner(eager=False) as runner:
        note.delay(1)
        with coordq.connect() as connected:
            note.enqueue(connected, 2)
        with pytest.raises(Refused) as refusal:
            note.enqueue(client, 3)
        assert len(runner.enqueued) == 2

    assert refusal.value.code == "real-redis-in-test"
    assert client.tasks.list() == []
    assert os.environ["COORDQ_URL"] == url


@pytest.mark.long
def test_a_task_that_repeats_for_ever_ends_the_test(runner: InlineRunner) -> None:
    """Skipping its delays would never end."""

    @Agent("local").task
    def repeats() -> None:
        repeats.options(delay=60).delay()

    repeats.delay()

    with pytest.raises(WaitTimeout, match="repeats forever"):
        runner.run(skip_delays=True)


@pytest.mark.parametrize("kind", [KeyboardInterrupt, pytest.fail.Exception])
def test_an_interrupt_is_neither_retried_nor_hidden(
    runner: InlineRunner, kind: type[BaseException]
) -> None:
    """A worker treats it as any other failure, but here it is meant for the test."""
    runner.skip_delays, runner.raise_errors = True, False

    @Agent("local").task
    def interrupted() -> None:
        events.append("run")
        raise kind("stop")

    with pytest.raises(kind):
        interrupted.delay()

    assert events == ["run"]
    assert note.delay(1).result() == 1


@pytest.mark.integration
@pytest.mark.parametrize("is_eager", [True, False])
def test_concurrent_waits_run_each_others_tasks(runner: InlineRunner, *, is_eager: bool) -> None:
    """None of them gives up, or lets a wait time out, while another one runs its task."""
    runner.eager = is_eager
    local = Agent("local")

    @local.task
    async def child(ctx: Context, number: int) -> int:
        await ctx.sleep(600)
        return number

    @local.task
    async def parent(ctx: Context, number: int) -> Any:
        return await ctx.wait_for(await ctx.spawn(child, {"number": number}), timeout="1w")

    async def call(number: int) -> Any:
        handle = await parent.delay_async(number)
        return await handle.result(timeout=30)

    async def call_all() -> list[Any]:
        return await asyncio.gather(*map(call, range(5)))

    assert asyncio.run(call_all()) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    "limit", [{"rate": "1/h"}, {"rate": "1/h", "window": "sliding"}, {"quota": "1/day"}]
)
def test_the_wait_for_a_limit_is_skipped_like_a_delay(
    runner: InlineRunner, limit: dict[str, str]
) -> None:
    """Until then the limit holds."""
    runner.client.limits.set("mail", **limit)
    handles = [note.options(limits=["mail"]).delay(number) for number in range(3)]
    assert events == [0]

    assert handles[1].result() == 1
    runner.run(skip_delays=True)

    assert events == [0, 1, 2]


def test_following_and_streaming_run_the_task(runner: InlineRunner) -> None:
    """The reader can answer what the task waits for."""
    runner.eager = False

    @Agent("local").task
    def talks(ctx: SyncContext) -> None:
        ctx.sleep(600)
        ctx.step("ask", ctx.emit, "may I?")
        ctx.wait_signal("yes")

    followed = talks.delay()
    for task in followed.follow(timeout=30):
        if task.state == "suspended":
            runner.client.tasks.signal("yes")
    streamed = talks.delay()
    for item in streamed.stream(timeout=30):
        if item.kind == "chunk":
            runner.client.tasks.signal("yes")

    assert [task.state for task in runner.enqueued] == ["succeeded", "succeeded"]


def test_nobody_waits_for_room_that_only_the_runner_can_make(runner: InlineRunner) -> None:
    """In production, workers would empty the queue during the wait."""
    runner.client.queues.set("default", max_backlog=2)

    @Agent("local").task
    def fans_out() -> None:
        for number in range(4):
            note.delay(number)

    fans_out.delay()
    runner.client.tasks.enqueue_many(note.item(number) for number in range(4, 8))

    assert events == list(range(8))


def test_a_triggered_schedule_runs_at_once(runner: InlineRunner) -> None:
    """None fires by itself. The given function runs, and not an imported task of the same name."""

    @Agent("local").task
    def note(text: str) -> None:
        events.append(f"{text} here")

    runner.client.schedules.add("daily", note, {"text": "due"}, cron="@daily")

    runner.client.schedules.trigger("daily")

    assert events == ["due here"]


def test_a_runner_is_refused_after_its_block() -> None:
    """Its namespace is gone."""
    with InlineRunner() as ended:
        pass

    with pytest.raises(Refused, match="only inside its `with` block"):
        ended.run()


async def test_a_client_of_another_namespace_starts_no_task(runner: InlineRunner) -> None:
    """Neither its enqueues nor its waits and reads do."""
    runner.eager = False
    note.delay("untouched")
    runner.eager = True
    url = runner.client.engine.address.url
    namespace = f"other-{runner.client.namespace}"

    with coordq.connect(url, namespace=namespace) as other:
        handle = other.tasks.enqueue("note", {"text": "foreign"})
        other.queues.set("default", max_backlog=1)
        with pytest.raises(QueueFull):
            other.tasks.enqueue("note", {"text": "foreign"}, on_full_timeout=0.001)
        handle.cancel()
        assert [task.state for task in handle.follow()] == ["cancelled"]
    async with coordq.connect_async(url, namespace=namespace) as async_other:
        assert [task.state async for task in async_other.tasks.follow(handle.id)] == ["cancelled"]
        with pytest.raises(TaskCancelled):
            await async_other.tasks.result(handle.id)

    assert events == []


async def test_an_async_test_that_follows_a_task_runs_it(runner: InlineRunner) -> None:
    """The task gets an async client, and another task's error is raised only if that is wanted."""

    @Agent("local").task
    async def delegates(ctx: Context) -> str:
        return (await ctx.client.tasks.enqueue("note", {"text": "x"}, delay=3600)).id

    runner.eager = runner.raise_errors = False
    await fails.options(max_attempts=1).delay_async()
    handle = await delegates.options(max_attempts=1).delay_async()

    assert [task.state async for task in handle.follow(60)][-1] == "succeeded"


def test_an_error_that_the_awaited_parent_handles_is_not_raised(runner: InlineRunner) -> None:
    """The test sees what the parent makes of it."""

    @Agent("local").task
    def tolerant(ctx: SyncContext) -> str:
        child = ctx.spawn(fails, max_attempts=1)
        return type(ctx.wait_for(child, return_errors=True)).__name__

    runner.eager = False

    assert tolerant.delay().result() == "TaskFailed"


@pytest.mark.usefixtures("runner")
def test_a_retry_without_attempts_left_is_an_error() -> None:
    """The task is a dead letter then."""

    @Agent("local").task(max_attempts=1)
    def asks_again() -> None:
        raise Retry

    with pytest.raises(Retry):
        asks_again.delay()


@pytest.mark.parametrize(
    ("limit", "delay", "problem"),
    [("RUNS_MAX", 0, "enqueue each other without end"), ("SKIPS_MAX", 60, "repeats forever")],
)
def test_tasks_without_an_end_are_stopped(
    runner: InlineRunner, monkeypatch: pytest.MonkeyPatch, limit: str, delay: int, problem: str
) -> None:
    """The test would hang."""
    monkeypatch.setattr(inline_worker, limit, 3)

    @Agent("local").task
    def repeats() -> None:
        events.append("run")
        repeats.options(delay=delay).delay()

    runner.eager = False
    repeats.options(delay=delay).delay()

    with pytest.raises(WaitTimeout, match=problem):
        runner.run(skip_delays=True)
    assert len(events) == 3


@pytest.mark.usefixtures("runner")
def test_a_task_may_be_defined_while_another_one_runs() -> None:
    """A handler may import a module that adds tasks to its agent."""
    local = Agent("local")

    @local.task
    def first() -> None:
        @local.task
        def second() -> None:
            events.append("second")

        second.delay()

    first.delay()

    assert events == ["second"]


def test_a_wait_for_a_task_that_nobody_runs_does_not_skip_to_its_deadline(
    runner: InlineRunner,
) -> None:
    """The test should learn what is missing, and not that the task has expired."""
    handle = runner.client.tasks.enqueue("nobody-knows-this", total_timeout=3600)

    with pytest.raises(WaitTimeout, match="does not know which agent"):
        handle.result()


@pytest.mark.parametrize("ends_in_time", [True, False])
async def test_a_wait_lasts_while_another_caller_runs_its_task(
    runner: InlineRunner, *, ends_in_time: bool
) -> None:
    """It ends with that run, or at its own timeout."""
    started, may_end = asyncio.Event(), asyncio.Event()

    @Agent("local").task
    async def gated() -> str:
        started.set()
        await may_end.wait()
        return "done"

    runner.eager = False
    handle = await gated.delay_async()
    running = asyncio.create_task(runner.run_async())
    await started.wait()

    if ends_in_time:
        asyncio.get_running_loop().call_later(0.05, may_end.set)
        assert await handle.result(60) == "done"
    else:
        with pytest.raises(WaitTimeout) as late:
            await handle.result(0.02)
        assert "cannot finish" not in str(late.value)
        may_end.set()
    await running


@pytest.mark.usefixtures("runner")
def test_a_task_can_be_run_with_an_async_client() -> None:
    """`run` then returns a coroutine, whose result has the declared type."""

    async def run() -> Any:
        return await only_by_name.run(await coordq.get_async_client())

    assert asyncio.run(run()) == ("other", 2)
