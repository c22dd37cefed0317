"""`coordq bus list`, `show`, `groups`, `delete-group`, `capacity` and `delivery`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

import click

from coordq.base.wording import join_names, pluralize
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION, SIZE
from coordq.interfaces.cli.shared_options import confirm, limit_option, yes_option
from coordq.interfaces.cli.views.table import (
    Cell,
    Column,
    Columns,
    Fields,
    print_json,
)
from coordq.interfaces.dead_messages import DeadMessageCount, count_dead_messages
from coordq.interfaces.text_format import (
    format_age,
    format_number,
    format_size,
    format_whole_seconds,
    one_line,
)

if TYPE_CHECKING:
    from coordq.fleet.bus.calls.queries import (
        ChannelCapacity,
        ChannelView,
        GroupDelivery,
        GroupView,
    )


def _fill_level(view: ChannelView) -> Cell:
    return Cell(f"{view.fill_level:.0%}", "yellow" if view.fill_level >= NEARLY_FULL else "")


_CHANNEL_COLUMNS: Final[Columns[ChannelView]] = (
    Column("Channel", lambda view: view.name, truncate=True),
    Column("Waiting", lambda view: view.entries, right=True),
    Column("Size", lambda view: format_size(view.bytes), right=True, drop=1),
    Column("Full", _fill_level, right=True, drop=2),
    Column("Published", lambda view: view.published, right=True),
    Column("Done", lambda view: view.handled, right=True),
    Column("Groups", lambda view: len(view.groups), right=True, drop=1),
    Column("Slowest", lambda view: view.slowest_group or "-", truncate=True),
    Column("Last used", lambda view: _ago(view.used_ms), right=True, drop=3),
)
_CAPACITY_COLUMNS: Final[Columns[ChannelCapacity]] = (
    Column("Channel", lambda capacity: capacity.channel, truncate=True),
    Column("Messages", lambda capacity: capacity.max_entries, right=True),
    Column("Size", lambda capacity: format_size(capacity.max_bytes), right=True),
)
NEARLY_FULL: Final = 0.8
LAGS_SHOWN: Final = 10


@click.command("list", cls=CLICommand)
@limit_option()
def bus_list(cli: GlobalOptions, *, limit: int) -> None:
    """List channels in use: topics, mailboxes and sessions.

    The most recently used channel comes first. "Slowest" is the consumer group that is furthest
    behind.
    """
    views = cli.client.bus.channels(limit=limit)
    empty = "No channel has been used recently."
    cli.print_table(views, _CHANNEL_COLUMNS, empty=empty)


def _ago(ms: int) -> str:
    return f"{format_age(ms)} ago" if ms else "never"


def _format_age(ms: int | None) -> str:
    return "-" if ms is None else format_whole_seconds(ms)


@click.command("show", cls=CLICommand)
@click.argument("channel")
def bus_show(cli: GlobalOptions, *, channel: str) -> None:
    """Show a channel: its messages, its capacity and its consumer groups."""
    cli.print_fields(cli.client.bus.channel(channel), _channel_fields)


def _channel_fields(view: ChannelView) -> Fields:
    fields: Fields = [
        ("channel", view.name),
        ("waiting", f"{view.critical} critical, {view.normal} normal, {view.low} low"),
        ("messages", f"{format_number(view.entries)} of {format_number(view.max_entries)}"),
        ("size", f"{format_size(view.bytes)} of {format_size(view.max_bytes)}"),
        ("published", f"{format_number(view.published)}, {format_number(view.handled)} done"),
        ("groups", ", ".join(view.groups) or "none"),
        ("last used", _ago(view.used_ms)),
    ]
    if view.lags:
        lags = [f"{group} ({format_number(lag)})" for group, lag in view.lags.items()]
        fields.append(("behind", join_names(lags, LAGS_SHOWN)))
    if view.leaving:
        fields.append(("leaving", ", ".join(view.leaving)))
    return fields


def _dead_cell(count: DeadMessageCount) -> Cell:
    return Cell(str(count), "red" if count.amount else "")


def _group_columns(dead: Mapping[str, DeadMessageCount]) -> Columns[GroupView]:
    return (
        Column("Group", lambda view: view.name, truncate=True),
        Column(
            "Patterns", lambda view: " ".join(view.group.patterns) or "its mailbox", truncate=True
        ),
        Column("Lag", lambda view: view.lag, right=True),
        Column("Oldest", lambda view: _format_age(view.oldest_age_ms), right=True),
        Column("Unacked", lambda view: view.in_flight, right=True),
        Column("Delivered", lambda view: view.counters["taken"], right=True, drop=2),
        Column("Redelivered", lambda view: view.counters["again"], right=True, drop=3),
        Column("Handled", lambda view: view.counters["handled"], right=True),
        Column("Dead", lambda view: _dead_cell(dead[view.name]), right=True),
        Column("Consumers", lambda view: len(view.consumers), right=True),
        Column(
            "Last seen",
            lambda view: _ago(max(view.consumers.values(), default=0)),
            right=True,
            drop=1,
        ),
    )


@click.command("groups", cls=CLICommand)
@click.argument("names", nargs=-1, metavar="[NAME]...")
def bus_groups(cli: GlobalOptions, *, names: tuple[str, ...]) -> None:
    """List consumer groups: their patterns, lags, counters and consumers.

    The lag is the number of messages that a group has not finished, whether unread or
    unacknowledged. "Oldest" is the age of the oldest such message. "Dead" counts the group's dead
    letters that have not been requeued or purged, and has a "+" if there may be more.
    """
    views = [cli.client.bus.group(name) for name in names] if names else cli.client.bus.groups()
    dead = count_dead_messages(views, cli.client.bus.dead_letters.list)
    if cli.json:
        print_json([view.to_json() | {"dead_letters": dead[view.name].amount} for view in views])
    else:
        cli.print_table(views, _group_columns(dead), empty="There are no consumer groups.")


@click.command("delete-group", cls=CLICommand)
@click.argument("name")
@yes_option
def bus_delete_group(cli: GlobalOptions, *, name: str, yes: bool) -> None:
    """Delete a consumer group and its pending messages."""
    lag = cli.client.bus.group(name).lag
    subject = f"group {name} with {pluralize(lag, 'message')}"
    confirm(f"Delete {subject}?", yes=yes)
    cli.client.bus.delete_group(name)
    cli.print({"name": name, "dropped": lag}, f"deleted {subject}")


@click.command("capacity", cls=CLICommand)
@click.argument("channel", required=False)
@option("--max-entries N", "Message limit; 0 restores the default.", type=click.IntRange(min=0))
@option("--max-bytes", "Limit for the total size of the messages.", type=SIZE)
def bus_capacity(cli: GlobalOptions, *, channel: str | None, **limits: int | None) -> None:
    """Set how many messages can wait in a channel.

    CHANNEL can be a pattern such as 'orders.*', or '**' for all. Messages with low priority are
    accepted up to 80 % of the capacity, normal ones up to 100 %, critical ones up to 110 %. A limit
    that you leave out stays as it is. Without arguments, list all capacities that are set.
    """
    has_limit = any(limit is not None for limit in limits.values())
    if channel is not None and has_limit:
        capacity = cli.client.bus.set_channel_capacity(channel, **limits)
        text = f"{pluralize(capacity.max_entries, 'message')} and {format_size(capacity.max_bytes)}"
        shown = text if capacity.max_entries else "the default"
        cli.print(capacity, f"capacity of {channel}: {shown}")
    elif channel is None and not has_limit:
        capacities = cli.client.bus.channel_capacities()
        empty = "All channels have the default capacity."
        cli.print_table(capacities, _CAPACITY_COLUMNS, empty=empty)
    else:
        missing = "a CHANNEL" if channel is None else "--max-entries or --max-bytes"
        raise click.UsageError(
            f"Give {missing}, too; `coordq bus capacity` alone lists all capacities."
        )


def _delivery_count(delivery: GroupDelivery) -> int | str:
    return "-" if delivery.deliveries is None else delivery.deliveries


_DELIVERY_COLUMNS: Final[Columns[GroupDelivery]] = (
    Column("Group", lambda delivery: delivery.group),
    Column("State", lambda delivery: delivery.state),
    Column("Consumer", lambda delivery: delivery.consumer or "-", truncate=True),
    Column("Deliveries", _delivery_count, right=True, drop=1),
    Column("Reason", lambda delivery: one_line(delivery.reason) or "-", truncate=True),
)


@click.command("delivery", cls=CLICommand)
@click.argument("message_id", metavar="ID")
@option(
    "--wait",
    "Wait up to this time. The exit code is 1 unless all groups acknowledge.",
    type=DURATION,
)
def bus_delivery(cli: GlobalOptions, *, message_id: str, wait: float | None) -> None:
    """Show the delivery status of a message for each consumer group."""
    report = cli.client.bus.delivery(message_id, wait=wait)
    if cli.json:
        print_json(report)
    else:
        cli.print_table(report.groups, _DELIVERY_COLUMNS, empty="")
    if wait is not None and report.missing:
        raise click.exceptions.Exit(1)
