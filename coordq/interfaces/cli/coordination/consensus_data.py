"""The keys, logs and leaders of `client.consensus` on the command line."""

from __future__ import annotations

import sys
from itertools import islice
from typing import Any

import click

from coordq.errors import InvalidValue, NotFound
from coordq.file_reader import read_text
from coordq.interfaces.cli.click_base import CLICommand, CLIGroup, option, option_group
from coordq.interfaces.cli.coordination.consensus_option import (
    consensus_option,
    open_consensus,
    timeout_option,
)
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.shared_options import confirm, yes_option
from coordq.interfaces.views.table import Column, print_json_line, print_text
from coordq.interfaces.views.text_format import json_text, value_text
from coordq.json_fields import read_json

_store_options = option_group(
    option("--group NAME", "A group with its own keys, logs and leaders; eu/west is within eu."),
    consensus_option,
    timeout_option(10),
)
_stale_option = option("--stale", "Need no majority; the answer may be old.", is_flag=True)
_text_option = option("--text", "Store text, even if it looks like JSON.", is_flag=True)
_count_option = option("--count -n N", "End after N lines.", type=click.IntRange(1, 10**9))
_version_option = option(
    "--if-version N", "Only if the key has this version; 0: if it is missing.", type=int
)


@click.command("get", cls=CLICommand)
@click.argument("key")
@_stale_option
@_store_options
def get_command(cli: GlobalOptions, *, key: str, stale: bool, **store: Any) -> None:
    """Print the value of a key; with --json also its version."""
    entry = open_consensus(cli, **store).get(key, stale=stale)
    if not entry.exists:
        raise _no_key(key)
    cli.print(entry, *value_text(entry.value).split("\n"))


@click.command("set", cls=CLICommand)
@click.argument("key")
@click.argument("value")
@_version_option
@_text_option
@_store_options
def set_command(
    cli: GlobalOptions, *, key: str, value: str, if_version: int | None, text: bool, **store: Any
) -> None:
    """Set the value of a key.

    VALUE is JSON, or else text; - reads it from stdin. The exit code is 5 if --if-version does not
    match.
    """
    parsed = _read_value(value, text=text)
    entry = open_consensus(cli, **store).set(key, parsed, if_version=if_version)
    cli.print(entry, f"{key} has version {entry.version}")


@click.command("delete", cls=CLICommand)
@click.argument("key")
@_version_option
@_store_options
def delete_command(cli: GlobalOptions, *, key: str, if_version: int | None, **store: Any) -> None:
    """Delete a key."""
    if not open_consensus(cli, **store).delete(key, if_version=if_version):
        raise _no_key(key)
    cli.print({"key": key, "deleted": True}, f"deleted {key}")


@click.command("list", cls=CLICommand)
@click.argument("prefix", default="")
@_store_options
def list_command(cli: GlobalOptions, *, prefix: str, **store: Any) -> None:
    """List the keys that begin with a prefix, or all."""
    cli.print_table(
        open_consensus(cli, **store).list(prefix),
        (Column("key"), Column("version", right=True), Column("value", truncate=True)),
        lambda entries: [(one.key, str(one.version), json_text(one.value)) for one in entries],
        empty="There are no such keys.",
    )


@click.command("watch", cls=CLICommand)
@click.argument("key")
@option("--after VERSION", "Only newer versions.", type=int)
@_count_option
@_store_options
def watch_command(
    cli: GlobalOptions, *, key: str, after: int | None, count: int | None, **store: Any
) -> None:
    """Print version and value of a key, now and when it changes.

    Of changes in quick succession it may print only the last. It waits through an outage.
    """
    for entry in islice(open_consensus(cli, **store).watch(key, after=after), count):
        value = json_text(entry.value) if entry.exists else "(missing)"
        _print_line(cli, entry, f"{entry.version} {value}")


@click.command("leader", cls=CLICommand)
@click.argument("name")
@_stale_option
@_store_options
def leader_command(cli: GlobalOptions, *, name: str, stale: bool, **store: Any) -> None:
    """Show the last winner of an election, and its epoch.

    A leader that has died is shown until another is elected.
    """
    leader = open_consensus(cli, **store).leader(name, stale=stale)
    if leader is None:
        raise NotFound(f"The election {name!r} has no leader. Start a candidate.", name=name)
    fields = {"holder": leader.holder, "epoch": str(leader.epoch), "lease": f"{leader.lease:g} s"}
    cli.print_fields(leader, lambda _: list(fields.items()))


log_command = CLIGroup("log", help="Append to an ordered log, read it, and trim it.")


@log_command.command("append")
@click.argument("name")
@click.argument("values", nargs=-1, required=True)
@option("--if-last-index N", "Only if the log ends at this index; 0: if it is empty.", type=int)
@_text_option
@_store_options
def log_append(
    cli: GlobalOptions,
    *,
    name: str,
    values: tuple[str, ...],
    if_last_index: int | None,
    text: bool,
    **store: Any,
) -> None:
    """Append all values in a row, or none. Each is JSON, or else text."""
    batch = [_read_value(value, text=text) for value in values]
    index = open_consensus(cli, **store).log(name).append(batch, if_last_index=if_last_index)
    cli.print({"log": name, "last_index": index}, f"appended to {name} up to index {index}")


@log_command.command("read")
@click.argument("name")
@option("--after INDEX", "Only later entries.", type=int)
@option("--follow -f", "Wait for new entries.", is_flag=True)
@_count_option
@_store_options
def log_read(
    cli: GlobalOptions,
    *,
    name: str,
    after: int | None,
    follow: bool,
    count: int | None,
    **store: Any,
) -> None:
    """Print index and value of each entry, in order."""
    entries = open_consensus(cli, **store).log(name).read(after=after, follow=follow)
    for entry in islice(entries, count):
        _print_line(cli, entry, f"{entry.index} {json_text(entry.value)}")


@log_command.command("trim")
@click.argument("name")
@option("--through INDEX", "The last entry to delete.", type=int, required=True)
@yes_option
@_store_options
def log_trim(cli: GlobalOptions, *, name: str, through: int, yes: bool, **store: Any) -> None:
    """Delete the oldest entries; the others keep their indexes."""
    log = open_consensus(cli, **store).log(name)
    confirm(f"Delete the entries of {name!r} up to index {through}?", yes=yes)
    log.trim(through=through)
    cli.print({"log": name, "through": through}, f"trimmed {name} through index {through}")


def _read_value(given: str, *, text: bool) -> Any:
    """Returns the value that an argument stands for. Raises InvalidValue."""
    if given == "-":
        try:
            given = read_text(sys.stdin.buffer).removesuffix("\n")
        except ValueError as error:
            raise InvalidValue(f"stdin cannot be used: {error}.") from error
    try:
        return given if text else read_json(given)
    except ValueError as error:
        if given.lstrip().startswith(("{", "[", '"')):
            raise InvalidValue(f"The value is not JSON: {error}. For text add --text.") from error
        return given


def _print_line(cli: GlobalOptions, entry: object, line: str) -> None:
    if cli.json:
        print_json_line(entry)
    else:
        print_text(line)


def _no_key(key: str) -> NotFound:
    return NotFound(f"There is no key {key!r}. `coordq consensus list` shows them.", key=key)
