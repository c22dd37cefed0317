"""`coordq memory`: what agents decided, tried and learned."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.file_reader import read_lines
from coordq.base.json_fields import read_json
from coordq.coordination.memory.scopes import check_scope
from coordq.coordination.memory.validation import TIERS, TYPES, check_forgettable_id
from coordq.errors import NotFound
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import (
    confirm,
    given_options,
    input_source,
    limit_option,
    parse_json,
    read_input,
    read_option_value,
    yes_option,
)
from coordq.interfaces.cli.views.table import (
    Column,
    Columns,
    Fields,
    print_block,
    print_fields,
    print_json,
    print_json_line,
    print_text,
)
from coordq.interfaces.text_format import format_age, format_time, one_line, value_text

if TYPE_CHECKING:
    from coordq.coordination.memory._sync.api import MemoryAPI
    from coordq.coordination.memory.model import MemoryEntry

_EXAMPLES: Final = """\b
Examples:
  coordq memory add "Run the migration before the deploy" --type procedural --tag deploy
  coordq memory search how to deploy
"""
_COLUMNS: Final[Columns[MemoryEntry]] = (
    Column("ID", lambda entry: entry.id),
    Column("Type", lambda entry: entry.type, drop=1),
    Column("Tier", lambda entry: entry.tier, drop=2),
    Column("Age", lambda entry: format_age(entry.created_us // 1000), right=True, drop=3),
    Column("Content", lambda entry: one_line(entry.content)),
)

memory_command = CLIGroup(
    "memory", help="Add, search and forget what agents remember.", epilog=_EXAMPLES
)
_namespace_option = option(
    "--memory-namespace NAME", "A separate part of the memory.", default="default"
)

_scopes_option = option(
    "--scope SCOPE", "Only entries of this scope. Default: all.", multiple=True, default=("*",)
)


@memory_command.command("add")
@click.argument("content")
@option("--type", "The type of the entry. Default: episodic.", choices=TYPES)
@option("--data JSON", "An object that is kept with the entry, or @FILE to read it.")
@option("--ttl", "Time to live. Default: 1h for working memory, else forever.", type=DURATION)
@option("--importance", "The entry's importance, from 0 to 1. Default: 0.5.", type=float)
@option("--tag -t TAG", "A tag of the entry.", multiple=True)
@option("--scope SCOPE", "global, team:NAME, agent:NAME or tenant:NAME. Default: global.")
@option("--me NAME", "The author.")
@_namespace_option
def memory_add(cli: GlobalOptions, *, content: str, **options: Any) -> None:
    """Store an entry and print its ID. Duplicate content is stored only once.

    If CONTENT is -, it is read from stdin.
    """
    memory, arguments = _prepare(cli, options)
    if "data" in arguments:
        facts = {"code": "invalid-memory-entry", "field": "data"}
        text = read_option_value(arguments["data"], **facts)
        arguments["data"] = parse_json(text, "--data", **facts)
    if content == "-":
        content = read_input("-", code="invalid-memory-entry", field="content").rstrip("\r\n")
    added = memory.add(content, **arguments)
    cli.print(added, added.id)  # Only the ID goes to stdout, so that scripts can capture it.
    if not added.created and not cli.json:
        newer = added.entry.superseded_by
        hidden = f" Searches do not find it: {newer} supersedes it." if newer else ""
        print_text(f"The entry already exists.{hidden}", err=True)


@memory_command.command("search")
@option("--type", "Only entries of this type.", choices=TYPES, multiple=True)
@option("--min-importance", "Only entries at least this important, from 0 to 1.", type=float)
@option("--tier", "Only entries of this tier.", choices=TIERS, multiple=True)
@option(
    "--count-use/--no-count-use",
    "Whether the search counts as a use, which keeps results in the warm tier.",
    default=True,
)
@click.argument("words", nargs=-1)
@option("--tag -t TAG", "Only entries with this tag.", multiple=True)
@option("--scope SCOPE", "global (default), team:NAME, agent:NAME or '*'.", multiple=True)
@option("--me NAME", "Without --scope: also search this agent's scope.")
@option("--team NAME", "Without --scope: also search this team's scope.")
@option("--tenant NAME", "Search as this tenant, whose teams and agents are separate.")
@option("--limit", "Maximum number of results.", type=int, default=10)
@option(
    "--embedder",
    "How to compare meaning. Default: semantic, if it is installed.",
    choices=("semantic", "lexical", "none"),
)
@_namespace_option
def memory_search(cli: GlobalOptions, *, words: tuple[str, ...], **options: Any) -> None:
    """List the entries that best match WORDS, or the newest entries without WORDS."""
    memory, arguments = _prepare(cli, options)
    entries = memory.search(" ".join(words), **arguments)
    empty = "No entry was found. --scope '*' also searches all teams, agents and tenants."
    cli.print_table(entries, _COLUMNS, empty=empty)


@memory_command.command("show")
@click.argument("entry_id", metavar="ID")
def memory_show(cli: GlobalOptions, *, entry_id: str) -> None:
    """Show a memory entry, whichever storage tier it is in."""
    entry = _memory_of(cli).get(entry_id)
    if cli.json:
        print_json(entry)
        return
    fields = {
        "id": entry.id,
        "type": entry.type,
        "importance": f"{entry.importance:g}",
        "tags": ", ".join(entry.tags),
        "scope": entry.scope,
        "namespace": entry.namespace,
        "author": entry.author,
        "created": format_time(entry.created_us // 1000),
        "times added": f"{entry.count:,}",
        "times found": f"{entry.uses:,}",
        "expires": format_time(entry.expires_ms) if entry.expires_ms else "",
        "superseded by": entry.superseded_by,
        "tier": entry.tier,
    }
    print_fields((name, value) for name, value in fields.items() if value)
    print_block("content", value_text(entry.content))
    if entry.data:
        print_block("data", value_text(entry.data))


@memory_command.command("list")
@option("--type", "Only entries of this type.", choices=TYPES, multiple=True)
@option("--tag -t TAG", "Only entries with this tag.", multiple=True)
@_scopes_option
@option("--superseded", "Also list earlier versions.", is_flag=True)
@limit_option(1000)
@option("--cursor ID", "Continue a list where its previous page ended.")
@_namespace_option
def memory_list(cli: GlobalOptions, **options: Any) -> None:
    """List a page of the entries of all tiers, in the order of their ids."""
    memory, arguments = _prepare(cli, options)
    page = memory.list(**arguments)
    if cli.json:
        print_json(page)
        return
    cli.print_table(page.entries, _COLUMNS, empty="There are no such entries.")
    if page.next_cursor:
        print_text(f"There are more: repeat with --cursor {page.next_cursor}", err=True)


@memory_command.command("export")
@_scopes_option
@option("--memory-namespace NAME", "Only this part of the memory. Default: all.")
def memory_export(cli: GlobalOptions, *, scope: tuple[str, ...], **options: Any) -> None:
    """Print all entries and their earlier versions as JSON lines."""
    memory, _ = _prepare(cli, options)
    for line in memory.export(scope, all_namespaces=options["memory_namespace"] is None):
        print_json_line(read_json(line))


@memory_command.command("import")
@click.argument("file")
def memory_import(cli: GlobalOptions, *, file: str) -> None:
    """Import entries from an export file. Existing entries are not changed.

    If FILE is -, it is read from stdin.
    """
    counts = _memory_of(cli).import_(read_lines(input_source(file)))
    cli.print(counts, ", ".join(f"{count:,} {name}" for name, count in counts.items()))


@memory_command.command("forget")
@click.argument("ids", nargs=-1, metavar="[ID]...")
@option("--scope SCOPE", "Remove all entries of this scope, such as agent:NAME.")
@_namespace_option
@yes_option
def memory_forget(
    cli: GlobalOptions, *, ids: tuple[str, ...], scope: str | None, memory_namespace: str, yes: bool
) -> None:
    """Remove entries and their earlier versions from all tiers.

    The exit code is 3 if an ID does not exist. Task IDs from `client.memory.past_work` are accepted
    too.
    """
    if bool(ids) == (scope is not None):
        raise click.UsageError("Give either ids or --scope.")
    if scope is not None:
        confirm(f"Forget all entries of the scope {check_scope(scope)}?", yes=yes)
        count = _memory_of(cli).using(memory_namespace).forget_scope(scope)
        cli.print({"scope": scope, "count": count}, f"entries forgotten in {scope}: {count:,}")
        return
    checked = list(dict.fromkeys(map(check_forgettable_id, ids)))
    forgotten = [entry_id for entry_id in checked if _memory_of(cli).forget(entry_id)]
    cli.print({"forgotten": forgotten}, *(f"forgot {entry_id}" for entry_id in forgotten))
    if missing := [entry_id for entry_id in checked if entry_id not in forgotten]:
        raise NotFound(
            f"The memory has no entry {', '.join(missing)}. `coordq memory search` lists ids.",
            code="memory-entry-not-found",
            id=missing[0],
        )


@memory_command.command("stats")
@_namespace_option
def memory_stats(cli: GlobalOptions, *, memory_namespace: str) -> None:
    """Count the entries by tier, type, scope and namespace, and show the cold store."""
    memory = _memory_of(cli).using(memory_namespace)
    counts = {"scopes": memory.scopes(), "namespaces": memory.namespaces()}
    cli.print_fields(memory.stats().to_json() | counts, _stats_fields)


def _stats_fields(stats: Mapping[str, Any]) -> Fields:
    """Converts the memory statistics from JSON to (label, value) pairs for printing."""
    return [(name.replace("_", " "), _stats_value(value) or "-") for name, value in stats.items()]


def _stats_value(value: object) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{name} {count:,}" for name, count in sorted(value.items()))
    return f"{value:,}" if isinstance(value, int) else str(value)


def _memory_of(cli: GlobalOptions) -> MemoryAPI:
    cli.may_be_first_use = True  # The memory needs no worker.
    return cli.client.memory


def _prepare(cli: GlobalOptions, options: dict[str, Any]) -> tuple[MemoryAPI, dict[str, Any]]:
    """Returns a `MemoryAPI` configured from the options, and the remaining options."""
    arguments = given_options(options, tag="tags", tier="tiers", memory_namespace="namespace")
    names = ("namespace", "me", "team", "tenant", "embedder")
    view = {name: arguments.pop(name, None) for name in names}
    return _memory_of(cli).using(**view), arguments
