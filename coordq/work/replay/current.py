"""Finds the context of the running handler, for code that was not given `ctx`.

Contexts are looked up and created lazily, so tasks that do not use one have no overhead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol
from weakref import WeakSet, ref

from coordq.base.handler_state import (
    claims_of_caller,
    current_claims,
    has_served_tenant,
    inherit_variables,
    inherited_variables,
    owner_of_caller,
    served_namespaces,
)
from coordq.errors import Refused
from coordq.work.replay.identity import running_task

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim
    from coordq.work.handlers.context import Context


class ContextSource(Protocol):
    """An executor that can look up the contexts of its running handlers."""

    def context_of(self, claim: CurrentClaim) -> Context | None:
        """Returns the `ctx` of the handler that this executor is running for a claim, or None."""


sources: Final[WeakSet[ContextSource]] = WeakSet()
_given: Final[ContextVar[tuple[ref[Context[Any]] | None, object]]] = ContextVar(
    "coordq_context", default=(None, None)
)
"""The `ctx` set by `as_current`, and the value of `current_claims` at that time.

A connection that a batch handler opens keeps a copy of this variable, and may outlive the batch.
The reference to the `ctx` is weak, so that such a connection does not keep the `ctx` alive.
"""
inherited_variables.append(_given)


def current_context() -> Context[Any]:
    """Returns the `ctx` of the running handler, whether or not the handler has that parameter.

    It works in all code that the handler calls: in steps, asyncio tasks, thread pools and threads.
    The exception is a plain `threading.Thread` in a worker that serves tenants. Await the methods
    of the context if the handler is async. In its threads, steps, spawns, waits and `emit` block.

    A `threading.Thread` belongs to the task that has started it, so do not let it serve other
    tasks. A `ThreadPoolExecutor` can be shared, because each call belongs to the task that has
    submitted it. In a test, this returns the `FakeContext` with which you have called the task.

    Declare a parameter `ctx` anyway if the task often waits for a moment, because only then can its
    run stay in memory.

    Frameworks often wrap the errors of their tools in their own. An error that coordq never
    retries, such as BudgetExceeded, is still recognized inside an exception group and behind
    `raise ... from`.

    Raises:
        Refused: No handler is running here (`no-durable-context`).
    """
    ctx = find_context()
    if ctx is None:
        raise Refused(
            "coordq.current_context() was called outside a running task. Call it from a handler. "
            "If the handler passes work to a thread, use a ThreadPoolExecutor, or pass it ctx.",
            code="no-durable-context",
            what="current_context",
        )
    return ctx


def find_context() -> Context[Any] | None:
    """Returns the context of the running task, batch or listener, or None."""
    inherit_variables()
    claims = claims_of_caller() or _claims_of_plain_thread()
    given, claims_of_given = _given.get()
    # Use the context from `as_current` only if the same task is still running. In a test, a handler
    # may run another task inline, which has its own context.
    if given and claims_of_given is claims:
        return given()
    for claim in claims:
        for source in tuple(sources):
            if ctx := source.context_of(claim):
                return ctx
    return None


def _claims_of_plain_thread() -> Sequence[CurrentClaim]:
    starter = owner_of_caller()
    return () if starter is None or may_serve_other_tenant() else starter.claims


def may_serve_other_tenant() -> bool:
    """Returns whether the caller is in a plain thread that could mix up the data of tenants.

    Such a thread may go on to serve other tasks than the one that has started it.
    """
    starter = owner_of_caller()
    if starter is None or claims_of_caller():
        return False
    has_tenant = any(claim.spec.tenant for claim in starter.claims)
    return has_tenant or (bool(served_namespaces) and has_served_tenant.is_set())


def find_task_context() -> Context[Any] | None:
    """Returns the context of the running task, or None outside tasks and in listeners."""
    ctx = find_context()
    return None if ctx is None or _is_listener_context(ctx) else ctx


def refuse_agent(message: str, **facts: Any) -> Exception:
    """Returns the error for an unsupported use of an agent framework, such as LangChain.

    The error is Refused (`no-durable-context`), and fails the running task even if it is caught.
    """
    error = Refused(message, code="no-durable-context", **facts)
    ctx = find_context()
    return error if ctx is None else ctx._fail(error)  # noqa: SLF001 - it is ours


def _is_listener_context(ctx: Context[Any]) -> bool:
    handler = ctx._handler  # noqa: SLF001 - it is ours
    return handler is not None and handler.handles_messages


def is_on_handler_loop(ctx: Context[Any]) -> bool:
    """Returns whether the handler is async, and the caller runs on its event loop."""
    caller = running_task()
    main_task = ctx._main_task  # noqa: SLF001 - it is ours
    if caller is None or not isinstance(main_task, asyncio.Task):
        return False
    return ctx._asynchronous and caller.get_loop() is main_task.get_loop()  # noqa: SLF001


@contextmanager
def as_current(ctx: Context[Any]) -> Iterator[None]:
    """Makes the context of a batch or of a test the current one, until the end of the block."""
    token = _given.set((ref(ctx), current_claims.get()))
    try:
        yield
    finally:
        # Ignore a failed reset. The garbage collector may close an abandoned coroutine in a
        # different `contextvars` context, where the token is not valid.
        with suppress(ValueError):
            _given.reset(token)
