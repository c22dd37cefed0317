"""Holds tasks back until the transactions in which they were enqueued have committed.

Each such task has one `on_commit` callback on each database with an open transaction, and is sent
when the last of them has run. Django has no hook for a rollback. It only drops the callbacks, so a
finalizer on each of them tells the task.
"""

from __future__ import annotations

import logging
import weakref
from contextlib import nullcontext
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from asgiref.sync import AsyncToSync, sync_to_async
from django.conf import settings
from django.db import connections, transaction

from coordq.base import inline
from coordq.engine.deadline import limit_calls
from coordq.errors import RedisUnreachable, Refused
from coordq.work.handlers.default_client import get_client
from coordq.work.handlers.sending import inherited_transaction_marker
from coordq.work.tasks.calls.enqueue import EnqueueResult

if TYPE_CHECKING:
    from coordq.work.handlers.sending import AfterEnqueue
    from coordq.work.tasks.enqueue_hooks import OutgoingTask

# This module splits `client.tasks.enqueue` into its parts, and asks Django what it has no API for.
# ruff: noqa: SLF001

AFTER_OUTAGE_S: Final = 0.25
"""How long each further task of a commit tries Redis after one has waited for it in vain."""

_log: Final = logging.getLogger("coordq.django")


class _Commit:
    """What the tasks of one transaction share. As its first callback, it learns of the commit."""

    def __init__(self) -> None:
        self.has_happened = False
        self.is_redis_down = False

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
        """The caller's `client.tasks`, which may be async. The commit always is sync."""
        self._after_enqueue = after_enqueue
        self._commits_left = commits
        self._result: EnqueueResult | None = None
        self._error: Exception | None = None
        """Why it will never be enqueued."""

    def __str__(self) -> str:
        return f"Task {self._request.template.spec.name!r}"

    def handle(self) -> Any:
        """Returns its real handle. Raises as `enqueued`."""
        return self._callers_api._handle(self.enqueued())

    @property
    def id(self) -> str:
        """Its id. With a unique key that may be another task's, which only Redis can tell."""
        is_waiting = self._result is None and self._error is None
        if is_waiting and not self._request.template.spec.unique:
            return self._request.id
        return self.enqueued().id

    def enqueued(self) -> EnqueueResult:
        """Returns Redis's answer. Raises Refused without one, or the error of sending it."""
        if self._error is not None:
            raise self._error
        if self._result is not None:
            return self._result
        reason = ""
        if self._request.template.spec.unique:
            reason = " Even its id is not known before, because it has a unique key."
        raise Refused(
            f"{self} is enqueued when its transaction commits, which has not happened yet.{reason} "
            "Use the handle after the transaction, or in transaction.on_commit(). In a TestCase, "
            "which never commits, use coordq.testing.InlineRunner.",
            code="not-committed",
        )

    def on_commit(self, commit: _Commit) -> None:
        """Notes that one of its transactions has committed, and sends it after the last."""
        self._commits_left -= 1
        if self._commits_left or self._error is not None:
            return
        try:
            with limit_calls(AFTER_OUTAGE_S) if commit.is_redis_down else nullcontext():
                self._result = self._send()
        except Exception as error:  # noqa: BLE001 - the handle raises it
            # If it were raised, Django would drop all later callbacks, and the request would fail
            # although its rows are saved.
            _log.exception(
                "%s (%s) could not be enqueued after its transaction had committed",
                self,
                self._request.id,
            )
            self._error = error
        commit.is_redis_down = isinstance(self._error, RedisUnreachable)
        if self._result is not None:
            self._after_enqueue(self.handle())

    def on_drop(self, commit: _Commit) -> None:
        """Notes that Django has dropped one of its callbacks."""
        cause = "its transaction was rolled back"
        if commit.has_happened:
            cause = "an earlier on_commit callback raised, so Django skipped the others"
            _log.error("%s was not enqueued, because %s", self, cause)
        self._error = Refused(f"{self} was not enqueued, because {cause}.", code="rolled-back")


class PendingHandle:
    """Stands in for the handle of a PendingTask. Before the commit, it has only the id."""

    def __init__(self, task: PendingTask) -> None:
        self._task = task

    @property
    def id(self) -> str:
        return self._task.id

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # as when it is copied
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
        if self._on_drop.detach():  # only once: a test may run captured callbacks again
            self._task.on_commit(self._commit)


class _EarlierSavepoints:
    """The ids of all savepoints that a connection has made so far, also with `savepoint()`.

    After a rollback to a savepoint, Django drops the callbacks that have its id among theirs.
    """

    def __init__(self, connection: Any) -> None:
        self._count = connection.savepoint_state
        self._of_atomic_blocks = set(connection.savepoint_ids)

    def __contains__(self, savepoint_id: object) -> bool:
        if savepoint_id in self._of_atomic_blocks:
            return True
        _, _, number = str(savepoint_id).rpartition("_x")  # Django names them s<thread>_x<number>
        return number.isdigit() and int(number) <= self._count


def send_on_commit(
    task: OutgoingTask, callers_api: Any, after_enqueue: AfterEnqueue
) -> PendingHandle | None:
    """Holds a task back if this thread has open transactions. Returns None if it has none.

    Raises:
        Refused: A database is not in autocommit mode (`manual-transaction`), or its transaction
            belongs to the process that has forked this one (`forked-transaction`).
        InvalidInput: The arguments or options of the task are not valid.
    """
    if not settings.configured:
        return None
    busy = [one for one in connections.all(initialized_only=True) if _is_in_transaction(one)]
    if not busy or not getattr(settings, "COORDQ", {}).get("ENQUEUE_ON_COMMIT", True):
        return None
    for connection in busy:
        _refuse_manual_transaction(connection, task)
        _refuse_inherited_transaction(connection, task)
    pending = PendingTask(task, callers_api, after_enqueue, commits=len(busy))
    for connection in busy:
        callback = _Callback(pending, _commit_of(connection))
        # This is `on_commit`, except that Django would only know the savepoints of atomic blocks.
        savepoints: Any = _EarlierSavepoints(connection)
        connection.run_on_commit.append((savepoints, callback, False))
    return PendingHandle(pending)


async def send_on_commit_async(
    task: OutgoingTask, callers_api: Any, after_enqueue: AfterEnqueue
) -> PendingHandle | None:
    """Does the same for async code, whose transactions are those of the sync code around it."""
    if getattr(AsyncToSync.executors, "current", None) is None:
        return None
    return await sync_to_async(send_on_commit)(task, callers_api, after_enqueue)


def _is_in_transaction(connection: Any) -> bool:
    if not connection.in_atomic_block:
        return connection.connection is not None and not connection.autocommit
    return inline.runner is None or not _is_only_in_test_case(connection)


def _is_only_in_test_case(connection: Any) -> bool:
    """Returns whether there are atomic blocks, and all of them are those of a TestCase."""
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
    if not settings.configured:
        return False
    return any(
        _is_in_transaction(connection) and not _is_only_in_test_case(connection)
        for connection in connections.all(initialized_only=True)
    )


def _commit_of(connection: Any) -> _Commit:
    """Returns the _Commit of a connection's transaction, and registers it if it is new."""
    callbacks = connection.run_on_commit
    if callbacks and isinstance(callbacks[0][1], _Commit):
        return callbacks[0][1]
    commit = _Commit()
    # A TestCase never commits, and `captureOnCommitCallbacks` relies on positions in the list.
    if not connection.atomic_blocks[0]._from_testcase:
        in_no_savepoint: set[str] = set()
        callbacks.insert(0, (in_no_savepoint, commit, False))
    return commit


# Tests with an InlineRunner


@cache
def watch_atomic_blocks() -> None:
    """Lets an InlineRunner run tasks when the outermost atomic block of the application ends.

    In a TestCase that block is only a savepoint, and Django has no hook for the end of one.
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
    """Sends the tasks that wait for the transaction of a TestCase, or drops them after an error."""
    entries = connection.run_on_commit
    ours = [entry[1] for entry in entries if isinstance(entry[1], _Callback)]
    entries[:] = [entry for entry in entries if not isinstance(entry[1], _Callback)]
    if not connection.needs_rollback:  # which a block without a savepoint sets
        for callback in ours:
            callback()
