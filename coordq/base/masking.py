"""Finds the secrets among a task's arguments, and masks them in what is shown or logged.

A field is secret if its name says so, or if it is among the `secret_names` of its task, which are
the fields of the type `SecretStr`. Either counts at any depth. Stored arguments are never masked.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from typing import Any, Final
from urllib.parse import quote, quote_plus

MASK: Final = "**********"
ALL_NAMES: Final = "*"
"""Among `secret_names`, it makes every field secret, as `**keys: SecretStr` does."""
SEARCHED_LENGTH_MIN: Final = 4
"""Text is not searched for shorter secrets, which would match parts of ordinary words."""
SEARCHED_MAX: Final = 1000
"""For how many secrets of one task, and how many of their lines, a text is searched."""
_CONTAINERS: Final = (dict, list, tuple)

# The last word of a name says what it holds: `api_token` is a token, and `token_count` is not.
_SECRET_NAME: Final = re.compile(
    r"pass(word|wd|phrase)"
    r"|(token|secrets?|credentials?|authorization|cookies?"
    r"|(api|access|secret|private|signing|encryption)[-_ ]?keys?)[-_]?\d*\Z",
    re.IGNORECASE,
)
_NAME_PARTS: Final = (b"pass", b"token", b"secret", b"credential", b"author", b"cookie", b"key")
"""Every name that `_SECRET_NAME` matches contains one of these."""
_KEYWORD: Final = re.compile(r"""\b(\w+)(=|': )b?('(?:[^'\\]|\\.)*'?|"(?:[^"\\]|\\.)*"?|\d+)""")
"""A keyword argument or an item of a dict, as `repr` writes it. Its end may be cut off."""
_GROUP_MARGIN: Final = re.compile(r"^ +\| ", re.MULTILINE)
"""What a traceback puts before each line of an exception in an ExceptionGroup."""


def is_secret_name(name: object, secret_names: Collection[str] = ()) -> bool:
    """Returns whether the field with this name holds a secret."""
    if not isinstance(name, str):
        return False
    return name in secret_names or ALL_NAMES in secret_names or bool(_SECRET_NAME.search(name))


def may_have_secrets(json_text: bytes, secret_names: Collection[str] = ()) -> bool:
    """Returns False if JSON has no secret field. This is much faster than parsing it."""
    if secret_names:
        return True
    lowered = json_text.lower()
    return any(part in lowered for part in _NAME_PARTS)


def mask_fields(value: Any, secret_names: Collection[str] = ()) -> Any:
    """Returns a copy of a JSON value, with the mask in place of each secret field's value."""
    if isinstance(value, list | tuple):
        return [mask_fields(item, secret_names) for item in value]
    if not isinstance(value, Mapping):
        return value
    masked = {}
    for name, item in value.items():
        is_flag = item is None or isinstance(item, bool)  # such as `reset_password=True`
        is_secret = not is_flag and is_secret_name(name, secret_names)
        masked[name] = MASK if is_secret else mask_fields(item, secret_names)
    return masked


def mask_keywords(call: str) -> str:
    """Masks the secret arguments in the text of a call, such as `login(password='x')`."""

    def masked(match: re.Match[str]) -> str:
        name, separator, _ = match.groups()
        return f"{name}{separator}{MASK}" if is_secret_name(name) else match[0]

    return _KEYWORD.sub(masked, call)


def find_secrets(value: Any, secret_names: Collection[str] = ()) -> Iterator[tuple[str, str]]:
    """Yields the name and the text of each secret in a JSON value."""
    is_secret = cache(lambda name: is_secret_name(name, secret_names))  # rows repeat their names
    stack: list[tuple[str, Any]] = [("", value)]
    seen = set()
    while stack:
        secret_field, item = stack.pop()
        if (secret_field, id(item)) in seen:  # an invalid argument may contain itself
            continue
        seen.add((secret_field, id(item)))
        if isinstance(item, dict):
            for name, inner in item.items():
                field = name if is_secret(name) else secret_field
                if field or isinstance(inner, _CONTAINERS):
                    stack.append((field, inner))
        elif isinstance(item, list | tuple):
            stack += [
                (secret_field, inner)
                for inner in item
                if secret_field or isinstance(inner, _CONTAINERS)
            ]
        elif secret_field and type(item) in {str, int}:
            yield secret_field, str(item)


def secret_texts(value: Any, secret_names: Collection[str] = ()) -> list[str]:
    """Returns the secrets in a JSON value for `mask_texts`, also as reprs and URLs spell them.

    Each line of a secret counts as one too, since output often indents lines or shows them alone.
    """
    found = sorted({text for _, text in find_secrets(value, secret_names)}, key=len, reverse=True)
    secrets = found[:SEARCHED_MAX]
    lines = {line.strip() for text in secrets for line in text.splitlines()}
    longest_lines = sorted(lines, key=len, reverse=True)[:SEARCHED_MAX]
    spellings: set[str] = set()
    for text in {*secrets, *longest_lines}:
        if len(text) >= SEARCHED_LENGTH_MIN:
            encoded = text.encode(errors="replace")
            spellings |= {text, repr(text)[1:-1], json.dumps(text)[1:-1], repr(encoded)[2:-1]}
            spellings |= {quote(encoded), quote(encoded, safe=""), quote_plus(encoded)}
    return sorted(spellings, key=len, reverse=True)  # one secret may contain another


def mask_texts(value: Any, secrets: Collection[str]) -> Any:
    """Returns a text or a JSON value with the mask wherever one of the secrets occurs in it."""
    if not secrets:
        return value
    if isinstance(value, dict):
        return {name: mask_texts(item, secrets) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [mask_texts(item, secrets) for item in value]
    if isinstance(value, str):
        for secret in secrets:
            value = value.replace(secret, MASK)
            if "\n" in secret:
                value = _mask_indented(value, secret)
    return value


def _mask_indented(text: str, secret: str) -> str:
    """Masks a secret that an exception group has indented, with lines too short to search for."""
    lines = secret.splitlines(keepends=True)
    for margin in set(_GROUP_MARGIN.findall(text)):
        text = text.replace(margin.join(lines), MASK)
    return text
