"""Enqueues with the default client: at once, or when Django's open transactions have committed."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from coordq.base import features, inline
from coordq.work.handlers.default_client import get_async_client, get_client

if TYPE_CHECKING:
    from coordq.work.handlers.handler import Handler
    from coordq.work.tasks.enqueue_hooks import OutgoingTask

# Allow private member access, because this module calls the internals of `client.tasks.enqueue`.
# ruff: noqa: SLF001

AfterEnqueue = Callable[[Any], None]
"""A callback that receives a task's handle once Redis has stored the task."""


def send(handler: Handler, task: OutgoingTask, after_enqueue: AfterEnqueue) -> Any:
    """Enqueues a task, and returns its handle. Inside a transaction that is a `PendingHandle`."""
    tasks = get_client().tasks
    # Tell the InlineRunner about this task. Do so after `get_client`, because that call may start
    # the runner if Django's `EAGER` setting is on.
    if inline.runner is not None:
        inline.runner.note_call(handler, task)
    # No transaction can be open unless the application has imported Django.
    if "django.db" in sys.modules:
        with features.loading:
            from coordq.integrations.django.transactions import send_on_commit
        if pending := send_on_commit(task, tasks, after_enqueue):
            return pending
    handle = tasks._enqueue_call(task.name, task.arguments, task.options)
    after_enqueue(handle)
    if inline.runner is not None:
        inline.runner.after_enqueue(tasks._engine)
    return handle


async def send_async(handler: Handler, task: OutgoingTask, after_enqueue: AfterEnqueue) -> Any:
    """The async version of `send`. Returns an async handle."""
    tasks = (await get_async_client()).tasks
    if inline.runner is not None:
        inline.runner.note_call(handler, task)
    if "django.db" in sys.modules:
        with features.loading:
            from coordq.integrations.django.transactions import send_on_commit_async
        if pending := await send_on_commit_async(task, tasks, after_enqueue):
            return pending
    handle = await tasks._enqueue_call(task.name, task.arguments, task.options)
    await call_hooks(handler, after_enqueue, handle)
    if inline.runner is not None:
        await inline.runner.after_enqueue_async(tasks._engine)
    return handle


async def as_async_handle(handle: Any) -> Any:
    """Returns the async counterpart of a handle that `send` has returned."""
    from coordq.work.tasks.calls.enqueue import EnqueueResult

    tasks = (await get_async_client()).tasks
    return tasks._handle(EnqueueResult(handle.id, handle.created))


async def call_hooks[T](handler: Handler, call: Callable[..., T], *args: Any) -> T:
    """Runs enqueue hooks from async code.

    Under Django, the hooks run in a thread, because Django's ORM cannot be used on an event loop.
    """
    if not handler.hooks.has_enqueue_hooks or "django.db" not in sys.modules:
        return call(*args)
    from asgiref.sync import sync_to_async

    return await sync_to_async(call)(*args)


def is_in_transaction() -> bool:
    """Returns whether the calling thread is inside a Django transaction."""
    if "django.db" not in sys.modules:
        return False
    with features.loading:
        from coordq.integrations.django.transactions import has_open_transaction
    return has_open_transaction()


def inherited_transaction_marker() -> None:
    """A no-op `on_commit` callback that marks a transaction as inherited through a fork."""


def _mark_inherited_transactions() -> None:
    """Marks the Django transactions that a forked process has inherited from its parent.

    Tasks enqueued in the fork must not wait for those transactions to commit. This function must be
    registered before the fork. It is defined here because coordq's Django integration may be
    imported only later.
    """
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return
    for connection in connections.all(initialized_only=True):
        if connection.in_atomic_block:
            in_no_savepoint: set[str] = set()
            connection.run_on_commit.append((in_no_savepoint, inherited_transaction_marker, False))


os.register_at_fork(after_in_child=_mark_inherited_transactions)
