"""`coordq cancel` and `coordq retry`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from coordq.base.wording import pluralize
from coordq.errors import CoordqError, NotFound, Refused, TaskNotFound
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.errors import report
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.notices import explaining_missing_task, printing_warnings
from coordq.interfaces.cli.param_types import ID
from coordq.interfaces.cli.shared_options import (
    confirm,
    confirm_count,
    current_options_option,
    dry_run_option,
    ids_argument,
    yes_option,
)
from coordq.interfaces.cli.views.table import print_json, print_text
from coordq.interfaces.cli.work.tasks.list_show import (
    UNFINISHED,
    filter_options,
    read_filters,
    state_option,
    until_now,
)

if TYPE_CHECKING:
    from coordq._sync.client import Client

Outcome = tuple[str, dict[str, Any]]
"""The result for one task, as text and as JSON."""


@click.command("cancel", cls=CLICommand)
@ids_argument
@state_option
@filter_options
@option("--reason TEXT", default="cancelled by request")
@option("--force", "End them now, without their clean-up steps.", is_flag=True)
@dry_run_option
@yes_option
def cancel_command(
    cli: GlobalOptions,
    *,
    ids: tuple[str, ...],
    reason: str,
    force: bool,
    yes: bool,
    dry_run: bool,
    **options: Any,
) -> None:
    """Cancel tasks; running ones are interrupted.

    The tasks that they have spawned are cancelled too, unless they are detached. The id of one
    of RQ's jobs stops that job, if a coordq worker runs it. Instead of ids, you can give filters.
    """
    ask = partial(confirm_count, cli, "Cancel", "task", dry_run=dry_run)
    filters = read_filters(cli, options)
    if bool(ids) == bool(filters):
        raise click.UsageError("Give either IDs, or filters such as --queue.")
    if filters:
        filters = filters if yes else until_now(cli, filters)
        states = [state for state in UNFINISHED if filters.get("state", state) == state]
        counts = [
            cli.client.tasks.count(**dict[str, Any](filters, state=state)) for state in states
        ]
        total = sum(counted.count for counted in counts)
        ask(total, exact=all(counted.exact for counted in counts), yes=yes)
        cancelled = cli.client.tasks.cancel_many(reason=reason, force=force, **filters)
        cli.print({"cancelled": cancelled}, f"cancelled {pluralize(cancelled, 'task')}")
        return
    ask(len(set(ids)), yes=yes or len(set(ids)) == 1)

    def cancel(client: Client, task_id: str) -> Outcome:
        try:
            with explaining_missing_task(client, task_id, "cancel"):
                result = client.tasks.cancel(task_id, reason=reason, force=force)
        except TaskNotFound as error:
            from coordq.interfaces.rq_jobs import find_task_of_job

            running = find_task_of_job(client, task_id, error, cancel=True)
            result = client.tasks.cancel(running, reason=reason, force=force)
        if result.requested and result.worker is None:
            text = "cancellation requested, it ends after its clean-up steps, or now with --force"
        elif result.requested:
            text = f"running, cancellation requested from worker {result.worker}"
        elif result.state == "cancelled":
            text = "cancelled"
        else:
            text = f"already {result.state}, nothing was changed"
        return text, {"state": result.state.value, "worker": result.worker}

    _for_each(cli, ids, cancel)


@click.command("retry", cls=CLICommand)
@click.argument("ids", type=ID, nargs=-1, required=True, metavar="ID...")
@option(
    "--budget UNITS", "Set a new budget, and retry the descendants that ran out of it.", type=float
)
@click.option(
    "--from", "--from-step", "from_step", metavar="STEP", help="Repeat this step and all after it."
)
@option("--dry-run", "With --from, only print what would run again.", is_flag=True)
@current_options_option
@yes_option
def retry_command(
    cli: GlobalOptions,
    *,
    ids: tuple[str, ...],
    budget: float | None,
    from_step: str | None,
    dry_run: bool,
    current_options: bool,
    yes: bool,
) -> None:
    """Run failed, cancelled or scheduled tasks now, with all their attempts.

    The id of a flow retries that flow. The id of one of RQ's jobs retries that job, if it has
    failed or was stopped on a coordq worker.

    With --from, the task must have ended, and may have succeeded. The command first prints what
    will run again, and asks you if it runs in a terminal.
    """
    if dry_run and from_step is None:
        raise click.UsageError("--dry-run needs --from.")

    def retry(client: Client, task_id: str) -> Outcome:
        try:
            with explaining_missing_task(client, task_id, "retry"):
                task = client.tasks.retry(task_id, budget=budget, current_options=current_options)
            state: str = task.state.value
        except TaskNotFound as error:
            from coordq.interfaces.rq_jobs import find_task_of_job

            if current_options and "flow" in error.facts:
                raise click.UsageError(
                    f"{task_id} is a flow, and --current-options is for tasks. Give the ids of its "
                    f"failed nodes from `coordq flow show {task_id}`."
                ) from None
            if budget is not None or current_options:
                raise
            if "flow" in error.facts:
                state = client.flows.retry(task_id).state
            else:
                ended = find_task_of_job(client, task_id, error, cancel=False)
                state = client.tasks.retry(ended).state.value
        return state, {"state": state, "worker": None}

    change: Callable[[Client, str], Outcome] = retry
    if from_step is not None:
        changes: dict[str, Any] = {"budget": budget, "current_options": current_options}
        change = partial(_rewind, cli=cli, step=from_step, dry_run=dry_run, yes=yes, **changes)
    with printing_warnings(cli):
        _for_each(cli, ids, change)


def _rewind(
    client: Client,
    task_id: str,
    *,
    cli: GlobalOptions,
    step: str,
    dry_run: bool,
    yes: bool,
    **changes: Any,
) -> Outcome:
    """Says what will run again, and then retries a task from a step."""
    with explaining_missing_task(client, task_id, "retry"):
        preview = client.tasks.preview_retry(task_id, from_step=step)
    asks = sys.stdin.isatty() and not yes and not dry_run
    if asks or not cli.json:
        for line in str(preview).splitlines():
            print_text(line, err=cli.json)
    if dry_run:
        return "nothing was changed", preview.to_json()
    confirm(f"Retry task {task_id} from step {preview.from_step!r}?", yes=not asks)
    task = client.tasks.retry(task_id, from_step=step, expected_version=preview.version, **changes)
    return task.state.value, {"state": task.state.value, "worker": None, **preview.to_json()}


def _for_each(
    cli: GlobalOptions, ids: Sequence[str], change: Callable[[Client, str], Outcome]
) -> None:
    """Change each task. Reports tasks that are not found or refuse, and goes on with the others."""
    exit_code = 0
    results: list[dict[str, Any]] = []
    for task_id in dict.fromkeys(ids):
        try:
            text, fields = change(cli.client, task_id)
        except CoordqError as error:
            if error.exit_code not in {NotFound.exit_code, Refused.exit_code}:
                raise
            exit_code = max(exit_code, report(error, as_json=cli.json))
            results.append({"id": task_id, "error": error.code})
        else:
            results.append({"id": task_id, **fields})
            if not cli.json:
                print_text((task_id, text))
    if cli.json:
        print_json(results)
    if exit_code:
        raise click.exceptions.Exit(exit_code)
