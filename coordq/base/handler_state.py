"""Tracks which handler the calling code runs in, so that the client can cooperate with the worker.

The worker sets the context variables in this module, and client code reads them to find the current
claim, attempt and namespace.

These variables also prevent deadlocks. A handler may wait for a reply, a result or space in a
queue. The client then notifies the worker, which uses the slot for other work in the meantime. For
a sync handler, the thread pool also grows by one thread. However, a waiting task keeps its permits,
which the awaited task may need. Blocking on another task or a flow is therefore an error unless
`allow_blocking_waits` is used.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar, copy_context
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from coordq.base import settings
from coordq.errors import CoordqError

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim, MessageLike, WorkspaceLike
    from coordq.base.subprocesses import SubprocessOwner

task_namespace: Final[ContextVar[str | None]] = ContextVar("task_namespace", default=None)
"""The namespace of the running task.

A handler that blocks while waiting for another task in this namespace gets an error.
`allow_blocking_waits` disables that check by setting the value to "".
"""
served_namespaces: Final[set[str]] = set()
"""The namespaces whose tasks this process runs.

Used instead of the context variable `task_namespace` in threads that a handler starts, since such
threads inherit no context variables.
"""
current_owner: Final[ContextVar[SubprocessOwner | None]] = ContextVar("coordq_subprocess_owner")
"""The owner of any subprocess that the current task or step starts. See `subprocesses.py`."""
thread_owners: Final[WeakKeyDictionary[threading.Thread, SubprocessOwner]] = WeakKeyDictionary()
"""Maps each thread to the `SubprocessOwner` of the task or step that started the thread."""
current_workspace: Final[ContextVar[WorkspaceLike | None]] = ContextVar("workspace", default=None)
"""The workspace in whose `ctx.workspace` block the caller runs or was started."""
current_step: Final[ContextVar[Any]] = ContextVar("coordq_step", default=None)
"""The `StepCall` inside which the caller runs, or None."""
inherited_variables: Final[list[ContextVar[Any]]] = [current_workspace, current_step]
"""The context variables that a handler's threads inherit, even if they copy no context.

The modules that define such a variable add it here. Each must have a default.
"""
thread_variables: Final[WeakKeyDictionary[threading.Thread, dict[ContextVar[Any], Any]]] = (
    WeakKeyDictionary()
)
"""The values that the `inherited_variables` had when each thread was started."""
submitters: Final[WeakKeyDictionary[threading.Thread, threading.Thread]] = WeakKeyDictionary()
"""Maps each thread of a pool to the `original_thread` of its current job."""
is_from_plain_thread: Final = ContextVar("coordq_is_from_plain_thread", default=False)
"""Whether a plain thread has submitted this job, which may therefore be for any task."""
_UNSET: Final = object()
has_served_tenant: Final = threading.Event()
"""Set once this process has run a handler for any tenant."""
UNKNOWN_TENANT: Final = "?"
"""The value of COORDQ_TENANT in a subprocess that may be working for any tenant."""
blocking_call_hook: Final[ContextVar[Callable[[], AbstractContextManager[None]]]] = ContextVar(
    "blocking_call_hook", default=nullcontext
)
"""Returns the context manager that wraps a handler's blocking Redis calls.

The worker uses it to add a thread to its pool while a sync handler is blocked.
"""
current_claims: Final[ContextVar[Sequence[CurrentClaim]]] = ContextVar("coordq_claims", default=())
"""The claims of the handler that runs in this context. Only a batch has more than one."""
FOLLOWING: Final = "following a task"
"""The kind of wait that is recorded while a handler streams another task's progress or output.

The handler may stop reading at any time, so deadlock detection does not assume that it will wait
until the other task ends.
"""
WaitObserver = Callable[["CurrentClaim", int, str], object]
"""A callback for a handler's waits, called as `observer(claim, change, queue)`.

`change` is 1 when a wait begins and -1 when it ends. `queue` names the full queue that the handler
waits for, or is "".
"""
wait_observer: Final[ContextVar[WaitObserver | None]] = ContextVar("wait_observer", default=None)
"""The callback that notifies the worker of a handler's wait. It runs in the waiting thread."""
memory_wait_observer: Final[ContextVar[Callable[[CurrentClaim, float], bool] | None]] = ContextVar(
    "memory_wait_observer", default=None
)
"""The callback that notifies the worker when a handler waits because Redis is out of memory.

It receives the claim and the wait in seconds, and returns whether the handler is still running.
"""


def owner_of_caller() -> SubprocessOwner | None:
    """Returns the `SubprocessOwner` of the calling task or step, or None outside a task."""
    try:
        return current_owner.get()
    except LookupError:
        return thread_owners.get(threading.current_thread())


def claims_of_caller() -> Sequence[CurrentClaim]:
    """Returns the current claims or, in a thread pool, the claims of the submitting handler."""
    owner = None if is_from_plain_thread.get() else current_owner.get(None)
    return current_claims.get() or (owner.claims if owner else ())


def note_tenant() -> None:
    """Records that this process runs a handler for a tenant."""
    has_served_tenant.set()
    # `os.system` and process pools pass on this variable, without telling coordq who started them.
    if served_namespaces:
        settings.export("TENANT", UNKNOWN_TENANT)


def original_thread() -> threading.Thread:
    """Returns the calling thread or, in a pool, the thread outside pools that the job came from."""
    thread = threading.current_thread()
    return submitters.get(thread, thread)


def inherit_variables() -> None:
    """In a plain thread, copies the `inherited_variables` from the code that started the thread.

    Call this before reading such a variable. The jobs of a thread pool get theirs when they start.
    """
    if current_owner.get(_UNSET) is not _UNSET:
        return  # This is a handler's own context, a copy of it, or the job of a pool.
    for variable, value in thread_variables.get(threading.current_thread(), {}).items():
        if variable.get(_UNSET) is _UNSET:
            variable.set(value)


def current_message() -> MessageLike | None:
    """Returns the message of the listener that runs in this context, or None outside listeners."""
    return next((claim.message for claim in current_claims.get() if claim.message), None)


def current_task_claim(namespace: str) -> CurrentClaim | None:
    """Returns the claim of the calling task if the task belongs to `namespace`.

    Returns None outside a task, in a listener, and in a batch of several tasks.
    """
    claims = current_claims.get()
    if len(claims) != 1 or claims[0].message is not None:
        return None
    return claims[0] if is_served(namespace) else None


def is_served(namespace: str) -> bool:
    """Returns whether the calling handler's task or message is from this namespace."""
    own_namespace = task_namespace.get()
    served = {own_namespace} if own_namespace else served_namespaces
    return not served or namespace in served


def report_waits_to(observer: WaitObserver) -> None:
    """Registers `observer` to be told when a handler begins or ends a wait.

    This applies to handlers started from the current context. The observer runs on the current
    event loop, whichever thread the handler is in.
    """
    from asyncio import get_running_loop

    loop = get_running_loop()

    def report(claim: CurrentClaim, change: int, queue: str) -> None:
        with suppress(RuntimeError):  # Drop the report if the event loop has already closed.
            loop.call_soon_threadsafe(observer, claim, change, queue, context=context)

    wait_observer.set(report)
    context = copy_context()


def report_wait(change: int, queue: str) -> None:
    """Notifies the worker that the current handler has started or stopped waiting.

    `change` is 1 when the wait starts, and -1 when it ends.
    """
    if observer := wait_observer.get():
        for claim in current_claims.get():
            observer(claim, change, queue)


def may_wait_for_memory(seconds: float) -> bool:
    """Returns whether the caller may wait for Redis to free memory.

    Only a running handler may wait. Its timeout is then extended by `seconds`.
    """
    observer = memory_wait_observer.get()
    answers = [observer(claim, seconds) for claim in current_claims.get()] if observer else []
    return any(answers)


@contextmanager
def waiting(queue: str = "") -> Iterator[None]:
    """Frees the current handler's slot inside the block.

    Afterwards the handler resumes immediately, even if all slots are taken. Waiting for a slot
    could deadlock, because the running handlers may need a lock that this handler holds.

    Args:
        queue: The name of the full queue, if the handler is waiting for space in it.
    """
    # Save the context variables, because the end of the wait must be reported with the same values.
    # The garbage collector may close this generator from another context.
    context = copy_context()
    report_wait(1, queue)
    try:
        yield
    finally:
        context.run(report_wait, -1, queue)


@contextmanager
def allow_blocking_waits() -> Iterator[None]:
    """Lets a task call a client's blocking `run` and `result`, which otherwise raise CoordqError.

    The waiting task keeps its concurrency permits, and its slot is available only to tasks with
    other names. Blocking is therefore safe only if the awaited work needs neither the permits nor
    the slot. Prefer `ctx.wait_for`.

    If the task's tenant has a concurrency limit, waiting for that tenant's work still raises.
    """
    with task_namespace.set(""):
        yield


def refuse_wait_in_task(namespace: str, noun: str, subject: str) -> None:
    """Raises CoordqError if called from a task in `namespace`, where blocking could deadlock.

    Args:
        noun: What the caller wants to wait for: "task" or "flow".
    """
    refused = task_namespace.get()
    # Threads that a handler starts do not inherit `task_namespace`. If it is unset and this process
    # runs the namespace's tasks, assume that the caller is such a thread.
    may_be_handler_thread = refused is None and namespace in served_namespaces
    if namespace == refused or may_be_handler_thread:
        instead = "ids of the flow's last nodes" if noun == "flow" else "id from ctx.spawn(...)"
        raise CoordqError(
            f"A task may not block on {noun} {subject}: it holds a slot that the {noun} may need. "
            f"Call ctx.wait_for with the {instead}, which frees the slot. If only other workers "
            f"run the {noun}, you may wait inside `with coordq.allow_blocking_waits():`.",
            code="blocking-wait",
        )
