"""Finds out what a handler is doing beside its waits, before its run is ended for them.

A run's timers and unfinished work end with it, and Python has no public way to list those. So this
module reads the handler's frames, and a few private attributes of asyncio. What it finds decides
only whether and when a task is suspended. Where it cannot tell, `suspension.py` reports that.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import gc
import sys
import threading
import traceback
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import zip_longest
from types import (
    AsyncGeneratorType,
    CoroutineType,
    FrameType,
    FunctionType,
    GeneratorType,
    MethodType,
)
from typing import Any, Final

from coordq.work.handlers.replay.inspection.loop_watch import (
    ASYNC_LIBRARIES,
    LoopWatch,
    current_watch,
)

_CALLERS_OF_HANDLERS: Final = {
    "coordq.work.worker.child.running.executor.Executor._outcome",
    "coordq.work.worker.child.running.middleware_chain.MiddlewareChain._call",
    "coordq.testing.fake_context.FakeContext._run_and_check",
}
"""The handler's own frames are those below the innermost of these functions."""
_STEP: Final = "coordq.work.handlers.replay.steps.steps."
_WAIT: Final = "coordq.work.handlers.replay.waits.waits."
_SLEEP: Final = "asyncio.tasks.sleep"
_SYNCHRONISATION: Final = ("asyncio.locks.", "asyncio.queues.")
_BLOCKED_THREAD: Final = ("threading.", "queue.", "selectors.", "asyncio.")
_IDLE_THREAD: Final = (*_BLOCKED_THREAD, "concurrent.futures.", "coordq.", "redis.")
_FRAMEWORKS: Final = ("pydantic_ai.", "pydantic_graph.", "langgraph.", "agents.run_internal.")
"""They take their branches as these end, but wait for all of them."""
_LOCKS: Final = ("Lock", "Semaphore", "CapacityLimiter")
"""How their class names end, also in anyio, filelock and redis-py."""
_RESOURCE_PACKAGES: Final = (
    "aiomysql.",
    "aiosqlite.",
    "asyncpg.",
    "coordq.coordination.consensus.",
    "coordq.fleet.breakers.",
    "psycopg.",
    "psycopg_pool.",
    "sqlalchemy.",
)
"""Their `with` blocks hold a connection, a transaction, a leader's term or a trial call."""
_NESTED_MANAGERS_MAX: Final = 5


@dataclass(slots=True)
class Activity:
    """What a handler, or one of its branches, is doing, with all the branches that it awaits."""

    awaits_wait: bool = False
    """Whether it is known to await one of the handler's waits."""
    is_busy: bool = False
    """Whether it awaits work, and not only waits or the locks and queues between branches."""
    has_timer: bool = False
    has_timer_around_wait: bool = False
    races_work: bool = False
    """Whether it lets a wait race against work, which the wait could never win."""
    sleeps: bool = False
    """Whether it awaits a timer, and no wait or other work."""
    races_timer: bool = False
    """Whether a timer is about to end a wait, or to win against it."""
    holds_resource: bool = False
    """Whether it is inside the `with` block of a lock, a database connection or the like."""
    function: str = ""
    """The full name of the function with which the branch began."""
    timers: list[float] = field(default_factory=list)
    """Of a handler: when its timers outside steps are due, by the clock of the event loop."""
    other_work: list[str] = field(default_factory=list)
    """Of a handler: the names of the functions outside steps that a suspension would interrupt."""

    @property
    def only_waits(self) -> bool:
        """Of a handler: whether it would neither do anything nor hold up others if it stayed."""
        has_work = self.is_busy or self.has_timer or self.timers or self.other_work
        return bool(self.function) and not has_work and not self.holds_resource

    def include(self, branch: Activity) -> None:
        """Adds what a branch is doing."""
        self.awaits_wait |= branch.awaits_wait
        self.is_busy |= branch.is_busy
        self.has_timer |= branch.has_timer
        self.has_timer_around_wait |= branch.has_timer_around_wait
        self.races_work |= branch.races_work
        self.sleeps |= branch.sleeps
        self.races_timer |= branch.races_timer


def of_thread(thread: threading.Thread, waiting_count: int) -> Activity:
    """Returns what a sync handler is doing while so many of its other threads wait."""
    innermost = sys._current_frames().get(thread.ident or 0)  # noqa: SLF001 - it is documented
    if innermost is None:
        return Activity()
    activity = Activity(is_busy=not _name(innermost).startswith(_BLOCKED_THREAD))
    call = innermost
    for frame, _ in traceback.walk_stack(innermost):
        if not _name(frame).startswith(("concurrent.futures.", "threading.", "queue.")):
            # It is in a call of coordq, or has returned its thread to the worker.
            activity.is_busy |= _name(frame).startswith("coordq.")
            break
        call = frame
    if not activity.is_busy and not _name(call).startswith(("selectors.", "asyncio.")):
        activity.has_timer = call.f_locals.get("timeout") is not None
        # A thread that has lost cannot be cancelled, so its pool would wait for it forever.
        activity.races_work = call.f_locals.get("return_when") == asyncio.FIRST_COMPLETED
        if call.f_code is concurrent.futures.as_completed.__code__:
            # What the other threads do cannot be seen, and it may be a sleep.
            running_count = sum(future.running() for future in call.f_locals.get("pending", ()))
            activity.is_busy = activity.races_timer = running_count > waiting_count
    return activity


async def of_task(main_task: object, waiting: Collection[object]) -> Activity | None:
    """Returns what an async handler is doing, or None if no handler runs in `main_task`.

    Args:
        main_task: The asyncio task of the run. Middleware may have moved the handler to another.
        waiting: The asyncio tasks that are in a wait.
    """
    search = _Search(waiting, current_watch())
    # In a callback, because a coroutine does not show its `with` blocks while it runs.
    asyncio.get_running_loop().call_soon(search.run, main_task)
    await asyncio.sleep(0)
    return search.handler


@dataclass(slots=True)
class _Search:
    """Follows the futures that a handler awaits."""

    waiting: Collection[object]
    watch: LoopWatch
    handler: Activity | None = None
    _seen: dict[object, Activity] = field(default_factory=dict)

    def run(self, main_task: object) -> None:
        self.visit(main_task)
        # A framework may hear from its branches through a queue, which hides them from that walk.
        is_timed = [self.visit(task).has_timer_around_wait for task in self.waiting]
        if self.handler is not None:
            self.handler.has_timer_around_wait |= any(is_timed)
            self._add_branches(self.handler)
            self._add_timers(self.handler)
            self.handler.holds_resource = any(one.holds_resource for one in self._seen.values())

    def _add_branches(self, handler: Activity) -> None:
        """Adds what all branches are doing, whether or not the handler awaits them."""
        # Before Python 3.13, `next(as_completed(...))` leaves no other trace of its race.
        races: dict[object, list[Activity]] = {}
        for task in list(self.watch.branches):
            branch = self.visit(task)
            for callback, _ in getattr(task, "_callbacks", None) or ():
                if getattr(callback, "__qualname__", "") == "as_completed.<locals>._on_completion":
                    races.setdefault(callback, []).append(branch)
            handler.races_timer |= branch.races_timer
            is_at_work = (branch.is_busy or branch.sleeps) and not branch.awaits_wait
            if is_at_work and not branch.function.startswith("coordq."):
                handler.other_work.append(branch.function)
        handler.races_timer |= any(map(_has_wait_and_sleep, races.values()))

    def _add_timers(self, handler: Activity) -> None:
        for due, callback, task in self.watch.pending_timers():
            if task is None:
                handler.timers.append(due)
                handler.other_work.append(f"a timer for {getattr(callback, '__name__', 'a call')}")
                handler.races_timer |= _wakes_somebody(callback)
            elif (branch := self.visit(task)).sleeps and not branch.function.startswith("coordq."):
                handler.timers.append(due)

    def visit(self, future: Any) -> Activity:
        if future in self._seen:
            return self._seen[future]
        activity = self._seen[future] = Activity()
        if future.done():
            return activity
        if isinstance(future, asyncio.Task):
            self._visit_task(future, activity)
            return activity
        parts = _parts_of(future)
        activity.is_busy = not parts
        for part in parts:
            activity.include(self.visit(part))
        return activity

    def _visit_task(self, task: asyncio.Task[Any], activity: Activity) -> None:
        frames: list[FrameType] = []
        helpers: list[Any] = []
        for coroutine, frame in stack_of(task):
            if _name(frame) in _CALLERS_OF_HANDLERS:
                self.handler = activity
                frames.clear()  # the timeouts of middleware are meant for one run
                helpers.clear()
                continue
            frames.append(frame)
            if _name(frame).startswith((_STEP, _WAIT)):
                break
            helpers += _helpers_of(coroutine)
            activity.holds_resource |= _holds_resource(coroutine)
        activity.function = _name(frames[0]) if frames else ""
        has_timer = any(map(_is_running_timer, helpers))

        if task in self.waiting:
            activity.awaits_wait = True
        elif not frames or _name(frames[-1]).startswith(_STEP):
            activity.is_busy = True
        else:
            has_timer |= self._visit_awaited(task, frames, helpers, activity)
        for member in _members_of_groups(helpers):
            activity.include(self.visit(member))
        activity.sleeps |= has_timer and not activity.is_busy and not activity.awaits_wait
        activity.has_timer |= has_timer
        activity.has_timer_around_wait |= has_timer and activity.awaits_wait

    def _visit_awaited(
        self, task: object, frames: list[FrameType], helpers: list[Any], activity: Activity
    ) -> bool:
        """Adds what a task awaits in its innermost frame. Returns whether that has a timeout."""
        names = [_name(frame) for frame in frames]
        future = getattr(task, "_fut_waiter", None)
        variables: Any = {}
        awaited: Collection[Any] = ()
        if future is None or future.done():
            activity.is_busy = True  # it is about to run
        elif names[-1] == "asyncio.tasks._wait":
            variables = frames[-1].f_locals
            awaited = variables["fs"]
        elif names[-1] == "asyncio.tasks.wait_for":
            variables = frames[-1].f_locals
            awaited = [variables["fut"] if "waiter" in variables else future]
        elif any(name.endswith("._wait_for_one") for name in names):
            variables = _state_of_as_completed(helpers)
            awaited = variables.get("todo", ())
        elif names[-1].startswith(_SYNCHRONISATION):
            # anyio, and so httpx, waits for the network with an event.
            activity.is_busy = any(".SocketStream." in name for name in names)
        elif ".TaskGroup." not in names[-1]:
            awaited = [future]

        activity.sleeps = names[-1] == _SLEEP
        branches = [self.visit(branch) for branch in awaited]
        for branch in branches:
            activity.include(branch)
        is_race = variables.get("return_when") == asyncio.FIRST_COMPLETED
        activity.races_work |= is_race and _is_unfair_race(branches)
        takes_first = is_race or "todo" in variables
        is_of_framework = any(name.startswith(_FRAMEWORKS) for name in names)
        activity.races_timer |= (
            takes_first and not is_of_framework and _has_wait_and_sleep(branches)
        )
        return variables.get("timeout") is not None


def _has_wait_and_sleep(branches: list[Activity]) -> bool:
    has_sleep = any(branch.sleeps and not branch.awaits_wait for branch in branches)
    return has_sleep and any(branch.awaits_wait for branch in branches)


def _wakes_somebody(callback: object) -> bool:
    """Returns whether the callback of a timer is a method such as `task.cancel` or `event.set`."""
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.Future):
        return not owner.done()
    return f"{type(owner).__module__}.".startswith((*_SYNCHRONISATION, "anyio."))


def _is_unfair_race(branches: list[Activity]) -> bool:
    """Returns whether waits race against work, and one side is a bare wait, step or sleep.

    Frameworks and sliding windows collect longer branches in the same way, without having losers.
    """
    waits = [branch for branch in branches if branch.awaits_wait]
    work = [branch for branch in branches if branch.is_busy and not branch.awaits_wait]
    is_bare = any(branch.function.startswith((_WAIT, _STEP, _SLEEP)) for branch in waits + work)
    return bool(waits and work) and is_bare


def _name(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}"


def stack_of(task: asyncio.Task[Any]) -> Iterator[tuple[object, FrameType]]:
    """Yields the coroutines of a task that does not run, and their frames, outermost first."""
    current: Any = task.get_coro()
    while current is not None:
        frame = None
        if isinstance(current, CoroutineType):
            frame, inner = current.cr_frame, current.cr_await
        elif isinstance(current, AsyncGeneratorType):
            frame, inner = current.ag_frame, current.ag_await
        elif isinstance(current, GeneratorType):
            frame, inner = current.gi_frame, current.gi_yieldfrom
        else:  # such as what `async for` awaits, which has no attribute for its generator
            wrapped = gc.get_referents(current)
            kinds = (CoroutineType, AsyncGeneratorType)
            inner = next((value for value in wrapped if type(value) in kinds), None)
        if frame is not None:
            yield current, frame
        current = inner


def _helpers_of(coroutine: object, depth: int = 0) -> Iterator[Any]:
    """Yields the timeouts, task groups and the like that a coroutine or generator is using."""
    for value in gc.get_referents(coroutine):
        # An open `with` block holds the method that will end it.
        owner = value.__self__ if type(value) is MethodType else value
        module = str(type(owner).__module__)
        if module.startswith(ASYNC_LIBRARIES) or type(owner) is GeneratorType:
            yield owner
        elif type(owner) is enumerate:
            yield from _helpers_of(owner, depth)
        else:
            for inner in _wrapped_by(owner, depth):
                yield from _helpers_of(inner, depth + 1)


def _holds_resource(coroutine: object, depth: int = 0) -> bool:
    """Unlike `_helpers_of`, it looks only at open `with` blocks, and not at variables."""
    for manager in _open_managers(coroutine):
        if _is_resource(manager):
            return True
        if any(_holds_resource(inner, depth + 1) for inner in _wrapped_by(manager, depth)):
            return True
    return False


def _open_managers(coroutine: object) -> Iterator[object]:
    """Yields the context managers whose exit methods a coroutine or generator is holding."""
    values = gc.get_referents(coroutine)
    for value, following in zip_longest(values, values[1:]):
        if type(value) is MethodType and _is_exit(value.__func__, value.__self__):
            yield value.__self__
        elif type(value) is FunctionType and _is_exit(value, following):
            yield following  # since Python 3.14, the method is not bound


def _is_exit(function: object, manager: object) -> bool:
    return any(function is getattr(type(manager), name, None) for name in ("__aexit__", "__exit__"))


def _is_resource(manager: Any) -> bool:
    """Returns whether other tasks may have to wait while the block of a context manager is open."""
    if type(manager).__module__ == "contextlib" and hasattr(manager, "gen"):
        frame = getattr(manager.gen, "ag_frame", None) or getattr(manager.gen, "gi_frame", None)
        return frame is not None and _name(frame).startswith(_RESOURCE_PACKAGES)
    return any(
        kind.__name__.endswith(_LOCKS) or f"{kind.__module__}.".startswith(_RESOURCE_PACKAGES)
        for kind in type(manager).__mro__
    )


def _wrapped_by(manager: object, depth: int) -> tuple[object, ...]:
    """Returns the generator of a `contextmanager`, or the entries of an `ExitStack`."""
    if type(manager).__module__ != "contextlib" or depth >= _NESTED_MANAGERS_MAX:
        return ()
    return (getattr(manager, "gen", None), *getattr(manager, "_exit_callbacks", ()))


def _members_of_groups(helpers: list[Any]) -> list[Any]:
    groups = [helper for helper in helpers if type(helper).__name__ == "TaskGroup"]
    return [task for group in groups for task in getattr(group, "_tasks", ())]


def _is_running_timer(helper: object) -> bool:
    if type(helper).__name__ not in {"Timeout", "CancelScope"}:
        return False
    return any(getattr(helper, name, None) for name in ("_timeout_handler", "_timeout_handle"))


def _state_of_as_completed(helpers: list[Any]) -> dict[str, Any]:
    """Returns the `todo` and the `timeout` of the innermost `asyncio.as_completed`."""
    for helper in reversed(helpers):
        frame = getattr(helper, "gi_frame", None)
        if frame is not None and _name(frame) == "asyncio.tasks.as_completed":
            return dict(frame.f_locals)
        if type(helper).__name__ == "_AsCompletedIterator":  # since Python 3.13
            return {"todo": vars(helper)["_todo"], "timeout": vars(helper)["_timeout_handle"]}
    return {}


def _parts_of(future: object) -> list[Any]:
    """Returns the futures behind that of `asyncio.gather` or `asyncio.shield`."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__qualname__", "") == "shield.<locals>._outer_done_callback":
            cells = dict(zip(callback.__code__.co_freevars, callback.__closure__, strict=True))
            return [cells["inner"].cell_contents]
    return list(getattr(future, "_children", ()))


def has_busy_task(main_task: object, watch: LoopWatch, waiting: Collection[object]) -> bool:
    """Returns whether an async handler or a branch works outside steps. Call it from a callback.

    Args:
        main_task: The asyncio task of the run.
        watch: Knows the branches, also those that the handler does not await yet.
        waiting: The asyncio tasks that are in a call of the context.
    """
    search = _Search(waiting, watch)
    branches = map(search.visit, list(watch.branches))
    # The worker's own tasks inherit the context of the handler that has first needed them.
    own = [branch for branch in branches if not branch.function.startswith("coordq.")]
    return any(branch.is_busy for branch in (search.visit(main_task), *own))


def awaits_shared_lock(own_tasks: Collection[object]) -> bool:
    """Returns whether a task of a run waits for a lock or semaphore that other runs use too."""
    awaited: set[object] = set()
    used_by_others: set[object] = set()
    for task in asyncio.all_tasks():
        for coroutine, frame in stack_of(task):
            helpers = _helpers_of(coroutine)
            locks = (one for one in helpers if isinstance(one, asyncio.Lock | asyncio.Semaphore))
            if task not in own_tasks:
                used_by_others.update(locks)
            elif _name(frame).startswith(_SYNCHRONISATION):
                awaited.update(locks)
    return not awaited.isdisjoint(used_by_others)


def has_busy_thread(main_thread: threading.Thread | None) -> bool:
    """Returns whether a thread works outside coordq. Nothing tells to which run it belongs."""
    frames = sys._current_frames()  # noqa: SLF001 - it is documented
    others = set(threading.enumerate()) - {threading.main_thread()}
    for thread in filter(None, {main_thread, *others}):
        innermost = frames.get(thread.ident or 0)
        if innermost is not None and not _name(innermost).startswith(_IDLE_THREAD):
            return True
    return False
