"""`coordq cancel`, `coordq retry` and `coordq resume`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.wording import pluralize
from coordq.errors import CoordqError, NotFound, Refused, TaskNotFound
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.errors import report
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.notices import explaining_missing_task, printing_warnings
from coordq.interfaces.cli.shared_options import (
    confirm,
    confirm_count,
    current_options_option,
    dry_run_option,
    ids_argument,
    user_name,
    yes_option,
)
from coordq.interfaces.cli.views.previews import preview_lines
from coordq.interfaces.cli.views.table import print_json, print_text
from coordq.interfaces.cli.work.tasks.list_show import filter_options, read_filters, state_option

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.jobs._sync.api import Job
    from coordq.work.journal.resume.model import ResumePreview
    from coordq.work.journal.rewind.model import RewindPreview

Outcome = tuple[str, dict[str, Any]]
"""The result for one task, as text and as JSON."""
SKIPPED: Final = frozenset({NotFound.exit_code, Refused.exit_code})
"""Exit codes of errors that affect only one task. A command reports them and continues."""


@click.command("cancel", cls=CLICommand)
@ids_argument
@state_option
@filter_options
@option("--reason TEXT", default="cancelled by request")
@option("--job", "Cancel the whole job of each task: all tasks and messages.", is_flag=True)
@option("--force", "Cancel immediately, skipping clean-up steps.", is_flag=True)
@dry_run_option
@yes_option
def cancel_command(
    cli: GlobalOptions,
    *,
    ids: tuple[str, ...],
    reason: str,
    job: bool,
    force: bool,
    yes: bool,
    dry_run: bool,
    **options: Any,
) -> None:
    """Cancel tasks; running ones are interrupted.

    The tasks that they have spawned are cancelled too, unless they are detached. Instead of ids,
    you can give filters. They select the tasks that match before the command asks you.
    """
    ask = partial(confirm_count, cli, "Cancel", "task", dry_run=dry_run)
    filters = read_filters(cli, options)
    if bool(ids) == bool(filters):
        raise click.UsageError("Give either IDs, or filters such as --queue.")
    if job:
        if filters or force:
            raise click.UsageError("--job takes IDs, and neither filters nor --force.")
        jobs = {task_id: cli.client.jobs.get(task_id) for task_id in ids}
        amount = len({one.id for one in jobs.values()})
        confirm_count(cli, "Cancel", "job", amount, dry_run=dry_run, yes=yes or amount == 1)
        _for_each(cli, ids, lambda task_id: _cancel_job(jobs[task_id], reason))
        return
    if filters:
        tasks = cli.client.tasks
        selected = tasks.unfinished_ids(**filters)
        ask(len(selected), yes=yes)
        cancelled = tasks.cancel_many(*selected, reason=reason, force=force) if selected else 0
        cli.print({"cancelled": cancelled}, f"cancelled {pluralize(cancelled, 'task')}")
        return
    ask(len(set(ids)), yes=yes or len(set(ids)) == 1)

    def cancel(task_id: str) -> Outcome:
        with explaining_missing_task(cli.client, task_id, "cancel"):
            result = cli.client.tasks.cancel(task_id, reason=reason, force=force)
        if result.requested and result.worker is None:
            text = "cancellation requested, it ends after its clean-up steps, or now with --force"
        elif result.requested:
            text = f"running, cancellation requested from worker {result.worker}"
        elif result.state == "cancelled":
            text = "cancelled"
        elif result.state == "failed" and cli.client.tasks.children(task_id):
            text = "already failed, its unfinished children are cancelled"
        else:
            text = f"already {result.state}, nothing was changed"
        if not result.requested and result.state != "cancelled":
            text += _hint_at_job(cli.client, task_id)
        return text, {"state": result.state.value, "worker": result.worker}

    _for_each(cli, ids, cancel)


def _cancel_job(job: Job, reason: str) -> Outcome:
    job.cancel(reason)
    return f"cancelled its job {job.id}", {"job_id": job.id}


def _hint_at_job(client: Client, task_id: str) -> str:
    status = client.jobs.get(task_id).status(limit=1)
    if status.cancel_reason or not status.unfinished:
        return ""
    return f". Its job continues: stop that with `coordq cancel --job {status.id}`"


_RETRY_MANY = "To retry many failed tasks, use `coordq dead-letter requeue`."


@click.command("retry", cls=CLICommand, unknown_option_hint=_RETRY_MANY)
@ids_argument
@option("--state -s", "With --name, select held tasks instead of giving IDs.", choices=("held",))
@option("--name -n NAME", "With --state held, the name of the tasks.")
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
    state: str | None,
    name: str | None,
    from_step: str | None,
    dry_run: bool,
    yes: bool,
    **changes: Any,
) -> None:
    """Run failed, cancelled or scheduled tasks now, with their attempts reset.

    Pass a flow's ID to retry that flow.

    With --from, the task must be held or have ended, possibly with success. The command first
    prints the steps that will run again, and asks for confirmation on a terminal. Without --from, a
    held task is replayed against the current code, and stays held if the mismatch remains.

    \f
    STEP is a key that `coordq show` lists. If several steps have that key, add the number, as in
    `search#2`. A step inside another is `outer/inner`. The names under which an agent's calls are
    listed work too, as in `--from 'tool refund #2'`. With `--state held --name NAME --from STEP`,
    the command shows what will run again and in how many tasks, and needs --yes if it cannot ask
    you.

    With --budget, earlier spending still counts. Messages that became dead letters because of that
    budget are delivered again, even if the task itself has succeeded.
    """  # noqa: D301 - click's markers
    if dry_run and from_step is None:
        raise click.UsageError("--dry-run needs --from.")
    if bool(state) != bool(name) or bool(ids) == bool(name):
        raise click.UsageError(f"Give either IDs, or --state held and --name. {_RETRY_MANY}")
    selected = ids or _held_ids(cli.client, str(name))
    with printing_warnings(cli):
        if from_step is None:
            _for_each(cli, selected, partial(_retry, cli.client, **changes))
        elif ids:
            rewind = partial(_rewind, cli, step=from_step, dry_run=dry_run, yes=yes, **changes)
            _for_each(cli, ids, rewind)
        else:
            preview = partial(cli.client.tasks.preview_retry, from_step=from_step)
            apply = partial(_apply_rewind, cli.client, from_step, **changes)
            _preview_and_apply(cli, "Rewind", selected, preview, apply, dry_run=dry_run, yes=yes)


def _retry(client: Client, task_id: str, *, budget: float | None, current_options: bool) -> Outcome:
    try:
        with explaining_missing_task(client, task_id, "retry"):
            task = client.tasks.retry(task_id, budget=budget, current_options=current_options)
        state: str = task.state.value
    except TaskNotFound as error:
        if current_options and "flow" in error.facts:
            raise click.UsageError(
                f"{task_id} is a flow, and --current-options is for tasks. Give the ids of its "
                f"failed nodes from `coordq flow show {task_id}`."
            ) from None
        if budget is not None or "flow" not in error.facts:
            raise
        state = client.flows.retry(task_id).state
    return state, {"state": state, "worker": None}


def _rewind(
    cli: GlobalOptions, task_id: str, *, step: str, dry_run: bool, yes: bool, **changes: Any
) -> Outcome:
    """Prints a preview, asks for confirmation, and retries a task from a step."""
    with explaining_missing_task(cli.client, task_id, "retry"):
        preview = cli.client.tasks.preview_retry(task_id, from_step=step)
    asks = sys.stdin.isatty() and not yes and not dry_run
    if asks or not cli.json:
        print_text(*str(preview).splitlines(), err=cli.json)
    if dry_run:
        return "nothing was changed", preview.to_json()
    confirm(f"Retry task {task_id} from step {preview.from_step!r}?", yes=not asks)
    return _apply_rewind(cli.client, step, preview, **changes)


def _apply_rewind(client: Client, step: str, preview: RewindPreview, **changes: Any) -> Outcome:
    version = preview.version
    task = client.tasks.retry(preview.id, from_step=step, expected_version=version, **changes)
    return task.state.value, {"state": task.state.value, "worker": None, **preview.to_json()}


@click.command("resume", cls=CLICommand)
@ids_argument
@option("--name -n NAME", "Select all held tasks with this name instead of giving IDs.")
@option("--by NAME", "Who decided. Default: your user name.")
@option("--dry-run", "Only print the stored outcomes that may be skipped.", is_flag=True)
@yes_option
def resume_command(
    cli: GlobalOptions,
    *,
    ids: tuple[str, ...],
    name: str | None,
    by: str | None,
    dry_run: bool,
    yes: bool,
) -> None:
    """Resume tasks that are held because of a replay mismatch.

    A task is held when new code requests different steps or waits than the task's journal records.
    After a resume, the new code receives each stored outcome that it requests. All other outcomes
    are skipped, even a rejected approval. The command first prints these outcomes and asks for
    confirmation. `coordq show` later reports who resumed the task.

    A task that is merely waiting needs no resume. It continues by itself when its wait ends.

    \f
    A step whose stored result no longer matches its type runs again.
    """  # noqa: D301 - click's markers
    if bool(ids) == bool(name):
        raise click.UsageError("Give either IDs, or --name.")
    tasks = cli.client.tasks

    def resume(preview: ResumePreview) -> Outcome:
        task = tasks.resume(preview.id, by=by or user_name(), expected_digest=preview.digest)
        return task.state.value, {"state": task.state.value, **preview.to_json()}

    selected = ids or _held_ids(cli.client, str(name))
    _preview_and_apply(
        cli, "Resume", selected, tasks.preview_resume, resume, dry_run=dry_run, yes=yes
    )


def _held_ids(client: Client, name: str) -> list[str]:
    """Returns the IDs of all held tasks named `name`. Raises NotFound if there are none."""
    page = client.tasks.list(state="held", name=name)
    ids = [task.id for task in page]
    while page.cursor:
        page = client.tasks.list(state="held", name=name, cursor=page.cursor)
        ids += (task.id for task in page)
    if not ids:
        raise NotFound(f"No task {name!r} is held. See `coordq list --state held`.")
    return ids


def _preview_and_apply[Preview: (ResumePreview, RewindPreview)](
    cli: GlobalOptions,
    verb: str,
    ids: Sequence[str],
    read_preview: Callable[[str], Preview],
    apply: Callable[[Preview], Outcome],
    *,
    dry_run: bool,
    yes: bool,
) -> None:
    """Previews a change to each task, asks for confirmation once, and then applies the changes."""
    previews: dict[str, Preview] = {}
    refusals: dict[str, CoordqError] = {}
    for task_id in dict.fromkeys(ids):
        try:
            previews[task_id] = read_preview(task_id)
        except CoordqError as error:
            if error.exit_code not in SKIPPED:
                raise
            refusals[task_id] = error
    asks = not yes and not dry_run
    if not cli.json or (asks and sys.stdin.isatty()):
        print_text(*preview_lines(list(previews.values())), err=cli.json)
    if asks and previews:
        others = f", and leave out {len(refusals):,} that cannot be changed" if refusals else ""
        confirm(f"{verb} {pluralize(len(previews), 'task')}{others}?", yes=False)

    def change(task_id: str) -> Outcome:
        if task_id in refusals:
            raise refusals[task_id]
        preview = previews[task_id]
        return ("nothing was changed", preview.to_json()) if dry_run else apply(preview)

    # In a dry run without --json, report only the tasks that were rejected. Printing "nothing was
    # changed" for every other task would push the previews off the screen.
    _for_each(cli, list(refusals) if dry_run and not cli.json else ids, change)


def _for_each(cli: GlobalOptions, ids: Sequence[str], change: Callable[[str], Outcome]) -> None:
    """Applies `change` to each task, reporting and skipping tasks that cannot be changed."""
    exit_code = 0
    results: list[dict[str, Any]] = []
    for task_id in dict.fromkeys(ids):
        try:
            text, fields = change(task_id)
        except CoordqError as error:
            if error.exit_code not in SKIPPED:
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
