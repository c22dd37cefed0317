"""Values that JSON carries as strings: UUIDs, dates, times, decimals and lazy translations.

The JSON does not record a string's original type, so only a type hint can restore it.
"""

from __future__ import annotations

import sys
import typing
from contextlib import suppress
from typing import Any, Final

from coordq.work.values.type_adapter import make_adapter

_TEXT_TYPES: Final = frozenset(
    {
        *("uuid.UUID", "decimal.Decimal"),
        *("datetime.date", "datetime.datetime", "datetime.time", "datetime.timedelta"),
    }
)
"""The types sent as strings, listed by name so that workers need not import their modules."""


def text_type_name(kind: object) -> str:
    """Returns the name of a class's base in `_TEXT_TYPES`, such as "UUID", or "" if it has none."""
    for base in kind.__mro__ if isinstance(kind, type) else ():
        if f"{base.__module__}.{base.__name__}" in _TEXT_TYPES:
            return base.__name__
    return ""


def has_text_type(hint: Any) -> bool:
    """Returns whether a hint includes a type sent as a string, as `UUID` and `list[date]` do."""
    return bool(text_type_name(hint)) or any(map(has_text_type, typing.get_args(hint)))


class TextConverter:
    """Converts values such as UUIDs and dates to and from strings, guided by a type hint.

    The hint is not enforced, so a value that does not match it passes through unchanged.
    """

    def __init__(self, hint: Any) -> None:
        self._adapter = make_adapter(hint)

    def write(self, value: Any) -> Any:
        """Converts a value to its JSON form.

        Returns the value unchanged if `read` could not restore it from that form.
        """
        with suppress(Exception):  # The type hint may be wrong.
            written = self._adapter.dump_python(value, mode="json", warnings="error")
            if self.read(written) == value:
                return written
        return value

    def read(self, written: Any) -> Any:
        """Converts a JSON value to the hinted type, such as a string to a UUID.

        Returns `written` unchanged if the conversion fails, or if serializing the converted value
        would not give `written` back.
        """
        with suppress(Exception):  # The type hint may be wrong.
            value = self._adapter.validate_python(written)
            if self._adapter.dump_python(value, mode="json") == written:
                return value
        return written


def translate_lazy_texts(arguments: Any) -> Any:
    """Replaces Django's lazy translations in the arguments with strings in the active language.

    Returns the original object if it contains no lazy translations.
    """
    functional = sys.modules.get("django.utils.functional")
    if functional is None:
        return arguments
    # Copy each container only once. Nested references to the same list or dict would otherwise take
    # exponential time.
    copies: dict[int, Any] = {}
    found = False

    def translated(value: Any) -> Any:
        nonlocal found
        if issubclass(type(value), functional.Promise) and value == str(value):
            found = True
            return str(value)
        if id(value) not in copies and type(value) is dict:
            copies[id(value)] = {key: translated(item) for key, item in value.items()}
        elif id(value) not in copies and type(value) in (list, tuple):
            copies[id(value)] = type(value)(map(translated, value))
        return copies.get(id(value), value)

    try:
        plain_arguments = translated(arguments)
    except RecursionError:  # Leave the arguments for validation to reject with a clear message.
        return arguments
    return plain_arguments if found else arguments
