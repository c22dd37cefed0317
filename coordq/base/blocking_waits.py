"""Prevents deadlocks: a handler that waits frees its slot, and may not block on a task.

A handler that waits for room, for an answer or for a result tells its worker, which uses the slot
for other work meanwhile; a sync handler also makes room for one more thread. A task still counts
towards its limits, so it may not block on another task or a flow.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar, copy_context
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from coordq.errors import CoordqError

if TYPE_CHECKING:
    from coordq.base.subprocesses import SubprocessOwner

refused_namespace: Final[ContextVar[str | None]] = ContextVar("refused_namespace", default=None)
"""The namespace whose tasks the caller runs; "" allows all waits."""
served_namespaces: Final[set[str]] = set()
"""The same for a whole process: a thread that a handler starts inherits no context variable."""
current_owner: Final[ContextVar[SubprocessOwner | None]] = ContextVar("coordq_subprocess_owner")
"""The attempt in which the caller runs. Unlike other context variables, it reaches thread pools."""
thread_owners: Final[WeakKeyDictionary[threading.Thread, SubprocessOwner]] = WeakKeyDictionary()
"""The attempt that has started each thread."""
has_served_tenant: Final = threading.Event()
"""Set once this process has run a handler for any tenant."""
blocking_call_hook: Final[ContextVar[Callable[[], AbstractContextManager[None]]]] = ContextVar(
    "blocking_call_hook", default=nullcontext
)
"""Makes the context manager around a blocking Redis call; the thread pool grows meanwhile."""
current_claims: Final[ContextVar[Sequence[Any]]] = ContextVar("coordq_claims", default=())
"""The claim whose handler runs in this context; several in a batch."""
FOLLOWING: Final = "following a task"
"""The kind of a recorded wait for the progress or the output of a task, and not for its end."""
WaitObserver = Callable[[Any, int, str], object]
"""Takes a claim, 1 when a wait begins or -1 when it ends, and the queue of `waiting`."""
wait_observer: Final[ContextVar[WaitObserver | None]] = ContextVar("wait_observer", default=None)
"""Tells the worker of a wait. It is called in the thread that waits."""
memory_wait_observer: Final[ContextVar[Callable[[Any, float], bool] | None]] = ContextVar(
    "memory_wait_observer", default=None
)
"""Takes a claim and the seconds of a wait for a full Redis. Returns whether its run goes on."""


def owner_of_caller() -> SubprocessOwner | None:
    """Returns the attempt in which the caller runs; None outside of tasks."""
    try:
        return current_owner.get()
    except LookupError:
        return thread_owners.get(threading.current_thread())


def current_message_claim() -> Any:
    """Returns the claim of the listener that runs in this context, or None outside listeners."""
    return next((claim for claim in current_claims.get() if hasattr(claim, "message")), None)


def current_task_claim(namespace: str) -> Any:
    """Returns the caller's claim; None outside the tasks of a namespace, and in a whole batch."""
    own_namespace = refused_namespace.get()
    served = {own_namespace} if own_namespace else served_namespaces
    claims = current_claims.get()
    if len(claims) != 1 or hasattr(claims[0], "message"):
        return None
    return claims[0] if not served or namespace in served else None


def report_waits_to(observer: WaitObserver) -> None:
    """Reports the waits of handlers that start from this context to `observer`, on this loop."""
    from asyncio import get_running_loop

    loop = get_running_loop()

    def report(claim: Any, change: int, queue: str) -> None:
        with suppress(RuntimeError):  # a thread has outlived the loop
            loop.call_soon_threadsafe(observer, claim, change, queue, context=context)

    wait_observer.set(report)
    context = copy_context()


def report_wait(change: int, queue: str) -> None:
    """Tells the worker that a wait of the current handler begins (1) or ends (-1)."""
    if observer := wait_observer.get():
        for claim in current_claims.get():
            observer(claim, change, queue)


def may_wait_for_memory(seconds: float) -> bool:
    """Returns whether the caller is a running handler, whose timeout then pauses for so long."""
    observer = memory_wait_observer.get()
    answers = [observer(claim, seconds) for claim in current_claims.get()] if observer else []
    return any(answers)


@contextmanager
def waiting(queue: str = "") -> Iterator[None]:
    """Frees the current handler's slot inside the block.

    The handler goes on at once afterwards, also if all slots are taken: their handlers may need a
    lock that it holds.

    Args:
        queue: The name of the full queue, if the handler waits for room.
    """
    context = copy_context()  # the garbage collector may end a generator in any other
    report_wait(1, queue)
    try:
        yield
    finally:
        context.run(report_wait, -1, queue)


@contextmanager
def allow_blocking_waits() -> Iterator[None]:
    """Lets a task wait with a client's `run` and `result`, which otherwise raise CoordqError.

    The task counts towards its limits while it waits, and only tasks with other names get its slot.
    That is safe only if the awaited work needs neither. Prefer `ctx.wait_for`.

    A wait for work of the task's own tenant is still refused if that has a limit on concurrency.
    """
    token = refused_namespace.set("")
    try:
        yield
    finally:
        refused_namespace.reset(token)


def refuse_wait_in_task(namespace: str, noun: str, subject: str) -> None:
    """Raises CoordqError if the caller is a task of `namespace`.

    Args:
        noun: What the caller wants to wait for: "task" or "flow".
    """
    refused = refused_namespace.get()
    # Without a context variable, the caller may still be a thread that a handler has started.
    may_be_handler_thread = refused is None and namespace in served_namespaces
    if namespace == refused or may_be_handler_thread:
        instead = "ids of the flow's last nodes" if noun == "flow" else "id from ctx.spawn(...)"
        raise CoordqError(
            f"A task may not block on {noun} {subject}: it holds a slot that the {noun} may need. "
            f"Call ctx.wait_for with the {instead}, which frees the slot. If only other workers "
            f"run the {noun}, you may wait inside `with coordq.allow_blocking_waits():`.",
            code="blocking-wait",
        )
