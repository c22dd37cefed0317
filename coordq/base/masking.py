"""Finds secrets in a task's arguments, and masks them in output and logs.

A field at any depth is secret if its name suggests a secret (such as `password`), or is in the
task's `secret_names`, which lists the `SecretStr` fields. So is the password of a URL in any
string. Stored arguments are never masked.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final
from urllib.parse import quote, quote_plus, unquote

MASK: Final = "**********"
ALL_NAMES: Final = "*"
"""A wildcard in `secret_names` that makes every field secret.

It is used for a handler with a parameter such as `**keys: SecretStr`, which accepts any name.
"""
SEARCHED_LENGTH_MIN: Final = 4
"""The minimum length of a secret to search for, since shorter strings match ordinary words."""
SEARCHED_MAX: Final = 1000
"""The maximum number of secrets, and of lines of secrets, to search for per task."""
_FIELD_NAME: Final = re.compile(r"[a-z_]{1,20}")
_CONTAINERS: Final = (dict, list, tuple)

# Matches names that suggest a secret. The last word matters: `api_token` is a secret, but
# `token_count` is not.
_PASSWORD_WORD: Final = r"pass(?:word|wd|phrase)"  # noqa: S105 - it is a pattern
_LAST_WORD: Final = (
    r"(?:token|secrets?|credentials?|authorization|cookies?"
    r"|(?:api|access|secret|private|signing|encryption)[-_ ]?keys?)[-_]?\d*"
)
_SECRET_NAME: Final = re.compile(rf"{_PASSWORD_WORD}|{_LAST_WORD}\Z", re.IGNORECASE)
_ASSIGNMENT: Final = re.compile(
    rf"""((?:{_PASSWORD_WORD}|{_LAST_WORD})=)[^\s"'&;]+""", re.IGNORECASE
)
"""Matches a secret in a query or a connection string, such as `host=db password=abcd`."""
_URL_PASSWORD: Final = re.compile(r"""(://([^\s:/@]*):)(?!\d+[?#,"'])([^\s/"]+)@""")
"""Matches `://user:password@`, but not a port that is followed by something like `?to=a@b`."""
_NAME_PARTS: Final = (b"pass", b"token", b"secret", b"credential", b"author", b"cookie", b"key")
"""Substrings for a quick check: every name that `_SECRET_NAME` matches contains at least one."""
_KEYWORD: Final = re.compile(r"""\b(\w+)(=|': )b?('(?:[^'\\]|\\.)*'?|"(?:[^"\\]|\\.)*"?|\d+)""")
"""Matches a name and its value in `repr` output, such as `token='abc'` or `'pin': 1234`.

The closing quote is optional, so that a truncated value matches too.
"""
_GROUP_MARGIN: Final = re.compile(r"^ +\| ", re.MULTILINE)
"""Matches the prefix `  | ` that a traceback adds to the lines of an ExceptionGroup."""


def is_secret_name(name: object, secret_names: Collection[str] = ()) -> bool:
    """Returns whether the field with this name holds a secret."""
    if not isinstance(name, str):
        return False
    return name in secret_names or ALL_NAMES in secret_names or bool(_SECRET_NAME.search(name))


def may_have_secrets(json_text: bytes, secret_names: Collection[str] = ()) -> bool:
    """Checks whether JSON text may contain a secret field, without the cost of parsing it.

    False positives are possible.
    """
    if secret_names:
        return True
    lowered = json_text.lower()
    may_have_login = b"@" in lowered and b"://" in lowered
    return may_have_login or any(part in lowered for part in _NAME_PARTS)


def mask_fields(value: Any, secret_names: Collection[str] = ()) -> Any:
    """Returns a copy of a JSON value, with the mask in place of each secret."""
    if isinstance(value, str):
        return _ASSIGNMENT.sub(rf"\1{MASK}", mask_urls(value)) if "=" in value else mask_urls(value)
    if isinstance(value, list | tuple):
        return [mask_fields(item, secret_names) for item in value]
    if not isinstance(value, Mapping):
        return value
    masked = {}
    for name, item in value.items():
        # Flags such as `reset_password=True` are not secret.
        is_flag = item is None or isinstance(item, bool)
        is_secret = not is_flag and is_secret_name(name, secret_names)
        masked[name] = MASK if is_secret else mask_fields(item, secret_names)
    return masked


def mask_urls(text: str) -> str:
    """Masks the passwords of the URLs in a text."""
    return _URL_PASSWORD.sub(rf"\1{MASK}@", text) if "@" in text else text


def mask_keywords(call: str) -> str:
    """Masks the secret arguments in the text of a call, such as `login(password='x')`."""

    def masked(match: re.Match[str]) -> str:
        name, separator, _ = match.groups()
        return f"{name}{separator}{MASK}" if is_secret_name(name) else match[0]

    return _KEYWORD.sub(masked, mask_urls(call))


def find_secrets(value: Any, secret_names: Collection[str] = ()) -> Iterator[tuple[str, str]]:
    """Yields the field name and the string value of each secret in a JSON value."""
    # The rows of a list usually have the same field names. `functools.cache` takes longer to set up
    # than small arguments take to search.
    known: dict[object, bool] = {}

    def is_secret(name: object) -> bool:
        if name not in known:
            known[name] = is_secret_name(name, secret_names)
        return known[name]

    stack: list[tuple[str, Any]] = [("", value)]
    seen = set()
    while stack:
        secret_field, item = stack.pop()
        # Skip visited items, so that a circular reference cannot cause an endless loop.
        if (secret_field, id(item)) in seen:
            continue
        seen.add((secret_field, id(item)))
        if isinstance(item, dict):
            fields = ((name if is_secret(name) else secret_field, item[name]) for name in item)
            stack += [(field, one) for field, one in fields if field or _may_hold_secrets(one)]
        elif isinstance(item, list | tuple):
            stack += [(secret_field, one) for one in item if secret_field or _may_hold_secrets(one)]
        elif secret_field and type(item) in {str, int}:
            yield secret_field, str(item)
        elif isinstance(item, str):
            yield from _url_passwords(item)


def _url_passwords(text: str) -> Iterator[tuple[str, str]]:
    for _, user, password in _URL_PASSWORD.findall(text):
        # A login such as postgres:postgres hides nothing, and the word occurs everywhere.
        if password != user:
            yield from (("password", spelling) for spelling in {password, unquote(password)})


def _may_hold_secrets(value: object) -> bool:
    return isinstance(value, _CONTAINERS) or (isinstance(value, str) and "://" in value)


def secret_texts(value: Any, secret_names: Collection[str] = ()) -> list[str]:
    """Returns the secrets in a JSON value, including their repr, JSON and URL-encoded forms.

    Pass the result to `mask_texts`. Each line of a multi-line secret is also included, since output
    often indents lines or shows them separately.
    """
    found = sorted({text for _, text in find_secrets(value, secret_names)}, key=len, reverse=True)
    if not found:
        return []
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


def mask_texts(value: Any, secrets: Collection[str], *, user_keys: bool = False) -> Any:
    """Masks every occurrence of the secrets in a string or a JSON value.

    Args:
        user_keys: Whether the user chose all dict keys. Otherwise, keys that look like coordq's own
            field names are preserved, so that a password such as "state" cannot break a record.
    """
    if not secrets:
        return value
    if isinstance(value, dict):
        masked = {}
        for key, item in value.items():
            is_field_name = not user_keys and _FIELD_NAME.fullmatch(str(key))
            masked_key = key if is_field_name else _mask_string(str(key), secrets)
            masked[masked_key] = mask_texts(item, secrets, user_keys=user_keys)
        return masked
    if isinstance(value, list | tuple):
        return [mask_texts(item, secrets, user_keys=user_keys) for item in value]
    return _mask_string(value, secrets) if isinstance(value, str) else value


def _mask_string(text: str, secrets: Collection[str]) -> str:
    for secret in secrets:
        text = text.replace(secret, MASK)
        if "\n" in secret:
            text = _mask_indented(text, secret)
    return text


def _mask_indented(text: str, secret: str) -> str:
    """Masks a multi-line secret that an ExceptionGroup traceback has indented.

    The indented text no longer equals the secret. Masking the secret line by line is not enough
    either, because that skips very short lines.
    """
    lines = secret.splitlines(keepends=True)
    for margin in set(_GROUP_MARGIN.findall(text)):
        text = text.replace(margin.join(lines), MASK)
    return text
