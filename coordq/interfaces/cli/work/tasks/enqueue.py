"""Implements the `coordq enqueue` command."""

from __future__ import annotations

from typing import Any, Final

import click

import coordq
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.notices import explaining_wait, note_number_as_text, why_task_waits
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import TASK_SECTIONS
from coordq.interfaces.cli.task_arguments import parse_value, read_arguments
from coordq.interfaces.cli.task_names import complete_task_name, note_unknown_names
from coordq.interfaces.cli.task_options import (
    arguments_options,
    enqueue_options,
    execution_options,
    to_options,
)
from coordq.interfaces.cli.views.verdict import result_lines

_EXAMPLES: Final = """\b
Examples:
  coordq enqueue echo text=hi --wait
  coordq enqueue crawl url=https://example.org depth=2 tags:='["a"]' body=@page.html
  coordq enqueue crawl --file urls.jsonl --queue slow --priority low
  coordq enqueue chat chat_id=7 --signal message hello
"""
_SECTIONS: Final = {
    "Everyday options": "--args --wait --wait-timeout --queue --priority --delay --at --after",
    "Many tasks at once": "--file --skip-invalid",
    "Chats": "--signal",
    **TASK_SECTIONS,
}


@click.command(
    "enqueue",
    cls=CLICommand,
    sections=_SECTIONS,
    epilog=_EXAMPLES,
    unknown_option_hint="For an argument of the task, write {name}=VALUE.",
)
@click.argument("name", required=False, shell_complete=complete_task_name)
@arguments_options
@option("--wait", "Wait for the result and print it.", is_flag=True)
@option("--wait-timeout", "Give up waiting after this time.", type=DURATION)
@option(
    "--file FILE",
    "Enqueue a task for each line of JSON, - for stdin. With NAME, a line holds the "
    "arguments; without it, an object with name, args and options.",
)
@option("--skip-invalid", "With --file: skip invalid lines.", is_flag=True)
@click.option(
    "--signal",
    nargs=2,
    metavar="NAME VALUE",
    help="Also send this signal to the task, or to the one that holds its unique key.",
)
@execution_options
@enqueue_options
def enqueue_command(
    cli: GlobalOptions,
    *,
    name: str | None,
    pairs: tuple[str, ...],
    args: str | None,
    wait: bool,
    wait_timeout: float | None,
    file: str | None,
    skip_invalid: bool,
    signal: tuple[str, str] | None,
    **chosen: Any,
) -> None:
    """Enqueue a task, or a file of tasks.

    NAME is the name of the task. KEY=VALUE is an argument, parsed according to the handler's type
    hint. Without a hint, JSON such as 3, true or [1] is parsed, but 1.10, 0.50 and 1e3 stay
    strings. KEY:=VALUE must be JSON, as in amount:=0.50. KEY=@FILE reads the value from a file.

    The task gets the options of its decorator, unless you override them here.

    \f
    Write dates and times as `2031-03-01`, `2031-03-01T09:30` and `09:30`. A `datetime` also takes a
    Unix timestamp, and a `timedelta` takes seconds. Digits such as `20310301` or `930` are rejected
    for a date or a time, however the task is enqueued. Without a hint, `02134` stays a string.

    With `--file`, all lines are checked first. If any line is invalid, nothing is enqueued, unless
    you pass `--skip-invalid`.
    """  # noqa: D301 - click's markers
    options = to_options(chosen)
    if file is not None:
        if pairs or args is not None or wait or wait_timeout or signal or "id" in options:
            raise click.UsageError(
                "--file cannot be combined with arguments, --id, --signal or --wait."
            )
        from coordq.interfaces.cli.work.tasks.bulk_enqueue import enqueue_file

        enqueue_file(cli, file, name=name, options=options, skip_invalid=skip_invalid)
        _print_server(cli)
        return
    if name is None:
        raise click.UsageError("Missing argument 'NAME': which task?")
    if skip_invalid:
        raise click.UsageError("--skip-invalid needs --file.")
    arguments, options = read_arguments(pairs, args, options)
    handle = _enqueue(cli, name, arguments, options, signal)
    _print_server(cli)
    for key, _, text in (pair.partition("=") for pair in pairs):
        note_number_as_text(cli, text, key)
    answer: dict[str, Any] = {"id": handle.id, "created": handle.created}
    if wait or wait_timeout is not None:
        with explaining_wait(cli, why_task_waits, handle.id, wait_timeout):
            result = handle.result(wait_timeout)
        cli.print({**answer, "result": result}, *result_lines(result))
        return
    if not handle.created and not signal:
        cli.print_note("coordq: a task with this key or id exists already; this is its id.")
    cli.print(answer, handle.id)


def _enqueue(
    cli: GlobalOptions,
    name: str,
    args: Any,
    options: dict[str, Any],
    signal: tuple[str, str] | None,
) -> coordq.TaskHandle[Any]:
    if "quorum" in options:
        if signal:
            raise click.UsageError("--signal cannot be combined with --quorum.")
        return cli.client.verdicts.enqueue(name, args, **options)
    cli.client.catalog.check_arguments(name, args, headers=options.get("headers"))
    note_unknown_names(cli, [name])
    if signal:
        signal_name, text = signal
        note_number_as_text(cli, text)
        task = name, args, options
        return cli.client.tasks.signal_with_start(task, signal_name, parse_value(text))
    return cli.client.tasks.enqueue(name, args, **options)


def _print_server(cli: GlobalOptions) -> None:
    """Prints which Redis was used, because a task sent to the wrong Redis waits forever."""
    cli.print_note(f"coordq: Redis {cli.client.engine.address}")
