"""Delays enqueuing a task until the surrounding database transactions have committed.

A pending task has one `on_commit` callback on each database with an open transaction, and is sent
when the last callback has run. Django has no rollback hook and just discards the callbacks, so a
`weakref.finalize` on each callback detects the rollback.

The task is also written to the outbox, in the transaction that commits last. Django does not say
which one that is, so the row is added once only one of the transactions is still open.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from asgiref.sync import AsyncToSync, sync_to_async
from django.conf import settings
from django.db import Error, connections, transaction

from coordq.base import inline
from coordq.base.import_hooks import once
from coordq.base.settings import pinned
from coordq.engine import dry_run
from coordq.engine.deadline import limit_calls
from coordq.errors import RedisUnreachable, Refused
from coordq.integrations.django import outbox
from coordq.work.handlers.default_client import get_client
from coordq.work.handlers.repeats import describe_task, outgoing, repeated_task
from coordq.work.handlers.sending import inherited_transaction_marker
from coordq.work.tasks.calls.enqueue import EnqueueResult
from coordq.work.tasks.task_builder import with_content_digest

if TYPE_CHECKING:
    from coordq.work.handlers.sending import AfterEnqueue
    from coordq.work.tasks.enqueue_hooks import OutgoingTask

# This module needs the private parts of `client.tasks.enqueue` and of Django's transactions.
# ruff: noqa: SLF001

AFTER_OUTAGE_S: Final = 0.25
"""A short Redis timeout for enqueuing tasks after a database commit, during an outage.

Once one of the transaction's tasks has found Redis unreachable, the others use this timeout.
"""

_callers_depths: Final[ContextVar[dict[str, int] | None]] = ContextVar("depths", default=None)
"""How many atomic blocks were open on each database when an InlineRunner began to run tasks."""
_log: Final = logging.getLogger("coordq.django")


class _Commit:
    """State shared by all tasks that wait for one transaction to commit.

    The object is also that transaction's first `on_commit` callback, which sets `has_happened`.
    """

    has_happened = False
    is_redis_down = False
    tasks_left = 0
    """The number of tasks whose callbacks have neither run nor been discarded."""
    error: Exception | None = None
    """The first failure to send a task that is in no outbox."""

    def __call__(self) -> None:
        self.has_happened = True


class PendingTask:
    """A task that has been checked and serialized, and waits for transactions to commit."""

    def __init__(
        self, task: OutgoingTask, callers_api: Any, after_enqueue: AfterEnqueue, busy: list[Any]
    ) -> None:
        self._client = get_client()
        self._task = self._client.tasks._prepare(task.name, task.arguments, task.options)
        self._request = self._task.request
        self._client.tasks._catalog.check_default_url(task.name)
        self._callers_api = callers_api
        """The caller's `client.tasks`, which decides whether the handle is sync or async."""
        self._after_enqueue = after_enqueue
        self._uncommitted = {connection.alias for connection in busy}
        self._outboxes = {connection.alias for connection in busy if _uses_outbox(connection)}
        self._row: tuple[str, str] | None = None
        """The database and the ID of the task's row in the outbox."""
        self._is_left_to_workers = False
        self._result: EnqueueResult | None = None
        self._error: Exception | None = None
        """The reason why the task will never be enqueued, if any."""
        # A replay has to be recognized now, because the caller may store the ID before the commit.
        self._call = outgoing([self._request], describe_task)
        self.is_repeat = self._call is not None and not self._call.positions
        """Whether an earlier run of the calling task has committed this task."""
        if self._call and self.is_repeat:
            (self._result,) = self._call.complete([], repeated_task)
            return
        if self._call:  # The digest marks the request as identified, so it is not compared again.
            self._add_digest()
        self._add_row_to_last_transaction()

    def _add_digest(self) -> None:
        request = with_content_digest(self._request, is_provisional=True)
        self._task = self._task._replace(request=request)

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

        Raises Refused if the transaction is still open or was rolled back, or if the task is
        waiting in the outbox.
        """
        if self._error is not None:
            raise self._error
        if self._result is not None:
            return self._result
        if self._is_left_to_workers:
            raise Refused(
                f"{self} could not be sent to Redis after the commit. It is in the outbox, from "
                "which a worker will enqueue it. Do not enqueue it again.",
                code="in-outbox",
            )
        reason = ""
        if self._request.template.spec.unique:
            reason = " The task has a unique key, so its id is not known yet either."
        raise Refused(
            f"{self} is enqueued when its transaction commits, which has not happened yet.{reason} "
            "Use the handle after the transaction, or in transaction.on_commit(). In a TestCase, "
            "which never commits, use coordq.testing.InlineRunner.",
            code="not-committed",
        )

    def on_commit(self, alias: str, commit: _Commit) -> None:
        """Records that a transaction has committed.

        The task may be waiting for several transactions. It is enqueued once all have committed.
        """
        self._uncommitted.remove(alias)
        if self._error is not None:
            return
        if self._uncommitted:
            self._add_row_to_last_transaction()
            return
        try:
            with limit_calls(AFTER_OUTAGE_S) if commit.is_redis_down else nullcontext():
                self._result = self._client.tasks._enqueue_prepared(self._task)
        except Exception as error:  # noqa: BLE001 - the transaction's other tasks are still sent
            commit.is_redis_down = isinstance(error, RedisUnreachable)
            self._on_failed_send(error, commit)
            return
        commit.is_redis_down = False
        self._note_send(self._result)
        self._delete_row()
        if not self._row:
            outbox.release_id(self._client.engine, self._task)
        self._after_enqueue(self.handle())

    def _note_send(self, result: EnqueueResult) -> None:
        if self._call:
            self._call.complete([result], repeated_task)

    def _leave_to_workers(self) -> None:
        self._is_left_to_workers = True
        self._note_send(EnqueueResult(self._request.id))

    def _on_failed_send(self, error: Exception, commit: _Commit) -> None:
        is_requested = outbox.is_requested_refusal(self._task, error)
        if self._row and not is_requested:
            _log.warning("%s (%s) waits in the outbox: %s", self, self._request.id, error)
            self._leave_to_workers()
            return
        message = "%s (%s) could not be enqueued after its transaction had committed"
        _log.error(message, self, self._request.id, exc_info=error)
        self._error = error
        self._delete_row()
        if not is_requested and commit.error is None:
            error.add_note(
                f"The transaction has committed, but {self} was not enqueued. To keep such tasks, "
                f"add {outbox.APP!r} to INSTALLED_APPS and run `manage.py migrate`."
            )
            commit.error = error

    def on_drop(self, alias: str, commit: _Commit) -> None:
        """Records that Django has discarded one of the task's callbacks."""
        commit.tasks_left -= 1
        cause = "its transaction was rolled back"
        if commit.has_happened:
            self._uncommitted.remove(alias)
            self._add_row_to_last_transaction()
            if self._row:
                self._leave_to_workers()
                return
            cause = "an earlier on_commit callback raised, so Django skipped the others"
            _log.error("%s was not enqueued, because %s", self, cause)
        elif self._row and self._row[0] != alias:
            self._delete_row()
        self._error = Refused(f"{self} was not enqueued, because {cause}.", code="rolled-back")

    def _add_row_to_last_transaction(self) -> None:
        """Writes the task to the outbox, if only one transaction with an outbox is still open."""
        candidates = self._outboxes & self._uncommitted
        if self._row or self._error or len(candidates) != 1:
            return
        (alias,) = candidates
        if not connections[alias].needs_rollback:
            # A worker may send the row long after the task has ended, if the row was not deleted.
            self._add_digest()
            self._row = alias, outbox.add(alias, self._client.namespace, self._task)

    def _delete_row(self) -> None:
        if self._row:
            with suppress(Error):  # A worker then deletes the row.
                outbox.delete(*self._row)
                self._row = None


def _uses_outbox(connection: Any) -> bool:
    """Returns whether tasks are written to the outbox in a connection's open transaction."""
    # A real worker must not find the tasks of a test, a rehearsal or a replay check. A test would
    # also count the additional queries.
    is_test = inline.runner is not None or connection.atomic_blocks[0]._from_testcase
    if is_test or pinned or dry_run.current() or connection.needs_rollback:
        return False
    return outbox.is_usable(connection.alias)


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

    def __init__(self, task: PendingTask, connection: Any) -> None:
        self._task = task
        self._alias = connection.alias
        self._commit = _commit_of(connection)
        self._commit.tasks_left += 1
        self._on_drop = weakref.finalize(self, task.on_drop, self._alias, self._commit)
        self._on_drop.atexit = False

    def __call__(self) -> None:
        if not self._on_drop.detach():  # Act only once, since a test may rerun captured callbacks.
            return
        commit = self._commit
        commit.tasks_left -= 1
        self._task.on_commit(self._alias, commit)
        # Raise only after the last task, because Django then skips the remaining callbacks.
        if commit.error is not None and not commit.tasks_left:
            raise commit.error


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
    if not busy or not outbox.is_enabled():
        return None
    for connection in busy:
        _refuse_manual_transaction(connection, task)
        _refuse_inherited_transaction(connection, task)
    pending = PendingTask(task, callers_api, after_enqueue, busy)
    for connection in () if pending.is_repeat else busy:
        callback = _Callback(pending, connection)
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
    """Returns whether the running task has opened a transaction in this thread."""
    depths = _callers_depths.get() or {}
    return any(
        _depth(connection) > depths.get(connection.alias, 0)
        if connection.in_atomic_block
        else _has_begun(connection.connection)
        for connection in _connections_in_transaction()
    )


def _has_begun(native: Any) -> bool:
    """Asks a driver without autocommit whether a transaction is open. True if it cannot say."""
    answers = (
        getattr(native, "in_transaction", None),  # SQLite
        getattr(getattr(native, "info", None), "transaction_status", None),  # Postgres: 0 is idle
    )
    return next((bool(answer) for answer in answers if answer is not None), True)


def _depth(connection: Any) -> int:
    return sum(not block._from_testcase for block in connection.atomic_blocks)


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


@contextmanager
def inside_callers_transactions() -> Iterator[None]:
    """Keeps `has_open_transaction` from counting the transactions that are open now.

    An InlineRunner may run a task inside its caller's transaction, which a worker would not.
    """
    depths = {one.alias: _depth(one) for one in _connections_in_transaction()}
    with _callers_depths.set(depths):
        yield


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
