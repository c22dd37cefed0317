"""Reads and checks the setting `COORDQ`."""

from __future__ import annotations

import re
from typing import Any, Final

from django.conf import settings
from django.core import checks

from coordq.base.addresses import configured_consensus_url
from coordq.base.settings import get
from coordq.base.wording import did_you_mean
from coordq.engine.redis_url import parse
from coordq.errors import CoordqError, InvalidOption

_KEYS: Final[dict[str, tuple[Any, Any, str]]] = {
    "URL": (None, str | None, "a URL"),
    "NAMESPACE": (None, str | None, "a name"),
    "CONSENSUS": (None, str | None, "a URL"),
    "REDIS_TIMEOUT": (10.0, int | float | None, "seconds"),
    "AUTODISCOVER": ("tasks", str | None, "the name of a module, or None"),
    "IMPORTS": ((), list | tuple, "a list of modules"),
    "TASKS_MIDDLEWARE": ((), list | tuple, "a list of dotted paths"),
}
"""The default of each key, its type, and the type in words."""
EXPORTED: Final = ("URL", "NAMESPACE", "CONSENSUS")
"""The keys that commands and their child processes get as environment variables."""


def read_settings() -> dict[str, Any]:
    """Returns the setting with its defaults.

    Raises InvalidOption for an unknown key or a wrong type.
    """
    configured = getattr(settings, "COORDQ", {})
    if not isinstance(configured, dict):
        raise InvalidOption('The setting COORDQ must be a dict, such as {"URL": "redis://..."}.')
    for key, value in configured.items():
        if key not in _KEYS:
            hint = did_you_mean(str(key).upper(), _KEYS) or f"; use {', '.join(_KEYS)}."
            raise InvalidOption(f"The setting COORDQ has no key {key!r}{hint}", option=key)
        _, expected_type, expected = _KEYS[key]
        if not isinstance(value, expected_type):
            raise InvalidOption(
                f"COORDQ[{key!r}] must be {expected}, not {type(value).__name__}.", option=key
            )
    url = configured.get("URL") or get("URL") or ""
    if configured.get("NAMESPACE") and re.search("[?&]ns=", url):
        raise InvalidOption("COORDQ['NAMESPACE'] and ns= in the URL are both set: remove one.")
    return {key: configured.get(key, default) for key, (default, _, _) in _KEYS.items()}


def check_settings(**_: Any) -> list[checks.CheckMessage]:
    """Returns the system check. It does not connect to Redis."""
    try:
        values = read_settings()
        parse(values["URL"], namespace=values["NAMESPACE"])
        configured_consensus_url(values["CONSENSUS"])
    except CoordqError as error:
        return [checks.Error(error.message, id="coordq.E001")]
    return []
