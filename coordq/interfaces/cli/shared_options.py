"""Options that several commands share, and helpers for handling their values."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any, Final

import click

from coordq.base import settings
from coordq.base.file_reader import read_lines, read_text
from coordq.base.json_fields import read_json
from coordq.base.json_lines import numbered_lines
from coordq.base.terminal import printable
from coordq.base.wording import pluralize
from coordq.errors import InvalidInput, NotFound
from coordq.interfaces.cli.click_base import option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION, ID
from coordq.interfaces.cli.views.table import print_text

AT_ONCE_MAX: Final = 10_000
"""The maximum number of dead letters that one command changes."""

yes_option = option("--yes -y", "Do not ask for confirmation.", is_flag=True)
dry_run_option = option("--dry-run", "Only print how many tasks would be affected.", is_flag=True)
current_options_option = option(
    "--current-options",
    "Use the timeouts, attempts and backoff that the task declares now.",
    is_flag=True,
)
ids_argument = click.argument("ids", type=ID, nargs=-1, metavar="[ID]...")
all_option = option("--all", "All dead letters that match the filters, if any.", is_flag=True)
reason_option = option("--reason TEXT", "Shown to other users.", default="")
live_options = option_group(
    option("--interval -i", "Time between updates.", type=DURATION, default="1s"),
    option("--once", "Print once and exit.", is_flag=True),
)
TASK_SECTIONS: Final = {
    "Retries and time limits": (
        "--max-attempts --backoff --timeout --total-timeout --expires --result-ttl"
    ),
    "Duplicates": "--unique --unique-for --on-duplicate --id",
    "Limits and full queues": (
        "--tenant --limit --cost --budget --on-full --on-full-timeout --force"
    ),
    "Choice of agents": "--role --capability --assignee",
    "Verdicts": "--quorum --faults --quorum-group --quorum-timeout --view-timeout",
}
"""Maps `--help` headings to their options, for commands that accept task options."""


def limit_option[Function: Callable[..., Any]](
    maximum: int | None = AT_ONCE_MAX,
) -> Callable[[Function], Function]:
    """Returns the --limit option for a list command."""
    return option(
        "--limit", "Maximum number of results.", type=click.IntRange(1, maximum), default=100
    )


def confirm(question: str, *, yes: bool) -> None:
    """Asks for confirmation, and exits if the user declines.

    Raises UsageError without a terminal.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        raise click.UsageError(
            f"{question} There is no terminal to ask: add --yes. Nothing was changed."
        )
    if not click.confirm(printable(question), err=True):
        print_text("Nothing was changed.", err=True)
        raise click.exceptions.Exit(1)


def confirm_count(
    cli: GlobalOptions, verb: str, noun: str, count: int, *, yes: bool, dry_run: bool
) -> None:
    """Ask before changing `count` things. With `dry_run`, print the count and exit instead."""
    action = f"{verb} {pluralize(count, noun)}"
    if dry_run:
        cli.print({"count": count, "exact": True}, f"would {action.lower()}")
        raise click.exceptions.Exit(0)
    confirm(f"{action}?", yes=yes)


def user_name(default: str = "operator") -> str:
    """Returns the user's login name, or `default` if the system cannot determine it."""
    import getpass

    try:
        return getpass.getuser()
    except KeyError, OSError, ImportError:  # Many containers have no entry for the current user.
        return default


def worker_targets(targets: tuple[str, ...]) -> tuple[str, ...]:
    """Returns a worker's targets, defaulting to the Django project or ./workers.

    Raises UsageError if there is nothing to run.
    """
    if targets:
        return targets
    if settings.django_settings_module():
        return ("django",)
    if Path("workers").is_dir():
        return ("./workers",)
    raise click.UsageError(
        "There is nothing to run: name a file, a folder or a module (there is no ./workers here)."
        + (" For Django, use `manage.py coordq worker`." if Path("manage.py").is_file() else "")
    )


def check_selection(ids: tuple[str, ...], *, filtered: bool) -> None:
    """Raise UsageError unless either ids or filters, such as --all, are given."""
    if ids and filtered:
        raise click.UsageError("Give either ids, or --all and filters.")
    if not ids and not filtered:
        raise click.UsageError("Select dead letters: give ids, filters or --all.")


def print_changed(cli: GlobalOptions, verb: str, changed: int, ids: tuple[str, ...]) -> None:
    """Print how many dead letters were changed. Raises NotFound when some ids were not found."""
    cli.print({verb: changed}, f"{verb} {pluralize(changed, 'dead letter')}")
    missing = len(set(ids)) - changed
    if missing > 0:
        raise NotFound(f"No dead letter was found for {missing} of the {len(set(ids))} given ids.")


def read_input(file: str, **facts: Any) -> str:
    """Returns the contents of a file, or of stdin if `file` is "-".

    Raises InvalidInput if the file cannot be read. `facts`, such as `code`, are passed to that
    error.
    """
    try:
        return read_text(input_source(file))
    except ValueError as error:
        raise _invalid_file(file, error, facts) from error


def read_json_lines(file: str, **facts: Any) -> Iterator[tuple[int, str]]:
    """Yields the numbered lines of a JSON Lines file. Raises InvalidInput like `read_input`."""
    try:
        yield from numbered_lines(read_lines(input_source(file)))
    except ValueError as error:
        raise _invalid_file(file, error, facts) from error


def input_source(file: str) -> Path | IO[bytes]:
    """Returns the path of a file, or stdin if `file` is "-"."""
    return sys.stdin.buffer if file == "-" else Path(file)


def _invalid_file(file: str, error: ValueError, facts: Mapping[str, Any]) -> InvalidInput:
    return InvalidInput(f"{'stdin' if file == '-' else file}: {error}.", **facts)


def parse_json(text: str, source: str, hint: str = "", **facts: Any) -> Any:
    """Parses JSON that the user gave.

    Raises InvalidInput, whose message names `source` and ends with `hint`. `facts` are extra
    keyword arguments for that error, such as `code`.
    """
    try:
        return read_json(text)
    except ValueError as error:
        raise InvalidInput(f"{source} is not JSON: {error}. {hint}".rstrip(), **facts) from error


def read_option_value(value: str, **facts: Any) -> str:
    """Returns an option's value, or for @FILE the file's contents, as `read_input` does."""
    return read_input(value[1:], **facts) if value.startswith("@") else value


def given_options(options: Mapping[str, Any], **renamed: str) -> dict[str, Any]:
    """Returns only the options that the user gave. `renamed` maps old key names to new ones."""
    return {
        renamed.get(name, name): value for name, value in options.items() if value not in (None, ())
    }
