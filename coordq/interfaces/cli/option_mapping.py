"""Converts the options of a task, from the command line or a file, to those of the client."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Final

import coordq
from coordq.interfaces.cli.param_types import DURATION, DURATIONS, TIME

_PLURALS: Final = {
    "capability": "capabilities",
    "limit": "limits",
    "header": "headers",
    "after": "depends_on",
}
"""Repeatable options, and the arguments for all their values."""
_QUORUM: Final = {
    "quorum": "agree",
    "faults": "faults",
    "quorum_group": "group",
    "quorum_timeout": "timeout",
    "view_timeout": "view_timeout",
}
"""Options, and the fields of the Quorum that any of them asks for."""


def to_options(chosen: dict[str, Any]) -> dict[str, Any]:
    """The keyword arguments of `client.tasks.enqueue` for the options of a command."""
    options = {
        _PLURALS.get(name, name): value for name, value in chosen.items() if value not in {None, ()}
    }
    if quorum := {field: options.pop(name) for name, field in _QUORUM.items() if name in options}:
        options["quorum"] = quorum
    if "headers" in options:
        options["headers"] = dict(options["headers"])
    if "backoff" in options:
        from coordq.work.handlers.backoff import Backoff

        options["backoff"] = Backoff.steps(options["backoff"], jitter="none")
    return options


_DURATIONS: Final = (
    "delay",
    "unique_for",
    "timeout",
    "expires",
    "total_timeout",
    "estimate",
    "result_ttl",
    "wait",
)


def from_file(given: dict[str, Any]) -> dict[str, Any]:
    """The options in one line of a file, with durations and times parsed.

    Raises click.BadParameter for invalid ones. The client checks everything else.
    """
    options = dict(given)
    for key in _DURATIONS:
        if isinstance(options.get(key), str):
            options[key] = DURATION.convert(options[key], None, None)
    if isinstance(options.get("at"), str):
        at: datetime | float = TIME.convert(options["at"], None, None)
        options["at"] = at
    if isinstance(options.get("backoff"), str):
        options |= to_options({"backoff": DURATIONS.convert(options["backoff"], None, None)})
    if isinstance(options.get("capabilities"), list):
        options["capabilities"] = tuple(options["capabilities"])
    return options


def apply_quorum(name: str, options: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Returns the task that asks for a verdict if the options have a quorum, else what is given."""
    if options.get("quorum") is None:
        return name, options
    others = {key: value for key, value in options.items() if key != "quorum"}
    return coordq.Quorum.from_json(options["quorum"]).as_task(name, **others)
