"""Filters and result pages for task lists, and the grouping of similar errors."""

from __future__ import annotations

import hashlib
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import datetime
from functools import lru_cache
from typing import TYPE_CHECKING, Final, TypedDict, Unpack

from coordq.base.json_fields import JSONFields
from coordq.base.names import check_is_text
from coordq.work.tasks import arguments
from coordq.work.tasks.model import HELD, RETRYING, Task, TaskState
from coordq.work.tasks.options.values import to_unix_ms
from coordq.work.tasks.stored_error import MESSAGE_MAX

if TYPE_CHECKING:
    from coordq.work.tasks.listing.sources import ScanRow

NEVER_MS: Final = 2**53
NAMES_MAX: Final = 10
DIGEST_LENGTH: Final = 12
"""The length of a `short_digest`, in hex digits."""
_ZEROS: Final = "".join("0" if chr(code).isdigit() else chr(code) for code in range(128))
"""A `str.translate` table that replaces each digit with 0.

Error messages that differ only in their digits then share one cache entry.
"""
_VARIABLE: Final = re.compile(r"\b(?:[0-9a-f]{8,}\b|[^\W\d]*\d\w*)(?:[-.:,](?:\d\w*|[0-9a-f]+\b))*")


class Filters(TypedDict, total=False):
    """The keyword arguments that select tasks; see `client.tasks.list`."""

    queue: str
    name: str
    tenant: str
    since: datetime | float | None
    until: datetime | float | None


class DeadLetterFilters(Filters, total=False):
    """The keyword arguments that select dead letters; see `client.dead_letters.list`."""

    error: str
    group: str


@dataclass(frozen=True, slots=True)
class Selection:
    """Validated search filters. The defaults select all tasks."""

    state: TaskState | None = None
    queue: str = ""
    name: str = ""
    tenant: str = ""
    since_ms: int = 0
    until_ms: int = NEVER_MS
    error: str = ""
    group: str = ""
    held: bool = False
    retrying: bool = False
    worker: str = ""
    """Selects the tasks claimed by this worker. Applies only to running tasks."""

    def matches_state(self, task: Task) -> bool:
        """Returns whether a task passes the filter `state`."""
        if self.retrying:
            return _waits_for_retry(task)
        return task.held if self.held else self.state in {None, task.state}

    def matches_error(self, kind: str, message: str) -> bool:
        """Returns whether an error passes the filters `error` and `group`."""
        has_text = self.error in f"{kind}: {message}".casefold()
        return has_text and (not self.group or self.group == group_key(kind, message))


def _waits_for_retry(task: Task) -> bool:
    if task.state is not TaskState.SCHEDULED or not task.error:
        return False
    # Held and rerouted tasks have an error too, but they wait for a worker with other code.
    return not task.held and "rerouted_to" not in task.error


def select(
    state: TaskState | str | None = None,
    *,
    queue: str = "",
    name: str = "",
    tenant: str = "",
    since: datetime | float | None = None,
    until: datetime | float | None = None,
) -> Selection:
    """Validates filters. Raises InvalidOption (or invalid-time) or InvalidInput (invalid-name)."""
    return Selection(
        arguments.state_filter(state),
        arguments.name_filter("queue", queue),
        arguments.name_filter("task", name),
        arguments.name_filter("tenant", tenant),
        0 if since is None else to_unix_ms(since, "since"),
        NEVER_MS if until is None else to_unix_ms(until, "until"),
        held=state == HELD,
        retrying=state == RETRYING,
    )


def select_dead_letters(
    *, error: str = "", group: str = "", **filters: Unpack[Filters]
) -> Selection:
    """Validates dead letter filters. Raises the same errors as `select`."""
    error = check_is_text("error", error).casefold()
    group = check_is_text("group", group)
    return replace(select(TaskState.FAILED, **filters), error=error, group=group)


class TaskPage(list[Task]):
    """A list of tasks that also says where the next page begins."""

    def __init__(
        self, tasks: Iterable[Task] = (), cursor: str | None = None, scanned: int = 0
    ) -> None:
        super().__init__(tasks)
        self.cursor = cursor
        """The cursor to pass, with the same filters, for the next page. None on the last page."""
        self.scanned = scanned
        """The number of index entries scanned for this page."""


@dataclass(frozen=True, slots=True)
class TaskCount(JSONFields):
    """How many tasks match a filter."""

    count: int
    exact: bool
    """False if the search stopped early: then there are at least `count` tasks."""


@dataclass(frozen=True, slots=True)
class ErrorGroup(JSONFields):
    """Dead letters whose errors differ only in numbers and ids."""

    key: str
    """The value to pass as the `group` filter. It is derived from the error alone."""
    type: str
    message: str
    """The message of the newest dead letter."""
    count: int
    names: tuple[str, ...]
    """The names of the tasks, the most frequent first; at most 10."""
    newest_ms: int
    oldest_ms: int
    messages: int
    """The number of distinct error messages in the group."""


def group_key(kind: str, message: str) -> str:
    """Returns a key that groups errors. It ignores words with digits, and long hex words."""
    return _key_of_pattern(kind[:MESSAGE_MAX], message[:MESSAGE_MAX].translate(_ZEROS))


@lru_cache(maxsize=256)
def _key_of_pattern(kind: str, message: str) -> str:
    return short_digest(f"{kind}\n{_VARIABLE.sub('#', message)}")


def group_errors(rows: Iterable[ScanRow]) -> list[ErrorGroup]:
    """Groups scan rows by their errors, largest group first."""
    members: dict[str, list[ScanRow]] = defaultdict(list)
    for row in sorted(rows, key=lambda row: -row.since_ms):
        members[group_key(*row.error)].append(row)
    groups = [_error_group(key, group_rows) for key, group_rows in members.items()]
    return sorted(groups, key=lambda group: -group.count)


def _error_group(key: str, newest_first: list[ScanRow]) -> ErrorGroup:
    error_type, message = newest_first[0].error
    name_counts = Counter(row.name for row in newest_first)
    return ErrorGroup(
        key=key,
        type=error_type,
        message=message,
        count=len(newest_first),
        names=tuple(name for name, _ in name_counts.most_common(NAMES_MAX)),
        newest_ms=newest_first[0].since_ms,
        oldest_ms=newest_first[-1].since_ms,
        messages=len({row.error for row in newest_first}),
    )


def short_digest(text: str) -> str:
    """Returns a hash of `DIGEST_LENGTH` hex digits."""
    data = text.encode(errors="replace")
    return hashlib.blake2b(data, digest_size=DIGEST_LENGTH // 2).hexdigest()
