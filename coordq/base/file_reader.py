"""Reads and parses untrusted JSON, YAML and TOML files, in bounded time and memory.

No other module imports a parser of YAML or TOML. YAML is restricted to what JSON can express:
aliases and tags are errors; dates, `on`, `yes` and `no` are strings. Numbers follow YAML 1.2,
except that digits with a leading zero are a string. Keys are always strings.

Every error is a ValueError whose message is meant to be prefixed with the file name.
The module also has the helpers for parsed values: `${NAME}`, unknown keys and durations.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any, Final, NoReturn

from coordq.base.durations import as_seconds
from coordq.base.number_validation import is_number
from coordq.base.wording import did_you_mean

SIZE_MAX: Final = 16 * 1024 * 1024
"""The maximum size in bytes of a file, or of each line if the file is read line by line."""
DEPTH_MAX: Final = 100
VALUES_MAX: Final = 1_000_000
DIGITS_MAX: Final = 200
KEY_MAX: Final = 1024
"""The maximum length of a mapping key, which is the same as YAML's limit.

The limit bounds memory use. Callers build a path such as `a.b.c` for every nested value, and each
path contains a copy of the key.
"""
TOML_SIZE_MAX: Final = 1024 * 1024
"""The maximum length of a TOML file. The TOML parser is far more expensive than the others."""
TOML_DOTS_MAX: Final = 20_000
"""The maximum number of dots in a TOML file, not counting dots in strings.

This bounds the parser's work, because each dot in a key such as `a.b.c` may create a table.
"""

_TOO_DEEP: Final = f"it is nested more than {DEPTH_MAX} levels deep"
_TOO_MANY: Final = f"it has more than {VALUES_MAX:,} values"
_TOO_LONG: Final = f"a number has more than {DIGITS_MAX} digits: put it in quotes"

_TAG: Final = "tag:yaml.org,2002:"
_DIRECTIVES_MAX: Final = 1000
_NULLS: Final = frozenset({"", "~", "null", "Null", "NULL"})
_NUMBER: Final = re.compile(
    r"(?![-+]?0[0-9])(?:(?P<whole>[-+]?[0-9]++|0o[0-7]++|0x[0-9a-fA-F]++)"
    r"|[-+]?(?:\.[0-9]++|[0-9]++(?:\.[0-9]*+)?)(?:[eE][-+]?[0-9]++)?)"
)
VARIABLE_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*\Z")
_VARIABLE: Final = re.compile(r"\$(?:\$|\{([^}]*)\}?)")


def read_bytes(source: Path | IO[bytes]) -> bytes:
    """Returns the content of a file or stream. Raises OSError, and ValueError above SIZE_MAX."""
    if isinstance(source, Path):
        with source.open("rb") as file:
            return read_bytes(file)
    data = source.read(SIZE_MAX + 1)
    if len(data) > SIZE_MAX:
        raise ValueError(f"it has more than the {SIZE_MAX:,} bytes allowed")
    return data


def read_text(source: Path | IO[bytes]) -> str:
    """Returns the text of a UTF-8 file or stream.

    Raises:
        ValueError: If it cannot be read. The message says why.
    """
    try:
        return read_bytes(source).decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise ValueError(f"byte {error.start} is not UTF-8: save the file as UTF-8") from error
    except OSError as error:
        raise ValueError(f"it cannot be read: {error.strerror}; give the path of a file") from error


def read_lines(file: IO[bytes]) -> Iterator[bytes]:
    """Yields the lines of a file of any size. Raises ValueError for a line above SIZE_MAX."""
    lines = iter(lambda: file.readline(SIZE_MAX + 1), b"")
    for number, line in enumerate(lines, 1):
        if len(line) > SIZE_MAX:
            raise ValueError(f"line {number} has more than the {SIZE_MAX:,} bytes allowed")
        yield line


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


def _check_limits(data: Any) -> None:
    """Raises ValueError if parsed data is too deeply nested or too large."""
    level = [data]
    count = 0
    too_large = 10**DIGITS_MAX
    for _ in range(DEPTH_MAX + 1):
        count += len(level)
        if count > VALUES_MAX:
            raise ValueError(_TOO_MANY)
        below: list[Any] = []
        for value in level:
            if isinstance(value, dict):
                below += _values_of(value)
            elif isinstance(value, list):
                below += value
            elif isinstance(value, int) and abs(value) >= too_large:
                raise ValueError(_TOO_LONG)
        if not below:
            return
        level = below
    raise ValueError(_TOO_DEEP)


def _values_of(mapping: dict[str, Any]) -> Iterable[Any]:
    if max(map(len, mapping), default=0) > KEY_MAX:
        raise ValueError(f"a key has more than the {KEY_MAX:,} characters allowed")
    return mapping.values()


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

# Matches a TOML string or comment. Closing quotes are optional, so that an unterminated string also
# matches. Otherwise the search would rescan the same text, which could take quadratic time.
_TOML_STRING_OR_COMMENT: Final = (
    r'(?s)"{3}(?:[^"\\]+|\\.|"(?!""))*"{0,5}'
    r"|'{3}(?:[^']+|'(?!''))*'{0,5}"
    r'|"(?:[^"\\\n]+|\\.)*"?'
    r"|'[^'\n]*'?"
    r"|#[^\n]*"
)


def _parse_toml(text: str) -> Any:
    import tomllib

    if len(text) > TOML_SIZE_MAX:
        raise ValueError(f"it has more than the {TOML_SIZE_MAX:,} characters allowed for TOML")
    # Reject long dotted keys, such as a.a.a..., before parsing. tomllib needs quadratic time and
    # memory for such a key.
    bare = re.sub(_TOML_STRING_OR_COMMENT, "", text)
    if any(part.count(".") > DEPTH_MAX for part in re.split(r"[=,\n]", bare)):
        raise ValueError(_TOO_DEEP)
    if bare.count(".") > TOML_DOTS_MAX:
        raise ValueError(f"its keys and numbers have more than {TOML_DOTS_MAX:,} dots")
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

    # Reject a file with many %TAG directives early, because libyaml parses them in quadratic time.
    if text.count("%TAG") > _DIRECTIVES_MAX:
        raise ValueError("tags (%TAG) are not supported")
    try:
        return _YAMLReader(text).document()
    except yaml.MarkedYAMLError as error:
        # Clamp the line number, because libyaml may report a line past the end of the file.
        last = text.count("\n")
        line = f"line {min(error.problem_mark.line, last) + 1}: " if error.problem_mark else ""
        raise ValueError(f"{line}this is not YAML: {error.problem or error.context}") from error
    except yaml.YAMLError as error:
        raise ValueError(f"this is not YAML: {' '.join(str(error).split())}") from error


class _YAMLReader:
    """Builds values from PyYAML's parser events, so that an oversized file is rejected early."""

    def __init__(self, text: str) -> None:
        import yaml

        self._yaml = yaml
        self._loader: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)(text)
        self._values = 0

    def document(self) -> Any:
        """Returns the value of the file's single YAML document, or None if the file has none."""
        self._loader.get_event()  # Skip the StreamStartEvent.
        data = None
        for number, start in enumerate(self._until(self._yaml.StreamEndEvent)):
            if number:
                _refuse(start, "a second document (---) is not supported")
            [data] = (self._value(event, 0) for event in self._until(self._yaml.DocumentEndEvent))
        return data

    def _until(self, end: type) -> Iterator[Any]:
        while not isinstance(event := self._loader.get_event(), end):
            yield event

    def _value(self, event: Any, depth: int) -> Any:
        self._values += 1
        if depth > DEPTH_MAX:
            _refuse(event, _TOO_DEEP)
        if self._values > VALUES_MAX:
            _refuse(event, _TOO_MANY)
        if isinstance(event, self._yaml.AliasEvent):
            _refuse(event, "aliases (*name) are not supported: write the value itself")
        if event.tag not in {None, _TAG + "str"}:
            _refuse(event, f"the tag {event.tag!r:.100} is not supported: write a plain value")
        if isinstance(event, self._yaml.ScalarEvent):
            return self._scalar(event)
        if isinstance(event, self._yaml.MappingStartEvent):
            return self._mapping(depth + 1)
        return [self._value(item, depth + 1) for item in self._until(self._yaml.SequenceEndEvent)]

    def _mapping(self, depth: int) -> dict[str, Any]:
        mapping: dict[str, Any] = {}
        for event in self._until(self._yaml.MappingEndEvent):
            key = self._value(event, depth)
            self._values -= 1  # Keys do not count towards VALUES_MAX.
            if not isinstance(event, self._yaml.ScalarEvent):
                _refuse(event, f"the key {key!r:.100} is not a string: put it in quotes")
            key = event.value
            if key in mapping:
                _refuse(event, f"{key!r:.100} appears twice")
            mapping[key] = self._value(self._loader.get_event(), depth)
        return mapping

    def _scalar(self, event: Any) -> Any:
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
