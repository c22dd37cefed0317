"""Helpers for values that `file_reader.py` has parsed: `${NAME}`, unknown keys and durations."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

from coordq.base.durations import parse_duration
from coordq.base.number_validation import is_number
from coordq.base.wording import did_you_mean

VARIABLE_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*\Z")
_VARIABLE: Final = re.compile(r"\$(?:\$|\{([^}]*)\}?)")


def substitute(text: str, variables: Mapping[str, str]) -> str:
    """`text` with the values of variables in place of each `${NAME}`; `$$` is a `$`.

    Raises KeyError for a variable that does not exist, and ValueError for a malformed `${`.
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
    """The names of the variables that `text` uses, once for each use."""
    return list(filter(None, _VARIABLE.findall(text)))


def unknown_key(key: str, known: Iterable[str]) -> str:
    """The error message for a key that does not exist, with the nearest one, or with all."""
    names = tuple(known)
    return f"{key} is not known{did_you_mean(key, names) or '; known here: ' + ', '.join(names)}"


def read_duration(value: Any) -> float | None:
    """Seconds from 90, "90s" or "5m"; None when `value` is not a duration."""
    found = parse_duration(value) if isinstance(value, str) else value
    return float(found) if is_number(found) else None
