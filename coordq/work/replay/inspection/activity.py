"""Finds out what a handler is doing besides its waits, before its run is suspended.

Each asyncio task of the run is classified separately: it is in a `ctx` call, is awaiting other
tasks of the run, or is doing *work*, which means anything else. In this module, "task" always means
an asyncio task. A task *leads to* another task if it awaits that task or has started it, directly
or through further tasks.

The result decides only whether and when the run is suspended. See `waits/suspension.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from coordq.work.replay.inspection import asyncio_tasks
from coordq.work.replay.inspection.held_resources import holds_resource
from coordq.work.replay.inspection.loop_watch import LoopWatch, current_watch

_SLEEP: Final = "asyncio.tasks.sleep"
_BARE_CALLS: Final = (_SLEEP, "coordq.work.replay.")
_SYNCHRONIZATION: Final = ("asyncio.locks.", "asyncio.queues.")


class BackgroundWork(NamedTuple):
    """An asyncio task of the handler that works or sleeps outside steps.

    Suspending the run would interrupt it.
    """

    task: asyncio.Task[Any]
    function: str
    """The qualified name of the asyncio task's outermost coroutine function."""
    started_at: float
    """When the asyncio task was started, as a `clock.monotonic` value."""


@dataclass(slots=True)
class Activity:
    """A snapshot of what a handler's asyncio tasks or threads are doing while a wait is blocked."""

    awaits_wait: bool = False
    """Whether the handler is known to be blocked on a wait such as `ctx.sleep`."""
    is_busy: bool = False
    """Whether the handler is occupied with other work, and not with a wait such as `ctx.sleep`."""
    has_timeout_around_wait: bool = False
    """Whether an asyncio timeout encloses code that is blocked only on a wait like `ctx.sleep`."""
    has_timeout: bool = False
    """Whether an asyncio task that started or awaits a wait or step has an active timeout.

    Unlike with `has_timeout_around_wait`, the timeout may be guarding unrelated work.
    """
    races_work: bool = False
    """Whether a wait such as `ctx.wait_signal` races against other work, as in `asyncio.wait`.

    The wait could never win, because it only begins once the handler's other work is done.
    """
    races_timer: bool = False
    """Whether a wait such as `ctx.wait_signal` races against a timer such as `asyncio.sleep`."""
    awaits_lock: bool = False
    """Whether an asyncio task waits for a lock or semaphore, which another run may be holding."""
    holds_resource: bool = False
    """Whether a wait is inside the `with` block of a lock, a database connection or the like."""
    other_work: list[BackgroundWork] = field(default_factory=list)


async def of_handler(waiting: Collection[object]) -> Activity | None:
    """Returns what the calling async handler is doing, or None if no handler is running.

    Args:
        waiting: The asyncio tasks that are in a wait.
    """
    watch = current_watch()
    found: list[Activity] = []

    def look() -> None:
        if watch.is_handler_running:
            found.append(of_tasks(watch, waiting))

    # Inspect the handler from an event loop callback, when all its coroutines are paused. The
    # `with` blocks of a running coroutine cannot be seen.
    asyncio.get_running_loop().call_soon(look)
    await asyncio.sleep(0)
    return found[0] if found else None


def of_tasks(watch: LoopWatch, waiting: Collection[object]) -> Activity:
    """Returns what a handler's asyncio tasks are doing.

    Call this from an event loop callback, because a running coroutine cannot be inspected.
    """
    tasks = _RunTasks(watch, waiting)
    awaiting_waits = _with_waiters(waiting)
    awaiting_work = _with_waiters(tasks.working)
    awaits_wait = watch.task in awaiting_waits
    leading_to_calls = tasks.leading_to({*waiting, *watch.tasks_in_calls}) | {watch.task}
    activity = Activity(
        awaits_wait=awaits_wait,
        is_busy=watch.task in awaiting_work and not awaits_wait,
        has_timeout_around_wait=bool(tasks.timed & (awaiting_waits - awaiting_work)),
        has_timeout=bool(tasks.timed & leading_to_calls),
        awaits_lock=any(names[-1].endswith(".acquire") for names in tasks.stacks.values()),
        # Look for held locks and connections only in the asyncio tasks that started or await a step
        # or wait. This leaves out a library's background tasks, whose locks do not matter to other
        # runs.
        holds_resource=any(
            holds_resource(task) for task in leading_to_calls if isinstance(task, asyncio.Task)
        ),
    )
    # An idle asyncio task with a timeout wakes up when the timeout expires, so count it as
    # sleeping.
    sleeping = tasks.sleeping | (tasks.timed - awaiting_work - leading_to_calls)
    for task, names in tasks.stacks.items():
        if task in watch.branches and (task in tasks.working or task in sleeping):
            started_at = watch.branches[task].started_at
            activity.other_work.append(BackgroundWork(task, names[0], started_at))
    _find_races(activity, tasks, sleeping)
    return activity


class _RunTasks:
    """The asyncio tasks of one run, classified by what they are doing."""

    def __init__(self, watch: LoopWatch, waiting: Collection[object]) -> None:
        self._watch = watch
        self.waiting = waiting
        self.timed = watch.tasks_with_timeout()
        self.stacks: dict[asyncio.Task[Any], list[str]] = {}
        """The function names on the stack of each asyncio task that is not in a `ctx` call."""
        for task in watch.running_tasks():
            if task in waiting or task in watch.tasks_in_calls:
                continue
            names = asyncio_tasks.functions_of(task)
            if names and (task is watch.task or not _is_internal_task(task, names[0])):
                self.stacks[task] = names
        woken_by_run = _with_waiters(watch.running_tasks())
        self.working: set[object] = {task for task in watch.tasks_in_calls if task not in waiting}
        self.sleeping: set[object] = set()
        for task, names in self.stacks.items():
            future = asyncio_tasks.awaited_future(task)
            is_idle = future is not None and (future in woken_by_run or _is_synchronizing(names))
            if not is_idle:
                self.working.add(task)
            if names[-1] == _SLEEP:
                self.sleeping.add(task)

    def leading_to(self, tasks: Iterable[object]) -> set[object]:
        """Returns these asyncio tasks, plus those that started or await them, even indirectly."""
        found: set[object] = set()
        new = set(tasks)
        while new:
            found |= _with_waiters(new)
            new = {self._watch.parent_of(task) for task in found} - found - {None}
        return found


def _is_internal_task(task: object, function: str) -> bool:
    """Returns whether an asyncio task runs coordq's own code in the background, unawaited."""
    is_awaited = any(isinstance(one, asyncio.Future) for one in asyncio_tasks.waiters_of(task))
    return function.startswith("coordq.") and not is_awaited


def _is_synchronizing(stack: list[str]) -> bool:
    """Returns whether an asyncio task waits for an event, lock, queue or anyio task group."""
    if any(".SocketStream." in name for name in stack):
        # The task is doing network I/O. It only seems to wait for an event, because that is how
        # anyio (used by httpx) implements its sockets.
        return False
    if stack[-1].startswith("pydantic_ai.") and stack[-1].endswith("._open_stream"):
        # With a hook for errors, Pydantic AI lets another asyncio task open a model's stream, and
        # awaits the outcome on a bare future.
        return True
    return stack[-1].startswith(_SYNCHRONIZATION) or ".TaskGroup." in stack[-1]


def _with_waiters(futures: Iterable[object]) -> set[object]:
    """Returns the given futures, and all futures and asyncio tasks that await one of them."""
    found = set(futures)
    pending = list(found)
    while pending:
        for waiter in asyncio_tasks.waiters_of(pending.pop()):
            if isinstance(waiter, asyncio.Future) and waiter not in found:
                found.add(waiter)
                pending.append(waiter)
    return found


def _find_races(activity: Activity, tasks: _RunTasks, sleeping: set[object]) -> None:
    """Detects whether the handler races a wait against other work or against a timer.

    It inspects calls of `asyncio.wait` and `asyncio.as_completed`, and stores the answers in
    `activity.races_work` and `activity.races_timer`.
    """
    wait_side = tasks.leading_to(tasks.waiting)
    work_side = _with_waiters(tasks.working) - wait_side
    timer_side = _with_waiters(sleeping) - wait_side
    for members in asyncio_tasks.as_completed_groups(wait_side | timer_side):
        activity.races_timer |= bool(members & wait_side and members & timer_side)
    for members in map(asyncio_tasks.racing_futures, tasks.stacks):
        if not members & wait_side:
            continue
        activity.races_timer |= bool(members & timer_side)
        # FIRST_COMPLETED does not always mean a race: frameworks also use it in a loop that
        # eventually awaits every member. So count it as a race only if a wait, step or sleep was
        # passed directly to `asyncio.wait`.
        has_bare_call = any(map(_is_bare_call, members & (wait_side | work_side)))
        activity.races_work |= has_bare_call and bool(members & work_side)


def _is_bare_call(future: object) -> bool:
    names = asyncio_tasks.functions_of(future) if isinstance(future, asyncio.Task) else []
    return bool(names) and names[0].startswith(_BARE_CALLS)
