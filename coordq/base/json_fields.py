"""Converts dataclasses to JSON, and safely parses JSON that other programs may have written."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import fields
from enum import Enum
from functools import cache
from typing import Any, ClassVar, Final

READ_DEPTH_MAX: Final = 300
"""The maximum nesting depth of parsed JSON: more than coordq writes, but safe for recursion."""
# A cheap check that lets most objects skip `_sanitize`. First, every digit in the JSON is replaced
# by 0. The pattern then looks for anything that may be unsafe: numbers of 20 or more digits,
# exponents (`1e999`), NaN, Infinity, surrogates (`\ud800`), and the zero bytes of UTF-16.
_DIGITS_AS_0: Final = bytes.maketrans(b"123456789", b"000000000")
_MAY_NEED_SANITIZING: Final = re.compile(rb"00{19}|0[eE]|NaN|Infinity|\\u[dD]|\xed|\x00")


class JSONFields:
    """A dataclass mixin whose `to_json` returns all fields by name, in declaration order."""

    __slots__ = ()

    JSON_HIDDEN: ClassVar[tuple[str, ...]] = ()
    """The fields that `to_json` omits."""
    JSON_PROPERTIES: ClassVar[tuple[str, ...]] = ()
    """The properties that `to_json` adds after the fields."""

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON: enums by value, sets sorted, dataclasses as objects."""
        kind: Any = type(self)  # mypy does not consider this class hashable.
        return {name: plain(getattr(self, name)) for name in _names(kind)}


@cache
def _names(kind: Any) -> tuple[str, ...]:
    shown = (field.name for field in fields(kind) if field.name not in kind.JSON_HIDDEN)
    return (*shown, *kind.JSON_PROPERTIES)


def plain(value: Any) -> Any:
    """Converts `value` to JSON-compatible types. Unsupported types are returned unchanged."""
    if isinstance(value, str | int | float | None) and not isinstance(value, Enum):
        return value
    if hasattr(value, "to_json"):
        return value.to_json()
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, Mapping):
        return {str(plain(key)): plain(item) for key, item in value.items()}
    if isinstance(value, tuple | list | set | frozenset):
        listed = [plain(item) for item in value]
        return sorted(listed) if isinstance(value, set | frozenset) else listed
    return value


def dump_json(value: Any) -> bytes:
    """Returns JSON without spaces, in UTF-8."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def read_json(text: bytes | str) -> Any:
    """Parses untrusted JSON. Every failure is raised as a ValueError."""
    try:
        value = json.loads(text)
    except (RecursionError, TypeError) as error:
        raise ValueError(f"it cannot be read as JSON: {error}") from None
    # Each nesting level takes two brackets, so short input cannot be too deep and needs no check.
    if len(text) > 2 * READ_DEPTH_MAX and _is_too_deep(text, value):
        raise ValueError(f"it is nested more than {READ_DEPTH_MAX} levels deep")
    return value


def _is_too_deep(text: Any, value: Any) -> bool:
    """Returns whether `value`, which was parsed from `text`, has over READ_DEPTH_MAX levels."""
    opening_brackets = "[{" if isinstance(text, str) else b"[{"
    if sum(map(text.count, opening_brackets)) <= READ_DEPTH_MAX:
        return False
    level = [value] if type(value) in {list, dict} else []
    for _ in range(READ_DEPTH_MAX):
        level = [
            inner
            for outer in level
            for inner in (outer.values() if type(outer) is dict else outer)
            if type(inner) is list or type(inner) is dict
        ]
        if not level:
            return False
    return True


def parse_object(text: bytes | str) -> dict[str, Any]:
    """Parses a JSON object, and returns {} for any other input.

    The result is safe for arithmetic and display: NaN and numbers beyond 64 bits become 0, and lone
    surrogates become "?".
    """
    try:
        parsed = read_json(text)
    except ValueError:
        return {}
    if not isinstance(parsed, dict):
        return {}
    raw = text.encode(errors="surrogatepass") if isinstance(text, str) else text
    if _MAY_NEED_SANITIZING.search(raw.translate(_DIGITS_AS_0)):
        return dict(_sanitize(parsed))
    return parsed


def _sanitize(value: Any) -> Any:
    if isinstance(value, dict):
        return dict(zip(map(_sanitize, value), map(_sanitize, value.values()), strict=True))
    if isinstance(value, list):
        return list(map(_sanitize, value))
    if isinstance(value, str):
        return value.encode(errors="replace").decode()
    return value if value is None or abs(value) < 2**64 else 0  # NaN fails the comparison too
