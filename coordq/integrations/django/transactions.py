"""Delays enqueuing a task until the surrounding database transactions have committed.

A pending task has one `on_commit` callback on each database with an open transaction, and is sent
when the last callback has run. Django has no rollback hook and just discards the callbacks, so a
`weakref.finalize` on each callback detects the rollback.
"""

from __future__ import annotations

import logging
import weakref
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

from asgiref.sync import AsyncToSync, sync_to_async
from django.conf import settings
from django.db import connections, transaction

from coordq.base import inline
from coordq.base.import_hooks import once
from coordq.engine.deadline import limit_calls
from coordq.errors import RedisUnreachable, Refused
from coordq.work.handlers.default_client import get_client
from coordq.work.handlers.sending import inherited_transaction_marker
from coordq.work.tasks.calls.enqueue import EnqueueResult

if TYPE_CHECKING:
    from coordq.work.handlers.sending import AfterEnqueue
    from coordq.work.tasks.enqueue_hooks import OutgoingTask

# This module needs the private parts of `client.tasks.enqueue` and of Django's transactions.
# ruff: noqa: SLF001

AFTER_OUTAGE_S: Final = 0.25
"""A short Redis timeout for enqueuing tasks after a database commit, during an outage.

Once one of the transaction's tasks has found Redis unreachable, the others use this timeout.
"""

_log: Final = logging.getLogger("coordq.django")


class _Commit:
    """State shared by all tasks that wait for one transaction to commit.

    The object is also that transaction's first `on_commit` callback, which sets `has_happened`.
    """

    has_happened = False
    is_redis_down = False

    def __call__(self) -> None:
        self.has_happened = True


class PendingTask:
    """A task that has been checked and serialized, and waits for transactions to commit."""

    def __init__(
        self, task: OutgoingTask, callers_api: Any, after_enqueue: AfterEnqueue, *, commits: int
    ) -> None:
        tasks = get_client().tasks
        self._request, self._send = tasks._prepare(task.name, task.arguments, task.options)
        tasks._catalog.warn_if_undeclared(task.name)
        self._callers_api = callers_api
        """The caller's `client.tasks`, which decides whether the handle is sync or async."""
        self._after_enqueue = after_enqueue
        self._commits_left = commits
        self._result: EnqueueResult | None = None
        self._error: Exception | None = None
        """The reason why the task will never be enqueued, if any."""

    def __str__(self) -> str:
        return f"Task {self._request.template.spec.name!r}"

    def handle(self) -> Any:
        """Returns the task's real handle. Raises the same errors as `enqueued`."""
        return self._callers_api._handle(self.enqueued())

    @property
    def id(self) -> str:
        """The task ID. With a unique key, the ID is known only after the task is enqueued."""
        is_waiting = self._result is None and self._error is None
        if is_waiting and not self._request.template.spec.unique:
            return self._request.id
        return self.enqueued().id

    def enqueued(self) -> EnqueueResult:
        """Returns the enqueue result, or raises the error that prevented the enqueue.

        Raises Refused if the transaction is still open or was rolled back.
        """
        if self._error is not None:
            raise self._error
        if self._result is not None:
            return self._result
        reason = ""
        if self._request.template.spec.unique:
            reason = " The task has a unique key, so its id is not known yet either."
        raise Refused(
            f"{self} is enqueued when its transaction commits, which has not happened yet.{reason} "
            "Use the handle after the transaction, or in transaction.on_commit(). In a TestCase, "
            "which never commits, use coordq.testing.InlineRunner.",
            code="not-committed",
        )

    def on_commit(self, commit: _Commit) -> None:
        """Records that a transaction has committed.

        The task may be waiting for several transactions. It is enqueued once all have committed.
        """
        self._commits_left -= 1
        if self._commits_left or self._error is not None:
            return
        try:
            with limit_calls(AFTER_OUTAGE_S) if commit.is_redis_down else nullcontext():
                self._result = self._send()
        except Exception as error:  # noqa: BLE001 - the handle raises it
            # Log the error instead of raising it. Raising would make Django skip the remaining
            # `on_commit` callbacks, and fail a request whose transaction has already committed.
            message = "%s (%s) could not be enqueued after its transaction had committed"
            _log.exception(message, self, self._request.id)
            self._error = error
        commit.is_redis_down = isinstance(self._error, RedisUnreachable)
        if self._result is not None:
            self._after_enqueue(self.handle())

    def on_drop(self, commit: _Commit) -> None:
        """Marks the task as never enqueued, because Django discarded one of its callbacks."""
        cause = "its transaction was rolled back"
        if commit.has_happened:
            cause = "an earlier on_commit callback raised, so Django skipped the others"
            _log.error("%s was not enqueued, because %s", self, cause)
        self._error = Refused(f"{self} was not enqueued, because {cause}.", code="rolled-back")


class PendingHandle:
    """A placeholder for a PendingTask's handle. Only `id` works until the transaction commits."""

    def __init__(self, task: PendingTask) -> None:
        self._task = task

    @property
    def id(self) -> str:
        return self._task.id

    def __getattr__(self, name: str) -> Any:
        # Do not forward private names. `copy.copy` looks them up before `_task` is set, which would
        # cause infinite recursion.
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._task.handle(), name)


class _Callback:
    """The `on_commit` callback of one task on one database."""

    def __init__(self, task: PendingTask, commit: _Commit) -> None:
        self._task = task
        self._commit = commit
        self._on_drop = weakref.finalize(self, task.on_drop, commit)
        self._on_drop.atexit = False

    def __call__(self) -> None:
        if self._on_drop.detach():  # Act only once, since a test may rerun captured callbacks.
            self._task.on_commit(self._commit)


class _EarlierSavepoints:
    """A set-like object with the IDs of a connection's savepoints so far, including manual ones.

    Django stores a set of savepoint IDs with each `on_commit` callback. A rollback to any of those
    savepoints discards the callback. This object is used in place of that set.
    """

    def __init__(self, connection: Any) -> None:
        self._count = connection.savepoint_state
        self._atomic_block_ids = set(connection.savepoint_ids)

    def __contains__(self, savepoint_id: object) -> bool:
        if savepoint_id in self._atomic_block_ids:
            return True
        # Django's savepoint IDs have the form s<thread>_x<number>.
        _, _, number = str(savepoint_id).rpartition("_x")
        return number.isdigit() and int(number) <= self._count


def send_on_commit(
    task: OutgoingTask, callers_api: Any, after_enqueue: AfterEnqueue
) -> PendingHandle | None:
    """Delays a task until this thread's transactions commit. Returns None outside transactions.

    Raises:
        Refused: A database is not in autocommit mode (`manual-transaction`), or its transaction
            was inherited from the parent process (`forked-transaction`).
        InvalidInput: The task's arguments or options are not valid.
    """
    busy = _connections_in_transaction()
    if not busy or not getattr(settings, "COORDQ", {}).get("ENQUEUE_ON_COMMIT", True):
        return None
    for connection in busy:
        _refuse_manual_transaction(connection, task)
        _refuse_inherited_transaction(connection, task)
    pending = PendingTask(task, callers_api, after_enqueue, commits=len(busy))
    for connection in busy:
        callback = _Callback(pending, _commit_of(connection))
        # Register the callback directly, with our own set of savepoints. Django's `on_commit`
        # tracks only the savepoints of atomic blocks, so its callbacks survive a rollback to a
        # manually created savepoint.
        savepoints: Any = _EarlierSavepoints(connection)
        connection.run_on_commit.append((savepoints, callback, False))
    return PendingHandle(pending)


async def send_on_commit_async(
    task: OutgoingTask, callers_api: Any, after_enqueue: AfterEnqueue
) -> PendingHandle | None:
    """Like `send_on_commit`, for async code that sync code has called through `async_to_sync`."""
    if getattr(AsyncToSync.executors, "current", None) is None:
        return None
    return await sync_to_async(send_on_commit)(task, callers_api, after_enqueue)


def _connections_in_transaction() -> list[Any]:
    if not settings.configured:
        return []
    return [one for one in connections.all(initialized_only=True) if _is_in_transaction(one)]


def _is_in_transaction(connection: Any) -> bool:
    if not connection.in_atomic_block:
        return connection.connection is not None and not connection.autocommit
    return inline.runner is None or not _is_only_in_test_case(connection)


def _is_only_in_test_case(connection: Any) -> bool:
    """Returns whether atomic blocks are open, and all of them were opened by a TestCase."""
    blocks = connection.atomic_blocks
    return bool(blocks) and all(block._from_testcase for block in blocks)


def _refuse_manual_transaction(connection: Any, task: OutgoingTask) -> None:
    if connection.in_atomic_block and connection.commit_on_exit:
        return
    raise Refused(
        f"Task {task.name!r} cannot wait for the commit, because autocommit is off on the database "
        f"{connection.alias!r}. Use transaction.atomic() instead, or set "
        "COORDQ['ENQUEUE_ON_COMMIT'] to False and enqueue after you have committed.",
        code="manual-transaction",
    )


def _refuse_inherited_transaction(connection: Any, task: OutgoingTask) -> None:
    if any(entry[1] is inherited_transaction_marker for entry in connection.run_on_commit):
        raise Refused(
            f"Task {task.name!r} would never be enqueued: this process was forked inside a "
            "transaction, which only its parent commits. Start the process after the transaction, "
            "or enqueue at once with task.enqueue(coordq.get_client(), ...).",
            code="forked-transaction",
        )


def has_open_transaction() -> bool:
    """Returns whether this thread is inside a transaction of the application."""
    return any(not _is_only_in_test_case(one) for one in _connections_in_transaction())


def _commit_of(connection: Any) -> _Commit:
    """Returns the _Commit of a connection's transaction, and registers it if it is new."""
    callbacks = connection.run_on_commit
    if callbacks and isinstance(callbacks[0][1], _Commit):
        return callbacks[0][1]
    commit = _Commit()
    # Put `commit` first among Django's on_commit callbacks, except in a TestCase. A TestCase never
    # commits, and inserting would shift the indexes that `captureOnCommitCallbacks` uses.
    if not connection.atomic_blocks[0]._from_testcase:
        in_no_savepoint: set[str] = set()
        callbacks.insert(0, (in_no_savepoint, commit, False))
    return commit


# -- Support for tests that use an InlineRunner ----------------------------------------------------


@once
def watch_atomic_blocks() -> None:
    """Patches `atomic`, so that an InlineRunner runs tasks when the application's transaction ends.

    A patch is needed because a TestCase wraps each test in its own atomic blocks. The application's
    outermost block is then only a savepoint, and Django has no hook for the end of a savepoint.
    """
    exit_block = transaction.Atomic.__exit__

    def exit_and_run_tasks(block: Any, *error: Any) -> None:
        connection = transaction.get_connection(block.using)
        has_tasks = any(isinstance(entry[1], _Callback) for entry in connection.run_on_commit)
        exit_block(block, *error)
        if not has_tasks or inline.runner is None or _is_in_transaction(connection):
            return
        _end_application_transaction(connection)
        inline.runner.after_enqueue(get_client().engine)

    transaction.Atomic.__exit__ = exit_and_run_tasks  # type: ignore[method-assign]


def _end_application_transaction(connection: Any) -> None:
    """Simulates a commit in a TestCase, by enqueuing the tasks that were deferred until commit.

    If the transaction is marked for rollback, the tasks are dropped instead.
    """
    entries = connection.run_on_commit
    ours = [entry[1] for entry in entries if isinstance(entry[1], _Callback)]
    entries[:] = [entry for entry in entries if not isinstance(entry[1], _Callback)]
    # Skip the tasks if the transaction must roll back. Django sets this flag when an atomic block
    # without a savepoint fails.
    if not connection.needs_rollback:
        for callback in ours:
            callback()
