"""Builds schedules from task functions, and from `@agent.task(schedule=...)` declarations."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from coordq.base.durations import Duration, parse_duration
from coordq.errors import InvalidInput, invalid_agent
from coordq.work.schedules.model import Schedule, inherited_options, make_schedule
from coordq.work.tasks.options.builtin_names import check_may_enqueue
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.options.model import merge_options
from coordq.work.tasks.origin import with_tenant

if TYPE_CHECKING:
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.task_function import TaskFunction

ScheduleDeclaration = Duration | Mapping[str, Any] | Sequence[Mapping[str, Any]]
_OWN_OPTIONS: Final = ("every", "cron", "tz", "overlap", "missed", "start", "end", "jitter")


def build_schedule(
    name: str,
    task: str | TaskFunction[..., Any],
    args: Mapping[str, Any] | None,
    all_options: Mapping[str, Any],
    *,
    inherited_tenant: str = "",
) -> Schedule:
    """Builds a schedule from a mix of schedule options and task options.

    If `task` is a task function, the arguments are validated and its options are the defaults.

    Raises:
        InvalidInput: If the schedule, a name, an option or an argument is not valid.
        PayloadTooLarge: If the arguments are too large.
    """
    options = dict(all_options)
    timing = {key: options.pop(key) for key in _OWN_OPTIONS if key in options}
    task_name: Any = task
    if hasattr(task, "schedule_item"):
        task_name, args, defaults = task.schedule_item({} if args is None else args)
        options = merge_options(inherited_options(defaults), options)
        options = dict(with_tenant(options, inherited_tenant))
        # Fill in the placeholders in the limit keys again. They may use the tenant, which the
        # schedule may have just set.
        options = dict(fill_keys(task_name, args, options))
    else:
        check_may_enqueue(task)
        options = dict(with_tenant(options, inherited_tenant))
    return make_schedule(name, task_name, args, options=options, **timing)


def refuse_unique_key(task_name: str, declared: Mapping[str, Any], advice: str) -> None:
    """Raises InvalidInput if a task that is being scheduled declares a unique key.

    A schedule cannot enforce the key. Its runs are enqueued on the schedule's shard, but the key
    may be stored on another shard.
    """
    if declared.get("unique") is not None:
        raise InvalidInput(
            f"Task {task_name!r} declares unique=, but the runs of a schedule hold no unique key. "
            f"To keep them from overlapping instead, {advice}.",
            code="invalid-schedule",
            field="unique",
        )


class DeclaredSchedule:
    """A schedule declared in a task's decorator.

    The constructor raises InvalidInput for invalid options. `build` validates the arguments later.
    """

    def __init__(self, task: TaskFunction[..., Any], declaration: object) -> None:
        if isinstance(declaration, Mapping):
            self._options = dict(declaration)
        elif isinstance(declaration, str) and parse_duration(declaration) is None:
            self._options = {"cron": declaration}
        else:
            self._options = {"every": declaration}
        self.task = task
        self.name: str = self._options.pop("name", task.name)
        self._args = self._options.pop("args", None)
        # Report invalid options early, by building a throwaway schedule. The task's arguments are
        # validated later, in `self.build`.
        build_schedule(self.name, task.name, None, self._options)
        if "overlap" not in self._options:
            advice = 'write schedule={"overlap": "skip", ...}'
            refuse_unique_key(task.name, task.handler.declared_options, advice)

    def build(self) -> Schedule:
        """Builds the schedule. This needs the task's type hints.

        Raises:
            InvalidInput: If the arguments do not match the task (`invalid-agent`).
        """
        try:
            schedule = build_schedule(self.name, self.task, self._args, self._options)
        except InvalidInput as error:
            raise invalid_agent(
                f'schedule {self.name!r}: {error} Give arguments as schedule={{"args": ...}}.',
                task=self.task.name,
            ) from error
        return replace(schedule, declared_by=self.task.handler.agent.name)


def declare(task: TaskFunction[..., Any], declaration: object) -> dict[str, DeclaredSchedule]:
    """Parses a task's `schedule=` option, and returns the schedules by name.

    Raises InvalidInput if a schedule is invalid or its name is already in use.
    """
    schedules: dict[str, DeclaredSchedule] = {}
    declarations = declaration if isinstance(declaration, list | tuple) else [declaration]
    for entry in declarations:
        new = DeclaredSchedule(task, entry)
        if new.name in schedules or new.name in task.handler.agent.schedules:
            raise InvalidInput(_declared_twice(new.name), code="invalid-schedule", field="name")
        schedules[new.name] = new
    return schedules


def declared_schedules(agents: Iterable[Agent]) -> dict[str, str]:
    """Returns the agents' schedules as JSON, by name. Raises InvalidInput (invalid-agent)."""
    texts: dict[str, str] = {}
    for agent in agents:
        for name, declared in agent.schedules.items():
            if name in texts:
                raise invalid_agent(f"agent {agent.name!r}: {_declared_twice(name)}")
            texts[name] = declared.build().to_text()
    return texts


def _declared_twice(name: str) -> str:
    return f'Two schedules are named {name!r}: give each its own, as schedule={{"name": ...}}.'
