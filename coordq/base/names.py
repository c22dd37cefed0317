"""Checks names that are used in Redis keys and on command lines."""

from __future__ import annotations

import re
from collections.abc import Collection
from functools import lru_cache
from typing import Final

from coordq.base.wording import did_you_mean
from coordq.errors import InvalidInput, InvalidOption

NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,99}\Z")
NAMESPACE: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,31}\Z")
TRACEPARENT: Final = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}\Z")
"""Matches the `traceparent` header of W3C Trace Context."""
KEY_MAX: Final = 200

_RULE: Final = (
    "use 1 to 100 ASCII letters, digits, '_', '.', ':' and '-', not starting with '.', ':' or '-'"
)
_NAMESPACE_RULE: Final = "use 1 to 32 of a-z, 0-9 and '-', not starting with '-'"


def invalid_name(kind: str, name: object, rule: str) -> InvalidInput:
    """Returns the error for a name that breaks a rule."""
    shown = repr(name[:60]) if isinstance(name, str) else f"{name!r:.60}"
    message = f"{kind} name {shown} is not allowed: {rule}."
    return InvalidInput(message, code="invalid-name", kind=kind, name=name)


@lru_cache(maxsize=4096)
def _checked(kind: str, text: str) -> str:
    pattern, rule = (NAMESPACE, _NAMESPACE_RULE) if kind == "namespace" else (NAME, _RULE)
    if pattern.match(text) is None:
        raise invalid_name(kind, text, rule)
    return text


def check_name(kind: str, text: object) -> str:
    """Returns `text` itself if it is a valid name for a `kind` ("task", "queue", "role", ...).

    Raises:
        InvalidInput: If the name is invalid (`invalid-name`).
    """
    if not isinstance(text, str):
        message = f"{kind} name {text!r} is not a string but {type(text).__name__}: {_RULE}."
        raise InvalidInput(message, code="invalid-name", kind=kind, name=text)
    return _checked(kind, text)


def check_key(key: object) -> None:
    """Raises InvalidInput unless the step key is a string of at most KEY_MAX characters."""
    if not isinstance(key, str) or len(key) > KEY_MAX:
        raise InvalidInput(f"key={key!r:.80}: use a string of at most {KEY_MAX} characters.")


def check_choice(option: str, value: object, choices: Collection[str]) -> str:
    """Returns `value` if it is one of the choices, and raises InvalidOption otherwise."""
    if not isinstance(value, str) or value not in choices:
        hint = did_you_mean(value, choices) or "."
        raise InvalidOption(
            f"{option}={value!r:.60}: use one of {', '.join(choices)}{hint}", option=option
        )
    return value


def check_is_text(option: str, value: object) -> str:
    """Returns `value` if it is a string, and raises InvalidOption otherwise."""
    if not isinstance(value, str):
        raise InvalidOption(f"{option}={value!r:.60} is not a string.", option=option)
    return value
