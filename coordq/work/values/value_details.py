"""Carries what JSON leaves out of values: a datetime's zone, and a model's unset fields.

They travel in a header of the task, message or journal entry, so the JSON stays complete for
readers without the type hints. For each argument and field, the header lists the distinct details.
If there are several, a string says which of them each value has, with one character for each value:

    {"start": [["Europe/Berlin"], ""], "patches": [["email", "email,name"], "001"]}

A task's arguments can be replaced while its headers stay, as when it starts again for unread
signals. So a detail is restored only if it agrees with the value.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from itertools import cycle, filterfalse
from typing import Any, Final

from coordq.base.json_fields import dump_json, read_json
from coordq.base.untrusted_data import READ_ERRORS
from coordq.work.values.headers import DETAILS_HEADER, check_headers
from coordq.work.values.payload import WrittenArguments
from coordq.work.values.round_trip import SCALARS, field_names, parts_of

WHOLE: Final = ""
"""The name for the body of a message. Its fields count as arguments, as they do for a listener."""
RESULT: Final = "result"
"""The name for the result of a step."""
_FIRST_CODE: Final = ord("0")


class DetailedArguments(WrittenArguments):
    """Arguments as JSON values, together with the header for the objects that they stand for."""

    def __init__(self, written: Mapping[str, Any], originals: dict[str, Any]) -> None:
        super().__init__(written)
        self.header = describe(originals)


def with_header(options: Mapping[str, Any], arguments: object) -> Mapping[str, Any]:
    """Returns the options of a task, with the header that its arguments need, if any."""
    headers = options.get("headers") or {}
    # Leave invalid headers for option validation to report.
    if not isinstance(arguments, DetailedArguments) or not isinstance(headers, Mapping):
        return options
    if arguments.header:
        return {**options, "headers": {**headers, DETAILS_HEADER: arguments.header}}
    if DETAILS_HEADER in headers:
        # A handler has passed on `ctx.headers`, which describes its own arguments.
        others = {name: text for name, text in headers.items() if name != DETAILS_HEADER}
        return {**options, "headers": others}
    return options


def changed_headers(headers: Mapping[str, str], arguments: object) -> dict[str, str] | None:
    """Returns the headers of a task that gets new arguments, or None if they stay as they are.

    Raises InvalidOption if they would be too large.
    """
    changed = {name: text for name, text in headers.items() if name != DETAILS_HEADER}
    if isinstance(arguments, DetailedArguments) and arguments.header:
        check_headers("headers", {DETAILS_HEADER: arguments.header})
        changed[DETAILS_HEADER] = arguments.header
    return None if changed == headers else changed


def restore(arguments: dict[str, Any], header: str) -> None:
    """Gives validated arguments their zones and unset fields back. Ignores a damaged header."""
    from zoneinfo import ZoneInfo

    def restored(place: str, value: Any) -> Any:
        if place not in details or not (detail := next(details[place])):
            return value
        if isinstance(value, datetime):
            in_zone = value.astimezone(ZoneInfo(detail))
            return in_zone if in_zone.utcoffset() == value.utcoffset() else value
        value.model_fields_set.difference_update(
            name for name in detail.split(",") if _may_be_default(value, name)
        )
        return value

    with suppress(*READ_ERRORS, OSError):
        details = {
            place: cycle(
                [distinct[ord(code) - _FIRST_CODE] for code in order] or distinct[:1] or [""]
            )
            for place, (distinct, order) in read_json(header).items()
        }
        for name, argument in arguments.items():
            arguments[name] = _replace(argument, name, restored)


def restore_one(name: str, value: Any, header: str) -> Any:
    """Like `restore`, for a single value, which it returns."""
    values = {name: value}
    if header:
        restore(values, header)
    return values[name]


def result_fields(result: Any) -> dict[str, str]:
    """Returns the details of a result as the field "details" of a JSON object, if it has any."""
    header = describe({RESULT: result})
    return {"details": header} if header else {}


def describe(arguments: dict[str, Any]) -> str:
    """Returns the header for these objects, or "" if their JSON says everything."""
    found: dict[str, list[str]] = defaultdict(list)

    def note(place: str, value: Any) -> Any:
        found[place].append(_detail_of(value))
        return value

    for name, argument in arguments.items():
        _replace(argument, name, note)
    header = {}
    for place, details in found.items():
        if any(details):
            codes = {one: chr(_FIRST_CODE + n) for n, one in enumerate(dict.fromkeys(details))}
            order = "".join(map(codes.__getitem__, details)) if len(codes) > 1 else ""
            header[place] = list(codes), order
    return dump_json(header).decode() if header else ""


def _detail_of(value: Any) -> str:
    if isinstance(value, datetime):
        # zoneinfo calls the name of a zone `key`, and pytz calls it `zone`.
        return getattr(value.tzinfo, "key", None) or getattr(value.tzinfo, "zone", None) or ""
    return ",".join(filterfalse(value.model_fields_set.__contains__, value.__pydantic_fields__))


def _may_be_default(model: Any, name: str) -> bool:
    field = model.__pydantic_fields__.get(name)
    if field is None:
        return False
    value = getattr(model, name)
    if field.default_factory in (list, dict, set):
        return not value
    # Another factory may return something else each time, such as a new UUID.
    return field.default_factory is not None or bool(value == field.default)


def _replace(value: Any, place: str, change: Callable[[str, Any], Any]) -> Any:
    """Replaces each datetime and pydantic model within `value` by the result of `change`.

    `place` is the name of the argument, followed by the name of the innermost field, if any.
    """
    if isinstance(value, datetime) or hasattr(type(value), "model_fields_set"):
        value = change(place, value)
    is_object = field_names(value.__class__) is not None
    has_arguments = place == WHOLE and (is_object or isinstance(value, Mapping))
    argument, _, _ = place.partition(".")
    for key, part in (parts_of(value) or {}).items():
        if type(part) in SCALARS:
            continue
        inner = f"{argument}.{key}" if is_object else place
        new = _replace(part, str(key) if has_arguments else inner, change)
        if new is part:
            continue
        if is_object:
            object.__setattr__(value, key, new)  # The class may be frozen.
        elif isinstance(value, tuple):
            value = tuple.__new__(type(value), (*value[:key], new, *value[key + 1 :]))
        elif isinstance(value, dict | list | deque):
            value[key] = new
    return value
