"""`coordq task`: the commands for tasks that are not needed every day."""

from __future__ import annotations

from datetime import timedelta

import click

from coordq.base.wording import pluralize
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION, ID
from coordq.interfaces.cli.shared_options import confirm, yes_option
from coordq.interfaces.cli.work.check_replay import journal_command
from coordq.interfaces.cli.work.claims import beat_command, claim_command, finish_command
from coordq.interfaces.cli.work.erase import erase_job_command
from coordq.interfaces.cli.work.tasks.approvals_and_signals import approvals_command
from coordq.interfaces.cli.work.tasks.events import events_command
from coordq.interfaces.cli.work.tasks.list_show import logs_command, read_filters
from coordq.interfaces.cli.work.tasks.progress import progress_command

task_command = CLIGroup(
    "task",
    help="Follow tasks, list their approvals, and run tasks from a shell.",
    epilog="The everyday commands have no group: coordq enqueue, list, show, result, why, cancel "
    "and retry.",
    commands=[
        logs_command,
        progress_command,
        events_command,
        approvals_command,
        journal_command,
        claim_command,
        beat_command,
        finish_command,
        erase_job_command,
    ],
)


@task_command.command("files", epilog="Example: coordq task files ID ./result")
@click.argument("task_id", type=ID, metavar="ID")
@click.argument("folder", metavar="DIR")
def files_command(cli: GlobalOptions, *, task_id: str, folder: str) -> None:
    """Write the stored files of a task's workspace to a new folder.

    The folder lacks what is not stored: excluded files, and files from before the first step that
    no step has changed.
    """
    paths = cli.client.tasks.save_files(task_id, folder)
    written = f"wrote {pluralize(len(paths), 'file')} to {folder}"
    cli.print({"folder": folder, "files": paths}, written)


@task_command.command("purge-results", epilog="Example: coordq task purge-results --older-than 1h")
@option("--queue -q NAME", "Only tasks of this queue.")
@option("--name -n NAME", "Only tasks of this name.")
@option("--older-than DURATION", "Minimum time since a task ended.", type=DURATION, default="0")
@yes_option
def purge_results_command(
    cli: GlobalOptions, *, queue: str | None, name: str | None, older_than: float, yes: bool
) -> None:
    """Delete succeeded and cancelled tasks with their results, to free memory.

    Dead letters are kept, as are results that other tasks still need. Without --queue and
    --name, ended flows are deleted too, except failed ones that have a dead letter.
    """
    which = "the matching" if queue or name or older_than else "all"
    age = {"older_than": timedelta(seconds=older_than)}
    until = None if yes else read_filters(cli, age)["until"]
    confirm(f"Delete {which} results? This cannot be undone.", yes=yes)
    deleted = cli.client.tasks.purge_results(
        queue=queue, name=name, older_than=older_than, until=until
    )
    cli.print({"deleted": deleted}, f"deleted {pluralize(deleted, 'task')}")
