"""Reads and parses JSON, YAML and TOML files, within limits on their size and nesting.

Every file that a user gives to coordq becomes text in `open_text`.

No other module imports a parser of YAML or TOML. YAML is restricted to what JSON can express:
aliases and tags are errors; dates, `on`, `yes` and `no` are strings. Numbers follow YAML 1.2,
except that digits with a leading zero are a string. Keys are always strings.

Every error is a ValueError whose message is meant to be prefixed with the file name.
The module also has the helpers for parsed values: `${NAME}`, unknown keys and durations.
"""

from __future__ import annotations

import io
import json
import math
import re
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import takewhile
from pathlib import Path
from typing import IO, Any, Final, NoReturn

from coordq.base.durations import as_seconds
from coordq.base.number_validation import is_number
from coordq.base.wording import did_you_mean

SIZE_MAX: Final = 16 * 1024 * 1024
"""The maximum number of characters in a file, or in each line if it is read line by line."""
DEPTH_MAX: Final = 100
DIGITS_MAX: Final = 200
"""Longer numbers could overflow a float, or be too long for `repr`."""

_TOO_LARGE: Final = f"more than the {SIZE_MAX:,} characters allowed"
_TOO_DEEP: Final = f"it is nested more than {DEPTH_MAX} levels deep"
_TOO_LONG: Final = f"a number has more than {DIGITS_MAX} digits: put it in quotes"

_STRING_TAG: Final = "tag:yaml.org,2002:str"
_NULLS: Final = frozenset({"", "~", "null", "Null", "NULL"})
_NUMBER: Final = re.compile(
    r"(?![-+]?0[0-9])(?:(?P<whole>[-+]?[0-9]++|0o[0-7]++|0x[0-9a-fA-F]++)"
    r"|[-+]?(?:\.[0-9]++|[0-9]++(?:\.[0-9]*+)?)(?:[eE][-+]?[0-9]++)?)"
)
VARIABLE_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*\Z")
_VARIABLE: Final = re.compile(r"\$(?:\$|\{([^}]*)\}?)")


@contextmanager
def open_text(source: Path | IO[bytes]) -> Iterator[IO[str]]:
    """Opens a file or stream as text, in UTF-8 unless a byte order mark names another encoding.

    Line endings are not changed, and a stream stays open.

    Raises:
        OSError: If it cannot be read.
        ValueError: If it has another encoding.
    """
    with ExitStack() as stack:
        file: Any = stack.enter_context(source.open("rb")) if isinstance(source, Path) else source
        if not isinstance(file, io.BufferedReader):
            file = io.BufferedReader(file)
            stack.callback(file.detach)
        # `json.loads` decodes bytes with the same function, which works for any text.
        text = io.TextIOWrapper(file, json.detect_encoding(file.peek(4)), newline="")
        stack.callback(text.detach)
        try:
            yield text
        except UnicodeDecodeError as error:
            encoding = error.encoding.upper()
            raise ValueError(f"it is not {encoding} text: save the file as UTF-8") from None


def read_text(source: Path | IO[bytes]) -> str:
    """Returns the text of a file or stream.

    Raises:
        ValueError: If it cannot be read. The message says why, and an OSError is its cause.
    """
    try:
        with open_text(source) as file:
            text = file.read(SIZE_MAX + 1)
    except OSError as error:
        raise _unreadable(error) from error
    if len(text) > SIZE_MAX:
        raise ValueError(f"it has {_TOO_LARGE}")
    return text


def read_lines(source: Path | IO[bytes]) -> Iterator[str]:
    """Yields the lines of a file or stream of any size. Raises ValueError like `read_text`."""
    try:
        with open_text(source) as file:
            for number, line in enumerate(iter(lambda: file.readline(SIZE_MAX + 1), ""), 1):
                if len(line) > SIZE_MAX:
                    raise ValueError(f"line {number} has {_TOO_LARGE}")
                yield line
    except OSError as error:
        raise _unreadable(error) from error


def _unreadable(error: OSError) -> ValueError:
    return ValueError(f"it cannot be read: {error.strerror}; give the path of a file")


class UnquotedScalar(str):
    """An unquoted YAML string that can also be read as a number or boolean, such as `1.10`."""

    __slots__ = ("value",)
    value: float


def scalar_value(text: str) -> float | None:
    """Returns the number or boolean that an unquoted YAML scalar represents, or None."""
    number = _NUMBER.fullmatch(text)
    if number is None:
        return _WORDS.get(text)
    value = int(text, 0) if number["whole"] else float(text)
    # Treat the text as a string if its value overflows a float. For example, the commit hash
    # 12e4567 looks like a number with an exponent.
    return None if math.isinf(value) else value


def as_value(data: Any) -> Any:
    """Returns `data` with each `UnquotedScalar` converted to a number or boolean."""
    if isinstance(data, dict):
        return {key: as_value(item) for key, item in data.items()}
    if isinstance(data, list):
        return [as_value(item) for item in data]
    return data.value if isinstance(data, UnquotedScalar) else data


def as_text(data: Any, *, except_keys: Container[str] = ()) -> Any:
    """Returns `data` with each `UnquotedScalar` converted to a string.

    Scalars nested under `except_keys` are converted to numbers or booleans instead.
    """
    if isinstance(data, dict):
        return {
            key: as_value(item) if key in except_keys else as_text(item, except_keys=except_keys)
            for key, item in data.items()
        }
    if isinstance(data, list):
        return [as_text(item, except_keys=except_keys) for item in data]
    return str(data) if isinstance(data, UnquotedScalar) else data


def parse(text: str, suffix: str) -> Any:
    """Parses JSON or TOML according to the suffix, and YAML otherwise. Raises ValueError.

    YAML numbers and booleans are returned as `UnquotedScalar`, because only the caller knows which
    fields should be strings. Convert them with `as_value` or `as_text`.
    """
    parser = {".json": _parse_json, ".toml": _parse_toml}.get(suffix.lower(), _parse_yaml)
    try:
        data = parser(text)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    _check_limits(data)
    return data


def _check_limits(value: Any, depth: int = 0) -> None:
    """Raises ValueError if parsed data is too deeply nested, or has too long a number."""
    if depth > DEPTH_MAX:
        raise ValueError(_TOO_DEEP)
    if isinstance(value, int) and abs(value) >= 10**DIGITS_MAX:
        raise ValueError(_TOO_LONG)
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            _check_limits(item, depth + 1)


# -- Parsing JSON ----------------------------------------------------------------------------------


def _parse_json(text: str) -> Any:
    def refuse_constant(word: str) -> NoReturn:
        raise ValueError(f"{word} is not JSON")

    def unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        mapping = dict(pairs)
        if len(mapping) < len(pairs):
            [(key, _)] = Counter(key for key, _ in pairs).most_common(1)
            raise ValueError(f"{key!r:.100} appears twice in one object")
        return mapping

    try:
        return json.loads(text, parse_constant=refuse_constant, object_pairs_hook=unique_keys)
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno}: this is not JSON: {error.msg}") from error
    except RecursionError:
        raise ValueError(f"this is not JSON that can be read: {_TOO_DEEP}") from None


# -- Parsing TOML ----------------------------------------------------------------------------------


def _parse_toml(text: str) -> Any:
    import tomllib

    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"this is not TOML: {error}") from error


# -- Parsing YAML ----------------------------------------------------------------------------------

_WORDS: Final[dict[str, float]] = {
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
    **dict.fromkeys((".nan", ".NaN", ".NAN"), math.nan),
    **dict.fromkeys((".inf", ".Inf", ".INF", "+.inf", "+.Inf", "+.INF"), math.inf),
    **dict.fromkeys(("-.inf", "-.Inf", "-.INF"), -math.inf),
}


def _parse_yaml(text: str) -> Any:
    import yaml

    # `yaml.load` would read `no` and dates by the rules of YAML 1.1, and libyaml's composer crashes
    # the process on deep nesting. So the values are built from the parser's events.
    events = yaml.parse(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
    data = None
    try:
        starts = (event for event in events if isinstance(event, yaml.DocumentStartEvent))
        for number, start in enumerate(starts):
            if number:
                _refuse(start, "a second document (---) is not supported")
            data = _yaml_value(next(events), events, depth=0)
    except yaml.MarkedYAMLError as error:
        # Clamp the line number, because libyaml may report a line past the end of the file.
        last = text.count("\n")
        line = f"line {min(error.problem_mark.line, last) + 1}: " if error.problem_mark else ""
        raise ValueError(f"{line}this is not YAML: {error.problem or error.context}") from error
    except yaml.YAMLError as error:
        raise ValueError(f"this is not YAML: {' '.join(str(error).split())}") from error
    return data


def _yaml_value(event: Any, events: Iterator[Any], depth: int) -> Any:
    """Returns the value that begins with `event`, and takes the rest of it from `events`."""
    import yaml

    if depth > DEPTH_MAX:
        _refuse(event, _TOO_DEEP)
    if isinstance(event, yaml.AliasEvent):
        _refuse(event, "aliases (*name) are not supported: write the value itself")
    if event.tag not in {None, _STRING_TAG}:
        _refuse(event, f"the tag {event.tag!r:.100} is not supported: write a plain value")
    if isinstance(event, yaml.ScalarEvent):
        return _yaml_scalar(event)
    members = takewhile(lambda member: not isinstance(member, yaml.CollectionEndEvent), events)
    if isinstance(event, yaml.SequenceStartEvent):
        return [_yaml_value(member, events, depth + 1) for member in members]
    mapping: dict[str, Any] = {}
    for key in members:
        parsed_key = _yaml_value(key, events, depth + 1)
        if not isinstance(key, yaml.ScalarEvent):
            _refuse(key, f"the key {parsed_key!r:.100} is not a string: put it in quotes")
        if key.value in mapping:
            _refuse(key, f"{key.value!r:.100} appears twice")
        mapping[key.value] = _yaml_value(next(events), events, depth + 1)
    return mapping


def _yaml_scalar(event: Any) -> Any:
    text = event.value
    if event.style or event.tag:  # Quoted, block and `!!str` scalars are always strings.
        return text
    if len(text) > DIGITS_MAX and _NUMBER.fullmatch(text):
        _refuse(event, _TOO_LONG)
    value = scalar_value(text)
    if value is None:
        return None if text in _NULLS else text
    scalar = UnquotedScalar(text)
    scalar.value = value
    return scalar


def _refuse(event: Any, why: str) -> NoReturn:
    raise ValueError(f"line {event.start_mark.line + 1}: {why}")


def substitute(text: str, variables: Mapping[str, str]) -> str:
    """Returns `text` with the values of variables in place of each `${NAME}`; `$$` is a `$`.

    Raises:
        KeyError: If a variable does not exist.
        ValueError: If a `${` is malformed.
    """

    def value_of(match: re.Match[str]) -> str:
        name = match.group(1)
        if name is None:
            return "$"
        if not match.group(0).endswith("}") or VARIABLE_NAME.match(name) is None:
            raise ValueError(f"{match.group(0)!r} names no variable: write ${{NAME}}, or $$ for $")
        return variables[name]

    return _VARIABLE.sub(value_of, text)


def variables_in(text: str) -> list[str]:
    """Returns the names of the variables that `text` uses, once for each use."""
    return list(filter(None, _VARIABLE.findall(text)))


def unknown_key(key: str, known: Iterable[str]) -> str:
    """Returns the error message for an unknown key, with a similar key or all known keys."""
    names = tuple(known)
    hint = did_you_mean(key, names) or f"; known here: {', '.join(names)}"
    return f"{key} is not known{hint}"


def read_duration(value: Any) -> float | None:
    """Returns seconds from 90, "90s" or "5m", or None when `value` is not a duration."""
    seconds = as_seconds(value)
    return float(seconds) if is_number(seconds) else None
