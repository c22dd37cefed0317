"""`coordq plan`: read shared plans."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Final

import click

from coordq.base.wording import did_you_mean
from coordq.errors import NotFound
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import TIME
from coordq.interfaces.cli.shared_options import user_name
from coordq.interfaces.cli.views import plans as views
from coordq.interfaces.cli.views.table import print_json, print_table, print_text

if TYPE_CHECKING:
    from coordq.coordination.plans._sync.plan import Plan

_EXAMPLES: Final = """\b
Examples:
  coordq plan show release
  coordq plan show release docs
  coordq plan history release docs
"""
_plan_argument = click.argument("name", metavar="PLAN")


@click.group("plan", cls=CLIGroup, epilog=_EXAMPLES)
def plan_command(_cli: GlobalOptions) -> None:
    """Read shared plans.

    Plans are created and edited in Python, with `client.plans.open`.
    """


def _open(cli: GlobalOptions, name: str) -> Plan:
    """Open a plan; it is closed with the client. Raises NotFound (plan-not-found)."""
    return cli.client.plans.open(name, me=user_name(), create=False)


@plan_command.command("list")
def plan_list(cli: GlobalOptions) -> None:
    """List all plans."""
    empty = "There are no plans: create one with `client.plans.open`."
    cli.print_table(cli.client.plans.list(), views.PLAN_COLUMNS, empty=empty)


@plan_command.command("show")
@_plan_argument
@click.argument("item", required=False)
@option("--at", "As it was at this time.", type=TIME)
def plan_show(
    cli: GlobalOptions, *, name: str, item: str | None, at: datetime | float | None
) -> None:
    """Show the items, progress and milestones of a plan, or all fields of one item."""
    plan = _open(cli, name)
    view = plan if at is None else plan.at(at)
    if item is not None:
        if item not in view:
            hint = did_you_mean(item, view.ids()) or "."
            raise NotFound(
                f"Plan {name} has no item {item!r:.110}{hint} `coordq plan show {name}` lists all.",
                code="plan-item-not-found",
                item=item,
            )
        cli.print_fields(view[item].to_dict(), views.item_fields)
        return
    progress = plan.progress() if at is None else None
    if cli.json:
        facts = {"name": name, "digest": view.digest(), "progress": progress}
        print_json({**facts, "items": view.to_dict()})
        return
    if progress is not None:
        print_text(*views.progress_lines(name, progress), "")
    empty = "It has no items." if at is None else "It had no items then."
    print_table(views.ITEM_COLUMNS, view, empty=empty)


@plan_command.command("history")
@_plan_argument
@click.argument("item")
def plan_history(cli: GlobalOptions, *, name: str, item: str) -> None:
    """List the changes of an item with their authors, oldest first."""
    empty = "It has not changed since the plan's history was trimmed."
    cli.print_table(_open(cli, name).history(item), views.CHANGE_COLUMNS, empty=empty)


@plan_command.command("conflicts")
@_plan_argument
def plan_conflicts(cli: GlobalOptions, *, name: str) -> None:
    """List conflicts: what was kept, what was lost, and whose edits they were."""
    conflicts = _open(cli, name).conflicts()
    empty = "There are no conflicts."
    cli.print_table(conflicts, views.CONFLICT_COLUMNS, empty=empty)
