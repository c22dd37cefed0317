"""Turns the table of a worker's or a supervisor's settings into command-line options."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

import click

from coordq.base.durations import format_duration
from coordq.interfaces.cli.click_base import option, option_group
from coordq.interfaces.cli.param_types import DESCRIPTORS, DURATION, PAIR, QUEUES
from coordq.work.process.settings import Port, ProcessOption, ProcessSettings, Seconds, options_of
from coordq.work.worker.settings import WeightedQueues

PROCESS_SECTIONS: Final = {
    "Logs and monitoring": (
        "--log-level --log-format --log-tasks --health-port --health-host --release"
    ),
    "Place in the fleet": (
        "--name --zone --label --consensus --gossip --gossip-advertise --gossip-seeds"
    ),
}
"""Maps `--help` headings to their options, for the worker and supervisor commands."""
_TYPES: Final[dict[Any, dict[str, Any]]] = {
    bool: {"is_flag": True},
    int: {"type": int},
    float: {"type": float},
    Seconds: {"type": DURATION},
    WeightedQueues: {"type": QUEUES},
    dict[str, str]: {"type": PAIR, "multiple": True, "default": ()},
    tuple[str, ...]: {"multiple": True},
    tuple[int, ...]: {"type": DESCRIPTORS},
}
"""The arguments of `click.option` for each type of setting."""


def settings_options[Function: Callable[..., Any]](
    settings: type[Any], *, without: Collection[str] = (), **defaults: Any
) -> Callable[[Function], Function]:
    """Returns a decorator that gives a command the options of a class of settings.

    Args:
        without: The fields to leave out.
        **defaults: Other defaults than those of the table, by field.
    """
    rows = [row for row in options_of(settings) if row.name not in without]
    return option_group(*(_click_option(row, defaults.get(row.name, row.default)) for row in rows))


def _click_option(row: ProcessOption, default: Any) -> Callable[[Any], Any]:
    attributes = {"default": default, **_TYPES.get(row.type, {}), **(row.click or {})}
    if row.type is Seconds and default:
        attributes["default"] = format_duration(default * 1000)
    if row.type is Port and row.range:
        low, high = map(int, row.range)
        attributes["type"] = click.IntRange(low, high)
    return option(row.flag, row.help, choices=row.choices, **attributes)


log_options = option_group(
    *(_click_option(row, row.default) for row in options_of(ProcessSettings) if "--log" in row.flag)
)
"""The options --log-format and --log-level, for the commands that start other processes."""


def take_settings(settings: type[Any], options: dict[str, Any]) -> dict[str, Any]:
    """Removes the values for a class of settings from a command's `options`.

    Returns them by the names of their fields.
    """
    values = {}
    for row in options_of(settings):
        parameter = row.long_flag.removeprefix("--").replace("-", "_")
        if parameter in options:
            value = options.pop(parameter)
            values[row.name] = dict(value) if isinstance(row.default, dict) else value
    return values
