"""Manages Django's database connections in a worker, as Django does around requests.

A connection belongs to the thread that opened it, so it is checked and closed in that thread.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable, Callable
from typing import Any, Final

from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.conf import settings
from django.db import connections

from coordq.base import inline
from coordq.errors import Refused
from coordq.work.tasks.control_exceptions import Reject

_inherited: Final[list[object]] = []
"""The database connections that a forked process has inherited.

They are kept referenced, because garbage collection would close them for the parent process too.
"""


def call_in_thread[T](call: Callable[[], T]) -> T:
    """Calls a function, and closes old database connections before and after the call."""
    close_old_connections()
    try:
        return call()
    finally:
        close_old_connections()


def close_old_connections() -> None:
    """Closes this thread's broken and expired connections.

    Raises Refused (open-transaction) if an atomic block was left open.
    """
    # Close nothing while an InlineRunner is running tasks. Those tasks share the test's connection
    # and transaction, which must stay open.
    if not settings.configured or inline.is_running_tasks.get():
        return
    left_open = []
    for connection in connections.all(initialized_only=True):
        connection.queries_log.clear()
        if connection.in_atomic_block:
            left_open.append(connection.alias)
            connection.close()
            # Make Django create a new connection object. A connection that was closed inside an
            # atomic block cannot reconnect.
            del connections[connection.alias]
        else:
            connection.close_if_unusable_or_obsolete()
            # Enable Django's health check. Without it, each thread's next task would fail on a dead
            # connection after a database restart.
            connection.health_check_enabled = True
    if left_open:
        raise Refused(
            f"A transaction on the database {left_open[0]!r} was left open, and is rolled back. "
            "Enter and leave transaction.atomic() in one function, not in a dependency.",
            code="open-transaction",
        )


def close_connections() -> None:
    """Closes an exiting thread's connections, so that Django can drop its test database."""
    if settings.configured:
        connections.close_all()


def close_connections_and_pools() -> None:
    """Closes the connections and pools that importing the project has opened.

    Isolated tasks are forked from a long-lived process, which would otherwise keep these
    connections open forever.
    """
    if not settings.configured:
        return
    connections.close_all()
    for connection in connections.all():
        if hasattr(connection, "close_pool"):
            connection.close_pool()


def refuse_isolation_in_tests(task: str) -> None:
    """Raises Reject if a task with `isolation="process"` is about to run in a Django test.

    The task's new process would use the real database instead of the test database.
    """
    # Django has no public way to ask whether `setup_test_environment` is in effect.
    test_state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    if hasattr(test_state, "saved_data"):
        raise Reject(
            f'{task} has isolation="process", so it would use your real database instead of '
            "Django's test database. In a test, call it as a function."
        )


async def with_own_thread[T](run: Callable[..., Awaitable[T]], *args: Any) -> T:
    """Runs an async handler with its own thread for `sync_to_async` and the async ORM.

    The thread is started only when needed. This works like `async with ThreadSensitiveContext()`,
    but does not wait for the thread at the end. Waiting would block the event loop if a query
    hangs.
    """
    context = ThreadSensitiveContext()  # type: ignore[no-untyped-call,unused-ignore]
    SyncToAsync.thread_sensitive_context.set(context)
    try:
        return await run(*args)
    finally:
        _end_thread(context)


def end_own_thread() -> None:
    """Releases a run's ORM thread and database connections when the run starts to wait.

    The run gets a new thread the next time it needs one.
    """
    _end_thread(SyncToAsync.thread_sensitive_context.get(None))


def _end_thread(context: Any) -> None:
    if context and (thread := SyncToAsync.context_to_thread_executor.pop(context, None)):
        thread.submit(connections.close_all)
        thread.shutdown(wait=False)


def _forget_connections() -> None:
    """Discards inherited connections and pools after a fork, since they cannot be shared."""
    if not settings.configured:
        return
    for connection in connections.all():
        # An in-memory SQLite database exists only in its connection, so keep the connection.
        is_in_memory = hasattr(connection, "is_in_memory_db") and connection.is_in_memory_db()
        if not is_in_memory:
            pools = getattr(connection, "_connection_pools", {})
            _inherited.extend((connection, *pools.values()))
            pools.clear()
            del connections[connection.alias]


os.register_at_fork(after_in_child=_forget_connections)
