"""`coordq dead-letter`: tasks that have used up their retries."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from coordq.base.wording import pluralize
from coordq.interfaces.cli.click_base import CLIGroup, option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.notices import printing_warnings
from coordq.interfaces.cli.shared_options import (
    all_option,
    check_selection,
    confirm_count,
    current_options_option,
    dry_run_option,
    ids_argument,
    limit_option,
    print_changed,
    yes_option,
)
from coordq.interfaces.cli.views.table import Column, Columns
from coordq.interfaces.cli.work.tasks.list_show import (
    cursor_option,
    filter_options,
    print_page,
    read_filters,
)
from coordq.interfaces.text_format import format_age

if TYPE_CHECKING:
    from coordq.work.tasks.listing.model import ErrorGroup

dead_letter_command = CLIGroup(
    "dead-letter",
    help="List, requeue and purge tasks that have used up their retries.\n\n"
    "For messages between agents, use `coordq bus dead-letter`.",
)

_filters = option_group(
    filter_options,
    option("--error TEXT", "Only tasks with this text in their error."),
    option("--group KEY", "Only tasks of this group; see list --group-by-error."),
)
_selection = option_group(ids_argument, _filters, all_option, dry_run_option, yes_option)
GROUP_COLUMNS: Final[Columns[ErrorGroup]] = (
    Column("Group", lambda group: group.key),
    Column("Count", lambda group: group.count, right=True),
    Column("Newest", lambda group: format_age(group.newest_ms), right=True, drop=2),
    Column("Tasks", lambda group: ", ".join(group.names), truncate=True, drop=1),
    Column("Error", lambda group: f"{group.type}: {group.message}", truncate=True),
)


@dead_letter_command.command("list")
@_filters
@limit_option()
@cursor_option
@option("--group-by-error", "List all groups of similar errors instead.", is_flag=True)
def dead_letter_list(cli: GlobalOptions, *, group_by_error: bool, **options: Any) -> None:
    """List dead letters, the newest first."""
    if group_by_error:
        filters = read_filters(cli, options | {"limit": None, "cursor": None})
        groups = cli.client.dead_letters.groups(**filters)
        cli.print_table(groups, GROUP_COLUMNS, empty="There are no dead letters.")
    else:
        print_page(cli, cli.client.dead_letters.list, read_filters(cli, options))


def _confirmed(
    cli: GlobalOptions, action: str, ids: tuple[str, ...], *, all: bool, yes: bool, **options: Any
) -> Sequence[str]:
    """Asks the user to confirm an action on the selected dead letters.

    Returns their IDs, so that the action applies to those that the user was asked about.
    """
    dry_run = options.pop("dry_run")
    filters = read_filters(cli, options)
    check_selection(ids, filtered=all or bool(filters))
    selected = list(dict.fromkeys(ids)) or cli.client.dead_letters.ids(**filters)
    confirm_count(cli, action, "dead letter", len(selected), yes=yes, dry_run=dry_run)
    return selected


@dead_letter_command.command("requeue")
@_selection
@current_options_option
def dead_letter_requeue(
    cli: GlobalOptions, *, ids: tuple[str, ...], current_options: bool, **options: Any
) -> None:
    """Run dead letters again, with their attempts reset.

    A task stays a dead letter if its queue is full, if another task holds its unique key, or if
    its parents have not let it start. The command lists the tasks that it could not requeue.
    """
    from coordq.work.tasks.dead_letters.calls import summarize_refusals

    # Skip the confirmation if IDs were given, or if a script runs this command. That is safe,
    # because requeueing loses no data.
    if ids or not sys.stdin.isatty():
        options["yes"] = True
    selected = _confirmed(cli, "Requeue", ids, **options)
    kept: dict[str, str] = {}
    requeue = partial(cli.client.dead_letters.requeue, current_options=current_options)
    with printing_warnings(cli):
        requeued = requeue(*selected, on_kept=kept.__setitem__) if selected else 0
    if not kept:
        print_changed(cli, "requeued", requeued, ids)
        return
    summary = f"requeued {pluralize(requeued, 'dead letter')}"
    cli.print({"requeued": requeued, "kept": kept}, summary, *summarize_refusals(kept))


@dead_letter_command.command("purge")
@_selection
def dead_letter_purge(cli: GlobalOptions, *, ids: tuple[str, ...], **options: Any) -> None:
    """Delete dead letters permanently."""
    from coordq.work.tasks.dead_letters.calls import describe_kept

    selected = _confirmed(cli, "Permanently delete", ids, **options)
    kept: dict[str, str] = {}
    deleted = cli.client.dead_letters.purge(*selected, on_kept=kept.__setitem__) if selected else 0
    if not kept:
        print_changed(cli, "deleted", deleted, ids)
        return
    text = f"deleted {pluralize(deleted, 'dead letter')}; {describe_kept(kept)}"
    cli.print({"deleted": deleted, "kept": kept}, text)
