"""The commands of `coordq memory` that are about tasks, agents and plans."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.views import memory as views
from coordq.interfaces.views.agents import AGENT_COLUMNS, agent_rows
from coordq.interfaces.views.table import Column, Row
from coordq.interfaces.views.text_format import one_line
from coordq.state.memory.rule import EVENT_WORDING

if TYPE_CHECKING:
    from coordq.client.memory.at_work.assignment import Assignment
    from coordq.state.memory.entry import MemoryEntry

at_work_commands: Final = CLIGroup("memory")
namespace_option = option(
    "--memory-namespace NAME", "A separate part of the memory.", default="default"
)
_limit_option = option("--limit", "How many to list at most.", type=int, default=10)


def _print_rows(
    cli: GlobalOptions, items: Sequence[Any], titles: str, row: Any, empty: str
) -> None:
    columns = [Column(title) for title in titles.split()]
    rows = [tuple(map(one_line, row(item))) for item in items]
    cli.print_table(items, columns, lambda _: rows, empty=empty)


def _print_entries(cli: GlobalOptions, entries: Sequence[MemoryEntry], empty: str) -> None:
    cli.print_table(entries, views.COLUMNS, views.entry_rows, empty=empty)


@at_work_commands.command("assignments")
@click.argument("agent", default="")
@option("--limit", "How many to list at most.", type=int, default=100)
def memory_assignments(cli: GlobalOptions, *, agent: str, limit: int) -> None:
    """List the running tasks with their agents, progress and blockers."""
    found = cli.client.memory.assignments(agent, limit=limit)
    _print_rows(cli, found, "ID Task Agent Done Blockers", _assignment_row, "No task is running.")


def _assignment_row(one: Assignment) -> Row:
    fraction = one.progress.fraction if one.progress else None
    blockers = "; ".join(one.progress.blockers) if one.progress else ""
    done = "-" if fraction is None else f"{fraction:.0%}"
    return one.task_id, one.task, one.agent or "-", done, blockers or "-"


@at_work_commands.command("free-agents")
@click.argument("task", default="")
@option("--role NAME", "Only agents with this role.", default="")
@option("--capability NAME", "Only agents with this capability.", multiple=True)
def memory_free_agents(
    cli: GlobalOptions, *, task: str, role: str, capability: tuple[str, ...]
) -> None:
    """List the agents that have room for a task."""
    found = cli.client.memory.free_agents(task, role=role, capabilities=capability)
    cli.print_table(found, AGENT_COLUMNS, agent_rows, empty="No agent is free.")


@at_work_commands.command("past-work")
@click.argument("words", nargs=-1)
@_limit_option
@namespace_option
def memory_past_work(
    cli: GlobalOptions, *, words: tuple[str, ...], limit: int, memory_namespace: str
) -> None:
    """List what happened to the tasks that fit WORDS."""
    found = cli.client.memory.using(memory_namespace).past_work(" ".join(words), limit=limit)
    _print_entries(cli, found, "No such task is known. `coordq memory set-rule` keeps them longer.")


@at_work_commands.command("track-records")
def memory_track_records(cli: GlobalOptions) -> None:
    """List how the latest runs of each agent at each task ended."""
    _print_rows(
        cli,
        cli.client.memory.track_records(),
        "Agent Task Succeeded",
        lambda one: (one.agent, one.task, f"{one.outcomes.count('s')} of {len(one.outcomes)}"),
        "No run is known.",
    )


@at_work_commands.command("plan-snapshots")
@click.argument("plan")
@_limit_option
def memory_plan_snapshots(cli: GlobalOptions, *, plan: str, limit: int) -> None:
    """List earlier states of a plan."""
    found = cli.client.memory.plan_snapshots(plan, limit=limit)
    _print_entries(cli, found, "There is no snapshot. `coordq memory snapshot-plan` takes one.")


@at_work_commands.command("snapshot-plan")
@click.argument("plan")
def memory_snapshot_plan(cli: GlobalOptions, *, plan: str) -> None:
    """Remember the current state of a plan, and print the id of the entry."""
    added = cli.client.memory.snapshot_plan(plan)
    cli.print(added, added.id)


@at_work_commands.command("add-solution")
@click.argument("blocker")
@click.argument("solution")
@option("--scope SCOPE", "global, team:NAME or agent:NAME. Default: global.")
@namespace_option
def memory_add_solution(cli: GlobalOptions, *, memory_namespace: str, **given: Any) -> None:
    """Remember what helped against a blocker, and print the id of the entry."""
    added = cli.client.memory.using(memory_namespace).add_solution(**given)
    cli.print(added, added.id)


@at_work_commands.command("solutions")
@click.argument("words", nargs=-1, required=True)
@option("--me NAME", "Also search this agent's scope.")
@option("--limit", "How many to list at most.", type=int, default=3)
@namespace_option
def memory_solutions(
    cli: GlobalOptions, *, words: tuple[str, ...], me: str, limit: int, memory_namespace: str
) -> None:
    """List what may help against the blocker that WORDS describe."""
    memory = cli.client.memory.using(memory_namespace, me=me)
    _print_entries(cli, memory.solutions(" ".join(words), limit=limit), "No solution is known.")


@at_work_commands.command("set-rule")
@click.argument("name")
@option("--event", "Keep these. Default: failed.", choices=tuple(EVENT_WORDING), multiple=True)
@option("--task PATTERN", "Only of these tasks; * is any text.", default="*")
@option("--queue -q PATTERN", "Only in these queues.", default="*")
@option("--importance", "From 0 to 1.", type=float, default=0.3)
@option("--tag -t TAG", "A tag for the entries.", multiple=True)
@option("--scope SCOPE", "As for add; agent is the one that ran the task.", default="global")
@option("--payloads", "Also keep the start of arguments and result.", is_flag=True)
@namespace_option
def memory_set_rule(
    cli: GlobalOptions,
    *,
    event: tuple[str, ...],
    tag: tuple[str, ...],
    memory_namespace: str,
    **given: Any,
) -> None:
    """Keep events of tasks as episodic entries, from now on."""
    memory = cli.client.memory.using(memory_namespace)
    rule = memory.set_rule(events=event or ("failed",), tags=tag, **given)
    cli.print(rule, f"Rule {rule.name} is set. A supervisor must run to apply it.")


@at_work_commands.command("rules")
def memory_rules(cli: GlobalOptions) -> None:
    """List the rules that keep events of tasks."""
    _print_rows(
        cli,
        cli.client.memory.rules(),
        "Rule Events Task Queue Scope",
        lambda one: (one.name, ", ".join(one.events), one.task, one.queue, one.scope),
        "There is no rule.",
    )


@at_work_commands.command("delete-rule")
@click.argument("name")
def memory_delete_rule(cli: GlobalOptions, *, name: str) -> None:
    """Delete a rule; its entries stay."""
    deleted = cli.client.memory.delete_rule(name)
    text = f"Rule {name} is deleted." if deleted else f"There was no rule {name}."
    cli.print({"name": name, "deleted": deleted}, text)


@at_work_commands.command("prefer-better-agents")
@option("--head-start", "How long others wait; 0 ends it.", type=DURATION, default="500ms")
def memory_prefer_better_agents(cli: GlobalOptions, *, head_start: float) -> None:
    """Let idle agents with a better track record claim first."""
    cli.client.memory.prefer_better_agents(head_start)
    text = f"Better agents have a head start of {head_start * 1000:g} ms while a supervisor runs."
    facts = {"head_start_ms": round(head_start * 1000)}
    cli.print(facts, text if head_start else "No agent is preferred.")
