"""Defines the command-line options for tasks, and converts them to client arguments."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import option, option_group
from coordq.interfaces.cli.param_types import DURATION, DURATIONS, PAIR, TIME
from coordq.interfaces.cli.shared_options import given_options
from coordq.work.tasks.options.table import DURATION_OPTIONS, NOT_IN_SCHEDULES, OPTIONS

_BY_OPTION_TYPE: Final[dict[str, dict[str, Any]]] = {
    "str": {},
    "Id": {},
    "int": {"type": int},
    "float": {"type": float},
    "bool": {"is_flag": True, "default": None},
    "Duration": {"type": DURATION},
    "Backoff": {"type": DURATIONS},
    "datetime | float": {"type": TIME},
    "tuple[str, ...]": {"multiple": True},
    "Mapping[str, str]": {"multiple": True, "type": PAIR},
}
_SINGLE_TASK_OPTIONS: Final = ("delay", *NOT_IN_SCHEDULES)


def task_flag(name: str) -> Callable[[Any], Any]:
    """Returns the Click option for the task option `name`, as defined in `options/table.py`."""
    row = OPTIONS[name]
    assert row.type in _BY_OPTION_TYPE, f"add {row.type!r}, the type of {name}, to _BY_OPTION_TYPE"
    return option(*row.flag, choices=row.choices, **_BY_OPTION_TYPE[row.type])


arguments_options = option_group(
    click.argument("pairs", nargs=-1, metavar="[KEY=VALUE]..."),
    option("--args JSON", "All arguments as a JSON object, or @FILE to read it."),
)
"""The arguments of a task, for `read_arguments`."""
execution_options = option_group(
    *(task_flag(name) for name in OPTIONS if name not in _SINGLE_TASK_OPTIONS),
    option(
        "--quorum",
        "Let judges decide the result. equal: answers must match. judge: they vote on one answer.",
        choices=("equal", "judge"),
    ),
    option(
        "--faults N",
        "With --quorum: how many judges may lie. Default: from the judge list.",
        type=int,
    ),
    option("--quorum-group NAME", "The group of judges. Default: the one named default."),
    option("--quorum-timeout", "Time limit of the judges. Default: 10m.", type=DURATION),
    option(
        "--view-timeout",
        "With --quorum judge: when the next judge is asked to answer. Default: 30s.",
        type=DURATION,
    ),
)
"""Options for tasks and schedules; `to_options` converts them."""
enqueue_options = option_group(
    *(task_flag(name) for name in _SINGLE_TASK_OPTIONS),
    option("--after ID", "Start when the task with this id has succeeded.", multiple=True),
)
"""Options that apply to single tasks but not to schedules."""


_QUORUM: Final = {
    "quorum": "agree",
    "faults": "faults",
    "quorum_group": "group",
    "quorum_timeout": "timeout",
    "view_timeout": "view_timeout",
}
"""Maps options to `Quorum` fields. Giving any of these options requests a verdict."""


def to_options(chosen: dict[str, Any]) -> dict[str, Any]:
    """Converts a command's options to keyword arguments for `client.tasks.enqueue`."""
    options = given_options(
        chosen, capability="capabilities", limit="limits", header="headers", after="depends_on"
    )
    if quorum := {field: options.pop(name) for name, field in _QUORUM.items() if name in options}:
        options["quorum"] = quorum
    if "headers" in options:
        options["headers"] = dict(options["headers"])
    if "backoff" in options:
        from coordq.work.tasks.options.backoff import Backoff

        options["backoff"] = Backoff.sequence(options["backoff"], jitter="none")
    return options


_TYPES: Final = {"at": TIME} | dict.fromkeys(DURATION_OPTIONS - {"on_full_timeout"}, DURATION)


def from_file(written: dict[str, Any]) -> dict[str, Any]:
    """Returns the options in one line of a file, with durations and times parsed.

    Raises click.BadParameter for an invalid duration or time. The client checks everything else.
    """
    options = {
        key: _TYPES[key](value) if key in _TYPES else value for key, value in written.items()
    }
    if isinstance(options.get("backoff"), str):
        options |= to_options({"backoff": DURATIONS(options["backoff"])})
    if isinstance(options.get("capabilities"), list):
        options["capabilities"] = tuple(options["capabilities"])
    return options


def apply_quorum(name: str, options: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Converts a task with a `quorum` option to the task that requests a verdict.

    Returns the name and options to enqueue, which are unchanged if there is no quorum.
    """
    if options.get("quorum") is None:
        return name, options
    others = {key: value for key, value in options.items() if key != "quorum"}
    # Imported here because few commands need verdicts.
    from coordq.coordination.verdicts.model import read_quorum

    return read_quorum(options["quorum"]).as_task(name, **others)
