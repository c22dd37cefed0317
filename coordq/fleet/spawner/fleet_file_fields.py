"""Types of the values in a fleet file, for the fields of pydantic models.

Each validator has its own one-sentence error message, which tells the user what to write.
Pydantic's default messages are too technical for that.
"""

from __future__ import annotations

import re
from typing import Annotated, Any, Final

from pydantic import PlainValidator, ValidationInfo

from coordq.base.file_reader import VARIABLE_NAME, read_duration, substitute
from coordq.base.names import check_name, invalid_name
from coordq.base.number_validation import is_number, is_whole
from coordq.base.wording import did_you_mean
from coordq.errors import InvalidInput
from coordq.work.process.settings import ProcessOption, Seconds
from coordq.work.worker.settings import WeightedQueues

NAME_MAX: Final = 40
"""The maximum length of a fleet, group or zone name.

The limit is low because worker names are built from the fleet and group names.
"""
_NAMED_ELSEWHERE: Final = {
    "COORDQ_URL": "url",
    "COORDQ_NAMESPACE": "namespace",
    "COORDQ_CONSENSUS": "consensus",
}


def check_short_name(kind: str, text: object) -> str:
    """Returns `text` if it is a valid name of a fleet, group or zone.

    Raises InvalidInput (invalid-name).
    """
    name = check_name(kind, text)
    if ":" in name or len(name) > NAME_MAX:
        raise invalid_name(kind, name, f"write at most {NAME_MAX} characters, no ':'")
    return name


def whole(low: float, high: float) -> PlainValidator:
    """Returns a validator for a whole number in a range."""

    def read(value: Any) -> int:
        if not is_whole(value, low, high):
            raise ValueError(f"write a whole number from {low} to {high}")
        return value

    return PlainValidator(read)


def number(low: float, high: float) -> PlainValidator:
    """Returns a validator for a number in a range."""

    def read(value: Any) -> float:
        if not is_number(value, low, high):
            raise ValueError(f"write a number from {low:g} to {high:g}")
        return float(value)

    return PlainValidator(read)


def duration(low_s: float, high_s: float) -> PlainValidator:
    """Returns a validator for a duration in a range, which it converts to seconds."""
    expected = f'write a length of time from {low_s:g}s to {high_s:g}s, such as 90, "90s" or "5m"'

    def read(value: Any) -> float:
        seconds = read_duration(value)
        if seconds is None or not low_s <= seconds <= high_s:
            raise ValueError(expected)
        return seconds

    return PlainValidator(read)


def choice(*words: str) -> PlainValidator:
    """Returns a validator that accepts only the given strings."""

    def read(value: Any) -> str:
        if value not in words:
            raise ValueError(f"write one of {', '.join(words)}{did_you_mean(value, words)}")
        return str(value)

    return PlainValidator(read)


def _flag(value: Any) -> bool:
    if not isinstance(value, bool):
        raise ValueError("write true or false")  # noqa: TRY004 - pydantic collects ValueErrors
    return value


def _text(value: Any) -> str:
    if not isinstance(value, str) or not value.strip():
        raise ValueError("write text in quotes")
    return value


def _agent_names(value: Any) -> tuple[str, ...]:
    if isinstance(value, list):
        return tuple(check_name("agent", name) for name in value)
    raise ValueError('write a list of names, such as ["ann", "bob", "cy", "dee"]')


def _targets(value: Any) -> tuple[str, ...]:
    items = [value] if isinstance(value, str) else value
    wrong = not isinstance(items, list) or not items
    if wrong or not all(isinstance(item, str) and item.strip() for item in items):
        raise ValueError('write a file, a folder or a module, or a list, such as ["./workers"]')
    return tuple(items)


def _queues(value: Any) -> WeightedQueues:
    expected = 'write a list of queues, each perhaps with a weight, such as ["mail:3", "default"]'
    items = value.split(",") if isinstance(value, str) else value
    if not isinstance(items, list) or not all(isinstance(item, str) for item in items):
        raise ValueError(expected)
    return tuple(_queue(item.strip(), expected) for item in items)


def _queue(text: str, expected: str) -> tuple[str, int | None]:
    """Parses `name` or `name:weight`. `expected` is the advice that ends an error message."""
    name, colon, weight = text.rpartition(":")
    if not colon:
        name = text
    elif not re.fullmatch(r"[1-9][0-9]{0,2}|1000", weight, re.ASCII):
        raise ValueError(f"the weight in {text!r} is not from 1 to 1000; {expected}")
    try:
        return check_name("queue", name), int(weight) if colon else None
    except InvalidInput as error:
        raise ValueError(f"{error} Or {expected}") from error


def _pairs(value: Any) -> dict[str, str]:
    if not isinstance(value, dict):
        raise ValueError('write a table, such as { gpu = "yes" }')  # noqa: TRY004 - see _flag
    return {str(name): _plain(name, item) for name, item in value.items()}


def _plain(name: str, value: Any) -> str:
    """Converts a string or number from the fleet file to a string.

    Rejects booleans, because one program expects "true" where another expects "1" or "yes".
    """
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise ValueError(f"{name}: write text in quotes")  # noqa: TRY004 - see _flag
    return str(value)


def _environment(value: Any, info: ValidationInfo) -> dict[str, str]:
    """Checks a table of environment variables, and fills in `${NAME}` in their values."""
    pairs = _pairs(value)
    for name in pairs:
        if VARIABLE_NAME.match(name) is None:
            raise ValueError(f"{name!r} cannot name a variable: use letters, digits and '_'")
        if name in _NAMED_ELSEWHERE:
            key = _NAMED_ELSEWHERE[name]
            raise ValueError(f"{name} cannot be set here: write {key} = ... at the top")
    return {name: _filled(text, info) for name, text in pairs.items()}


def _filled(text: str, info: ValidationInfo) -> str:
    """Returns `text` with `${NAME}` replaced from the environment of this process."""
    known: dict[str, str] = (info.context or {}).get("variables", {})
    try:
        return substitute(text, known)
    except KeyError as error:
        name = error.args[0]
        raise ValueError(f"${{{name}}}: there is no such variable here; set {name}") from error


def validator_of(option: ProcessOption) -> PlainValidator:
    """Returns the validator for an option of a worker or a supervisor."""
    if option.choices:
        return choice(*option.choices)
    if option.range:
        in_range = {Seconds: duration, float: number}.get(option.type, whole)
        return in_range(*option.range)
    readers = {bool: _flag, str: _text, WeightedQueues: _queues, dict[str, str]: _pairs}
    return PlainValidator(readers[option.type])


Flag = Annotated[bool, PlainValidator(_flag)]
FilledText = Annotated[str, PlainValidator(lambda value, info: _filled(_text(value), info))]
FleetName = Annotated[str, PlainValidator(lambda value: check_short_name("fleet", value))]
ZoneName = Annotated[str, PlainValidator(lambda value: check_short_name("zone", value))]
Namespace = Annotated[str, PlainValidator(lambda value: check_name("namespace", value))]
AgentNames = Annotated[tuple[str, ...], PlainValidator(_agent_names)]
Targets = Annotated[tuple[str, ...], PlainValidator(_targets)]
Environment = Annotated[dict[str, str], PlainValidator(_environment)]
