"""`coordq list`, `show`, `result`, `why` and `task logs`."""

from __future__ import annotations

import math
from functools import partial
from threading import Event as Pause
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.terminal import printable
from coordq.errors import TaskNotFound
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.notices import explaining_wait, pointing_to_flow, why_task_waits
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import limit_option
from coordq.interfaces.cli.views.table import (
    print_block,
    print_fields,
    print_json,
    print_json_line,
    print_text,
)
from coordq.interfaces.cli.views.tasks import (
    TASK_COLUMNS,
    budget_line,
    error_line,
    step_line,
    task_fields,
)
from coordq.interfaces.cli.views.text_format import value_text
from coordq.interfaces.cli.views.verdict import result_lines

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.tasks.model import Task

STATES: Final = (
    "waiting",
    "scheduled",
    "ready",
    "running",
    "suspended",
    "succeeded",
    "failed",
    "cancelled",
)
WAITING: Final = ("waiting", "suspended")
READ_MAX: Final = 100_000
"""How many tasks --older-than reads at most."""
FOLLOW_INTERVAL_S: Final = 0.3
_id_argument = click.argument("task_id", metavar="ID")


@click.command("list", cls=CLICommand)
@option("--state -s", "Only tasks in this state.", choices=STATES)
@option("--queue -q NAME", "Only tasks of this queue.", default="")
@option("--name -n NAME", "Only tasks with this name.", default="")
@option("--older-than", "Only tasks that are in their state for longer than this.", type=DURATION)
@limit_option(READ_MAX)
@option("--watch -w", "Update the list every second.", is_flag=True)
def list_command(cli: GlobalOptions, *, watch: bool, **filters: Any) -> None:
    """List tasks.

    Running tasks come first, then suspended, ready, scheduled and waiting ones, dead letters, and
    tasks that have ended recently. RQ's jobs have RQ's id, and the name of their function.
    """
    find = partial(find_tasks, cli.client, rq_jobs=True, **filters)

    if watch and not cli.json:
        from coordq.interfaces.cli.views.live import watch_tasks

        watch_tasks(find)
        return
    print_tasks(cli, find())


def find_tasks(
    client: Client,
    *,
    state: str | None,
    queue: str,
    name: str,
    older_than: float | None,
    limit: int,
    rq_jobs: bool = False,
) -> list[Task]:
    """The tasks that match the filters. rq_jobs: with RQ's jobs, under RQ's ids."""
    from coordq.base.clock import redis_now_ms
    from coordq.interfaces.rq_jobs import KNOWS_RQ

    engine, most = client.engine, limit if older_than is None else READ_MAX
    latest_ms = math.inf if older_than is None else redis_now_ms() - older_than * 1000
    if rq_jobs and KNOWS_RQ:
        from coordq.integrations.rq.views._sync.listing import list_with_jobs

        tasks = list_with_jobs(engine, state=state, queue=queue, name=name, limit=most)
    else:
        tasks = client.tasks.list(state=state, queue=queue, name=name, limit=most)
    return [task for task in tasks if task.since_ms <= latest_ms][:limit]


def print_tasks(cli: GlobalOptions, tasks: list[Task]) -> None:
    """Print a list of tasks."""
    cli.print_table(tasks, TASK_COLUMNS, empty="There are no tasks.")


@click.command("show", cls=CLICommand)
@_id_argument
def show_command(cli: GlobalOptions, *, task_id: str) -> None:
    """Show everything about a task.

    ID may also be that of one of RQ's jobs.
    """
    from coordq.interfaces.cli.rq.jobs import show_job
    from coordq.interfaces.rq_jobs import find_rq_job, is_job

    try:
        with pointing_to_flow(cli.client, task_id, "show"):
            task = cli.client.tasks.get(task_id, load_blobs=False)
    except TaskNotFound as error:
        show_job(cli, find_rq_job(cli.client, task_id, error))
        return
    reason = cli.client.tasks.why(task_id) if task.state in WAITING or is_job(task) else ""
    steps = cli.client.tasks.steps(task_id, load_blobs=False)
    children = cli.client.tasks.children(task_id)
    budgets = cli.client.tasks.budgets(task_id)
    asked = cli.client.tasks.approvals(task_id) if task.state == "suspended" else []
    if cli.json:
        more = {"why": reason, "steps": steps, "children": children, "budgets": budgets}
        more["approvals"] = asked
        print_json(task.to_json() | {name: value for name, value in more.items() if value})
        return
    spent = [("budget", budget_line(one, task_id)) for one in budgets]
    print_fields([*task_fields(task), *spent, *([("why", printable(reason))] if reason else [])])
    print_block("args", value_text(task.args or {}))
    if steps:
        print_block("steps", "\n".join(map(step_line, steps)))
    if children:
        lines = [f"{child}  {printable(key)}" for key, child in children.items()]
        print_block("children", "\n".join(lines))
    if asked and asked[0].proposal is not None:
        print_block("proposal", value_text(asked[0].proposal))
    _print_outcome(task)


def _print_outcome(task: Task) -> None:
    if task.state == "succeeded":
        print_block("result", value_text(task.result))
    if task.error:
        print_block("error" if task.state.ended else "earlier error", error_line(task.error))
        is_a_fault = task.error.get("reason") != "budget-exceeded"
        if is_a_fault and (traceback := task.error.get("traceback")):
            print_block("traceback", printable(str(traceback), keep="\n"))


@click.command("result", cls=CLICommand)
@_id_argument
@option("--timeout", "Wait for this time at most. Default: no limit.", type=DURATION)
def result_command(cli: GlobalOptions, *, task_id: str, timeout: float | None) -> None:
    """Wait for a task and print its result.

    The exit code is 1 if the task failed or was cancelled.
    """
    with (
        pointing_to_flow(cli.client, task_id, "show"),
        explaining_wait(cli, why_task_waits, task_id),
    ):
        result = cli.client.tasks.result(task_id, timeout=timeout)
    cli.print({"id": task_id, "result": result}, *result_lines(result))


@click.command("why", cls=CLICommand)
@_id_argument
def why_command(cli: GlobalOptions, *, task_id: str) -> None:
    """Explain why a task is not running.

    ID may also be that of a flow, or of one of RQ's jobs.
    """
    reason = cli.client.tasks.why(task_id)
    cli.print({"id": task_id, "why": reason}, printable(reason))


@click.command("logs", cls=CLICommand)
@_id_argument
@option("--follow -f", "Print new lines until the task ends.", is_flag=True)
def logs_command(cli: GlobalOptions, *, task_id: str, follow: bool) -> None:
    """Print the log of a task.

    The last 1,000 lines are kept for one day.
    """
    printed = cli.client.tasks.logs(task_id)
    if not printed:
        cli.client.tasks.get(task_id, load_blobs=False)  # raises TaskNotFound for an unknown id
    _print_lines(cli, printed)
    while follow:
        # Read the state before the log, so that no line before the end is missed.
        ended = _has_ended(cli.client, task_id)
        lines = cli.client.tasks.logs(task_id)
        _print_lines(cli, new_lines(printed, lines))
        printed = lines
        if ended:
            return
        Pause().wait(FOLLOW_INTERVAL_S)


def _has_ended(client: Client, task_id: str) -> bool:
    try:
        return client.tasks.get(task_id, load_blobs=False).state.ended
    except TaskNotFound:
        return True


def new_lines(before: list[str], now: list[str]) -> list[str]:
    """The lines of a log that are new since `before`. Old lines may have been dropped since."""
    if now[: len(before)] == before:
        return now[len(before) :]
    for dropped in range(1, len(before)):
        kept = before[dropped:]
        if now[: len(kept)] == kept:
            return now[len(kept) :]
    return now


def _print_lines(cli: GlobalOptions, lines: list[str]) -> None:
    for line in lines:
        if cli.json:
            print_json_line({"line": line})
        else:
            print_text(line)
