"""Reads the arguments of a task from the command line.

A pair such as `zip=12345` may mean a number or a string. Such a value becomes an `AmbiguousValue`:
it is stored as the more likely type, but is converted if the handler's type hint asks for the other
type.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Any, NoReturn

from coordq.base.file_reader import read_text
from coordq.errors import InvalidArguments
from coordq.interfaces.cli.shared_options import input_source
from coordq.work.values.ambiguous_values import AmbiguousValue, split_readings

_JSON_STARTS = '{["-0123456789tfn'


def read_arguments(
    pairs: Iterable[str],
    args_json: str | None,
    options: Mapping[str, Any],
    *,
    option: str = "--args",
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Parses a task's arguments, and returns (arguments, options).

    A value such as `12345` may be a number or a string. The arguments contain it as the more likely
    type. The other type is sent in a task header, which is added to the returned options.

    Args:
        pairs: Command-line arguments such as `key=value`, which override `args_json`.
        args_json: A JSON object, or @FILE.
        options: The options of the task so far.
        option: The name of the option that takes JSON, for error messages.

    Raises:
        InvalidArguments: An argument cannot be read, or is given twice.
    """
    args = _parse_args(args_json) if args_json is not None else {}
    seen: set[str] = set()
    for pair in pairs:
        key, value = _parse_pair(pair, option)
        if key in seen:
            raise InvalidArguments(f"The argument {key!r} is given twice.", argument=key)
        seen.add(key)
        args[key] = value
    return split_readings(args, options)


def _parse_args(text: str) -> dict[str, Any]:
    source = "--args"
    if text.startswith("@"):
        source = text[1:]
        text = _read_file(text[1:], "--args")
    value = _parse_json(text, source)
    if not isinstance(value, dict):
        names = {list: "an array", str: "text", type(None): "null", bool: "true or false"}
        found = names.get(type(value), "a number")
        raise InvalidArguments(f"{source} must hold a JSON object, not {found}.")
    return value


def _parse_pair(pair: str, option: str) -> tuple[str, Any]:
    key, equals, text = pair.partition("=")
    if not equals:
        forms = f"key=value, key:=json or key=@file, or all arguments as JSON with {option}"
        if option == "--body":
            forms += ". For plain text use --text"
        raise InvalidArguments(f"{pair!r} is not an argument: write {forms}.", argument=pair)
    is_json = key.endswith(":")
    key = key.removesuffix(":")
    if not key:
        raise InvalidArguments(
            f"{pair!r} has no name before the equals sign: write key=value.", argument=pair
        )
    from_file = text.startswith("@")
    if from_file:
        text = _read_file(text[1:], key)
    if is_json:
        return key, _parse_json(text, key)
    return key, text if from_file else _read_value(text)


def parse_value(text: str) -> Any:
    """Parses a command-line value as JSON if possible, and otherwise returns the string.

    A number that does not round-trip, such as 1.10, stays a string. A value that starts with `:=`
    must be valid JSON, or InvalidArguments is raised.
    """
    if text.startswith(":="):
        return _parse_json(text[2:], "The value after :=")
    parsed = _read_value(text)
    return parsed.value if isinstance(parsed, AmbiguousValue) else parsed


def _read_value(text: str) -> str | AmbiguousValue:
    if not text or text[0] not in _JSON_STARTS:
        return text
    try:
        value = json.loads(text, parse_constant=_reject_constant)
    except ValueError, RecursionError:
        return text
    if isinstance(value, int | float):
        return _read_number(text, value)
    return value if isinstance(value, str) else AmbiguousValue(value, {"": text})


def _read_number(text: str, number: float) -> str | AmbiguousValue:
    """Decides whether a numeric-looking argument defaults to a number or to a string.

    "1.5" defaults to a number. "1.10" defaults to a string, because converting it would drop the
    last zero.
    """
    if text == json.dumps(number):
        return AmbiguousValue(number, {})
    # Treat "0.00001" as a number too. It fails the test above only because JSON writes 1e-05.
    if isinstance(number, float) and text == f"{Decimal(str(number)):f}":
        return AmbiguousValue(number, {"": text})
    return text if abs(number) == math.inf else AmbiguousValue(text, {"": number})


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


def _parse_json(text: str, source: str) -> Any:
    try:
        return json.loads(text, parse_constant=_reject_constant)
    except (ValueError, RecursionError) as error:
        reason = "it is nested too deep" if isinstance(error, RecursionError) else str(error)
        raise InvalidArguments(f"{source} is not valid JSON: {reason}.", argument=source) from error


def _read_file(path: str, key: str) -> str:
    try:
        return read_text(input_source(path))
    except ValueError as error:
        message = f"{key}: {path!r}: {error}."
        if isinstance(error.__cause__, OSError) and key != "--args":
            message += f" For text that begins with @ write {key}:='\"@{path}\"'."
        raise InvalidArguments(message, argument=key) from error
