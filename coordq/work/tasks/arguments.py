"""Checks arguments that are no options of a task, before anything is sent."""

from __future__ import annotations

import re
from typing import Final

from coordq.base.names import check_name
from coordq.errors import InvalidInput, InvalidOption
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.options import to_seconds

_POSITION: Final = re.compile(r"\$\Z|[0-9]{1,19}(-[0-9]{1,19})?\Z")
_CLAIMANT: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:/-]{0,199}\Z")


def timeout(option: str, value: object) -> float | None:
    """Returns how long to wait, in seconds; None: without limit.

    Raises InvalidOption (invalid-time).
    """
    if value is None:
        return None
    try:
        return to_seconds(option, value)
    except OverflowError as error:
        raise InvalidOption(
            f"{option} is more than ten years.", code="invalid-time", option=option
        ) from error


def state(value: object) -> TaskState | None:
    """Returns the state called `value`; None: any. Raises InvalidOption."""
    if value is None:
        return None
    try:
        return TaskState(value)  # type: ignore[arg-type]  # it says so itself
    except ValueError as error:
        names = ", ".join(TaskState)
        raise InvalidOption(
            f"state={value!r} does not exist: use one of {names}.", option="state"
        ) from error


def wanted(kind: str, name: object) -> str:
    """Returns a name to filter by; "": all. Raises InvalidInput (invalid-name)."""
    return "" if name == "" else check_name(kind, name)


def position(after: object) -> str:
    """Returns a position in the event stream. Raises InvalidOption."""
    text = str(after)
    if _POSITION.match(text) is None:
        raise InvalidOption(
            f'after={after!r} is not a position in the event stream: use the `at` of an event, "0" '
            'for all that is kept, or "$" for events from now on.',
            option="after",
        )
    return text


def reason(text: object) -> str:
    """Returns the reason for a cancellation. Raises InvalidOption."""
    if not isinstance(text, str):
        raise InvalidOption(f"reason={text!r} is not text.", option="reason")
    return text


def claimant(name: object) -> str:
    """Returns the name of who claims a task, or of a consumer.

    Raises InvalidInput (invalid-name).
    """
    if not isinstance(name, str) or _CLAIMANT.match(name) is None:
        raise InvalidInput(
            f"claimant name {name!r:.60} is not allowed: use 1 to 200 of letters, digits, '_', "
            "'.', ':', '/' and '-', starting with a letter, digit or '_'.",
            code="invalid-name",
            kind="claimant",
            name=name,
        )
    return name


def chosen(ids: tuple[str, ...], *, any_filter: bool, everything: bool) -> None:
    """Raises InvalidOption without a selection.

    An empty list of ids must not mean all dead letters.
    """
    if not (ids or any_filter or everything):
        raise InvalidOption(
            "Which dead letters? Give ids, a filter, or everything=True.", option="ids"
        )
