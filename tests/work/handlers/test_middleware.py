"""Hooks around tasks, and what they may change."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from coordq import connect
from coordq.errors import InvalidInput
from coordq.testing import run_burst
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context, SyncContext
from coordq.work.handlers.middleware import Hooks, Middleware
from coordq.work.tasks.control_exceptions import ControlException, Reject, Retry, Snooze
from coordq.work.tasks.enqueue_hooks import OutgoingTask
from tests.claims import claim_of, error_of, executed, outcome_of
from tests.raising import raises_code


class Recorder(Middleware):
    """Records every hook that is called."""

    def __init__(self, name: str, log: list[str]) -> None:
        self.name = name
        self.log = log

    def note(self, hook: str) -> None:
        self.log.append(f"{self.name} {hook}")

    def before_enqueue(self, task: OutgoingTask) -> None:
        self.note("before_enqueue")

    def after_enqueue(self, task: OutgoingTask, handle: Any) -> None:
        self.note("after_enqueue")

    async def before_worker_boot(self) -> None:
        self.note("before_worker_boot")

    async def before_worker_shutdown(self) -> None:
        self.note("before_worker_shutdown")

    def before_run(self, ctx: Context, args: Mapping[str, Any]) -> None:
        self.note(f"before_run {dict(args)}")

    async def wrap_run(self, ctx: Context, call_next: Callable[[], Any]) -> Any:
        self.note("enter")
        try:
            return await call_next()
        finally:
            self.note("leave")

    async def after_run(
        self, ctx: Context, *, result: Any = None, error: BaseException | None = None
    ) -> None:
        self.note(f"after_run {result} {error!r}")

    def after_skip(self, ctx: Context, signal: ControlException) -> None:
        self.note(f"after_skip {signal!r}")

    def on_retry(self, ctx: Context, *, error: Mapping[str, str], delay: float) -> None:
        self.note(f"on_retry {error['type']} {delay:g}")

    async def on_error(self, ctx: Context, *, error: Mapping[str, str], will_retry: bool) -> None:
        self.note(f"on_error {error['reason']}{', will retry' * will_retry}")


def test_the_first_middleware_is_the_outermost() -> None:
    """Its hooks run first before the task, and last after it."""
    log: list[str] = []
    agent = Agent("a", middleware=[Recorder("outer", log), Recorder("inner", log)])

    @agent.task
    async def double(n: int) -> int:
        log.append("run")
        return 2 * n

    outcome_of(agent, claim_of(double, n=2))

    assert log == [
        "outer before_worker_boot",
        "inner before_worker_boot",
        "outer before_run {'n': 2}",
        "inner before_run {'n': 2}",
        "outer enter",
        "inner enter",
        "run",
        "inner leave",
        "outer leave",
        "inner after_run 4 None",
        "outer after_run 4 None",
        "outer before_worker_shutdown",
        "inner before_worker_shutdown",
    ]


def test_sync_handlers_are_wrapped_as_well() -> None:
    """They run in a thread."""
    log: list[str] = []
    agent = Agent("a", middleware=[Recorder("m", log)])

    @agent.task
    def double(n: int) -> int:
        return 2 * n

    assert outcome_of(agent, claim_of(double, n=4)).body == b"8"
    assert "m after_run 8 None" in log


def test_hooks_await_the_client_around_a_sync_handler(redis_url: str, namespace: str) -> None:
    """One middleware serves both kinds of handlers, and must not block the event loop."""
    seen: list[Any] = []

    class Reader(Middleware):
        async def wrap_run(self, ctx: Context, call_next: Callable[[], Any]) -> Any:
            seen.append((await ctx.client.tasks.get(ctx.task_id)).args)
            result = await call_next()
            seen.append((await ctx.client.tasks.get(ctx.task_id)).args)
            return result

    agent = Agent("a", middleware=[Reader()], task_defaults={"max_attempts": 1})

    @agent.task
    def export(ctx: SyncContext, job_id: int) -> list[Any]:
        async def in_a_loop_of_its_own() -> str:
            return ctx.client.tasks.get(ctx.task_id).name

        return [job_id, ctx.client.tasks.get(ctx.task_id).name, asyncio.run(in_a_loop_of_its_own())]

    with connect(redis_url, namespace=namespace) as client:
        handle = export.enqueue(client, 7)
        run_burst(client, agent)
        assert handle.result(timeout=60) == [7, "export", "export"]
    assert seen == [{"job_id": 7}] * 2


def test_retries_and_dead_letters_call_hooks() -> None:
    """With the error as it is stored."""
    log: list[str] = []
    agent = Agent("a", middleware=[Recorder("m", log)])

    @agent.task(max_attempts=2)
    async def fail() -> None:
        raise ValueError("no")

    outcome_of(agent, claim_of(fail), chance=lambda: 0.5)
    outcome_of(agent, claim_of(fail, attempt=2))
    outcome_of(agent, claim_of(fail, args=b'{"x":1}'))

    told = [line for line in log if "on_" in line]
    assert told == [
        "m on_error exception, will retry",
        "m on_retry ValueError 0.75",
        "m on_error exception",
        "m on_error invalid-arguments",
    ]


def test_a_cancel_is_no_error() -> None:
    """Only after_run gets the CancelledError."""
    log: list[str] = []
    agent = Agent("a", middleware=[Recorder("m", log)])
    started = asyncio.Event()

    @agent.task
    async def wait() -> None:
        started.set()
        await asyncio.Event().wait()

    async def steps(executor: Any) -> Any:
        claim = claim_of(wait)
        running = asyncio.create_task(executor.run(claim))
        await started.wait()
        executor.cancel(claim.key)
        return await running

    assert executed(agent, steps).kind == "cancelled"
    assert log[-2] == "m after_run None CancelledError()"


@pytest.mark.parametrize(
    ("signal", "kind", "last_hook"),
    [
        (Snooze(3), "snooze", "after_skip"),
        (Reject("no"), "failed", "on_error"),
        (Retry(1), "retry", "on_retry"),
    ],
)
def test_before_run_may_prevent_the_run(
    caplog: pytest.LogCaptureFixture, signal: ControlException, kind: str, last_hook: str
) -> None:
    """A rate limit or policy belongs in one place, not in every handler."""
    log: list[str] = []

    class Gate(Middleware):
        async def before_run(self, ctx: Context, args: Mapping[str, Any]) -> None:
            raise signal

    agent = Agent("a", middleware=[Recorder("m", log), Gate()])

    @agent.task
    async def never() -> None:
        log.append("run")

    assert outcome_of(agent, claim_of(never)).kind == kind
    assert "run" not in log
    assert f"m after_skip {signal!r}" in log
    assert [line.split()[1] for line in log[-2:]] == [last_hook, "before_worker_shutdown"]
    assert "on_error" not in caplog.text  # as it would be if it got no error


def test_a_failing_before_run_fails_the_run() -> None:
    """A policy that cannot be checked does not allow it."""

    class Broken(Middleware):
        def before_run(self, ctx: Context, args: Mapping[str, Any]) -> None:
            raise LookupError("policy server")

    agent = Agent("a", middleware=[Broken()])

    @agent.task
    async def never() -> None: ...

    outcome = outcome_of(agent, claim_of(never))

    assert outcome.kind == "retry"
    assert error_of(outcome)["type"] == "LookupError"


def test_a_failing_after_hook_changes_nothing(caplog: pytest.LogCaptureFixture) -> None:
    """The work is done."""

    class Broken(Middleware):
        def after_run(self, ctx: Context, *, result: Any = None, error: Any = None) -> None:
            raise LookupError("metrics server")

    agent = Agent("a", middleware=[Broken()])

    @agent.task
    async def fine() -> int:
        return 1

    assert outcome_of(agent, claim_of(fine)).kind == "succeeded"
    assert "after_run failed" in caplog.text


def test_a_hook_that_hangs_is_abandoned(caplog: pytest.LogCaptureFixture) -> None:
    """It must not delay the outcome for ever."""

    class Slow(Middleware):
        async def after_run(self, ctx: Context, *, result: Any = None, error: Any = None) -> None:
            await asyncio.Event().wait()

    agent = Agent("a", middleware=[Slow()])

    @agent.task
    async def fine() -> int:
        return 1

    assert outcome_of(agent, claim_of(fine), grace_s=0.05).kind == "succeeded"
    assert "took longer" in caplog.text


def test_wrap_run_may_replace_result_and_error() -> None:
    """It is part of the run."""

    class Cache(Middleware):
        async def wrap_run(self, ctx: Context, call_next: Callable[[], Any]) -> Any:
            try:
                return await call_next()
            except KeyError:
                return "from the cache"

    agent = Agent("a", middleware=[Cache()])

    @agent.task
    async def fail() -> str:
        raise KeyError

    assert json.loads(outcome_of(agent, claim_of(fail)).body) == "from the cache"


def test_enqueue_hooks_can_edit_the_task() -> None:
    """A trace context is sent in the headers, and the handler finds it there."""
    log: list[str] = []

    class Tracing(Middleware):
        def before_enqueue(self, task: OutgoingTask) -> None:
            task.set_header("trace", f"{task.name}-1")

        def after_enqueue(self, task: OutgoingTask, handle: Any) -> None:
            log.append(handle.id)

    agent = Agent("a", middleware=[Tracing()])

    @agent.task
    async def show(n: int) -> None: ...

    with connect("fake://") as client:
        handle = show.options(headers={"mine": "yes"}).enqueue(client, 1)
        spec = handle.describe().spec

    assert spec.headers == {"mine": "yes", "trace": "show-1"}
    assert log == [handle.id]


def test_before_enqueue_may_refuse_the_task(namespace: str) -> None:
    """Then nothing is sent."""

    class Closed(Middleware):
        def before_enqueue(self, task: OutgoingTask) -> None:
            raise InvalidInput("closed for today")

    agent = Agent("a", middleware=[Closed()])

    @agent.task
    async def never() -> None: ...

    with connect("fake://", namespace=namespace) as client:
        with pytest.raises(InvalidInput, match="closed for today"):
            never.enqueue(client)
        assert client.tasks.list(name="never") == []


def test_a_failing_after_enqueue_changes_nothing(caplog: pytest.LogCaptureFixture) -> None:
    """The task is in the queue, so the caller gets its handle."""

    class Broken(Middleware):
        def after_enqueue(self, task: OutgoingTask, handle: Any) -> None:
            raise LookupError("metrics server")

    agent = Agent("a", middleware=[Broken()])

    @agent.task
    async def fine() -> None: ...

    with connect("fake://") as client:
        assert fine.enqueue(client).created
    assert "after_enqueue failed" in caplog.text


def test_unused_hooks_cost_nothing() -> None:
    """An agent without overridden hooks runs without them."""
    assert not Hooks([]).has_run_hooks
    assert not Hooks([Middleware()]).has_run_hooks


class AsyncEnqueue(Middleware):
    """Has a hook that sync producers could not call."""

    async def before_enqueue(self, task: OutgoingTask) -> None: ...  # type: ignore[override]


class Misspelt(Middleware):
    """Has a misspelt hook, which no one would call."""

    def befor_run(self, ctx: Context, args: Mapping[str, Any]) -> None: ...


@pytest.mark.parametrize(
    ("middleware", "problem"),
    [
        ([Recorder], "not an instance"),
        ([object()], "not an instance"),
        (["tracing"], "not an instance"),
        ("tracing", "is not a list"),
        (7, "is not a list"),
        ([AsyncEnqueue()], "use def"),
        ([Misspelt()], "did you mean before_run"),
    ],
)
def test_invalid_middleware_is_refused(middleware: Any, problem: str) -> None:
    """When the agent is defined."""
    with raises_code("invalid-agent", match=problem):
        Agent("a", middleware=middleware)
