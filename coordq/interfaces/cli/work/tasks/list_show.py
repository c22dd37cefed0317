"""`coordq list`, `show`, `result`, `why` and `task logs`."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime, timedelta
from threading import Event
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.masking import mask_fields
from coordq.base.terminal import printable, write_text
from coordq.base.wording import pluralize
from coordq.errors import NotFound, TaskNotFound
from coordq.interfaces.cli.click_base import CLICommand, option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.notices import (
    explaining_missing_task,
    explaining_wait,
    reject_flow_id,
    split_by_task,
    why_task_waits,
)
from coordq.interfaces.cli.param_types import DURATION, ID, PAST_TIME
from coordq.interfaces.cli.shared_options import limit_option
from coordq.interfaces.cli.views.table import print_block, print_fields, print_json, print_text
from coordq.interfaces.cli.views.tasks import (
    TASK_COLUMNS,
    attempt_line,
    budget_line,
    error_line,
    expired_task_fields,
    job_lines,
    restart_fields,
    run_fields,
    step_lines,
    task_fields,
)
from coordq.interfaces.cli.views.verdict import result_lines
from coordq.interfaces.job_overview import JobOverview, read_job_overview
from coordq.interfaces.task_history import (
    UNFINISHED,
    child_label,
    find_summary,
    history_start_ms,
    read_summary_and_errors,
    stored_steps,
    with_plan_items,
)
from coordq.interfaces.text_format import format_time, json_text, value_text
from coordq.work.journal.output.model import OutputItem
from coordq.work.tasks.history.model import summary_as_task
from coordq.work.tasks.model import step_name

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.journal.model import StepRecord
    from coordq.work.journal.resume.model import ResumeRecord
    from coordq.work.tasks.history.model import TaskSummary
    from coordq.work.tasks.listing.model import TaskPage
    from coordq.work.tasks.model import Task

STATES: Final = (*UNFINISHED, "retrying", "held", "succeeded", "failed", "cancelled")
WAITING: Final = ("waiting", "suspended")
LIMIT_MAX: Final = 100_000
SEARCHED_MAX: Final = 100_000
"""How many tasks `--search` scans for one page, which takes several seconds."""
FOLLOW_INTERVAL_S: Final = 0.3
_id_argument = click.argument("task_id", type=ID, metavar="ID")
state_option = option("--state -s", "Only tasks in this state.", choices=STATES)
cursor_option = option("--cursor TEXT", "Continue a list where its previous page ended.")
filter_options = option_group(
    option("--queue -q NAME", "Only tasks of this queue."),
    option("--name -n NAME", "Only tasks with this name."),
    option("--tenant NAME", "Only tasks of this tenant."),
    option("--since", "Only tasks that entered their state at or after this time.", type=PAST_TIME),
    option("--until", "Only tasks that entered their state before this time.", type=PAST_TIME),
    option(
        "--older-than DURATION",
        "Only tasks that have been in their state for longer than this.",
        type=PAST_TIME,
    ),
)


@click.command("list", cls=CLICommand)
@state_option
@filter_options
@option("--search TEXT", "Only tasks with this text in their arguments, or as their unique key.")
@limit_option(LIMIT_MAX)
@cursor_option
def list_command(cli: GlobalOptions, **options: Any) -> None:
    """List tasks.

    Each page contains tasks from all states. Running tasks come first, then suspended, ready,
    scheduled and waiting ones, dead letters, and the tasks in the history, whose results may have
    expired.

    A scheduled task is shown as held if it waits for code that matches its journal. --state held
    lists these tasks, even while a worker is replaying them. --state retrying lists the scheduled
    tasks that wait for a retry after an error.

    --search ignores case in the arguments, but a unique key must be given exactly and in full. It
    never matches a secret, and looks at up to 100,000 tasks for one page.

    \f
    --since and --until refer to the time at which a task entered its present state. They take a
    time such as 2026-01-31T18:00, or a duration such as 2h for two hours ago. --state retrying
    includes a task whose step has raised, and a task that snoozes after an earlier error. Once the
    retry is due, the task is listed as ready.

    --search finds the text anywhere in the arguments' JSON, so 123 also finds 51234. To find one
    argument's value, search for '"order": 123'. The command prints a --cursor if there are more
    tasks to search, and filters such as --name and --queue make it faster. The unique key of a task
    that has secret arguments is not searched. Tasks whose arguments have expired, were deleted or
    are in the blob store are not found, not even by their key.
    """  # noqa: D301 - click's markers
    from coordq.interfaces.text_search import describe_search, text_filter

    filters = read_filters(cli, options)
    if text := filters.pop("search", ""):
        filters |= {"where": text_filter(cli.client, text), "max_scanned": SEARCHED_MAX}
    page = print_page(cli, cli.client.tasks.list, filters)
    if text:
        print_text(describe_search(page, is_first_page="cursor" not in filters), err=True)
    if not cli.json and (since_ms := history_start_ms(cli.client, options["state"])):
        print_text(f"The history of ended tasks reaches back to {format_time(since_ms)}.", err=True)


def read_filters(cli: GlobalOptions, options: dict[str, Any]) -> dict[str, Any]:
    """Converts the command-line options to task filters, omitting unset options.

    A duration such as 5m becomes the Unix time 5 minutes ago, according to the Redis clock.
    """
    if empty := [name for name, value in options.items() if value == "" and name != "cursor"]:
        raise click.UsageError(f"--{empty[0]} is empty. Give a value, or leave the option out.")
    filters = {name: value for name, value in options.items() if value not in {None, ""}}
    for name, value in filters.items():
        if isinstance(value, timedelta):
            now_ms = cli.client.engine.now_ms()
            filters[name] = round(now_ms / 1000 - value.total_seconds(), 3)
        elif isinstance(value, datetime):
            filters[name] = value.timestamp()
    if "older_than" in filters:
        filters["until"] = min(filters.pop("older_than"), filters.get("until", math.inf))
    return filters


def print_page(
    cli: GlobalOptions, find: Callable[..., TaskPage], options: dict[str, Any]
) -> TaskPage:
    """Prints and returns a page of tasks, and says on stderr how to get the next one."""
    from coordq.interfaces.masking import mask_tasks

    page = find(**options)
    empty = "No matching task was found." if "where" in options else "There are no tasks."
    cli.print_table(mask_tasks(cli.client, page), TASK_COLUMNS, empty=empty)
    if page.cursor:
        # Print relative times such as `--since 2h` as absolute times. The cursor works only with
        # identical filters, and "2h" would mean a later time in the next command.
        times = [f"--{key} {value} " for key, value in options.items() if isinstance(value, float)]
        more = f"For the next page add: {''.join(times)}--cursor {page.cursor}"
        print_text(f"Showing {pluralize(len(page), 'task')}. {more}", err=True)
    return page


@click.command("show", cls=CLICommand)
@_id_argument
def show_command(cli: GlobalOptions, *, task_id: str) -> None:
    """Show everything about a task.

    For the first task of a job, that includes the job's cost and its unfinished tasks.
    After a task's result has expired, its summary from the history is shown. Secret arguments are
    masked, even with --json.
    """
    try:
        task = cli.client.tasks.get(task_id, load_blobs=False)
    except TaskNotFound:
        if summary := find_summary(cli.client, task_id):
            _print_expired(cli, summary)
            return
        reject_flow_id(cli.client, task_id, "show")
        raise
    _print_task(cli, task)


def _print_task(cli: GlobalOptions, task: Task) -> None:
    from coordq.interfaces.masking import TaskMask
    from coordq.work.journal._sync.api import describe_answers

    task_id = task.id
    needs_reason = task.state in WAITING or task.held
    reason = cli.client.tasks.why(task_id) if needs_reason else ""
    mask = TaskMask(cli.client, task)
    task = mask.task()
    steps = mask.steps(stored_steps(cli.client, task))
    children = with_plan_items(cli.client, cli.client.tasks.children(task_id))
    budgets = cli.client.tasks.budgets(task_id)
    has_journal = not task.journal_deleted
    resumes = cli.client.tasks.resumes(task_id) if has_journal else []
    answers = mask.value(describe_answers(cli.client.engine, task_id) if has_journal else [])
    job = read_job_overview(cli.client, task_id)
    may_ask = task.state == "suspended" or task.held or job is not None
    asked = cli.client.tasks.approvals(task_id) if may_ask else []
    summary, errors = read_summary_and_errors(cli.client, task, mask)
    if cli.json:
        more = {"why": reason, "steps": steps, "children": children, "budgets": budgets}
        more |= {"approvals": asked, "answers": answers, "errors": errors, "resumes": resumes}
        more |= {"job": job.to_json() if job else {}}
        known = summary.to_json() if summary else {}
        print_json(task.to_json() | known | {name: value for name, value in more.items() if value})
        return
    fields = task_fields(task) + (run_fields(summary) if summary else [])
    restarts = restart_fields(errors)
    fields += restarts
    fields += [("budget", budget_line(budget, task_id)) for budget in budgets]
    if reason:
        fields.append(("why", printable(reason)))
    print_fields(fields)
    args = "deleted to free memory" if task.args_deleted else value_text(task.args or {})
    print_block("args", args)
    if task.journal_deleted:
        print_block("steps", "deleted to free memory")
    _print_journal(steps, answers, resumes)
    if children:
        lines = [f"{child}  {child_label(key, child)}" for key, child in children.items()]
        print_block("children", "\n".join(map(printable, lines)))
    _print_job(job)
    own = [request for request in asked if request.task_id == task_id]
    if own and own[0].proposal is not None:
        print_block("proposal", value_text(own[0].proposal))
    # List the attempts only if that adds information. The task's last error is printed in full
    # below, and step errors are printed with their steps.
    own_errors = [error for error in errors if not error.step]
    if restarts or len(own_errors) > (1 if task.error else 0):
        print_block("attempts", "\n".join(map(attempt_line, own_errors)))
    _print_outcome(task, steps)


def _print_job(job: JobOverview | None) -> None:
    if job is not None:
        print_block("job", "\n".join(map(printable, job_lines(job))))


def _print_journal(
    steps: list[StepRecord], answers: list[str], resumes: list[ResumeRecord]
) -> None:
    from coordq.work.journal.timeline import list_steps

    if rows := list_steps(steps):
        print_block("steps", "\n".join(line for row in rows for line in step_lines(row)))
    if answers:
        print_block("answers", "\n".join(map(printable, answers)))
    for resume in resumes:
        title = f"resumed by {printable(resume.by)} at {format_time(resume.at_ms)}"
        print_block(title, resume.summary)


def _print_expired(cli: GlobalOptions, summary: TaskSummary) -> None:
    job = read_job_overview(cli.client, summary.id)
    if cli.json:
        more = {"job": job} if job else {}
        print_json(summary_as_task(summary).to_json() | summary.to_json() | more)
        return
    print_fields(expired_task_fields(summary))
    _print_job(job)
    if summary.errors:
        print_block("attempts", "\n".join(map(attempt_line, summary.errors)))


def _print_outcome(task: Task, steps: list[StepRecord]) -> None:
    if task.state == "succeeded":
        print_block("result", value_text(task.result))
    if task.error and not task.held:  # A held task's error is already shown in the `why` field.
        print_block("error" if task.state.ended else "earlier error", error_line(task.error))
        is_a_fault = task.error.get("reason") != "budget-exceeded"
        unsuccessful = [step for step in steps if step.status != "succeeded"]
        printed = [error["traceback"] for step in unsuccessful for error in step.errors]
        traceback = task.error.get("traceback")
        if is_a_fault and traceback and traceback not in printed:
            print_block("traceback", printable(str(traceback), keep="\n"))


@click.command("result", cls=CLICommand)
@_id_argument
@option("--timeout", "How long to wait. Default: no limit.", type=DURATION)
@option("--follow -f", "First print the task's streamed output, as it arrives.", is_flag=True)
@option("--job", "Follow the task's whole job: all its tasks and messages.", is_flag=True)
# --wait is accepted for symmetry with `coordq enqueue`, but this command always waits.
@option("--wait", is_flag=True, hidden=True, expose_value=False)
def result_command(
    cli: GlobalOptions, *, task_id: str, timeout: float | None, follow: bool, job: bool
) -> None:
    """Wait for a task and print its result.

    --follow prints text chunks as they are, and other chunks as lines of JSON. With --json, it
    prints one line for each item of the stream, and one for the result.

    The exit code is 1 if the task failed or was cancelled.

    \f
    With --follow, control characters in text are escaped. A terminal cannot take text back, so a
    drop is reported on stderr. If the output is no longer kept, the command says so on stderr and
    prints only the result, or fails with --json.
    """  # noqa: D301 - click's markers
    with (
        explaining_missing_task(cli.client, task_id, "show"),
        explaining_wait(cli, why_task_waits, task_id, timeout),
    ):
        try:
            if job:
                _print_stream(
                    cli, cli.client.jobs.get(task_id).stream(timeout=timeout), names_agents=True
                )
            elif follow:
                _print_stream(
                    cli, cli.client.tasks.stream(task_id, timeout=timeout), names_agents=False
                )
        except NotFound as error:
            if error.code != "output-lost" or cli.json:
                raise
            cli.print_note(f"coordq: {error.message}")
        result = cli.client.tasks.result(task_id, timeout=timeout)
    print_result = cli.print_item if follow or job else cli.print
    print_result({"id": task_id, "result": result}, *result_lines(result))


def _print_stream(cli: GlobalOptions, items: Iterable[OutputItem], *, names_agents: bool) -> None:
    """Prints the stream of a task or job until it ends."""
    is_line_open = False
    speaking_task = ""
    for item in map(_with_masked_message, items):
        if cli.json:
            cli.print_item(item)
            continue
        if names_agents and item.kind == "chunk" and item.task_id != speaking_task:
            if is_line_open:
                print_text("")
            print_text(printable(f"[{item.agent}]"))
            is_line_open = False
        speaking_task = item.task_id if item.kind == "chunk" else ""
        if isinstance(item.chunk, str):
            write_text(item.chunk, sys.stdout)
            is_line_open = not item.chunk.endswith("\n") if item.chunk else is_line_open
        else:
            if is_line_open:
                print_text("")
                is_line_open = False
            if item.kind == "chunk":
                print_text(json_text(item.chunk))
            elif item.kind == "drop":
                source = f"step {step_name(item.step)!r}" if item.step else "the handler"
                cli.print_note(f"coordq: discard the output of {source} from chunk {item.index} on")
            elif item.kind != "end":
                print_text(printable(f"[{item.agent or '-'}] {_job_event_text(item)}"))


def _with_masked_message(item: OutputItem) -> OutputItem:
    if item.message is None:
        return item
    return replace(item, message=item.message._replace(body=mask_fields(item.message.body)))


def _job_event_text(item: OutputItem) -> str:
    if item.message is not None:
        to = ", ".join(item.recipients or [item.message.channel])
        preposition = "on" if item.message.kind.startswith("reply") else "to"
        return f"{item.message.kind} {preposition} {to}: {json_text(item.message.body)}"
    if item.kind == "approval":
        return f"needs the approval {item.key!r} in task {item.task_id}"
    return f"starts {item.name} as task {item.task_id}"


@click.command("why", cls=CLICommand)
@_id_argument
def why_command(cli: GlobalOptions, *, task_id: str) -> None:
    """Explain why a task is not running.

    A flow's ID is accepted too.
    """
    reason = cli.client.tasks.why(task_id)
    cli.print({"id": task_id, "why": reason}, *split_by_task(reason))


@click.command("logs", cls=CLICommand)
@_id_argument
@option("--follow -f", "Print new lines until the task ends.", is_flag=True)
def logs_command(cli: GlobalOptions, *, task_id: str, follow: bool) -> None:
    """Print the log of a task.

    The last 1,000 lines are kept for one day.
    """
    printed = cli.client.tasks.logs(task_id)
    if not printed:
        with explaining_missing_task(cli.client, task_id, "show"):
            cli.client.tasks.get(task_id, load_blobs=False)  # raises TaskNotFound for an unknown id
    for line in printed:
        cli.print_item({"line": line}, line)
    while follow:
        # Check whether the task has ended before reading its log. In the opposite order, the last
        # lines could be written between the two reads and never be printed.
        ended = _has_ended(cli.client, task_id)
        lines = cli.client.tasks.logs(task_id)
        for line in new_lines(printed, lines):
            cli.print_item({"line": line}, line)
        printed = lines
        if ended:
            return
        Event().wait(FOLLOW_INTERVAL_S)


def _has_ended(client: Client, task_id: str) -> bool:
    try:
        return client.tasks.get(task_id, load_blobs=False).state.ended
    except TaskNotFound:
        return True


def new_lines(before: list[str], now: list[str]) -> list[str]:
    """Returns the lines that were added to a log between the snapshots `before` and `now`.

    The oldest lines of `before` may be missing from `now`, because logs are trimmed.
    """
    for dropped in range(len(before)):
        kept = before[dropped:]
        if now[: len(kept)] == kept:
            return now[len(kept) :]
    return now
