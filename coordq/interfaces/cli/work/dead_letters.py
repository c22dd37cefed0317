"""`coordq queue dead-letter`: tasks that have used up their retries."""

from __future__ import annotations

from typing import Any

from coordq.base.durations import format_duration
from coordq.base.wording import pluralize
from coordq.interfaces.cli.click_base import CLIGroup, option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.notices import printing_warnings
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import (
    AT_ONCE_MAX,
    all_option,
    check_selection,
    confirm,
    ids_argument,
    limit_option,
    print_changed,
    yes_option,
)
from coordq.interfaces.cli.work.tasks.list_show import find_tasks, print_tasks

dead_letter_command = CLIGroup(
    "dead-letter", help="List, requeue and purge tasks that have used up their retries."
)


_filters = option_group(
    option("--queue -q NAME", "Only tasks of this queue.", default=""),
    option("--name -n NAME", "Only tasks with this name.", default=""),
)
_age_option = option("--older-than", "Only tasks that failed longer ago than this.", type=DURATION)


@dead_letter_command.command("list")
@_filters
@_age_option
@limit_option()
def dead_letter_list(cli: GlobalOptions, **filters: Any) -> None:
    """List dead letters, the newest first."""
    print_tasks(cli, find_tasks(cli.client, state="failed", **filters))


@dead_letter_command.command("requeue")
@ids_argument
@_filters
@all_option
def dead_letter_requeue(
    cli: GlobalOptions, *, ids: tuple[str, ...], queue: str, name: str, all: bool
) -> None:
    """Run dead letters again, with all their attempts; at most 10,000 at once."""
    check_selection(ids, filtered=all or bool(queue or name))
    with printing_warnings(cli):
        requeued = cli.client.dead_letters.requeue(
            *ids, queue=queue, name=name, everything=all, limit=AT_ONCE_MAX
        )
    print_changed(cli, "requeued", requeued, ids)


@dead_letter_command.command("purge")
@ids_argument
@_filters
@_age_option
@all_option
@yes_option
def dead_letter_purge(
    cli: GlobalOptions,
    *,
    ids: tuple[str, ...],
    queue: str,
    name: str,
    older_than: float | None,
    all: bool,
    yes: bool,
) -> None:
    """Delete dead letters permanently; at most 10,000 at once."""
    from coordq.work.tasks.dead_letters.calls import describe_kept

    check_selection(ids, filtered=all or bool(queue or name or older_than))
    selected = pluralize(len(set(ids)), "dead letter") if ids else "all dead letters"
    selected += f" named {name}" if name else ""
    selected += f" of queue {queue}" if queue else ""
    selected += f" older than {format_duration(older_than * 1000)}" if older_than else ""
    confirm(f"Delete {selected} permanently?", yes=yes)
    kept: dict[str, str] = {}
    deleted = cli.client.dead_letters.purge(
        *ids,
        queue=queue,
        name=name,
        older_than=older_than or 0.0,
        everything=all,
        limit=AT_ONCE_MAX,
        on_kept=kept.__setitem__,
    )
    if not kept:
        print_changed(cli, "deleted", deleted, ids)
        return
    text = f"deleted {pluralize(deleted, 'dead letter')}; {describe_kept(kept)}"
    cli.print({"deleted": deleted, "kept": kept}, text)
