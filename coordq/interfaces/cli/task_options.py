"""The options of a task in commands and files, and their conversion to those of the client."""

from __future__ import annotations

from typing import Any, Final

import click

import coordq
from coordq.interfaces.cli.click_base import option, option_group
from coordq.interfaces.cli.param_types import DURATION, DURATIONS, PAIR, TIME
from coordq.interfaces.cli.shared_options import given_options

arguments_options = option_group(
    click.argument("pairs", nargs=-1, metavar="[KEY=VALUE]..."),
    option("--args JSON", "All arguments as a JSON object, or @FILE to read it."),
)
"""The arguments of a task, for `read_arguments`."""
execution_options = option_group(
    option("--queue -q NAME", "The queue. Default: the one that the task declares, or default."),
    option("--priority", choices=("critical", "high", "normal", "low")),
    option(
        "--max-attempts N",
        "How often it may run. Default: 9, within two to four minutes.",
        type=int,
    ),
    option("--backoff", "Delays between attempts, such as 1s,10s,5m.", type=DURATIONS),
    option("--timeout", "Time limit of one attempt.", type=DURATION),
    option("--expires", "Make it a dead letter if it has not started by then.", type=DURATION),
    option("--total-timeout", "Time limit from now for all attempts.", type=DURATION),
    option("--estimate", "Expected time of one attempt, for forecasts.", type=DURATION),
    option("--result-ttl", "How long the result is kept. Default: 10m.", type=DURATION),
    option("--role NAME", "Only agents with this role may run it."),
    option("--capability NAME", "Only agents with this capability may run it.", multiple=True),
    option(
        "--on-full",
        "What to do when the queue is full.",
        choices=("wait", "reject", "shed", "force"),
    ),
    option("--tenant NAME", "The tenant that the task belongs to."),
    option("--limit NAME[:KEY]", "A limit that the task counts against.", multiple=True),
    option("--cost UNITS", "Units it uses of a limit's quota. Default: 1.", type=float),
    option("--budget UNITS", "Units that it and its descendants may spend.", type=float),
    option("--header", "Metadata for the handler.", multiple=True, type=PAIR),
    option(
        "--quorum",
        "Let judges decide it. equal: their answers must match. judge: they vote on one answer.",
        choices=("equal", "judge"),
    ),
    option(
        "--faults N",
        "With --quorum: how many judges may lie. Default: as their list says.",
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
    option("--delay", "Do not start before this time has passed.", type=DURATION),
    option("--at", "Do not start before this time.", type=TIME),
    option("--after ID", "Start when the task with this id has succeeded.", multiple=True),
    option("--unique KEY", "Allow only one unfinished task with this key at a time."),
    option(
        "--unique-for",
        "Hold the --unique key for this time, not until the task ends.",
        type=DURATION,
    ),
    option(
        "--on-duplicate",
        "When the key is held: return the id of its task, fail, or update that task.",
        choices=("return", "reject", "throttle", "replace", "debounce", "keep-last"),
    ),
    option("--on-full-timeout", "Time limit of --on-full wait. Default: 30s.", type=DURATION),
    option("--id ID", "Id of the task, to enqueue it only once."),
    option("--force", "Enqueue even if the fleet is read-only.", is_flag=True, default=None),
)
"""Options for single tasks, which schedules do not have."""


_QUORUM: Final = {
    "quorum": "agree",
    "faults": "faults",
    "quorum_group": "group",
    "quorum_timeout": "timeout",
    "view_timeout": "view_timeout",
}
"""Options, and the fields of the Quorum that any of them asks for."""


def to_options(chosen: dict[str, Any]) -> dict[str, Any]:
    """Returns the keyword arguments of `client.tasks.enqueue` for the options of a command."""
    options = given_options(
        chosen, capability="capabilities", limit="limits", header="headers", after="depends_on"
    )
    if quorum := {field: options.pop(name) for name, field in _QUORUM.items() if name in options}:
        options["quorum"] = quorum
    if "headers" in options:
        options["headers"] = dict(options["headers"])
    if "backoff" in options:
        from coordq.work.tasks.backoff import Backoff

        options["backoff"] = Backoff.sequence(options["backoff"], jitter="none")
    return options


_TYPES: Final = {"at": TIME} | dict.fromkeys(
    (
        "delay",
        "unique_for",
        "timeout",
        "expires",
        "total_timeout",
        "estimate",
        "result_ttl",
        "wait",
    ),
    DURATION,
)


def from_file(written: dict[str, Any]) -> dict[str, Any]:
    """Returns the options in one line of a file, with durations and times parsed.

    Raises click.BadParameter for invalid ones. The client checks everything else.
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
    """Returns the task that asks for a verdict if the options have a quorum, else what is given."""
    if options.get("quorum") is None:
        return name, options
    others = {key: value for key, value in options.items() if key != "quorum"}
    return coordq.Quorum.from_json(options["quorum"]).as_task(name, **others)
