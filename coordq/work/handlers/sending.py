"""Enqueues with the default client: at once, or when Django's open transactions have committed."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from coordq.base import features, inline
from coordq.work.handlers.default_client import get_async_client, get_client

if TYPE_CHECKING:
    from coordq.work.handlers.handler import Handler
    from coordq.work.handlers.middleware import OutgoingTask

# These functions split `client.tasks.enqueue` into its parts, which users have no need for.
# ruff: noqa: SLF001

AfterEnqueue = Callable[[Any], None]
"""Takes the handle of a task that Redis has accepted."""


def send(handler: Handler, task: OutgoingTask, after_enqueue: AfterEnqueue) -> Any:
    """Enqueues a task, and returns its handle. Inside a transaction that is a `PendingHandle`."""
    tasks = get_client().tasks
    if inline.runner is not None:
        inline.runner.note_call(handler, task)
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
    """Does the same as `send`, and returns an async handle."""
    tasks = (await get_async_client()).tasks
    if inline.runner is not None:
        inline.runner.note_call(handler, task)
    if "django.db" in sys.modules:
        with features.loading:
            from coordq.integrations.django.transactions import send_on_commit_async
        if pending := await send_on_commit_async(task, tasks, after_enqueue):
            return pending
    handle = await tasks._enqueue_call(task.name, task.arguments, task.options)
    after_enqueue(handle)
    if inline.runner is not None:
        await inline.runner.after_enqueue_async(tasks._engine)
    return handle
