"""`coordq plan`: edit, read and run shared plans."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.wording import did_you_mean, pluralize
from coordq.errors import NotFound
from coordq.interfaces.agent_notices import reopening_notice, rounds_of
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.notices import explaining_wait, why_task_waits
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import (
    given_options,
    parse_json,
    read_option_value,
    user_name,
)
from coordq.interfaces.cli.views import plans as views
from coordq.interfaces.cli.views.table import print_json, print_table, print_text

if TYPE_CHECKING:
    from coordq.coordination.plans.plan_view import PlanView

_EXAMPLES: Final = """\b
Examples:
  coordq plan edit release docs --title "Write the guide" --after api
  coordq plan show release
  coordq plan show release docs
  coordq plan run release --wait
  coordq plan history release docs
"""
_EDIT_EXAMPLES: Final = """\b
Examples:
  coordq plan edit login build --title "Add the login page"
  coordq plan edit login review --after build --role reviewer
  coordq plan edit login build --reopen "The design has changed" --me lead
  coordq plan edit login --items '{"build": {"priority": "high"}, "draft": null}'
"""
_plan_argument = click.argument("name", metavar="PLAN")


@click.group("plan", cls=CLIGroup, epilog=_EXAMPLES)
def plan_command(_cli: GlobalOptions) -> None:
    """Edit, read and run shared plans.

    To work on an item, claim it with `coordq task claim --plan`.
    """


@plan_command.command("list")
def plan_list(cli: GlobalOptions) -> None:
    """List all plans."""
    empty = "There are no plans: create one with `coordq plan edit`."
    cli.print_table(cli.client.plans.list(), views.PLAN_COLUMNS, empty=empty)


@plan_command.command("edit", epilog=_EDIT_EXAMPLES)
@_plan_argument
@click.argument("item", required=False)
@option("--me NAME", "The agent that makes the edit. Default: your user name.")
@option("--title TEXT", "What is to be done.")
@option("--description TEXT", "The details.")
@option(
    "--after ITEM", "An item that must be done first. Replaces the earlier list.", multiple=True
)
@option("--assignee NAME", "The only agent that may claim the item.")
@option("--role NAME", "The role that an agent needs for the item.")
@option("--status NAME", "A new status, such as done or cancelled.")
@option("--reopen REASON", "Have the item done again, for this reason. It needs --me.")
@option("--items JSON", "Any fields of any items, by ID. null removes an item. @FILE reads a file.")
def plan_edit(
    cli: GlobalOptions, *, name: str, item: str | None, me: str | None, **options: Any
) -> None:
    """Add, change or reopen an item. The plan is created if it does not exist.

    When the agent --me reopens an input of an item that it has claimed, its own item and the items
    between the two are repeated too. To reject work in a review, use `coordq task finish --reject`.
    """
    from coordq.coordination.plans.crdt.replica import draft_plan

    given = given_options(options)
    if "reopen" in given and not me:
        raise click.UsageError("--reopen needs --me: the name under which you claim items.")
    # A misspelled name must not add a plan or an item that only has a status.
    must_exist = bool(given.keys() & {"reopen", "status"}) and "title" not in given
    edits = _read_edits(item, given)
    cli.may_be_first_use = not must_exist
    author = me or user_name()
    try:
        plan = cli.client.plans.open(name, me=author, create=False)
    except NotFound:
        if must_exist:
            raise
        draft_plan().update(edits)  # An invalid edit must not leave an empty plan behind.
        plan = cli.client.plans.open(name, me=author)
    with plan:
        if must_exist and item:
            _check_item(plan, name, item)
        rounds = rounds_of(plan, edits)
        not_repeated = plan.update(edits)
    verbs = {one: "edited" if one in rounds else "added" for one in edits}
    verbs |= {one: "removed" for one in edits if one not in plan}
    lines = (f"{verb} {one}" for one, verb in verbs.items())
    cli.print({"items": verbs, "not_repeated": not_repeated}, *lines)
    if notice := reopening_notice(plan, rounds, not_repeated):
        cli.print_note(notice)
    if missing := sorted({other for one in plan for other in one.after if other not in plan}):
        cli.print_note(f"These items are awaited, but not in the plan: {', '.join(missing)}.")


def _check_item(plan: PlanView, name: str, item: str) -> None:
    if item not in plan:
        hint = did_you_mean(item, plan.ids()) or "."
        raise NotFound(
            f"Plan {name} has no item {item!r:.110}{hint} `coordq plan show {name}` lists all.",
            code="plan-item-not-found",
            item=item,
        )


def _read_edits(item: str | None, options: dict[str, Any]) -> dict[str, Any]:
    """Returns the argument for `plan.update`."""
    if item is not None and "items" not in options:
        if "reopen" in options:
            if "status" in options or not options["reopen"]:
                raise click.UsageError("--reopen needs a reason, and takes no --status.")
            options |= {"status": "todo", "reason": options.pop("reopen")}
        return {item: options}
    if item is not None or options.keys() != {"items"}:
        raise click.UsageError("Give either an ITEM with options such as --title, or only --items.")
    edits = parse_json(read_option_value(options["items"]), "--items")
    if not isinstance(edits, dict) or not all(
        isinstance(one, dict | None) for one in edits.values()
    ):
        raise click.UsageError('--items takes an object, such as {"docs": {"title": "Write"}}.')
    return edits


@plan_command.command("wait")
@_plan_argument
@option("--after CURSOR", "The cursor from the previous call, so that no event is missed.")
@option("--timeout", "Print only the cursor after this time. Default: no limit.", type=DURATION)
def plan_wait(cli: GlobalOptions, *, name: str, after: str | None, timeout: float | None) -> None:
    """Wait until an item ends, fails, is blocked or loses its agent.

    This prints a line for each event, and then a line with the cursor for the next call.

    Without --after, only later events count. A review that has sent work back also ends with
    `done`, but its item is `todo` again.
    """
    news = cli.client.plans.wait(name, after=after, timeout=timeout)
    cli.print(news, *map(views.event_line, news.events), f"cursor {news.cursor}")


@plan_command.command("show")
@_plan_argument
@click.argument("item", required=False)
def plan_show(cli: GlobalOptions, *, name: str, item: str | None) -> None:
    """Show the items, progress and milestones of a plan, or all fields of one item."""
    from coordq.coordination.plans._sync.spending import read_spending
    from coordq.coordination.plans.tasks.readiness import describe_items, waiting_items
    from coordq.interfaces.masking import mask_item

    plan = cli.client.plans.get(name)
    waiting = waiting_items(plan)
    if item is not None:
        _check_item(plan, name, item)
        shown = mask_item(cli.client, plan[item].to_dict())
        cli.print_fields({**shown, "waits_for": waiting.get(item, [])}, views.item_fields)
        return
    progress = plan.progress()
    spending = read_spending(cli.client, name)
    conflicts = len(plan.conflicts())
    if cli.json:
        facts = {"name": name, "digest": plan.digest(), "progress": progress, "spending": spending}
        items = {key: mask_item(cli.client, fields) for key, fields in plan.to_dict().items()}
        print_json({**facts, "conflicts": conflicts, "items": items, "waits_for": waiting})
        return
    print_text(*views.progress_lines(name, progress), *views.spending_lines(spending), "")
    blockers = {key: describe_items(plan, others) for key, others in waiting.items()}
    print_table(views.item_columns(blockers), plan, empty="It has no items.")
    if conflicts:
        print_text("", f"{pluralize(conflicts, 'conflict')}: see `coordq plan conflicts {name}`")


@plan_command.command("history")
@_plan_argument
@click.argument("item")
def plan_history(cli: GlobalOptions, *, name: str, item: str) -> None:
    """List the changes of an item with their authors, oldest first."""
    from coordq.interfaces.masking import mask_edits

    empty = "It has not changed since the plan's history was trimmed."
    changes = mask_edits(cli.client.plans.get(name).history(item))
    cli.print_table(changes, views.CHANGE_COLUMNS, empty=empty)


@plan_command.command("conflicts")
@_plan_argument
def plan_conflicts(cli: GlobalOptions, *, name: str) -> None:
    """List conflicts: what was kept, what was lost, and whose edits they were."""
    from coordq.interfaces.masking import mask_edits

    conflicts = mask_edits(cli.client.plans.get(name).all_conflicts())
    empty = "There are no conflicts."
    cli.print_table(conflicts, views.CONFLICT_COLUMNS, empty=empty)


@plan_command.command("run")
@_plan_argument
@option("--again", "Also start the items that have failed or were cancelled.", is_flag=True)
@option("--budget", "The total budget for all items, in units.", type=float)
@option("--tenant", "The tenant of all items.")
@option("--queue", "A queue with workers, for the task that starts the items.")
@option("--wait", "Wait for the plan to finish.", is_flag=True)
def plan_run(cli: GlobalOptions, *, name: str, again: bool, wait: bool, **options: Any) -> None:
    """Run a plan on the workers, and print the ID of the coordinating task.

    An item that has a task starts when the items in its `after` field are done. An item that was
    reset to todo runs again.
    """
    handle = cli.client.plans.run(name, again=again, **given_options(options))
    if not wait:
        cli.print({"id": handle.id}, handle.id)
        return
    with explaining_wait(cli, why_task_waits, handle.id, timeout=None):
        task_ids = handle.result(timeout=None)
    cli.print({"id": handle.id, "task_ids": task_ids}, f"plan {name} is done")
