"""`coordq bus dead-letter`: messages that no consumer could handle."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from coordq.base.wording import pluralize
from coordq.interfaces.cli.click_base import CLIGroup, option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.shared_options import (
    all_option,
    check_selection,
    confirm,
    ids_argument,
    limit_option,
    print_changed,
    yes_option,
)
from coordq.interfaces.cli.views.table import Column, Columns
from coordq.interfaces.text_format import format_time, one_line

if TYPE_CHECKING:
    from coordq._sync.client import Client

_COLUMNS: Final[Columns[dict[str, Any]]] = (
    Column("ID", lambda letter: letter["id"]),
    Column("Group", lambda letter: letter["group"] or "-", truncate=True),
    Column("Channel", lambda letter: letter["channel"], truncate=True),
    Column("Deliveries", lambda letter: letter["deliveries"], right=True, drop=2),
    Column("Time", lambda letter: format_time(letter["at_ms"]), drop=1),
    Column("Reason", lambda letter: one_line(letter["reason"]), truncate=True),
)
_filters = option_group(
    option("--group NAME", "Only messages of this group.", default=""),
    option("--channel CHANNEL", "Only messages published to this channel.", default=""),
)


bus_dead_letter = CLIGroup("dead-letter", help="List, requeue and purge failed messages.")


@bus_dead_letter.command("list")
@_filters
@limit_option()
def bus_dead_letter_list(cli: GlobalOptions, *, group: str, channel: str, limit: int) -> None:
    """List dead letters of the bus, the newest first. Secrets are masked."""
    from coordq.interfaces.masking import mask_dead_message

    letters = cli.client.bus.dead_letters.list(group=group, channel=channel, limit=limit)
    shown = [mask_dead_message(letter) for letter in letters]
    cli.print_table(shown, _COLUMNS, empty="There are no dead letters.")


@bus_dead_letter.command("requeue")
@ids_argument
@_filters
@all_option
def bus_dead_letter_requeue(cli: GlobalOptions, *, ids: tuple[str, ...], **filters: Any) -> None:
    """Redeliver dead letters, each to the group that failed to handle it."""
    selected = _select(cli.client, ids, **filters)
    requeued = cli.client.bus.dead_letters.requeue(*selected)
    print_changed(cli, "requeued", requeued, ids)


@bus_dead_letter.command("purge")
@ids_argument
@_filters
@all_option
@yes_option
def bus_dead_letter_purge(
    cli: GlobalOptions, *, ids: tuple[str, ...], yes: bool, **filters: Any
) -> None:
    """Delete dead letters of the bus permanently."""
    selected = _select(cli.client, ids, **filters)
    confirm(f"Delete {pluralize(len(selected), 'dead letter')} permanently?", yes=yes)
    deleted = cli.client.bus.dead_letters.purge(*selected)
    print_changed(cli, "deleted", deleted, ids)


def _select(
    client: Client, ids: tuple[str, ...], group: str, channel: str, *, all: bool
) -> list[str]:
    check_selection(ids, filtered=all or bool(group or channel))
    if ids:
        return list(dict.fromkeys(ids))
    return client.bus.dead_letters.ids(group=group, channel=channel)
