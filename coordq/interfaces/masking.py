"""Masks secrets in tasks, schedules and plan items before the CLI or dashboard displays them.

The masked copies are only for display. Actions pass IDs to the client, so masked values are never
stored.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from pydantic_core import from_json

from coordq.base.masking import (
    MASK,
    is_secret_name,
    mask_fields,
    mask_keywords,
    mask_texts,
    secret_texts,
)
from coordq.base.names import NAME
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine.codes import END_NOTICE
from coordq.errors import InvalidInput
from coordq.integrations.rq.model import job_id_of
from coordq.work.tasks.options.builtin_names import EXPAND
from coordq.work.tasks.options.spec import read_spec
from coordq.work.values.secret_arguments import names_in_headers

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.fleet.bus.copies.model import MessageCopy
    from coordq.fleet.bus.dead_letters.calls import DeadMessage
    from coordq.fleet.bus.model import Message
    from coordq.work.journal.model import StepRecord
    from coordq.work.schedules.calls import ScheduleView
    from coordq.work.tasks.catalog.model import TaskDefinition
    from coordq.work.tasks.model import Task

_PATCH_KEYS: Final = ("context_changes", "state_changes")
"""The keys under which a step of an agent stores its changes. See `agent_core/tool_state.py`."""
_GRAPH_KEYS: Final = ("graph_values", "graph_effects")
"""The keys of a node's writes. See `integrations/langchain/recording.py`."""


def _declared_secret_names(definition: TaskDefinition | None) -> frozenset[str]:
    """Returns the fields that a task of the catalog declares as secrets."""
    return names_in_headers(definition.options.get("headers") if definition else None)


def _names_in_catalog(client: Client, task_name: Any) -> frozenset[str]:
    try:
        return _declared_secret_names(client.catalog.find(task_name))
    except InvalidInput:  # A corrupt record may have an invalid task name.
        return frozenset()


class TaskMask:
    """Masks a task's secret arguments, including copies in its result, errors and steps."""

    def __init__(self, client: Client, task: Task) -> None:
        self._task = task
        spec = task.spec
        # An internal EXPAND task creates the tasks of a flow's map node. Its arguments contain
        # those tasks' arguments and spec. Use that inner spec to find out which arguments are
        # secret.
        if task.name == EXPAND:
            with suppress(*READ_ERRORS):
                spec = read_spec((task.args or {})["spec"].encode())
        self._names = names_in_headers(spec.headers)
        # Also mask the arguments that the catalog lists as secret. They may have been declared
        # secret only after this task was enqueued.
        if task.args or task.args_deleted:
            self._names |= _names_in_catalog(client, spec.name)
        self._secrets = secret_texts(task.args, self._names)
        # Mask the `outcome` argument of an on_end hook. It describes another task, and may contain
        # that task's secrets.
        if task.name == END_NOTICE.NAME:
            self._names |= {"outcome"}

    def task(self) -> Task:
        """Returns the masked task."""
        task = self._task
        return replace(
            task,
            args=self.args(),
            result=self._result(task.result),
            error=self.value(task.error),
            progress=self.value(task.progress),
        )

    def args(self) -> Any:
        """Returns the task's masked arguments."""
        args = self.value(mask_fields(self._task.args, self._names))
        if job_id_of(self._task) and "description" in args:
            args["description"] = mask_keywords(str(args["description"]))
        return args

    def has_secrets(self) -> bool:
        """Returns whether the task has a secret parameter, or a secret field in its arguments."""
        return bool(self._names) or self.args() != self._task.args

    def steps(self, steps: list[StepRecord]) -> list[StepRecord]:
        """Returns the task's steps, with secrets masked in their results, errors and summaries."""
        return list(map(self._step, steps))

    def _step(self, step: StepRecord) -> StepRecord:
        if summary := step.summary:
            args, text = (one and self._result(one) for one in (summary.args, summary.text))
            summary = replace(summary, args=args, text=text)
        result = self._step_result(step.result)
        return replace(step, result=result, errors=self.value(step.errors), summary=summary)

    def _step_result(self, result: Any) -> Any:
        """Masks a step's result, including secret fields that an agent's tool has changed."""
        for key in _PATCH_KEYS:
            with suppress(*READ_ERRORS):  # Most results have no patches.
                patches = [[patch_id, self._patch(patch)] for patch_id, patch in result[key]]
                result = result | {key: patches}
        for key in _GRAPH_KEYS:
            with suppress(*READ_ERRORS):
                result = result | {key: mask_fields(result[key], self._names)}
        return self._result(result)

    def _patch(self, patch: dict[str, Any]) -> dict[str, Any]:
        return patch | {"changes": [self._change(*change) for change in patch["changes"]]}

    def _change(self, action: str, path: list[Any], value: Any) -> list[Any]:
        for length, name in enumerate(path, start=1):
            if is_secret_name(name, self._names):
                # Mask the rest of the path too, since it holds the items of a set.
                path = path[:length] + [MASK] * (len(path) - length)
                return [action, path, mask_fields({name: value}, self._names)[name]]
        return [action, path, mask_fields(value, self._names)]

    def _result(self, result: Any) -> Any:
        """Masks the values of secret arguments in a result.

        If the task's secret arguments were deleted, their values are unknown, so the whole result
        is masked.
        """
        if self._task.args_deleted and self._names and result is not None:
            return MASK
        return mask_texts(result, self._secrets, user_keys=True)

    def value(self, value: Any) -> Any:
        """Returns a string or JSON value with the task's secrets masked."""
        return mask_texts(value, self._secrets)


def mask_tasks(client: Client, tasks: list[Task]) -> list[Task]:
    """Returns copies of the tasks with their secrets masked."""
    return [TaskMask(client, task).task() for task in tasks]


def mask_schedule(client: Client, view: ScheduleView) -> ScheduleView:
    """Returns a schedule with masked arguments."""
    schedule = view.schedule
    if not schedule.args:
        return view
    names = names_in_headers(schedule.options.get("headers"))
    names |= _names_in_catalog(client, schedule.task)
    return replace(view, schedule=replace(schedule, args=mask_fields(schedule.args, names)))


def mask_message(message: Message) -> Message:
    """Returns a message with the secrets in its body masked."""
    return message._replace(body=mask_fields(message.body))


def mask_copy(copy: MessageCopy) -> MessageCopy:
    """Masks a copy. A truncated body is parsed first, since secrets are found by field names."""
    body = copy.message.body
    try:
        body = from_json(body, allow_partial="trailing-strings") if copy.truncated else body
    except ValueError:
        body = ""
    return replace(copy, message=mask_message(copy.message._replace(body=body)))


def mask_dead_message(letter: DeadMessage) -> dict[str, Any]:
    """Returns a dead message as JSON, masking its body's secrets, also where its error has them."""
    shown = letter.to_json()
    secrets = secret_texts(shown["body"])
    shown["body"] = mask_texts(mask_fields(shown["body"]), secrets, user_keys=True)
    for name in ("reason", "traceback"):
        shown[name] = mask_texts(shown[name], secrets)
    return shown


def item_task_name(item: Mapping[str, Any]) -> str | None:
    """Returns a plan item's task name, or None if it is missing or invalid."""
    name = item.get("task")
    return name if isinstance(name, str) and NAME.match(name) else None


def mask_item_arguments(item: Mapping[str, Any], task: TaskDefinition | None) -> dict[str, Any]:
    """Returns a plan item's fields, masking the arguments that its task declares as secret."""
    shown = dict(item)
    if shown.get("args"):
        shown["args"] = mask_fields(shown["args"], _declared_secret_names(task))
    return shown


def mask_item(client: Client, item: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of a plan's item, with masked arguments."""
    name = item_task_name(item)
    return mask_item_arguments(item, client.catalog.find(name) if name else None)


def mask_edits(edits: list[Any]) -> list[Any]:
    """Returns a plan's changes or conflicts with all task arguments masked.

    Masking only the current task's secret arguments would not be enough. When the edit was made,
    the item may have had a different task, with different secrets.
    """
    masked = []
    for edit in edits:
        sides = ("value", "kept", "lost") if edit.field == "args" else ()
        masked.append(replace(edit, **{side: MASK for side in sides if getattr(edit, side, None)}))
    return masked
