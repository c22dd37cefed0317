"""`coordq queue limit`: limits of rate, concurrency, quota and order."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.durations import format_duration
from coordq.base.wording import format_decimal
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import given_options
from coordq.interfaces.cli.views.table import Column, Columns, Fields
from coordq.interfaces.text_format import format_number

if TYPE_CHECKING:
    from coordq.work.limits.calls import LimitView

_EXAMPLES: Final = """\b
Examples:
  coordq queue limit set openai --rate 100/min            # for each key of openai:<key>
  coordq queue limit set openai:gpt-4 --rate 20/min --concurrency 4
  coordq queue limit set queue:reports --concurrency 2
  coordq queue limit set task:rebuild --concurrency 1 --on-conflict cancel-oldest
  coordq queue limit set chat --ordered                   # for each key of chat:<key>
  coordq queue limit set tenant --quota 50000/day        # for each tenant
"""


limit_command = CLIGroup(
    "limit", help="Limit how often tasks start, how many run at once, and what they spend."
)


@limit_command.command("set", epilog=_EXAMPLES)
@click.argument("name")
@option("--rate N/TIME", "How many tasks may start: 5/s, 100/min or 30/10s.")
@option("--burst N", "How many tasks may start at once after a pause.", type=int)
@option(
    "--window",
    "bucket: refill evenly. sliding: never exceed the rate in any period.",
    choices=("bucket", "sliding"),
)
@option("--concurrency N", "How many tasks may run at once.", type=int)
@option(
    "--on-conflict",
    "What to do with a task above --concurrency. Default: queue.",
    choices=("queue", "cancel-oldest", "cancel-newest", "skip"),
)
@option("--quota N/TIME", "Units to spend in a period: 50000/day.")
@option(
    "--ordered/--no-ordered",
    "Run the tasks of each key one at a time, in the order of enqueueing.",
    default=None,
)
@option("--unlimited", "Remove all settings, and let the tasks run.", is_flag=True, default=None)
def limit_set(cli: GlobalOptions, *, name: str, **options: Any) -> None:
    """Add a limit, or change some of its settings.

    NAME is a limit that tasks name with --limit, or queue:QUEUE, task:NAME or tenant:TENANT, which
    apply to all tasks of that queue, name or tenant. Without the part after the colon, the limit
    applies separately to each queue, task name or tenant.

    Settings that you leave out stay as they are. To remove one, use --rate none, --quota none or
    --concurrency 0.
    """
    given = given_options(options)
    changes = {setting: None if value == "none" else value for setting, value in given.items()}
    view = cli.client.limits.set(name, **changes)
    cli.print(view, f"limit {name} allows {_allows(view)}")


@limit_command.command("list")
def limit_list(cli: GlobalOptions) -> None:
    """List the limits that are set, paused or have tasks waiting."""
    cli.print_table(cli.client.limits.list(), _COLUMNS, empty="There are no limits.")


@limit_command.command("show")
@click.argument("name")
def limit_show(cli: GlobalOptions, *, name: str) -> None:
    """Show a limit, or one of its keys as NAME:KEY."""
    cli.print_fields(cli.client.limits.get(name), _fields)


@limit_command.command("delete")
@click.argument("name")
def limit_delete(cli: GlobalOptions, *, name: str) -> None:
    """Delete a limit; tasks that wait for it continue."""
    cli.client.limits.delete(name)
    cli.print({"name": name, "deleted": True}, f"limit {name} is deleted")


@limit_command.command("pause")
@click.argument("name")
@option("--duration", "How long to pause. Default: until resumed.", type=DURATION)
def limit_pause(cli: GlobalOptions, *, name: str, duration: float | None) -> None:
    """Stop starting tasks that count against a limit; running tasks continue."""
    cli.client.limits.pause(name, duration)
    cli.print({"name": name, "paused": True}, f"limit {name} is paused")


@limit_command.command("resume")
@click.argument("name")
def limit_resume(cli: GlobalOptions, *, name: str) -> None:
    """Resume a paused limit."""
    cli.client.limits.resume(name)
    cli.print({"name": name, "resumed": True}, f"limit {name} is resumed")


def _fields(view: LimitView) -> Fields:
    fields: Fields = [
        ("limit", view.limiter),
        ("allows", _allows(view)),
        ("running", format_number(view.running)),
        ("waiting", format_number(view.waiting)),
        ("next start", _next_start(view)),
    ]
    if view.limit is not None and view.limit.quota is not None:
        units, _ = view.limit.quota
        fields.append(("spent", f"{format_decimal(view.spent)} of {format_decimal(units)} units"))
    return fields


def _allows(view: LimitView) -> str:
    if view.limit is None:
        return "nothing until it is set" if view.is_unset else "anything"
    return view.limit.describe() + ("" if view.is_exact else f", like every {view.limit.name}")


def _next_start(view: LimitView) -> str:
    if view.paused_ms is None:
        return "paused"
    if view.paused_ms:
        return f"paused for {format_duration(view.paused_ms)}"
    if view.next_start_ms is None:
        return "when it is set" if view.is_unset else "when a task ends"
    return f"in {format_duration(view.next_start_ms)}" if view.next_start_ms else "now"


_COLUMNS: Final[Columns[LimitView]] = (
    Column("Limit", lambda view: view.limiter),
    Column("Allows", _allows, truncate=True),
    Column("Running", lambda view: view.running, right=True, drop=1),
    Column("Waiting", lambda view: view.waiting, right=True),
    Column("Next start", _next_start, drop=2),
)
