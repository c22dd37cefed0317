"""The options of a task as keyword arguments, for type checkers and editors.

`TaskOptions` in `option_table.py` explains each option and checks its value at run time.
A method declares `**options: Unpack[...]` with the class that has the options that it accepts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Literal, Protocol, TypedDict

from coordq.base.durations import Duration
from coordq.base.ids import Id

if TYPE_CHECKING:
    from coordq.work.tasks.backoff import Backoff

Priority = Literal["critical", "high", "normal", "low"]
OnDuplicate = Literal["return", "reject", "throttle", "replace", "debounce", "keep-last"]
OnFull = Literal["wait", "reject", "shed", "force"]
Names = tuple[str, ...] | list[str] | set[str] | frozenset[str]
"""Several names. `Collection[str]` would also accept a single string."""


class HasTaskId(Protocol):
    """A task, or the handle of one."""

    @property
    def id(self) -> str: ...


class CommonOptionsDict(TypedDict, total=False):
    """The options that every task takes, also inside a flow."""

    queue: str
    priority: Priority
    delay: Duration
    max_attempts: int | None
    backoff: Backoff | None
    timeout: Duration
    expires: Duration
    total_timeout: Duration
    estimate: Duration
    result_ttl: Duration | None
    role: str
    capabilities: Names
    headers: Mapping[str, str] | None
    limits: Names
    cost: float
    tenant: str | None
    budget: float | None


class DeclaredOptionsDict(CommonOptionsDict, total=False):
    """The options of `@agent.task`, which hold for all tasks of one name."""

    unique: str | None
    unique_for: Duration
    on_duplicate: OnDuplicate
    on_full: OnFull
    on_full_timeout: Duration
    force: bool


class TaskDefaultsDict(DeclaredOptionsDict, total=False):
    """The `task_defaults` of an agent: what its tasks have unless `@agent.task` says otherwise."""

    retry_on: type[Exception] | tuple[type[Exception], ...]
    no_retry_on: type[Exception] | tuple[type[Exception], ...]
    isolation: Literal["none", "process"]
    check_hints: bool


class TaskOptionsDict(DeclaredOptionsDict, total=False):
    """All fields of `TaskOptions`, as the type of a dictionary that is passed with `**`."""

    at: datetime | float | None
    id: Id | None


class EnqueueOptionsDict(TaskOptionsDict, total=False):
    """The options of `client.tasks.enqueue`."""

    depends_on: Id | HasTaskId | Iterable[Id | HasTaskId]
