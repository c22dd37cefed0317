"""`coordq approve`, `reject`, `signal` and `task approvals`: for tasks that wait for an answer."""

from __future__ import annotations

from typing import Any

import click

from coordq.base.durations import format_duration
from coordq.base.terminal import printable
from coordq.base.wording import pluralize
from coordq.interfaces.cli.click_base import CLICommand, option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.notices import note_number_as_text
from coordq.interfaces.cli.param_types import DURATION, ID
from coordq.interfaces.cli.shared_options import user_name
from coordq.interfaces.cli.task_arguments import parse_value
from coordq.interfaces.cli.views.table import print_json, print_text
from coordq.interfaces.cli.views.tasks import print_approval

_answer_options = option_group(
    click.argument("task_id", type=ID, metavar="ID"),
    click.argument("node", metavar="[NODE]", default=""),
    option(
        "--by NAME",
        "Who decided. Default: your user name.",
        default=lambda: user_name(""),
        show_default=False,
    ),
    option("--note TEXT", "A comment for the handler.", default=""),
    option("--key NAME", "Only this approval; NAME#2 is the second of that name.", default=""),
    option(
        "--request ID",
        "The request from `coordq task approvals`. A second approval needs it.",
        default="",
    ),
)


@click.command("approvals", cls=CLICommand)
@click.argument("task_id", type=ID, metavar="[ID]", default="")
def approvals_command(cli: GlobalOptions, *, task_id: str) -> None:
    """List the approvals that tasks wait for.

    Each is shown with its proposal, its deadline and the command that approves exactly this
    request. With ID, only the approvals of that task or flow, and of the job that it has begun,
    are listed.
    """
    requests = cli.client.tasks.approvals(task_id)
    if cli.json:
        print_json(requests)
        return
    for request in requests:
        print_approval(request)
        print_text("")
    if not requests:
        print_text("No task waits for an approval.", err=True)


@click.command("approve", cls=CLICommand)
@_answer_options
@option("--value VALUE", "A value for the task, as in `coordq signal`.")
def approve_command(
    cli: GlobalOptions, *, task_id: str, node: str, value: str | None, **options: Any
) -> None:
    """Approve a task that waits for an approval.

    ID is the id of the task, or the id of a flow whose NODE waits.
    """
    answer = None if value is None else parse_value(value)
    cli.client.tasks.approve(task_id, node, value=answer, **options)
    note_number_as_text(cli, value)
    _print_answer(cli, task_id, node, "approved", options["by"])


@click.command("reject", cls=CLICommand)
@_answer_options
def reject_command(cli: GlobalOptions, *, task_id: str, node: str, **options: Any) -> None:
    """Reject a task that waits for an approval.

    ID is the id of the task, or the id of a flow whose NODE waits. The task fails, unless its
    handler catches the rejection.
    """
    cli.client.tasks.reject(task_id, node, **options)
    _print_answer(cli, task_id, node, "rejected", options["by"])


def _print_answer(cli: GlobalOptions, task_id: str, node: str, answer: str, by: str) -> None:
    subject = f"{printable(node)} of flow {task_id}" if node else task_id
    fields = {"id": task_id, **({"node": node} if node else {}), "answer": answer, "by": by or None}
    cli.print(fields, f"{subject} is {answer}")


@click.command("signal", cls=CLICommand)
@click.argument("name")
@click.argument("value", required=False)
@option(
    "--ttl",
    "How long to keep the signal for all tasks that wait later. By default, a signal that wakes "
    "nobody is kept for a day, for the tasks that already exist.",
    type=DURATION,
)
def signal_command(cli: GlobalOptions, *, name: str, value: str | None, ttl: float | None) -> None:
    """Send a signal, which wakes the tasks that wait for it.

    NAME is the name of the signal. VALUE is passed to the tasks: JSON such as 3, true or
    '{"amount": 0.50}' is parsed, but 1.10, 0.50 and 1e3 stay strings. :=VALUE must be JSON, so
    :=0.50 is a number.
    """
    resumed = cli.client.tasks.signal(name, None if value is None else parse_value(value), ttl=ttl)
    note_number_as_text(cli, value)
    kept = f"; the signal is kept for {format_duration(round(ttl * 1000))}" if ttl else ""
    if ttl is None and not resumed:
        kept = "; the signal is kept for a day, for the tasks that already exist"
    cli.print({"name": name, "resumed": resumed}, f"{pluralize(resumed, 'task')} resumed{kept}")
