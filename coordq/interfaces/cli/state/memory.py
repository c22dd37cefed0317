"""`coordq memory`: what agents decided, tried and learned."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordq import file_reader
from coordq.errors import InvalidMemoryEntry, MemoryEntryNotFound
from coordq.interfaces.cli.click_base import CLIGroup, option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import confirm, yes_option
from coordq.interfaces.cli.state.memory_at_work import at_work_commands, namespace_option
from coordq.interfaces.views import memory as views
from coordq.interfaces.views.table import print_json, print_text
from coordq.json_fields import plain, read_json
from coordq.state.memory.validation import TIERS, TYPES, check_forgettable_id

if TYPE_CHECKING:
    from coordq.client.async_api.state._sync.memory import MemoryAPI
    from coordq.state.memory.entry import AddedEntry

_EXAMPLES: Final = """\b
Examples:
  coordq memory add "Run the migration before the deploy" --type procedural --tag deploy
  coordq memory search how to deploy
  coordq memory consensus "Use Postgres" --for ada --against "bob=more to run"
"""
memory_command = CLIGroup(
    "memory", help="Add, search and forget what agents remember.", epilog=_EXAMPLES
)
memory_command.commands.update(at_work_commands.commands)

_embedder_option = option(
    "--embedder",
    "How to compare meaning. Default: semantic, if it is installed.",
    choices=("semantic", "lexical", "none"),
)
_write_options = option_group(
    option("--importance", "From 0 to 1. Default: 0.5.", type=float),
    option("--tag -t TAG", multiple=True),
    option("--scope SCOPE", "global, team:NAME or agent:NAME. Default: global."),
    option("--me NAME", "The author."),
)
_content_options = option_group(
    click.argument("content"),
    option("--type", "Default: episodic.", choices=TYPES),
    option("--data JSON", "An object that is kept with the entry, or @FILE to read it."),
    option("--ttl", "Time until it is gone. Default: 1h for working, else never.", type=DURATION),
    _write_options,
)
_search_options = option_group(
    click.argument("words", nargs=-1),
    option("--tag -t TAG", "Only entries with this tag.", multiple=True),
    option("--scope SCOPE", "global (default), team:NAME, agent:NAME or '*'.", multiple=True),
    option("--me NAME", "Without --scope: also search this agent's scope."),
    option("--team NAME", "Without --scope: also search this team's scope."),
    option("--limit", "How many to list at most.", type=int, default=10),
    _embedder_option,
    namespace_option,
)


@memory_command.command("add")
@_content_options
@namespace_option
def memory_add(cli: GlobalOptions, *, content: str, **options: Any) -> None:
    """Remember a text, and print its id. A known text is not stored twice.

    If CONTENT is -, it is read from stdin.
    """
    memory, arguments = _prepare(cli, options)
    _print_added(cli, memory.add(_text(content), **arguments))


@memory_command.command("supersede")
@click.argument("entry_id", metavar="ID")
@_content_options
def memory_supersede(cli: GlobalOptions, *, entry_id: str, content: str, **options: Any) -> None:
    """Replace an entry in searches by a new one, and print the new id.

    Here type, importance, tags and scope default to those of the old entry.
    """
    memory, arguments = _prepare(cli, options)
    _print_added(cli, memory.supersede(entry_id, _text(content), **arguments))


@memory_command.command("search")
@option("--type", "Only entries of this type.", choices=TYPES, multiple=True)
@option("--min-importance", "From 0 to 1.", type=float)
@option("--tier", "Only entries of this tier.", choices=TIERS, multiple=True)
@option("--count-use/--no-count-use", "Whether the results stay warm for longer.", default=True)
@_search_options
def memory_search(cli: GlobalOptions, *, words: tuple[str, ...], **options: Any) -> None:
    """List the entries that fit WORDS, best first; without WORDS the newest."""
    memory, arguments = _prepare(cli, options)
    entries = memory.search(" ".join(words), **arguments)
    empty = "No entry was found. --scope '*' also searches those of all teams and agents."
    cli.print_table(entries, views.COLUMNS, views.entry_rows, empty=empty)


@memory_command.command("show")
@click.argument("entry_id", metavar="ID")
def memory_show(cli: GlobalOptions, *, entry_id: str) -> None:
    """Show an entry, and why it is in its tier."""
    entry = cli.client.memory.get(entry_id)
    explanation = cli.client.memory.explain(entry_id)
    if cli.json:
        print_json(entry.to_json() | {"explanation": plain(explanation)})
    else:
        views.print_entry(entry, explanation.reason)


@memory_command.command("forget")
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
def memory_forget(cli: GlobalOptions, *, ids: tuple[str, ...]) -> None:
    """Remove entries from all tiers. Exits with 3 if one of them does not exist.

    An ID may also be that of a task, as `coordq memory past-work` lists it.
    """
    checked = list(dict.fromkeys(map(check_forgettable_id, ids)))
    forgotten = [one for one in checked if cli.client.memory.forget(one)]
    cli.print({"forgotten": forgotten}, *(f"forgot {one}" for one in forgotten))
    if missing := [one for one in checked if one not in forgotten]:
        raise MemoryEntryNotFound(
            f"The memory has no entry {', '.join(missing)}. `coordq memory search` lists ids.",
            id=missing[0],
        )


@memory_command.command("trace")
@click.argument("task_id")
@click.argument("final_result")
@option("--iterations JSON", "Their number, or a list; @FILE reads it.", required=True)
@option("--success/--failure", "How the task ended. Default: success.", default=True)
@option("--duration", "How long all iterations took.", type=DURATION, required=True)
@_write_options
@namespace_option
def memory_trace(cli: GlobalOptions, *, final_result: str, duration: float, **options: Any) -> None:
    """Remember how the result of a task was refined, and print the id of the entry.

    If FINAL_RESULT is -, it is read from stdin.
    """
    memory, arguments = _prepare(cli, options)
    arguments |= {"final_result": _text(final_result), "duration_ms": round(duration * 1000)}
    _print_added(cli, memory.trace(**arguments))


@memory_command.command("consensus")
@click.argument("decision")
@option("--for AGENT[=REASON]", "A vote for the decision.", multiple=True)
@option("--against AGENT[=REASON]", "A vote against it.", multiple=True)
@option("--votes JSON", 'Instead: a list, counts like {"for": 3, "against": 1}, or @FILE.')
@option("--rationale TEXT", "Why it was decided.")
@_write_options
@namespace_option
def memory_consensus(cli: GlobalOptions, **options: Any) -> None:
    """Remember a decision with each vote and its reason, and print the id of the entry."""
    votes = [
        {"agent": agent, "agrees": side == "for", "reason": reason}
        for side in ("for", "against")
        for agent, _, reason in (vote.partition("=") for vote in options.pop(side))
    ]
    if bool(votes) == (options["votes"] is not None):
        raise click.UsageError(
            "Give the votes either with --for and --against, or with --votes. To find decisions, "
            "use `coordq memory search-consensus`."
        )
    if any(str(vote["agent"]).isdigit() and not vote["reason"] for vote in votes):
        raise click.UsageError("--for and --against take names. Give counts with --votes.")
    memory, arguments = _prepare(cli, options)
    arguments.setdefault("votes", votes)
    _print_added(cli, memory.consensus(**arguments))


@memory_command.command("search-consensus")
@option("--min-agreement", "The least share of votes for the decision, from 0 to 1.", type=float)
@_search_options
def memory_search_consensus(cli: GlobalOptions, *, words: tuple[str, ...], **options: Any) -> None:
    """List the decisions that fit WORDS, with all votes and reasons."""
    memory, arguments = _prepare(cli, options)
    records = memory.search_consensus(" ".join(words), **arguments)
    cli.print(records, *(line for record in records for line in views.consensus_lines(record)))
    if not records and not cli.json:
        print_text("No decision was found.", err=True)


@memory_command.command("embed")
@_embedder_option
def memory_embed(cli: GlobalOptions, *, embedder: str | None) -> None:
    """Compute the missing vectors now, so that new entries are found by their meaning."""
    memory = cli.client.memory.using(embedder=embedder)
    count = memory.embed()
    if not count and not cli.json and memory.stats().ranking == "words":
        print_text("No embedder is in use: install coordq[semantic], or give --embedder.", err=True)
    cli.print({"embedded": count}, f"entries embedded: {count:,}")


@memory_command.command("stats")
@namespace_option
def memory_stats(cli: GlobalOptions, *, memory_namespace: str) -> None:
    """Count the entries by tier, type, scope and namespace, and say where cold ones are kept."""
    memory = cli.client.memory.using(memory_namespace)
    counts = {"scopes": memory.scopes(), "namespaces": memory.namespaces()}
    cli.print_fields(memory.stats().to_json() | counts, views.stats_fields)


@memory_command.command("adopt-cold-store")
@yes_option
def memory_adopt_cold_store(cli: GlobalOptions, *, yes: bool) -> None:
    """Make the cold store of this process the fleet's, after the old one is lost."""
    confirm("Entries in the old cold store will no longer be found. Go on?", yes=yes)
    cli.client.memory.adopt_cold_store()
    store = cli.client.memory.stats().cold_store
    cli.print({"cold_store": store}, f"cold store: {store}")


def _prepare(cli: GlobalOptions, options: dict[str, Any]) -> tuple[MemoryAPI, dict[str, Any]]:
    """The view of the memory that the options select, and the other given ones as arguments."""
    renamed = {"tag": "tags", "tier": "tiers", "memory_namespace": "namespace"}
    given = {renamed.get(key, key): one for key, one in options.items() if one not in (None, ())}
    for name in given.keys() & {"data", "iterations", "votes"}:
        given[name] = _json(name, given[name])
    view = {name: given.pop(name, None) for name in ("namespace", "me", "team", "embedder")}
    return cli.client.memory.using(**view), given


def _text(argument: str) -> str:
    return _read_file("-", "content").rstrip("\r\n") if argument == "-" else argument


def _json(name: str, argument: str) -> Any:
    text = _read_file(argument[1:], name) if argument.startswith("@") else argument
    try:
        return read_json(text)
    except ValueError as error:
        raise InvalidMemoryEntry(f"--{name} is not JSON: {error}.", field=name) from error


def _read_file(file: str, field: str) -> str:
    try:
        return file_reader.read_text(sys.stdin.buffer if file == "-" else Path(file))
    except ValueError as error:
        raise InvalidMemoryEntry(f"{file}: {error}.", field=field) from error


def _print_added(cli: GlobalOptions, added: AddedEntry) -> None:
    """Print only the id to stdout, so that a script can keep it."""
    cli.print(added, added.id)
    if not added.created and not cli.json:
        newer = added.entry.superseded_by
        hidden = f" Searches do not find it: {newer} supersedes it." if newer else ""
        print_text(f"The entry was known already.{hidden}", err=True)
