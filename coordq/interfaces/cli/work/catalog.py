"""`coordq catalog`: the tasks that workers have declared."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.task_names import complete_task_name
from coordq.interfaces.cli.views.table import print_block, print_fields, print_json
from coordq.interfaces.text_format import json_text
from coordq.work.tasks.catalog.model import describe_options

if TYPE_CHECKING:
    from coordq.work.tasks.catalog.model import TaskDefinition

_EMPTY: Final = "The catalog has no such tasks. A worker adds its tasks when it starts."
_name_argument = click.argument("name", shell_complete=complete_task_name)

catalog_command = CLIGroup(
    "catalog", help="List the tasks that workers have declared, with their signatures."
)


@catalog_command.command("list")
@option("--agent NAME", "Only the tasks of this agent.")
def catalog_list(cli: GlobalOptions, *, agent: str | None) -> None:
    """List all tasks, with their signatures and options."""
    definitions = cli.client.catalog.list(agent=agent)
    lines = []
    for definition in definitions:  # A table would truncate the signatures, so print plain lines.
        lines.append(definition.signature)
        if definition.description:
            lines.append(f"    {definition.description.splitlines()[0]}")
        facts = ", ".join(f"{name}: {value}" for name, value in _facts(definition))
        lines.append(f"    {facts}")
    cli.print(definitions, *lines or [_EMPTY])


def _facts(definition: TaskDefinition) -> list[tuple[str, str]]:
    agent = definition.agent if definition.is_live else f"{definition.agent} (no workers)"
    options = [
        (name, value if isinstance(value, str) else json_text(value))
        for name, value in describe_options(definition).items()
    ]
    return [("agent", agent), *options]


@catalog_command.command("show")
@_name_argument
@option("--agent NAME", "The agent to show, if several agents declare this task.")
def catalog_show(cli: GlobalOptions, *, name: str, agent: str | None) -> None:
    """Show the description, options and JSON Schemas of a task."""
    definition = cli.client.catalog.get(name, agent=agent)
    if cli.json:
        print_json(definition)
        return
    print_fields([("task", definition.signature), *_facts(definition)])
    if definition.description:
        print_block("description", definition.description)
    print_block("arguments", json_text(definition.arguments_schema, indent=2))
    print_block("result", json_text(definition.result_schema, indent=2))


@catalog_command.command("delete")
@_name_argument
def catalog_delete(cli: GlobalOptions, *, name: str) -> None:
    """Remove a task that your code no longer defines. Enqueued tasks are not affected."""
    cli.client.catalog.delete(name)
    cli.print({"deleted": name}, f"removed {name} from the catalog")
