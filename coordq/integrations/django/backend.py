"""A backend for `django.tasks` of Django 6, and for its backport `django_tasks` on Django 5.2.

Each Django task becomes a coordq task that is named after the function's dotted path. A single
handler runs all of them (see `DJANGO_TASK`).

Django's TaskResult lists every attempt, but coordq's task record keeps only the latest. So the
handler stores each run's start and error as step results.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from functools import cache
from traceback import format_exception
from typing import TYPE_CHECKING, Any, Final

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone
from django.utils.module_loading import import_string

from coordq.base import names
from coordq.base.ids import as_id, created_ms, is_id
from coordq.errors import CoordqError, TaskNotFound
from coordq.integrations.django.conf import read_settings
from coordq.integrations.django.database import close_old_connections
from coordq.work.handlers import run_control, sending
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.handlers.default_client import get_client
from coordq.work.journal.model import StepRecord
from coordq.work.tasks import model
from coordq.work.tasks.enqueue_hooks import OutgoingTask
from coordq.work.tasks.options.builtin_names import DJANGO_TASK
from coordq.work.tasks.options.model import DEFAULTS, FunctionName
from coordq.work.tasks.stored_error import TRACEBACK_MAX, message_of, short_message, short_traceback
from coordq.work.values.type_codec import check_json

if TYPE_CHECKING or django.VERSION >= (6,):
    from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, signals, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import TaskError
    from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
    from django.utils.json import normalize_json
else:
    try:
        from django_tasks import TaskContext, TaskResult, TaskResultStatus, signals, task_backends
        from django_tasks.backends.base import BaseTaskBackend
        from django_tasks.base import Task, TaskError
        from django_tasks.exceptions import InvalidTaskError as InvalidTask
        from django_tasks.exceptions import TaskResultDoesNotExist
        from django_tasks.utils import normalize_json

        # Check the version: older releases of django-tasks raise AttributeError here.
        _ = TaskResultStatus.SUCCESSFUL
    except (ImportError, AttributeError) as error:
        raise ImproperlyConfigured(
            "On Django 5.2, coordq's backend needs the backport of django.tasks: "
            "pip install 'django-tasks>=0.12'."
        ) from error

CRITICAL_FROM: Final = 50
"""The lowest Django priority that maps to `critical`. Lower positive priorities map to `high`."""
_SET_FOR_EACH_TASK: Final = frozenset({"at", "delay", "id", "priority", "queue", "role", "unique"})
_STATUSES: Final = {
    "running": TaskResultStatus.RUNNING,
    "succeeded": TaskResultStatus.SUCCESSFUL,
    "failed": TaskResultStatus.FAILED,
    "cancelled": TaskResultStatus.FAILED,
}


class CoordqBackend(BaseTaskBackend):
    """Runs Django's tasks on coordq's workers. `OPTIONS` is a `coordq.TaskOptionsDict`.

    On Django 5.2, install the backport `django-tasks` 0.12, add `django_tasks` to `INSTALLED_APPS`,
    and import from that package. Libraries such as Wagtail import `task` from the backport on
    Django 6 too, and their tasks need no further settings. On Django 6, always import signals and
    exceptions from `django.tasks`, because coordq does not use the backport's versions there.

    Tasks are tried once unless you set `max_attempts`, and their results are kept for a day. Inside
    a transaction, `enqueue` waits for the commit, and until then `refresh()` raises
    TaskResultDoesNotExist.

    Lists, metrics and the dashboard show each task under the dotted path of its function. A worker
    imports a function when its first task arrives, so every worker of a queue needs the code of all
    its tasks.

    Negative priorities become `low`, 0 is `normal`, 1 to 49 are `high`, and 50 or more are
    `critical`.

    `COORDQ["TASKS_MIDDLEWARE"]` lists the middleware for these tasks, whose enqueue hooks run too.
    To report failures to Sentry, set it to `["coordq.integrations.sentry.SentryMiddleware"]`. To
    schedule a task, enqueue it from a scheduled `@agent.task`.
    """

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def enqueue(self, task: Task[Any, Any], args: Any, kwargs: Any) -> TaskResult[Any, Any]:
        """Enqueues a task like `delay`, with the same errors.

        Inside a transaction, the task is sent when the transaction commits.
        """
        self.validate_task(task)
        call = {
            "path": task.module_path,
            "args": normalize_json(args),
            "kwargs": normalize_json(kwargs),
            "backend": self.alias,
            "priority": task.priority,
            "run_after": task.run_after and task.run_after.isoformat(),
        }
        options = {
            "max_attempts": 1,
            **self.options,
            "queue": task.queue_name,
            "priority": _priority(task.priority),
            "role": DJANGO_TASK,
        }
        if task.run_after is not None:
            options["at"] = max(task.run_after.timestamp(), 0)
        outgoing = OutgoingTask(FunctionName(_task_name(task.module_path)), call, options)
        handler = _agent().handlers[DJANGO_TASK]
        handler.hooks.before_enqueue(outgoing)
        outgoing.options = handler.with_reserved_headers(outgoing.options)

        def after_enqueue(handle: Any) -> None:
            handler.hooks.after_enqueue(outgoing, handle)
            enqueued = _new_result(task, handle.id, call)
            signals.task_enqueued.send_robust(type(self), task_result=enqueued)

        return _new_result(task, sending.send(handler, outgoing, after_enqueue).id, call)

    def get_result(self, result_id: str) -> TaskResult[Any, Any]:
        """Returns a task's result. Raises TaskResultDoesNotExist if it is unknown or expired."""
        if not is_id(str(as_id(result_id))):
            raise TaskResultDoesNotExist(result_id)
        tasks = get_client().tasks
        try:
            record = tasks.get(result_id)
            if record.spec.role == DJANGO_TASK and not record.args_deleted:
                return _read_result(record, tasks.steps(result_id))
        except TaskNotFound as error:
            raise TaskResultDoesNotExist(result_id) from error
        raise TaskResultDoesNotExist(result_id)

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        """Validates the backend's queue names and options."""
        where = f"TASKS[{self.alias!r}]"
        forbidden = _SET_FOR_EACH_TASK.intersection(self.options)
        if forbidden:
            message = f"{where}: the option {min(forbidden)!r} belongs to a single task. Remove it."
            return [checks.Error(message, id="coordq.E002")]
        try:
            for queue in self.queues or {"default"}:
                DEFAULTS.merge(**self.options, queue=queue)
        except CoordqError as error:
            return [checks.Error(f"{where}: {error}", id="coordq.E002")]
        return []


def _task_name(path: str) -> str:
    """Returns the coordq task name for a function's dotted path.

    This is the path itself, or the generic name DJANGO_TASK if the path is not a valid task name.
    """
    return path if names.NAME.match(path) else DJANGO_TASK


def _priority(number: int) -> str:
    """Maps Django's numeric priority to one of coordq's four."""
    if number > 0:
        return "critical" if number >= CRITICAL_FROM else "high"
    return "low" if number < 0 else "normal"


def _time(ms: int) -> datetime:
    moment = datetime.fromtimestamp(ms / 1000, UTC)
    return moment if settings.USE_TZ else timezone.make_naive(moment)


def _new_result(task: Task[Any, Any], task_id: str, call: dict[str, Any]) -> TaskResult[Any, Any]:
    return TaskResult(
        task=task,
        id=task_id,
        status=TaskResultStatus.READY,
        enqueued_at=_time(created_ms(task_id)),
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=call["args"],
        kwargs=call["kwargs"],
        backend=call["backend"],
        errors=[],
        worker_ids=[],
    )


def _read_result(record: model.Task, steps: list[StepRecord]) -> TaskResult[Any, Any]:
    """Builds Django's result from a coordq task and its steps. Raises InvalidTask."""
    call = record.args or {}
    # Check that the function's path matches the task name. Access tokens restrict callers by task
    # name, so a caller could otherwise run any function under an allowed name.
    if _task_name(call["path"]) != record.name:
        raise InvalidTask(f"A task named {record.name!r} may not run {call['path']}.")
    task = import_string(call["path"])
    if not isinstance(task, Task):
        raise InvalidTask(f"{call['path']} is not a function with @task, so it is not run.")
    task = task.using(
        priority=call["priority"],
        queue_name=record.queue,
        run_after=call["run_after"] and datetime.fromisoformat(call["run_after"]),
        backend=call["backend"],
    )
    # `_run` stores one step result when a run starts, and another if the run fails. Sorting them by
    # fencing token puts the runs in order.
    notes = [step.result for step in steps if step.status == "succeeded"]
    notes.sort(key=lambda note: (note["fence"], "error" in note))
    starts = [note for note in notes if "worker" in note]
    errors = [TaskError(**note["error"]) for note in notes if "error" in note]
    status = _STATUSES.get(record.state, TaskResultStatus.READY)
    last_run_has_error = bool(notes) and "error" in notes[-1]
    if status == TaskResultStatus.FAILED and not last_run_has_error:
        kind = "TaskCancelled" if record.state == "cancelled" else "TaskFailed"
        error = record.error or {}
        text = f"{error.get('type')}: {error.get('message')}"
        errors.append(TaskError(exception_class_path=f"coordq.errors.{kind}", traceback=text))
    result = replace(
        _new_result(task, record.id, call),
        status=status,
        started_at=_time(starts[0]["ms"]) if starts else None,
        last_attempted_at=_time(starts[-1]["ms"]) if starts else None,
        finished_at=_time(record.since_ms) if record.state.ended else None,
        errors=errors,
        worker_ids=[note["worker"] for note in starts],
    )
    object.__setattr__(result, "_return_value", record.result)  # Django's backends do this too.
    return result


async def _run(ctx: Context, **_call: Any) -> Any:
    """Runs the tasks of django.tasks, which are listed under the paths of their functions."""
    record = await ctx.client.tasks.get(ctx.task_id)
    await _store_as_step(ctx, "start", worker=record.worker, ms=record.since_ms)
    result = await sync_to_async(_read_result)(record, await ctx.client.tasks.steps(ctx.task_id))
    await _send(signals.task_started, result)
    context: list[Any] = [TaskContext(task_result=result)] if result.task.takes_context else []
    try:
        value = normalize_json(await result.task.acall(*context, *result.args, **result.kwargs))
        await sync_to_async(close_old_connections)()  # This raises if a transaction is still open.
        # Check now that the result is JSON, so that Django's `task_finished` signal does not report
        # a success for a result that cannot be stored.
        check_json(value, exact=False)
    except (Exception, SystemExit) as error:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        text = "".join(format_exception(error))
        is_last_attempt = ctx.attempt >= ctx.max_attempts
        if not is_last_attempt:  # The task will be retried, so store only a shortened traceback.
            last_line = short_message(f"{type(error).__name__}: {message_of(error)}")
            text = f"{short_traceback(text)}{last_line}\n"
        text = text.encode(errors="replace").decode()
        error_fields = {"exception_class_path": path, "traceback": text[-TRACEBACK_MAX:]}
        await _store_as_step(ctx, "error", error=error_fields)
        if is_last_attempt:
            result.errors.append(TaskError(**error_fields))
            await _finish(result, TaskResultStatus.FAILED, None)
        raise
    await _finish(result, TaskResultStatus.SUCCESSFUL, value)
    return value


async def _store_as_step(ctx: Context, kind: str, **facts: Any) -> None:
    await run_control.store_note(ctx, f"{kind}-{ctx.fence}", {"fence": ctx.fence, **facts})


async def _finish(result: TaskResult[Any, Any], status: TaskResultStatus, value: Any) -> None:
    finished = replace(result, status=status, finished_at=timezone.now())
    object.__setattr__(finished, "_return_value", value)
    await _send(signals.task_finished, finished)


async def _send(signal: Any, result: TaskResult[Any, Any]) -> None:
    """Sends a Django signal in the task's thread. Errors in receivers are only logged."""
    await sync_to_async(signal.send_robust)(type(result.task.get_backend()), task_result=result)


def backend_agents() -> list[Agent]:
    """Returns a list with the agent for Django's tasks, or [] if no CoordqBackend is configured."""
    backends = [backend for backend in task_backends.all() if isinstance(backend, CoordqBackend)]
    agent = _agent()
    agent.more_queues = tuple(sorted({queue for backend in backends for queue in backend.queues}))
    return [agent] if backends else []


def _agent() -> Agent:
    return _agent_with(tuple(read_settings()["TASKS_MIDDLEWARE"]))


@cache
def _agent_with(middleware_paths: tuple[str, ...]) -> Agent:
    middleware = [import_string(path)() for path in middleware_paths]
    agent = Agent("django.tasks", role=DJANGO_TASK, middleware=middleware)
    agent.task(name=DJANGO_TASK)(_run)
    return agent
