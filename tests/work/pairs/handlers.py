"""The handlers, which do what their row says, and write down what they see.

A handler and the test talk through files in the folder of the case. One coroutine serves all kinds
of handler: in a sync one its calls block, so it never has to yield.
"""

# ruff: noqa: ARG001 - the arguments are there to fill keys and to take room

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import signal
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from inspect import isawaitable
from pathlib import Path
from typing import Any

import coordq
from coordq import Agent, Context
from coordq.errors import CoordqError, TaskFailed
from tests.work.pairs.factors import (
    ACCOUNT,
    CANCELLED_IN_WAIT,
    HELD,
    QUEUES,
    RETRIED_BY_HAND,
    STEP_COST,
    Case,
    PlannedError,
)

LINGER_S = 0.3
"""How long a handler takes to stop. A rival that is let in too early finds it still at work."""

_runs_in_process: list[Run] = []
_leaked_memory: list[bytes] = []


def note(folder: Path, event: str, **facts: Any) -> None:
    with (folder / "notes").open("a") as notes:
        notes.write(json.dumps({"event": event, **facts}) + "\n")


def read_notes(folder: Path) -> list[dict[str, Any]]:
    whole_lines = (folder / "notes").read_text().split("\n")[:-1]
    return [json.loads(line) for line in whole_lines]


def read_case(folder: Path) -> Case:
    return Case(folder.name, json.loads((folder / "row.json").read_text()))


@contextmanager
def alone(folder: Path, what: str) -> Iterator[None]:
    """Notes if somebody else is inside, in any process. A crash frees the lock too."""
    with (folder / f"{what}.lock").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note(folder, "overlap", what=what)
        yield


async def done(answer: Any) -> Any:
    return await answer if isawaitable(answer) else answer


class Run:
    """One run of the task of a case. `part` is "first", "continued" or "duplicate"."""

    def __init__(self, ctx: Context, folder: str, part: str, *, is_async: bool) -> None:
        self.ctx = ctx
        self.folder = Path(folder)
        self.part = part
        self.is_async = is_async
        self.case = read_case(self.folder)
        self.held = ExitStack()
        self.keeps_its_thread = False
        """False once it may call Redis, since the pool grows when such a call is slow."""

    async def run(self) -> str:
        with self.held:
            self.take_locks()
            if self.part == "duplicate":
                return self.part
            self.take_slot()
            self.keeps_its_thread = not self.is_async
            self.note_start()
            self.keeps_its_thread &= not self.case.calls_redis
            self.leak_memory()
            if self.case["way"] == "with_signal" and self.part == "first":
                assert await self.wait(self.ctx.wait_signal, "start") == "value"
            await self.work()
            note(self.folder, "worked")
            await self.pause_until((self.folder / "go").exists)
            await self.end()
            return self.case.name + self.case.padding

    def take_locks(self) -> None:
        for what in (self.ctx.task_id, "limit", "name"):
            self.held.enter_context(alone(self.folder, what))

    def take_slot(self) -> None:
        _runs_in_process.append(self)
        self.held.callback(self.leave_slot)

    async def wait(self, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Holds nothing during a wait. If its run stays in memory, it must get everything back."""
        self.held.close()
        answer = await done(method(*args, **options))
        self.take_locks()
        self.take_slot()
        return answer

    def leave_slot(self) -> None:
        with suppress(ValueError):
            _runs_in_process.remove(self)

    def note_start(self) -> None:
        runs = list(_runs_in_process)
        note(
            self.folder,
            "started",
            time=time.time(),
            pid=os.getpid(),
            queue=self.ctx.queue,
            headers=dict(self.ctx.headers),
            tenant=self.ctx.tenant,
            slots=len(runs),
            threads=sum(run.keeps_its_thread for run in runs),
        )

    def leak_memory(self) -> None:
        """Makes some cases exceed `max_rss_mb`."""
        is_chosen = self.case.name.endswith(("0", "3", "6")) and self.is_first_time("leaked")
        if is_chosen and not _leaked_memory:
            _leaked_memory.append(b"x" * self.case["max_rss_mb"] * 2**20)

    async def pause(self, seconds: float) -> None:
        sleep = asyncio.sleep if self.is_async else time.sleep
        await done(sleep(seconds))

    async def pause_until(self, condition: Callable[[], bool]) -> None:
        try:
            while not condition():
                self.ctx.raise_if_cancelled()
                await self.pause(0.02)
        except asyncio.CancelledError:
            await self.pause(LINGER_S)
            raise

    async def step(self, key: str, **options: Any) -> None:
        key = f"{key} {self.part}"

        def spend() -> None:
            note(self.folder, "step ran", key=key)
            coordq.current_context().spend(STEP_COST)

        await done(self.ctx.step.options(**options)(key, spend))
        note(self.folder, "step returned", key=key)

    def step_limits(self) -> list[str]:
        """Returns a limit of its own, and that of its task if steps can share it."""
        is_shared = self.case["limits"] in {"concurrency", "key", "{tenant}", "quota"}
        return [f"steps:{self.case.name}", *[self.case.limit] * is_shared]

    def fail_first_attempt(self) -> None:
        if self.ctx.attempt == 1:
            raise OSError

    def is_first_time(self, what: str) -> bool:
        marker = self.folder / what
        is_first = not marker.exists()
        marker.touch()
        return is_first

    async def work(self) -> None:  # noqa: C901, PLR0912 - one case for each value
        ctx = self.ctx
        match self.case["work"]:
            case "steps":
                await self.step("one")
                await done(ctx.emit("chunk"))
                await self.step("two", limits=self.step_limits(), cost=STEP_COST)
            case "a step that is retried":
                step = ctx.step.options(max_attempts=2, retry_on=OSError, no_retry_on=())
                await done(step("unreliable", self.fail_first_attempt))
            case "wait_first":
                child = await done(ctx.spawn("echo", {"value": 1}))
                await self.wait(ctx.wait_first, signals="unsent", tasks=child, timeout=900)
            case "is rate-limited" if self.is_first_time("limited"):
                raise coordq.RateLimited(retry_after=0.1)
            case "sleep":
                await self.step("before")
                await self.wait(ctx.sleep, 0.05)
            case "sleep_until":
                await self.wait(ctx.sleep_until, datetime.now(UTC) + timedelta(seconds=0.05))
            case "patched":
                assert await done(ctx.patched("change"))
                await self.step("added")
            case "run_plan":
                runs = await self.wait(ctx.run_plan, f"{self.case.name}-work", queue="default")
                note(self.folder, "spawned", ids=[runs["item"]])
            case "signal":
                assert await self.wait(ctx.wait_signal, self.case.name) == "value"
            case "approval":
                assert (await self.wait(ctx.wait_approval, "publish")).value == "value"
            case "children":
                children = [await done(ctx.spawn("echo", {"value": n})) for n in range(2)]
                note(self.folder, "spawned", ids=children)
                assert await self.wait(ctx.wait_for, children) == [0, 1]
            case "continue_as_new" if self.part == "first":
                await self.step("before")
                await done(ctx.continue_as_new(arguments(self.folder, "continued")))
            case "checkpoint" if ctx.state is None:
                await done(ctx.checkpoint("saved"))
                raise coordq.Snooze(0.01)
            case "blocks on a task":
                self.leave_slot()  # as the worker does for it
                with coordq.allow_blocking_waits():
                    assert await self.run_other_task() == 1

    async def run_other_task(self) -> Any:
        """Under its tenant's limit, a handler may block only on a task of another tenant."""
        run = partial(self.ctx.client.tasks.run, "echo", {"value": 1})
        try:
            return await done(run())
        except CoordqError as error:
            if error.code != "blocking-wait" or self.case["limits"] != "of its tenant":
                raise
        return await done(run(tenant="other"))

    async def end(self) -> None:
        match self.case["ending"]:
            case "fails once" if self.ctx.attempt == 1:
                raise PlannedError
            case "always fails":
                raise PlannedError
            case ending if ending in RETRIED_BY_HAND and not (self.folder / "mended").exists():
                raise coordq.Reject("planned")
            case ending if ending in HELD:
                await self.leave_journal()
            case "crashes once" if self.is_first_time("crashed"):
                os.kill(os.getpid(), signal.SIGKILL)
            case "always crashes":
                os.kill(os.getpid(), signal.SIGKILL)
            case "times out" | "passes its total timeout" | "is cancelled while it runs":
                await self.pause_until(lambda: False)
            case "hangs" if self.is_async:
                await asyncio.to_thread(hang)
            case "hangs":
                hang()
            case ending if ending in CANCELLED_IN_WAIT:
                try:
                    await self.wait(self.ctx.wait_signal, "never")
                finally:
                    await self.step("clean up", cleanup=True)

    async def leave_journal(self) -> None:
        """Asks for another step in its replay, as if a deploy had renamed it."""
        renamed = self.folder / "renamed"
        if not renamed.exists():
            await self.step("old")
            renamed.touch()
            raise coordq.Snooze(0.01)
        await self.step("new")


class NotingMiddleware(coordq.Middleware):
    """Writes down the errors and the ends of tasks."""

    def __init__(self, folder: Path, *, may_span_waits: bool) -> None:
        self.folder = folder
        self.may_span_waits = may_span_waits

    def after_enqueue(self, task: coordq.OutgoingTask, handle: Any) -> None:
        note(self.folder, "after_enqueue", id=handle.id, part=task.arguments["part"])

    async def wrap_run(self, ctx: Context, call_next: Callable[[], Any]) -> Any:
        return await call_next()

    async def on_error(self, ctx: Context, *, error: Any, will_retry: bool) -> None:
        note(self.folder, "on_error", type=error["type"])

    def on_end(self, task: coordq.Task) -> None:
        has_args = (task.args or {})["padding"] == read_case(self.folder).padding
        note(self.folder, "on_end", id=task.id, state=task.state, has_args=has_args)


def hang() -> None:
    while True:
        time.sleep(0.02)


def arguments(folder: Path, part: str = "first") -> dict[str, Any]:
    padding = read_case(folder).padding
    return {"folder": str(folder), "part": part, "account": ACCOUNT, "padding": padding}


def run_blocking(coroutine: Coroutine[Any, Any, Any]) -> Any:
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("a sync handler has got something to await")


async def run_batch(ctx: Context, folders: list[str], parts: list[str], *, is_async: bool) -> Any:
    runs = zip(folders, parts, strict=True)
    return [await Run(ctx, folder, part, is_async=is_async).run() for folder, part in runs]


async def async_handler(ctx: Context, folder: str, part: str, account: int, padding: str) -> str:
    return await Run(ctx, folder, part, is_async=True).run()


def sync_handler(ctx: Context, folder: str, part: str, account: int, padding: str) -> str:
    return str(run_blocking(Run(ctx, folder, part, is_async=False).run()))


async def async_batch(
    ctx: Context, folder: list[str], part: list[str], account: list[int], padding: list[str]
) -> Any:
    return await run_batch(ctx, folder, part, is_async=True)


def sync_batch(
    ctx: Context, folder: list[str], part: list[str], account: list[int], padding: list[str]
) -> Any:
    return run_blocking(run_batch(ctx, folder, part, is_async=False))


FUNCTIONS: dict[str, Callable[..., Any]] = {
    "async": async_handler,
    "sync": sync_handler,
    "async isolated": async_handler,
    "sync isolated": sync_handler,
    "async batch": async_batch,
    "sync batch": sync_batch,
}


def declare(case: Case, folder: Path) -> Any:
    """Returns the task function of a case, in an agent of its own."""
    options: dict[str, Any] = {"task_defaults": None, "decorator": {}}
    options[case["options_in"]] = case.task_options()
    hooks = NotingMiddleware(folder, may_span_waits=case["middleware"] != "hooks")
    agent = Agent(
        case.name,
        role="clerk",
        capabilities=["smtp"],
        task_defaults=options["task_defaults"],
        middleware=[hooks] if case["middleware"] else [],
    )
    decorator = agent.task(name=case.name, **case.handler_options(), **options["decorator"])
    return decorator(FUNCTIONS[case["handler"]])


def call_options(folder: Path) -> dict[str, Any]:
    """Returns the options that the call gives."""
    case = read_case(folder)
    options = case.task_options() if case["options_in"] == "call" else {}
    of_this_call: dict[str, Any] = json.loads((folder / "call.json").read_text())
    return options | of_this_call


def load_agents(root: Path) -> dict[str, Agent]:
    """Returns the agents of the worker."""
    cases = [read_case(file.parent) for file in root.glob("*/row.json")]
    agents = {case.name: declare(case, root / case.name).handler.agent for case in cases}
    return {"helper": helper} | agents


helper = Agent("helper", role="reviewer")
helper.more_queues = QUEUES


@helper.task
async def echo(value: Any) -> Any:
    return value


@helper.task
async def refuse() -> None:
    raise coordq.Reject("planned")


@helper.task
async def validate(**_: Any) -> bool:
    return True


@helper.task
async def rival(ctx: Context, folder: str, task_id: str) -> None:
    """Has the same limit as the task of the case."""
    with alone(Path(folder), "limit"):
        other = await ctx.client.tasks.get(task_id)
        note(Path(folder), "rival started", id=ctx.task_id, time=time.time(), saw=other.state)


@helper.task
async def planner(ctx: Context, plan: str) -> None:
    with suppress(TaskFailed):
        await ctx.run_plan(plan)


@helper.task
async def parent(ctx: Context, folder: str) -> None:
    """Spawns the task of the case, and waits for it."""
    path = Path(folder)
    case = read_case(path)
    options = call_options(path)
    if case["way"] == "detached_spawn":
        options["detached"] = True
    if case["way"] == "spawn_after":
        options["after"] = [await ctx.spawn("echo", {"value": 1})]
    try:
        child = await ctx.spawn(case.name, arguments(path), **options)
    except CoordqError as error:
        note(path, "refused", message=error.message)
    else:
        await ctx.wait_for(child, return_errors=True)
