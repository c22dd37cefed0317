"""Clean-up steps run when a task ends early, and never when it will go on."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.engine import keys
from coordq.engine.codes import DUE
from coordq.testing import InlineRunner, InProcessWorker
from coordq.work.replay.errors import cancellation, clean_up
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.worker.child.containment import run_threads
from tests.waiting import wait_until
from tests.work.handlers.endings import sandboxes
from tests.work.handlers.endings.sandboxes import agent, note, notes

pytestmark = pytest.mark.integration

STATES = {"step": "running", "blocked": "running", "wait": "suspended", "retry": "scheduled"}
CLEANED = ["create", "work", "delete"]
slow = pytest.mark.integration


@pytest.fixture
def log(tmp_path: Path) -> str:
    (tmp_path / "log").touch()
    return str(tmp_path / "log")


def reach(handle: Any, state: str) -> Any:
    wait_until(lambda: handle.describe().state == state, what=state)
    return handle.describe()


def start(client: Client, name: str, log: str, how: str, **args: Any) -> Any:
    handle = client.tasks.enqueue(name, {"log": log, "how": how, **args}, total_timeout=7200)
    wait_until(lambda: "work" in notes(log))
    reach(handle, STATES[how])
    return handle


def pass_time_limit(client: Client, task_id: str) -> None:
    due = keys.root(client.namespace, 0) + "due"
    assert client.engine.execute(0, "ZADD", due, "XX", "CH", 1, DUE.TOTAL_TIMEOUT + task_id)
    client.engine.run(promote_due(0))


@pytest.mark.parametrize(
    ("name", "how"),
    [
        *((name, how) for name in ("async", "sync", "except") for how in ("step", "wait", "retry")),
        ("nested", "step"),
        ("nested", "retry"),
        pytest.param("isolated-async", "step", marks=slow),
        ("isolated-sync", "blocked"),
        pytest.param("isolated-sync", "wait", marks=slow),
    ],
)
def test_a_cancelled_task_cleans_up_and_cannot_continue(
    client: Client, log: str, name: str, how: str
) -> None:
    """The sandbox must not leak, and a retry must not use it after it was deleted."""
    with InProcessWorker(client, agent):
        handle = start(client, name, log, how)
        assert notes(log) == ["create", "work"]
        assert handle.cancel("not needed").requested
        assert reach(handle, "cancelled").error["message"] == "not needed"
        assert client.tasks.steps(handle.id)[-1].key.endswith("delete")
        client.tasks.retry(handle.id)
        assert reach(handle, "failed").error["reason"] == "cleaned-up"
    assert notes(log) == CLEANED


@pytest.mark.parametrize(("name", "how"), [("async", "step"), ("sync", "step"), ("async", "wait")])
def test_a_clean_up_after_the_total_timeout_is_retried(
    client: Client, log: str, name: str, how: str
) -> None:
    """One passing error must not leak the sandbox."""
    with InProcessWorker(client, agent):
        handle = start(client, name, log, how, failures=2)
        pass_time_limit(client, handle.id)
        assert reach(handle, "failed").error["reason"] == "deadline"
    assert notes(log) == CLEANED


@pytest.mark.parametrize("how", ["step", "retry"])
def test_each_branch_cleans_up(client: Client, log: str, how: str) -> None:
    """A cancelled `gather` returns as soon as its first branch has ended."""
    with InProcessWorker(client, agent):
        handle = start(client, "branches", log, how)
        wait_until(lambda: how == "retry" or notes(log).count("work") == 3)
        handle.cancel()
        reach(handle, "cancelled")
    assert notes(log).count("delete") == notes(log).count("create") == 3


@slow
def test_only_the_last_timeout_cleans_up(client: Client, log: str) -> None:
    """The second attempt still needs the sandbox."""
    options: dict[str, Any] = {"timeout": 1, "max_attempts": 2, "backoff": sandboxes.AT_ONCE}
    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("async", {"log": log, "how": "step"}, **options)
        assert reach(handle, "failed").error["reason"] == "timeout"
    assert notes(log) == ["create", "work", "work", "delete"]


def test_a_shutdown_leaves_the_clean_up_to_a_later_cancel(client: Client, log: str) -> None:
    """After a deploy the task goes on with its sandbox, unless it is cancelled meanwhile."""
    with InProcessWorker(client, agent, drain_timeout=0):
        handle = start(client, "async", log, "step")
    assert notes(log) == ["create", "work"]
    assert handle.cancel() == handle.cancel()  # as after a lost reply
    with InProcessWorker(client, agent):
        reach(handle, "cancelled")
    assert notes(log) == CLEANED


def test_a_sync_task_keeps_its_input_until_it_is_cancelled(client: Client, tmp_path: Path) -> None:
    """A shutdown raises the same exception as a cancel, but the next run needs the file."""
    own = coordq.Agent("own")
    upload = tmp_path / "upload"
    upload.touch()
    runs, was_requested = [], []

    @own.task
    def import_rows(ctx: coordq.SyncContext) -> None:
        try:
            runs.append(ctx.fence)
            wait_until(lambda: ctx.cancelled)
            ctx.raise_if_cancelled()
        except asyncio.CancelledError:
            was_requested.append(ctx.client.tasks.get(ctx.task_id).cancel_requested)
            ctx.step("discard", os.remove, upload)
            raise

    handle = import_rows.enqueue(client)
    with InProcessWorker(client, own, drain_timeout=0):
        wait_until(lambda: runs)
    wait_until(lambda: was_requested)
    with InProcessWorker(client, own):
        wait_until(lambda: len(runs) == 2)
        assert upload.exists()
        handle.cancel()
        reach(handle, "cancelled")
    assert not upload.exists()
    assert was_requested == [False, True]


def test_a_rewind_creates_the_sandbox_again(client: Client, log: str) -> None:
    """That is what the error of a plain retry advises."""
    with InProcessWorker(client, agent):
        handle = start(client, "async", log, "wait")
        handle.cancel()
        reach(handle, "cancelled")
        client.tasks.retry(handle.id, from_step="create")
        reach(handle, "suspended")
    assert notes(log) == [*CLEANED, "create", "work"]


@pytest.mark.quick
def test_the_task_ends_if_no_worker_comes(client: Client, log: str) -> None:
    """Whoever waits for a cancelled task must not wait for ever."""
    with InProcessWorker(client, agent):
        handle = start(client, "async", log, "wait")
    handle.cancel()
    assert not Audit(client.engine, dry_run=True).run().findings
    pass_time_limit(client, handle.id)
    assert "has not cleaned up" in reach(handle, "cancelled").error["message"]


def test_a_task_without_steps_is_cancelled_at_once(client: Client) -> None:
    """It needs no worker, and is not said to have left anything behind."""
    own = coordq.Agent("own")

    @own.task
    async def run(ctx: coordq.Context) -> None:
        await ctx.wait_signal("never")

    with InProcessWorker(client, own):
        handle = run.enqueue(client)
        reach(handle, "suspended")
    assert handle.cancel("not needed").state == "cancelled"
    assert reach(handle, "cancelled").error["message"] == "not needed"


def test_the_children_in_a_cancelled_flow_clean_up(client: Client, log: str) -> None:
    """A cancel usually reaches a sub-agent through its parent or its flow."""
    own = coordq.Agent("own")

    @own.task
    async def parent(ctx: coordq.Context) -> None:
        await ctx.wait_for(await ctx.spawn("async", {"log": log, "how": "wait"}))

    flow = coordq.Flow("sandboxes")
    flow.task(parent)
    with InProcessWorker(client, own, agent):
        handle = client.flows.run(flow)
        wait_until(lambda: len(list(client.tasks.list(state="suspended"))) == 2)
        handle.cancel()
        reach(handle, "cancelled")
    assert notes(log) == CLEANED


@pytest.mark.long
def test_a_clean_up_that_hangs_is_stopped(
    client: Client, log: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cancel has to free the slot in the end."""
    monkeypatch.setattr(cancellation, "CLEAN_UP_S", 0.05)
    with InProcessWorker(client, agent):
        handle = sandboxes.slow_delete.enqueue(client, log, wait=True)
        reach(handle, "suspended")
        handle.cancel()
        reach(handle, "cancelled")
    assert not client.tasks.steps(handle.id)


@pytest.mark.long
@slow
def test_a_slow_clean_up_is_not_stuck(
    client: Client, log: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The worker would replace its process in the middle of the clean-up."""
    own = coordq.Agent("own")

    @own.task
    def run(ctx: coordq.SyncContext, log: str, how: str) -> None:
        try:
            ctx.step("work", sandboxes.work, ctx, log, how)
        finally:
            ctx.step.options(cleanup=True)("delete", time.sleep, run_threads.STUCK_AFTER_S + 0.3)

    with InProcessWorker(client, own):
        handle = start(client, "run", log, "step")
        handle.cancel()
        reach(handle, "cancelled")
    assert client.tasks.steps(handle.id)[-1].key == "delete"
    assert "stuck" not in caplog.text


@pytest.mark.long
@slow
def test_a_clean_up_goes_on_after_a_crash(client: Client, log: str, new_worker: Any) -> None:
    """A crash usually ends a task whose cancel was requested."""
    worker = new_worker(targets=(sandboxes.__file__,))
    handle = sandboxes.slow_delete.enqueue(client, log, wait=True)
    reach(handle, "suspended")
    handle.cancel()
    wait_until(lambda: notes(log))
    assert not Audit(client.engine, dry_run=True).run().findings
    os.kill(worker.children()[0], signal.SIGKILL)
    reach(handle, "cancelled")
    assert notes(log) == ["delete", "delete"]


@pytest.mark.long
def test_a_thread_that_is_blocked_cleans_up_in_another_process(
    client: Client, log: str, new_worker: Any
) -> None:
    """A read without a timeout never comes to its `finally` block."""
    new_worker(targets=(sandboxes.__file__,))
    handle = start(client, "sync", log, "blocked")
    handle.cancel()
    reach(handle, "cancelled")
    assert notes(log) == CLEANED


@pytest.mark.parametrize(("calls", "state"), [(1, "succeeded"), (2, "failed")])
def test_clean_up_steps_run_when_the_budget_is_used_up(
    client: Client, log: str, calls: int, state: str
) -> None:
    """That includes the steps inside them, and a `try` that has ended normally."""
    own = coordq.Agent("own")

    @own.task(budget=10)
    async def run(ctx: coordq.Context) -> None:
        try:
            for _ in range(calls):
                await ctx.step("ask", ctx.spend, 10)
        finally:
            await ctx.step.options(cleanup=True)(
                "clean up", lambda: ctx.step("delete", note, log, "delete")
            )

    with InProcessWorker(client, own):
        reach(run.enqueue(client), state)
    assert notes(log) == ["delete"]


def test_a_clean_up_cannot_keep_spending(client: Client) -> None:
    """A loop in an `except` block must not escape from the budget."""
    own = coordq.Agent("own")

    @own.task(budget=10)
    def run(ctx: coordq.SyncContext) -> None:
        try:
            ctx.step("ask", ctx.spend, 10)
        finally:
            for _ in range(5):
                ctx.step.options(cleanup=True)("ask again", ctx.spend, 10)

    with InProcessWorker(client, own):
        handle = run.enqueue(client)
        assert reach(handle, "failed").error["reason"] == "budget-exceeded"
    assert sum(step.cost for step in client.tasks.steps(handle.id)) == 20


@pytest.mark.parametrize("is_stuck", [False, True])
def test_a_clean_up_waits_a_while_for_a_step_in_a_thread(
    client: Client, log: str, monkeypatch: pytest.MonkeyPatch, *, is_stuck: bool
) -> None:
    """A booking that is made after its release would stay."""
    trips = coordq.Agent("trips")
    released = threading.Event()
    if is_stuck:
        monkeypatch.setattr(cancellation, "_THREADS_SHARE", 0.001)

    def book(ctx: coordq.Context) -> None:
        note(log, "work")
        wait_until(lambda: ctx.cancelled)
        note(log, "late" if released.wait(60 if is_stuck else 0.3) else "in time")

    @trips.task
    async def trip(ctx: coordq.Context) -> None:
        try:
            await ctx.step("book", book, ctx)
        finally:
            await ctx.step("release", released.set)

    with InProcessWorker(client, trips):
        handle = trip.enqueue(client)
        wait_until(lambda: notes(log))
        handle.cancel()
        reach(handle, "cancelled")
    assert released.is_set()
    assert notes(log) == ["work", "late" if is_stuck else "in time"]


def test_an_incomplete_clean_up_is_reported(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """The task is cancelled either way, so nobody would look for what it has left behind."""
    trips = coordq.Agent("trips")

    @trips.task(max_attempts=1)
    async def trip(ctx: coordq.Context) -> None:
        try:
            await ctx.wait_approval("pay")
        finally:
            try:
                await ctx.step("release", int, "no number")
            except ValueError:
                await ctx.sleep(1)

    with InProcessWorker(client, trips):
        handle = trip.enqueue(client)
        reach(handle, "suspended")
        handle.cancel()
        reach(handle, "cancelled")
    assert "clean-up step 'release' has failed" in client.tasks.why(handle.id)
    assert "ctx.sleep has interrupted its clean-up" in caplog.text


@pytest.mark.quick
def test_a_purged_task_says_that_it_has_not_cleaned_up(client: Client, log: str) -> None:
    """Whoever purges a queue wants nothing to run, but has to learn of the sandbox that is left."""
    with InProcessWorker(client, agent):
        handle = start(client, "async", log, "retry")
    plain = client.tasks.enqueue("job")

    client.queues.purge("default")

    assert "it has not cleaned up" in handle.describe().error["message"]
    assert reach(plain, "cancelled").error["message"] == "its queue was purged"


class Sandbox:
    """Cleans up in `__aexit__`."""

    def __init__(self, ctx: coordq.Context) -> None:
        self.ctx = ctx

    async def __aenter__(self) -> None: ...

    async def __aexit__(self, *_: object) -> None:
        await self.ctx.step.options(cleanup=True)("last", int)


@asynccontextmanager
async def publishing(ctx: coordq.Context) -> AsyncIterator[None]:
    """Goes on with ordinary work, which it would skip after an error."""
    yield
    await ctx.step("last", int)


@pytest.mark.parametrize(
    ("manager", "clean_up_s", "state"),
    [(Sandbox, 3600, "succeeded"), (Sandbox, 0, "failed"), (publishing, 3600, "failed")],
)
def test_the_exit_of_a_with_block_may_exceed_the_budget_for_a_while(
    monkeypatch: pytest.MonkeyPatch, manager: Any, clean_up_s: int, state: str
) -> None:
    """The code after a bare `yield` is no clean-up."""
    monkeypatch.setattr(clean_up, "CLEAN_UP_S", clean_up_s)

    @coordq.Agent("own").task(budget=10)
    async def run(ctx: coordq.Context) -> None:
        async with manager(ctx):
            await ctx.step("ask", ctx.spend, 10)

    with InlineRunner(raise_errors=False):
        assert run.delay().describe().state == state


def test_a_step_inside_an_ordinary_step_may_not_exceed_the_budget() -> None:
    """Only the steps inside a clean-up step may."""

    @coordq.Agent("own").task(budget=10)
    async def run(ctx: coordq.Context) -> None:
        async def twice() -> None:
            for _ in range(2):
                await ctx.step("ask", ctx.spend, 10)

        await ctx.step("outer", twice)

    with InlineRunner(raise_errors=False):
        assert run.delay().describe().reason == "budget-exceeded"
