"""Reads and checks the setting `COORDQ`."""

from __future__ import annotations

import re
from contextlib import ExitStack
from typing import Any, Final

from django.conf import settings
from django.core import checks
from django.core.signals import setting_changed
from django.dispatch import receiver

from coordq.base import features, inline
from coordq.base.durations import Duration
from coordq.base.settings import get
from coordq.base.wording import did_you_mean
from coordq.connection import check_consensus_url
from coordq.engine.redis_url import mask_password, parse
from coordq.errors import CoordqError, InvalidOption
from coordq.work.handlers.default_client import forget_clients

_KEYS: Final[dict[str, tuple[Any, Any, str]]] = {
    "URL": (None, str | None, "a URL"),
    "NAMESPACE": (None, str | None, "a name"),
    "CONSENSUS": (None, str | None, "a URL"),
    "REDIS_TIMEOUT": (10.0, int | Duration | None, "a duration"),
    "ENQUEUE_ON_COMMIT": (True, bool, "True or False"),
    "EAGER": (False, bool, "True or False"),
    "AUTODISCOVER": ("tasks", str | None, "the name of a module, or None"),
    "IMPORTS": ((), list | tuple, "a list of modules"),
    "TASKS_MIDDLEWARE": ((), list | tuple, "a list of dotted paths"),
}
"""Maps each key of `COORDQ` to its default, its type, and the type's description for errors."""
EXPORTED: Final = ("URL", "NAMESPACE", "CONSENSUS")
"""The keys that commands and their child processes get as environment variables."""

_eager_runner: Final = ExitStack()
"""Holds the InlineRunner that runs tasks in this process when the `EAGER` setting is on.

The runner is started when the default client is first used.
"""


def read_settings() -> dict[str, Any]:
    """Returns the `COORDQ` setting, with defaults for missing keys.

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
    values = {key: configured.get(key, default) for key, (default, _, _) in _KEYS.items()}
    # A worker's --url and --namespace take precedence, even in processes that its handlers start.
    return values | {key: _as_in_worker(key, values[key]) for key in EXPORTED}


def _as_in_worker(key: str, value: str | None) -> str | None:
    """Returns a setting's value, or the value with which a worker has replaced it."""
    if value is None or get(f"REPLACED_{key}") not in {value, mask_password(value)}:
        return value
    replacement = get(key)
    if key == "URL" and (new := parse(replacement)).has_hidden_password:
        own = parse(value)
        if (own.database, own.namespace) == (new.database, new.namespace):
            return value  # The worker has only normalized the URL, and hidden its password.
    return replacement


def connect_options() -> dict[str, Any]:
    """Returns the arguments of `connect` for the default client. Raises InvalidOption."""
    values = read_settings()
    return {key.lower(): values[key] for key in (*EXPORTED, "REDIS_TIMEOUT")}


def start_eager_runner() -> None:
    """Starts an InlineRunner if `EAGER` is set. Raises InvalidOption.

    The runner stays active until the setting changes.
    """
    if not read_settings()["EAGER"]:
        return
    # Hold the lock that guards lazy imports. It also keeps two threads from each starting a runner.
    with features.loading:
        from coordq.testing.inline_runner import InlineRunner

        if inline.runner is None:
            _eager_runner.enter_context(InlineRunner(skip_delays=True))


def stop_eager_runner() -> None:
    """Stops the eager InlineRunner.

    If `EAGER` is still set, the default client starts a new one.
    """
    _eager_runner.close()


def prepare_eager_mode() -> None:
    """If `EAGER` is set, patches `transaction.atomic` to run pending tasks when a block ends.

    The patch cannot wait until the first task is enqueued, because an atomic block may already be
    open by then.
    """
    configured = getattr(settings, "COORDQ", {})
    if isinstance(configured, dict) and configured.get("EAGER"):
        with features.loading:
            from coordq.integrations.django.transactions import watch_atomic_blocks
        watch_atomic_blocks()


@receiver(setting_changed)
def _follow_override_settings(*, setting: str, **_: Any) -> None:
    if setting == "COORDQ":
        forget_clients()
        stop_eager_runner()
        prepare_eager_mode()


def check_settings(**_: Any) -> list[checks.CheckMessage]:
    """Validates `COORDQ` for Django's system checks, without connecting to Redis."""
    try:
        values = read_settings()
        parse(values["URL"], namespace=values["NAMESPACE"])
        check_consensus_url(values["CONSENSUS"])
    except CoordqError as error:
        return [checks.Error(error.message, id="coordq.E001")]
    return []
