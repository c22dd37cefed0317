"""Validates API method arguments other than task options, before anything is sent to Redis.

It also rejects the names that users of Celery expect on a handle.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from coordq.base.names import check_choice, check_name, invalid_name
from coordq.errors import InvalidOption
from coordq.work.tasks.model import HELD, RETRYING, TaskState
from coordq.work.tasks.options.values import to_seconds

_POSITION: Final = re.compile(r"\$\Z|[0-9]{1,19}(-[0-9]{1,19})?\Z")
_CLAIMANT: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:/-]{0,199}\Z")
_INSTEAD_OF_CELERY: Final = {
    "get": "handle.result(timeout=...) waits for the result, and handle.describe() does not wait",
    "wait": "use handle.result(timeout=...)",
    "join": "use handle.result(timeout=...)",
    "ready": "use handle.describe().state.ended",
    "successful": 'use handle.describe().state == "succeeded"',
    "failed": 'use handle.describe().state == "failed"',
    "state": "use handle.describe().state",
    "status": "use handle.describe().state",
    "info": "use handle.describe().progress, .result or .error",
    "traceback": "use handle.describe().error",
    "revoke": "use handle.cancel()",
    "forget": "results expire by themselves, after the task's result_ttl",
    "task_id": "use handle.id",
}


class BaseHandle:
    """The base class of handles, which says what to write for the attributes of an AsyncResult."""

    __slots__ = ()

    # Hide `__getattr__` from type checkers, which would otherwise accept every attribute.
    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> object:
            if name not in _INSTEAD_OF_CELERY:
                return object.__getattribute__(self, name)  # This raises the usual AttributeError.
            raise AttributeError(f"A coordq handle has no {name!r}: {_INSTEAD_OF_CELERY[name]}.")


def timeout(option: str, value: object) -> float | None:
    """Returns a timeout in seconds, or None for no limit.

    Raises InvalidOption (invalid-time).
    """
    return None if value is None else to_seconds(option, value)


def state_filter(value: object) -> TaskState | None:
    """Parses a state filter. Raises InvalidOption.

    Returns None, meaning any state, if the value is None. It does so for "held" too, which is a
    flag rather than a TaskState. Tasks that are "retrying" are in the state SCHEDULED.
    """
    if value is None or check_choice("state", value, [*TaskState, HELD, RETRYING]) == HELD:
        return None
    return TaskState.SCHEDULED if value == RETRYING else TaskState(str(value))


def name_filter(kind: str, name: object) -> str:
    """Validates a name filter, where "" matches all names. Raises InvalidInput (invalid-name)."""
    return "" if name == "" else check_name(kind, name)


def position(after: object) -> str:
    """Validates and returns a position in the event stream. Raises InvalidOption."""
    text = str(after)
    if _POSITION.match(text) is None:
        raise InvalidOption(
            f'after={after!r} is not a position in the event stream: use the `at` of an event, "0" '
            'for all that is kept, or "$" for events from now on.',
            option="after",
        )
    return text


def claimant(name: object) -> str:
    """Validates and returns the name of a claiming agent or a consumer.

    Raises InvalidInput (invalid-name).
    """
    if not isinstance(name, str) or _CLAIMANT.match(name) is None:
        rule = "use 1 to 200 ASCII letters, digits, '_', '.', ':', '/' and '-'"
        raise invalid_name("claimant", name, f"{rule}, starting with a letter, digit or '_'")
    return name


def check_selection(ids: tuple[object, ...], *, any_filter: bool, everything: bool) -> None:
    """Raises InvalidOption if no dead letters are selected, or IDs and filters are mixed.

    Selecting all dead letters requires `everything`, so that an empty list of IDs cannot select
    them by accident.
    """
    if not (ids or any_filter or everything):
        raise InvalidOption(
            "Which dead letters? Give ids, a filter, or everything=True.", option="ids"
        )
    if ids and any_filter:
        raise InvalidOption("Select dead letters by ids or by filters, not by both.", option="ids")
