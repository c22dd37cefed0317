"""Tests of the outcomes of a run: every way in which a handler may succeed or fail."""

from __future__ import annotations

import asyncio
import contextvars
import json
import threading
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq import Depends, Middleware
from coordq.base import clock
from coordq.errors import CoordqError, InvalidArguments, InvalidInput
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.replay.current import find_task_context
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.control_exceptions import Reject, Retry, Snooze
from coordq.work.tasks.options.backoff import Backoff
from coordq.work.tasks.progress import Progress
from coordq.work.values.blob_reference import VALUE_MAX
from coordq.work.worker.child.running.executor import Executor
from coordq.work.worker.child.running.outcomes import result_too_large
from tests.claims import (
    RecordingReporter,
    agent_of,
    claim_of,
    end_of,
    error_of,
    executed,
    outcome_of,
)


def test_async_handler_returns_its_result() -> None:
    """The simplest handler there is."""

    async def double(n: int) -> int:
        return 2 * n

    done = end_of(double, n=3)

    assert (done.kind, done.body, done.delay_ms, done.fence) == ("succeeded", b"6", 0, 7)


def test_sync_handler_runs_in_a_thread_with_the_callers_context() -> None:
    """It may block without delaying others, and tracing still works."""
    variable = contextvars.ContextVar("variable", default="")

    def where() -> list[Any]:
        return [threading.current_thread() is threading.main_thread(), variable.get()]

    variable.set("seen")
    assert json.loads(end_of(where).body) == [False, "seen"]


def test_sync_handler_may_return_an_awaitable() -> None:
    """A wrapper around an async function does so."""

    async def inner() -> str:
        return "inner"

    def outer() -> Any:
        return inner()

    assert end_of(outer).body == b'"inner"'


def test_context_describes_the_run() -> None:
    """Handlers can tell attempts apart."""
    seen: list[Context] = []

    async def look(ctx: Context) -> None:
        seen.append(ctx)

    agent, task = agent_of(look, max_attempts=9)
    claim = claim_of(task, attempt=2, timeout_ms=5000, headers={"trace": "t"})
    started = clock.monotonic()
    outcome_of(agent, claim)
    ctx = seen[0]

    assert (ctx.task_id, ctx.fence, ctx.attempt, ctx.max_attempts) == (claim.id, 7, 2, 9)
    assert (ctx.name, ctx.queue, ctx.agent, ctx.headers) == ("look", "default", "a", {"trace": "t"})
    assert ctx.idempotency_key == f"coordq:{claim.id}"
    assert ctx.deadline is not None
    assert started + 5 <= ctx.deadline <= clock.monotonic() + 5
    assert 0 < (ctx.remaining() or 0) <= 5
    assert not ctx.cancelled


def test_progress_and_log_lines_reach_the_reporter_from_any_thread() -> None:
    """Sync handlers run in threads."""
    reporter = RecordingReporter()

    def sync(ctx: Context) -> None:
        ctx.progress(1, 2, "half", unit="files", blockers=["a key"], remaining=9)
        ctx.log("hello")

    async def quick(ctx: Context) -> None:
        ctx.progress(3)
        ctx.log(ValueError("any object"))

    for fn in (sync, quick):
        agent, task = agent_of(fn)
        outcome_of(agent, claim_of(task), reporter=reporter)

    assert [entry[1:] for entry in reporter.reports] == [
        (Progress(1, 2, "half", "files", ("a key",), 9),),
        ("hello",),
        (Progress(3),),
        ("any object",),
    ]


@pytest.mark.parametrize("wrong", [float("nan"), float("inf"), "1", None, True])
def test_invalid_progress_is_refused(wrong: Any) -> None:
    """The error is raised in the handler."""

    async def report(ctx: Context) -> None:
        with pytest.raises(InvalidInput):
            ctx.progress(wrong)
        with pytest.raises(InvalidInput):
            ctx.progress(1, wrong or "x")  # type: ignore[arg-type]

    assert end_of(report).kind == "succeeded"


def test_client_is_created_on_first_use() -> None:
    """Async handlers get the async client."""
    asked: list[bool] = []

    def provide(asynchronous: bool) -> str:  # noqa: FBT001 - as asked
        asked.append(asynchronous)
        return "client"

    async def quick(ctx: Context) -> str:
        return str(ctx.client) + str(ctx.client)

    def sync(ctx: Context) -> str:
        return str(ctx.client)

    async def without(ctx: Context) -> None: ...

    for fn in (quick, sync, without):
        agent, task = agent_of(fn)
        outcome_of(agent, claim_of(task), provider=provide)

    assert asked == [True, False]


def test_missing_client_raises_an_error() -> None:
    """A handler that is called by hand has no client."""

    async def use(ctx: Context) -> None:
        with pytest.raises(CoordqError, match="not available"):
            _ = ctx.client

    assert end_of(use).kind == "succeeded"


async def fail() -> None:
    raise ValueError("no")


def test_exception_is_retried_after_the_backoff() -> None:
    """The error is saved with the task."""
    again = end_of(fail)
    error = error_of(again)

    assert (again.kind, again.delay_ms) == ("retry", 750)
    assert (error["type"], error["message"], error["reason"]) == ("ValueError", "no", "exception")
    assert 'raise ValueError("no")' in error["traceback"]
    assert "coordq/work" not in error["traceback"]


def test_last_attempt_ends_as_a_dead_letter() -> None:
    """There are nine attempts by default."""
    assert [end_of(fail, attempt=n).kind for n in (1, 8, 9)] == ["retry", "retry", "failed"]


def test_default_retries_outlive_an_outage_of_two_minutes() -> None:
    """Even with the shortest delays that jitter allows; and a bug shows within five minutes."""
    agent, task = agent_of(fail)
    backoff = Backoff()
    ends = [outcome_of(agent, claim_of(task, attempt=n), chance=lambda: 0.0) for n in range(1, 20)]
    retried = range(1, 1 + [end.kind for end in ends].index("failed"))

    assert sum(ends[n - 1].delay_ms for n in retried) > 120_000
    assert sum(backoff._ceiling(n) for n in retried) < 300


def test_options_of_the_producer_override_those_of_the_task() -> None:
    """Those of the task override the defaults."""
    agent, task = agent_of(fail, max_attempts=7, backoff=Backoff.fixed(5))
    own = outcome_of(agent, claim_of(task, attempt=6))
    asked = outcome_of(agent, claim_of(task, attempt=6, max_attempts=6))
    backed = outcome_of(agent, claim_of(task, backoff=Backoff.fixed(9)))

    assert (own.kind, own.delay_ms) == ("retry", 5000)
    assert asked.kind == "failed"
    assert backed.delay_ms == 9000


def test_exception_in_no_retry_on_ends_the_task() -> None:
    """Another attempt would not help against a 404."""
    agent, task = agent_of(fail, no_retry_on=ValueError)

    assert outcome_of(agent, claim_of(task)).kind == "failed"


@pytest.mark.parametrize(
    ("signal", "kind", "delay_ms", "reason"),
    [
        (Retry(), "retry", 750, "exception"),
        (Retry(9), "retry", 9000, "exception"),
        (Retry(9, "rate limit"), "retry", 9000, "exception: rate limit"),
        (Snooze(3), "snooze", 3000, None),
        (Reject("bad page"), "failed", 0, "rejected: bad page"),
        (Reject('say "\n\\x"'), "failed", 0, "rejected: say ' /x'"),
    ],
)
def test_control_exceptions_decide_the_outcome(
    signal: Exception, kind: str, delay_ms: int, reason: str | None
) -> None:
    """They work in async and sync handlers."""

    async def quick() -> None:
        raise signal

    def sync() -> None:
        raise signal

    for fn in (quick, sync):
        end = end_of(fn)
        assert (end.kind, end.delay_ms) == (kind, delay_ms)
        assert reason is None or error_of(end)["reason"] == reason


@pytest.mark.parametrize("args", [b"{}", b'{"n":"x"}', b'{"n":1,"m":2}', b"[]", b"", b"\xff"])
def test_invalid_arguments_end_as_a_dead_letter_at_once(args: bytes) -> None:
    """No other attempt could succeed."""

    async def double(n: int) -> int:
        return 2 * n

    dead = end_of(double, args=args)

    assert dead.kind == "failed"
    assert error_of(dead)["reason"] == "invalid-arguments"
    assert "double" in error_of(dead)["message"]


def test_unknown_task_is_left_to_other_workers() -> None:
    """A newer worker may know it; the attempt is refunded."""
    left = outcome_of(Agent("a"), claim_of("other"))

    assert (left.kind, left.delay_ms) == ("snooze", 5000)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (object(), "result-not-json"),
        (float("nan"), "result-not-json"),
        ({"a": {1, 2, object()}}, "result-not-json"),
        ("\ud800", "result-not-json"),
        ("x" * 1001, "result-too-large"),
    ],
)
def test_result_that_cannot_be_saved_ends_as_a_dead_letter(value: Any, reason: str) -> None:
    """The work is done, so another attempt would not help."""

    async def give() -> Any:
        return value

    agent, task = agent_of(give)
    dead = outcome_of(agent, claim_of(task), result_max=1000)

    assert dead.kind == "failed"
    assert error_of(dead)["reason"] == reason


@pytest.mark.parametrize(
    "kind", [SystemExit, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError]
)
@pytest.mark.parametrize("sync", [False, True])
def test_no_exception_of_a_handler_reaches_the_worker(
    kind: type[BaseException],
    sync: bool,  # noqa: FBT001
) -> None:
    """sys.exit() in a library ends the task, not the worker."""

    async def quick() -> None:
        raise kind

    def slow() -> None:
        raise kind

    end = end_of(slow if sync else quick)

    assert end.kind == "retry"
    assert error_of(end)["reason"] == "exception"


class Unspeakable(Exception):
    """An exception that cannot be printed."""

    def __str__(self) -> str:
        raise RuntimeError

    __repr__ = __str__


def recurse() -> None:
    recurse()


def chain() -> None:
    try:
        dict[str, int]()["first"]
    except KeyError as error:
        raise ValueError("second") from error


@pytest.mark.parametrize(
    "raises",
    [
        lambda: (_ for _ in ()).throw(Unspeakable()),
        lambda: (_ for _ in ()).throw(ValueError("\ud800 half")),
        lambda: (_ for _ in ()).throw(ValueError("x" * 1_000_000)),
        lambda: (_ for _ in ()).throw(ValueError("line\n" * 100_000)),
        lambda: (_ for _ in ()).throw(ValueError("\0")),
        lambda: next(iter(())),
        lambda: exec(compile("raise ValueError", "no such file", "exec")),  # noqa: S102
        recurse,
        chain,
    ],
)
def test_errors_are_always_readable_and_limited_in_size(
    caplog: pytest.LogCaptureFixture, raises: Callable[[], Any]
) -> None:
    """The record in Redis stays small, whatever was raised."""
    caplog.set_level("CRITICAL", "coordq.task")  # pytest-xdist cannot send a log with a surrogate

    def handler() -> None:
        raises()

    end = end_of(handler)
    error = error_of(end)

    assert end.kind == "retry"
    assert len(error["message"]) <= 2_000
    assert len(error["traceback"]) <= 8_192
    assert len(end.body) < 40_000


def test_long_traceback_is_cut_at_its_beginning() -> None:
    """The error is at the end."""
    trace = error_of(end_of(recurse))["traceback"]

    assert trace.rstrip().splitlines()[-1].startswith("RecursionError")


@pytest.mark.integration
@given(st.text(), st.text())
def test_error_is_valid_json_for_any_message(message: str, reason: str) -> None:
    """Its reason is on one line and needs no escaping, because scripts search for it as text."""

    async def handler() -> None:
        raise ValueError(message) from Retry(1, reason)

    async def reject() -> None:
        raise Reject(reason)

    error_of(end_of(handler))
    body = end_of(reject).body
    assert f'"reason":"{error_of(end_of(reject))["reason"]}"'.encode() in body


@pytest.mark.integration
def test_thousand_parallel_tasks_leave_nothing_behind() -> None:
    """A leak would end a worker after days."""
    agent = Agent("a")

    @agent.task
    async def mixed(n: int) -> int:
        await asyncio.sleep(0)
        if n % 3 == 0:
            raise ValueError
        if n % 3 == 1:
            await asyncio.Event().wait()
        return n

    def claims() -> list[Claim]:
        return [claim_of(mixed, n=n, timeout_ms=50 if n % 3 == 1 else 0) for n in range(1000)]

    async def steps(executor: Executor) -> list[str]:
        held = claims()
        ends = await asyncio.gather(*map(executor.run, held))
        assert not any(executor.is_running(claim.key) for claim in held)
        return [end.kind for end in ends if end]

    kinds = executed(agent, steps)

    assert (kinds.count("retry"), kinds.count("succeeded")) == (667, 333)


async def test_an_integration_finds_the_context_of_the_async_task_that_calls_it() -> None:
    """Also beside other executors. A listener has none."""
    agent = Agent("a")
    found: list[Any] = []

    async def look() -> None:
        ctx = find_task_context()
        found.append(ctx and ctx.name)

    agent.task(look)
    agent.on("topic")(look)
    executors = [Executor([agent]), Executor([agent])]
    for executor in executors:
        for name in ("look", "@a.look"):
            outcome = await executor.run(claim_of(name))
            assert outcome is not None
            assert outcome.kind == "succeeded"
        await executor.close()

    assert found == ["look", None] * 2


async def test_a_dump_shows_where_async_handlers_wait(caplog: pytest.LogCaptureFixture) -> None:
    """It has their lines, and none of coordq. The stacks of threads are written elsewhere."""
    agent = Agent("a")
    may_end = asyncio.Event()

    async def wait() -> None:
        await may_end.wait()

    agent.task(wait)
    agent.on("topic")(wait)
    executor = Executor([agent])
    task, message = claim_of("wait"), claim_of("@a.wait")
    runs = asyncio.gather(executor.run(task), executor.run(message))
    await asyncio.sleep(0)

    executor.log_stacks()
    may_end.set()
    await runs

    of_task, of_message = caplog.messages
    assert of_task.startswith(f"task {task.id} (wait) waits at")
    assert of_message.startswith(f"message {message.id} (@a.wait) waits at")
    assert "await may_end.wait()" in of_task
    assert "in _outcome" not in of_task


async def test_a_task_without_a_handler_here_is_not_failed_for_its_inputs() -> None:
    """A newer worker may be able to run it."""
    outcome = await Executor([]).refuse(claim_of("new"), InvalidArguments("they are gone"))

    assert outcome.kind == "snooze"


@pytest.mark.parametrize(
    ("name", "max_bytes", "is_advised"),
    [("job", 100, True), ("job", VALUE_MAX, False), ("@a.job", 100, False)],
)
def test_the_blob_store_is_advised_only_where_it_would_help(
    name: str, max_bytes: int, *, is_advised: bool
) -> None:
    """It takes no replies to messages, and has a limit itself."""
    agent = Agent("a")

    @agent.on("topic")
    def job() -> None: ...

    agent.task(job)
    handler = Executor([agent]).handlers[name]

    assert ("BLOB_URL" in str(result_too_large(handler, max_bytes + 1, max_bytes))) is is_advised


@pytest.mark.parametrize("fails_too", [False, True])
def test_the_error_of_a_handler_is_not_hidden_by_that_of_a_dependency(
    caplog: pytest.LogCaptureFixture, *, fails_too: bool
) -> None:
    """The second one is logged, unless it is the first one passed on."""

    class Session:
        async def __aenter__(self) -> None: ...

        async def __aexit__(
            self, _kind: object, error: BaseException | None, _trace: object
        ) -> None:
            raise OSError if fails_too or error is None else error

    async def handler(_session: None = Depends(Session)) -> None:
        raise KeyError

    assert error_of(end_of(handler))["type"] == "KeyError"
    assert ("closing a dependency failed" in caplog.text) is fails_too


def test_a_sync_wrapper_may_answer_in_place_of_the_handler() -> None:
    """So does a cache. An attribute with a name like that of a hook is no mistake."""

    class Cache(Middleware):
        after_runs = 0

        def wrap_run(self, ctx: Context, call_next: Any) -> Any:
            return "cached"

    agent = Agent("a", middleware=[Cache()])

    @agent.task
    async def compute() -> str:
        return "computed"

    assert outcome_of(agent, claim_of(compute)).body == b'"cached"'


def test_a_total_timeout_applies_in_full_if_what_is_left_is_unknown() -> None:
    """That is so for a claim that was not made by a worker's own call."""

    def left(ctx: Context) -> float | None:
        return ctx.remaining()

    outcome = end_of(left, total_timeout_ms=3_600_000, timeout_ms=7_200_000)

    assert 3000 < float(outcome.body) <= 3600
