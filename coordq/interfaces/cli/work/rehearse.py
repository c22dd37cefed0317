"""`coordq rehearse`."""

from __future__ import annotations

import re
import sys
from signal import SIGHUP, SIGTERM, default_int_handler
from signal import signal as on_signal
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.terminal import printable
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.task_arguments import parse_value, read_arguments
from coordq.interfaces.cli.task_options import arguments_options
from coordq.interfaces.cli.views.table import print_text
from coordq.interfaces.text_format import json_text
from coordq.testing.rehearsal.driver import Answers, run_rehearsal
from coordq.work.replay.waits.waits import Approval

if TYPE_CHECKING:
    from coordq.testing.rehearsal.model import Finding
    from coordq.work.tasks.calls.approvals_and_signals import ApprovalRequest

_EXAMPLES: Final = """\b
Examples:
  coordq rehearse app.py support question="Where is my order?"
  coordq rehearse app.tasks order --approve refund --signal paid=12.5 --json
"""


@click.command("rehearse", cls=CLICommand, epilog=_EXAMPLES)
@click.argument("target")
@click.argument("task")
@arguments_options
@option(
    "--approve NAME[=VALUE]",
    "Approve the requests with this key, or for the tool or node with this name.",
    multiple=True,
)
@option("--signal NAME[=VALUE]", "Send this signal when a task waits for it.", multiple=True)
def rehearse_command(
    cli: GlobalOptions,
    *,
    target: str,
    task: str,
    pairs: tuple[str, ...],
    args: str | None,
    approve: tuple[str, ...],
    signal: tuple[str, ...],
) -> None:
    """Run a task once, and report what a crash would do to it.

    This loads TARGET as `coordq worker` does, and runs TASK and its children on a private Redis.
    They run for real, with their model calls and tools. The report names effects outside steps,
    files outside the workspace, state that a replay would lose, and a replay that differs.

    Sleeps are skipped. The command asks before each approval and signal. Without a terminal, it
    stops there, unless --approve or --signal has the answer.

    The exit code is 1 if there is a fault or the rehearsal did not finish, and otherwise 0.

    The task's own output goes to stderr. The reference of `coordq.testing.rehearse` lists what a
    rehearsal sees, and what it misses.
    """
    arguments, options = read_arguments(pairs, args, {})
    answers = _TerminalAnswers(
        dict(map(_name_and_value, approve)), list(map(_name_and_value, signal))
    )
    warning = f"Running {task} once for real, with its model calls, tools and other effects."
    print_text(warning, err=True)
    for number in (SIGTERM, SIGHUP):  # Clean up the processes and the folder, as after Ctrl-C.
        on_signal(number, default_int_handler)
    report = run_rehearsal(target, task, arguments, options, answers)
    cli.print(report, *str(report).split("\n"))
    raise click.exceptions.Exit(0 if report.ok else 1)


def _name_and_value(text: str) -> tuple[str, Any]:
    name, has_value, value = text.partition("=")
    return name, parse_value(value) if has_value else None


class _TerminalAnswers(Answers):
    """Takes answers from the command's options, and otherwise asks if there is a terminal."""

    HOW_TO_ANSWER = "Pass --approve or --signal, or run the command on a terminal."

    def __init__(self, approvals: dict[str, Any], signals: list[tuple[str, Any]]) -> None:
        super().__init__(self._approve, signals)
        self._approvals = approvals

    def _approve(self, request: ApprovalRequest) -> bool | Approval | None:
        # An adapter's key is a path with IDs, such as `clerk/2/refund[call_7]`.
        names = [request.key, *re.split(r"/|\[[^]]*]|#\d+", request.key)]
        if isinstance(request.proposal, dict):
            names.append(request.proposal.get("tool", ""))
        for name, value in self._approvals.items():
            if name and name in names:
                return Approval(value=value)
        if not sys.stdin.isatty():
            return None
        print_text(
            f"{request.task_name} asks for {request.key!r}: {json_text(request.proposal)}", err=True
        )
        return click.confirm("Approve? The task then continues for real", err=True)

    def take_signal(self, names: list[str]) -> tuple[str, Any] | None:
        found = super().take_signal(names)
        for name in names if not found and sys.stdin.isatty() else ():
            question = printable(f"The value of the signal {name!r}, or nothing to send none")
            if text := click.prompt(question, default="", show_default=False, err=True):
                return name, parse_value(text)
        return found

    def allows_replay(self, connection: Finding) -> bool:
        if not sys.stdin.isatty():
            return False
        print_text(str(connection), err=True)
        return click.confirm("A replay makes that call again. Continue", err=True)
