"""The outbox, which keeps a task in the database from its transaction until Redis has it.

The process that commits normally sends the task and deletes the row. Workers send the rows that
remain. Redis recognizes a task by its ID, so rows need no locks: each worker sends them in order,
and sending one twice changes nothing.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from django.apps import apps
from django.conf import settings
from django.db import DatabaseError, Error, connections, router, transaction

from coordq.base import clock
from coordq.base.ids import new_id, shard_of
from coordq.engine import dry_run, keys
from coordq.engine.deadline import ANSWER_MIN_S, limit_calls
from coordq.errors import CoordqError, DuplicateTask, QueueFull, RedisUnreachable
from coordq.work.handlers.default_client import get_client
from coordq.work.tasks.prepared_task import PreparedTask
from coordq.work.tasks.task_builder import has_provisional_digest

# This module needs the private parts of `client.tasks.enqueue` and of Django's querysets.
# ruff: noqa: SLF001

APP: Final = "coordq.integrations.django"
LATE_MS: Final = 15_000
"""How long workers leave a new row to the process that has written it."""
RETRY_MS: Final = 60_000
"""How long workers skip a row after Redis has rejected its task."""
KNOWN_MS: Final = 600_000
"""How long Redis still recognizes a deleted row, which a worker may have read just before."""
RECHECK_S: Final = 60.0
"""How long a process assumes that a database still has no outbox."""
PAGE: Final = 100

_usable: Final[dict[tuple[str, str], tuple[bool, float]]] = {}
"""Whether each database has an outbox, and until when that answer is valid."""
_log: Final = logging.getLogger("coordq.django")


def _model() -> Any:
    # Look the model up instead of importing it, which fails in a project without the app.
    return apps.get_model("coordq", "UnsentTask")


def is_enabled() -> bool:
    """Returns whether tasks wait for the commit, and so pass through the outbox."""
    return bool(getattr(settings, "COORDQ", {}).get("ENQUEUE_ON_COMMIT", True))


def belongs_in(alias: str) -> bool:
    """Returns whether `migrate` creates the outbox in a database."""
    is_configured = connections[alias].vendor != "unknown"
    return is_configured and apps.is_installed(APP) and router.allow_migrate_model(alias, _model())


def has_table(alias: str) -> bool:
    """Returns whether the outbox has been created in a database."""
    return _model()._meta.db_table in connections[alias].introspection.table_names()


def is_usable(alias: str) -> bool:
    """Returns whether this process can write to the outbox of a database."""
    key = alias, str(connections[alias].settings_dict["NAME"])  # A test run changes the name.
    answer, valid_until = _usable.get(key, (False, -math.inf))
    if clock.monotonic() > valid_until:
        answer = belongs_in(alias) and has_table(alias) and _is_writable(alias)
        _usable[key] = answer, math.inf if answer else clock.monotonic() + RECHECK_S
    return answer


def _is_writable(alias: str) -> bool:
    """Tries a write that changes nothing, since a read-only replica has the table too."""
    try:
        with transaction.atomic(using=alias):
            delete(alias, "")
    except DatabaseError:
        return False
    return True


def add(alias: str, namespace: str, task: PreparedTask) -> str:
    """Adds a row in the open transaction, and returns the row's ID."""
    due_ms = clock.redis_now_ms() + LATE_MS
    row = _model()(id=new_id(), namespace=namespace, task=task.to_json(), due_ms=due_ms)
    # Send no signals, here or in `delete`. A receiver for all models might enqueue a task itself.
    _model().objects.using(alias).bulk_create([row])
    return str(row.id)


def delete(alias: str, row_id: str) -> None:
    """Deletes a row, if it still exists."""
    _model().objects.filter(id=row_id)._raw_delete(alias)


def release_id(engine: Any, task: PreparedTask) -> None:
    """Lets Redis forget a task's ID soon. Call this after the send, once the task has no row.

    Only the process that has committed may do so. A worker cannot know whether that process is
    still trying to send the task, so it leaves the ID for a day.
    """
    if dry_run.current() or not has_provisional_digest(task.request):
        return
    shard = shard_of(task.request.id)
    key = keys.known_id(keys.root(engine.namespace, shard), task.request.id)
    with suppress(CoordqError), limit_calls(ANSWER_MIN_S):  # The key expires anyway.
        engine.execute(shard, "PEXPIRE", key, KNOWN_MS)


def is_requested_refusal(task: PreparedTask, error: Exception) -> bool:
    """Returns whether the task's options ask Redis to reject it, so that it is not sent again."""
    rejects_when_full = task.request.template.on_full == "reject"
    return isinstance(error, DuplicateTask) or (rejects_when_full and isinstance(error, QueueFull))


def send_late_tasks(namespace: str) -> None:
    """Sends the due rows of all databases. A worker calls this regularly, in a new thread."""
    for alias in connections:
        try:
            while is_usable(alias) and _send_page(alias, namespace):
                pass
        except (Error, RedisUnreachable) as error:
            _log.warning("the outbox of the database %r cannot be sent yet: %s", alias, error)
        finally:
            connections[alias].close()


def _send_page(alias: str, namespace: str) -> bool:
    """Sends the oldest due rows, and returns whether there may be more."""
    rows = _model().objects.using(alias)
    due = rows.filter(namespace=namespace, due_ms__lte=clock.redis_now_ms())
    page = list(due.order_by("id")[:PAGE])
    for row in page:
        try:
            _send(_late_task(row))
        except RedisUnreachable:
            raise
        except Exception as error:  # noqa: BLE001 - one row must not hold up the others
            _log.error("row %s of the outbox was not enqueued, and is kept: %s", row.id, error)
            rows.filter(id=row.id).update(due_ms=clock.redis_now_ms() + RETRY_MS, error=str(error))
        else:
            delete(alias, row.id)
    return len(page) == PAGE


def _late_task(row: Any) -> PreparedTask:
    """Returns a row's task, marked so that it does not replace a newer call of its unique key."""
    task = PreparedTask.from_json(row.task)
    request = task.request
    if not request.template.on_duplicate:
        return task
    # An ID that the caller has chosen may be much older than the call.
    call = request.id if has_provisional_digest(request) else row.id
    template = replace(request.template, late_call=call)
    return task._replace(request=request._replace(template=template))


def _send(task: PreparedTask) -> None:
    name = task.request.template.spec.name
    try:
        get_client().tasks._enqueue_prepared(task)
    except Exception as error:
        if not is_requested_refusal(task, error):
            raise
        _log.error("task %s (%s) of the outbox was rejected: %s", task.request.id, name, error)
    else:
        _log.info("task %s (%s) was enqueued from the outbox", task.request.id, name)
