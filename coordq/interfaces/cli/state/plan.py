"""`coordq plan`: show and edit shared plans, and start their items."""

from __future__ import annotations

from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.errors import Conflict, InvalidPlanEdit, PlanItemNotFound
from coordq.interfaces.cli.click_base import SETTINGS, CLIGroup, option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.option_mapping import to_options
from coordq.interfaces.cli.param_types import DURATION, PAIR, TIME
from coordq.interfaces.cli.shared_options import confirm, user_name, yes_option
from coordq.interfaces.cli.task_arguments import read_arguments
from coordq.interfaces.views import plans as views
from coordq.interfaces.views.table import print_json, print_json_line, print_table, print_text
from coordq.interfaces.views.text_format import value_text
from coordq.suggestions import did_you_mean
from coordq.wording import pluralize

if TYPE_CHECKING:
    from coordq.client.async_api.state._sync.plan import Plan
    from coordq.state.plans.plan_view import PlanView

_EXAMPLES: Final = """\b
Examples:
  coordq plan open release
  coordq plan add release docs --title "Write the guide" --task write --role writer --estimate 2h
  coordq plan start release docs
  coordq plan edit release docs --priority high --label review
  coordq plan show release
"""
_plan_argument = click.argument("name", metavar="PLAN")
_item_argument = click.argument("item")
_me_option = option("--me NAME", "Author of the edits. Default: the user's name.", default="")
_field_options = option_group(
    option("--title TEXT"),
    option("--description TEXT"),
    option("--status NAME", "todo, running, blocked, done, or any other name."),
    option("--assignee NAME"),
    option("--progress PERCENT", "From 0 to 100.", type=int),
    option("--priority", choices=("critical", "high", "normal", "low")),
    option("--estimate", "How long it is expected to take.", type=DURATION),
    option("--after ITEM", "An item that must be done before it starts.", multiple=True),
    option("--reads ITEM", "An item on which this edit is based.", multiple=True),
    option("--task NAME", "The task that `plan start` enqueues."),
    option("--args JSON", "Arguments of the task as a JSON object, or @FILE to read it."),
    option("--flow FILE", "The flow that `plan start` runs.", type=click.Path(path_type=Path)),
    option("--role NAME", "Only agents with this role may run it."),
    option("--capability NAME", "Only agents with this capability may run it.", multiple=True),
    option("--field", "A free field, as text.", multiple=True, type=PAIR),
    option("--label NAME", "Add a label.", multiple=True),
    _me_option,
)

plan_command = CLIGroup(
    "plan", help="Show and edit shared plans, and start their items.", epilog=_EXAMPLES
)


def _open(cli: GlobalOptions, name: str, me: str = "") -> Plan:
    """Open a plan; it is closed with the client. Raises PlanNotFound."""
    return cli.client.plans.open(name, me=me or user_name(), create=False)


def _check_items(plan: PlanView, name: str, *items: str) -> None:
    """Raise PlanItemNotFound, with advice for a shell, unless the plan has all these items."""
    for item in items:
        if item not in plan:
            hint = did_you_mean(item, plan.ids()) or "."
            raise PlanItemNotFound(
                f"Plan {name} has no item {item!r:.110}{hint} `coordq plan show {name}` lists all.",
                item=item,
            )


def _to_fields(chosen: dict[str, Any]) -> dict[str, Any]:
    """The arguments of `plan.add` for the options of a command."""
    fields = {name: value for name, value in chosen.items() if value not in (None, ())}
    if "capability" in fields:
        fields["capabilities"] = fields.pop("capability")
    if "field" in fields:
        fields["fields"] = dict(fields.pop("field"))
    if "args" in fields:
        fields["args"] = read_arguments((), fields["args"], {})[0]
    if "flow" in fields:
        from coordq.work.flow.file.parser import parse_standalone
        from coordq.work.flow.file.text import read_text

        text = read_text(fields["flow"])
        parse_standalone(text, str(fields["flow"]))
        fields["flow"] = text
    return fields


@plan_command.command("open")
@_plan_argument
@option("--trim-after EDITS", "Trim the history after so many. A new plan has 5,000.", type=int)
@option("--conflict-window", "For a new plan: report only writes so close in time.", type=DURATION)
def plan_open(cli: GlobalOptions, *, name: str, **options: Any) -> None:
    """Create a plan, unless it exists."""
    plan = cli.client.plans.open(name, me=user_name(), **options)
    facts = {"name": name, "items": len(plan), "digest": plan.digest()}
    cli.print(facts, f"plan {name} has {pluralize(len(plan), 'item')}")


@plan_command.command("list")
def plan_list(cli: GlobalOptions) -> None:
    """List all plans."""
    empty = "There are no plans: create one with `coordq plan open NAME`."
    cli.print_table(cli.client.plans.list(), views.PLAN_COLUMNS, views.plan_rows, empty=empty)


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
        _check_items(view, name, item)
        cli.print_fields(view[item].to_dict(), views.item_fields)
        return
    progress = plan.progress() if at is None else None
    if cli.json:
        facts = {"name": name, "digest": view.digest(), "progress": progress}
        print_json({**facts, "items": view.to_dict()})
        return
    if progress is not None:
        print_text(*views.progress_lines(name, progress), "")
    empty = f"It has no items: add one with `coordq plan add {name} ITEM`."
    if at is not None:
        empty = "It had no items then."
    print_table(views.ITEM_COLUMNS, views.item_rows(view), empty=empty)


@plan_command.command("add")
@_plan_argument
@_item_argument
@_field_options
def plan_add(
    cli: GlobalOptions, *, name: str, item: str, me: str, label: tuple[str, ...], **chosen: Any
) -> None:
    """Add an item."""
    fields = _to_fields(chosen)
    plan = _open(cli, name, me)
    if item in plan:
        raise InvalidPlanEdit(
            f"Plan {name} has an item {item!r} already. Use `coordq plan edit {name} {item}`.",
            item=item,
        )
    _check_items(plan, name, *chosen["after"])
    added = plan.add(item, labels=label, **fields)
    plan.sync()
    cli.print(added.to_dict(), f"item {item} is added")


@plan_command.command("edit")
@_plan_argument
@_item_argument
@_field_options
@option("--remove-label NAME", "Remove a label.", multiple=True)
def plan_edit(
    cli: GlobalOptions,
    *,
    name: str,
    item: str,
    me: str,
    label: tuple[str, ...],
    remove_label: tuple[str, ...],
    **chosen: Any,
) -> None:
    """Change fields of an item."""
    fields = _to_fields(chosen)
    if not (fields or label or remove_label):
        raise click.UsageError("There is nothing to change: give an option, such as --status done.")
    plan = _open(cli, name, me)
    _check_items(plan, name, item, *chosen["after"])
    found = plan[item]
    if found.run and fields.keys() & {"status", "progress"}:
        raise Conflict(
            f"Item {item!r} takes its status and progress from {found.run}. To set them by hand, "
            f"run `coordq plan detach {name} {item}` first.",
            id=found.run,
        )
    if label or remove_label:
        fields["labels"] = sorted({*found.labels, *label} - set(remove_label))
    found.update(**fields)
    plan.sync()
    if found.run and "assignee" in fields:
        plan.refresh()
        if found.assignee != fields["assignee"] and not cli.json:
            kept = found.assignee or "empty"
            print_text(f"The assignee stays {kept}: the item follows {found.run}.", err=True)
    cli.print(found.to_dict(), f"item {item} is changed")


@plan_command.command("count", context_settings={**SETTINGS, "ignore_unknown_options": True})
@_plan_argument
@_item_argument
@click.argument("counter")
@click.argument("amount", type=int)
@_me_option
def plan_count(
    cli: GlobalOptions, *, name: str, item: str, counter: str, amount: int, me: str
) -> None:
    """Add an amount to a counter of an item, and print its value."""
    plan = _open(cli, name, me)
    _check_items(plan, name, item)
    found = plan[item].counter(counter)
    found.add(amount)
    plan.sync()
    cli.print({"item": item, "counter": counter, "value": found.value}, str(found.value))


@plan_command.command("remove")
@_plan_argument
@_item_argument
@_me_option
def plan_remove(cli: GlobalOptions, *, name: str, item: str, me: str) -> None:
    """Remove an item. Its task or flow is not cancelled."""
    plan = _open(cli, name, me)
    _check_items(plan, name, item)
    plan.remove(item)
    plan.sync()
    plan.detach(item)
    cli.print({"item": item, "removed": True}, f"item {item} is removed")


@plan_command.command("start")
@_plan_argument
@_item_argument
@option("--again", "Start it anew if its last run has ended.", is_flag=True)
@option("--queue -q NAME", "Default: the one in the item's options, else the queue named default.")
@option("--force", "Start it even if the fleet is read-only.", is_flag=True, default=None)
@option("--wait", "Wait for the end and print the result.", is_flag=True)
@option("--wait-timeout", "Wait for this time at most.", type=DURATION)
def plan_start(
    cli: GlobalOptions,
    *,
    name: str,
    item: str,
    again: bool,
    wait: bool,
    wait_timeout: float | None,
    **chosen: Any,
) -> None:
    """Start the task or flow of an item, unless it was started before, and print its id."""
    plan = _open(cli, name)
    _check_items(plan, name, item)
    handle = plan.start(item, again=again, **to_options(chosen))
    facts = {"item": item, "id": handle.id, "created": handle.created}
    if not handle.created and not cli.json:
        print_text(f"Item {item} was started before; after its end, --again repeats it.", err=True)
    if wait or wait_timeout is not None:
        result = handle.result(wait_timeout)
        cli.print({**facts, "result": result}, *value_text(result).split("\n"))
    else:
        cli.print(facts, handle.id)


@plan_command.command("detach")
@_plan_argument
@_item_argument
def plan_detach(cli: GlobalOptions, *, name: str, item: str) -> None:
    """Let an item no longer follow its task or flow, which is not cancelled."""
    plan = _open(cli, name)
    if not (detached := plan.detach(item)):  # a removed item may still have a run
        _check_items(plan, name, item)
    text = "is detached" if detached else "was not started"
    cli.print({"item": item, "detached": detached}, f"item {item} {text}")


@plan_command.command("milestones")
@_plan_argument
def plan_milestones(cli: GlobalOptions, *, name: str) -> None:
    """List the milestones: what is done, when each is expected, and why it is at risk."""
    milestones = _open(cli, name).milestones()
    cli.print(milestones, *views.milestone_lines(milestones))
    if not milestones and not cli.json:
        print_text("There are no milestones: add one with `coordq plan set-milestone`.", err=True)


@plan_command.command("set-milestone")
@_plan_argument
@click.argument("milestone")
@click.argument("needs", nargs=-1, required=True, metavar="ITEM...")
@option("--by", "Its target date.", type=TIME)
@_me_option
def plan_set_milestone(
    cli: GlobalOptions,
    *,
    name: str,
    milestone: str,
    needs: tuple[str, ...],
    by: datetime | float | None,
    me: str,
) -> None:
    """Add or replace a milestone, which is reached when the given items are done."""
    plan = _open(cli, name, me)
    _check_items(plan, name, *needs)
    plan.set_milestone(milestone, needs=needs, by=by)
    plan.sync()
    for one in plan.milestones():
        if one.name == milestone:
            cli.print(one, *views.milestone_lines([one]))


@plan_command.command("remove-milestone")
@_plan_argument
@click.argument("milestone")
@_me_option
def plan_remove_milestone(cli: GlobalOptions, *, name: str, milestone: str, me: str) -> None:
    """Remove a milestone; its items stay."""
    plan = _open(cli, name, me)
    plan.remove_milestone(milestone)
    plan.sync()
    cli.print({"name": milestone, "removed": True}, f"milestone {milestone} is removed")


@plan_command.command("watch")
@_plan_argument
@click.argument("item", required=False)
@option("--limit", "End after so many changes.", type=click.IntRange(1, 10**12))
@option("--timeout", "End after this time without a change.", type=DURATION)
def plan_watch(
    cli: GlobalOptions, *, name: str, item: str | None, limit: int | None, timeout: float | None
) -> None:
    """Print the changes of a plan, or of one item, as they happen."""
    changes = _open(cli, name).watch(timeout=timeout)
    for change in islice((one for one in changes if item in (None, one.item)), limit):
        if cli.json:
            print_json_line(change)
        else:
            print_text(views.change_row(change))


@plan_command.command("history")
@_plan_argument
@_item_argument
def plan_history(cli: GlobalOptions, *, name: str, item: str) -> None:
    """List the changes of an item with their authors, oldest first."""
    cli.print_table(
        _open(cli, name).history(item),
        views.CHANGE_COLUMNS,
        lambda changes: map(views.change_row, changes),
        empty="It has not changed since the plan's history was trimmed.",
    )


@plan_command.command("conflicts")
@_plan_argument
def plan_conflicts(cli: GlobalOptions, *, name: str) -> None:
    """List conflicts: what was kept, what was lost, and whose edits they were."""
    conflicts = _open(cli, name).conflicts()
    empty = "There are no conflicts."
    cli.print_table(conflicts, views.CONFLICT_COLUMNS, views.conflict_rows, empty=empty)


@plan_command.command("trim")
@_plan_argument
def plan_trim(cli: GlobalOptions, *, name: str) -> None:
    """Replace the history of a plan by a snapshot now."""
    _open(cli, name).trim()
    cli.print({"name": name, "trimmed": True}, f"plan {name} is trimmed")


@plan_command.command("delete")
@_plan_argument
@yes_option
def plan_delete(cli: GlobalOptions, *, name: str, yes: bool) -> None:
    """Delete a plan with its history. Its tasks and flows are not cancelled."""
    confirm(f"Delete plan {name} and its history?", yes=yes)
    deleted = cli.client.plans.delete(name)
    text = "is deleted" if deleted else "does not exist"
    cli.print({"name": name, "deleted": deleted}, f"plan {name} {text}")
