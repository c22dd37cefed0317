"""The keys, logs and leaders of `client.consensus` on the command line."""

from __future__ import annotations

from typing import Any

import click

import coordq
from coordq.base.json_fields import read_json
from coordq.errors import InvalidInput, NotFound
from coordq.interfaces.cli.click_base import CLICommand, option, option_group
from coordq.interfaces.cli.consensus_option import consensus_option, open_consensus, timeout_option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.shared_options import read_input
from coordq.interfaces.cli.views.table import Column, Columns
from coordq.interfaces.text_format import json_text, value_text

_store_options = option_group(
    option("--group NAME", "A group with its own keys, logs and leaders; eu/west is within eu."),
    consensus_option,
    timeout_option(10),
)
_stale_option = option(
    "--stale", "Read without a majority. The answer may be out of date.", is_flag=True
)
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
@option("--text", "Store text, even if it looks like JSON.", is_flag=True)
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
    columns: Columns[coordq.RegistryEntry] = (
        Column("key", lambda entry: entry.key),
        Column("version", lambda entry: str(entry.version), right=True),
        Column("value", lambda entry: json_text(entry.value), truncate=True),
    )
    entries = open_consensus(cli, **store).list(prefix)
    cli.print_table(entries, columns, empty="There are no such keys.")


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


@click.command("log", cls=CLICommand)
@click.argument("name")
@option("--after INDEX", "Only later entries.", type=int)
@option("--follow -f", "Wait for new entries.", is_flag=True)
@_store_options
def log_command(
    cli: GlobalOptions, *, name: str, after: int | None, follow: bool, **store: Any
) -> None:
    """Print index and value of each entry of a log, in order."""
    for entry in open_consensus(cli, **store).log(name).read(after=after, follow=follow):
        cli.print_item(entry, f"{entry.index} {json_text(entry.value)}")


def _read_value(argument: str, *, text: bool) -> Any:
    """Returns the value that an argument stands for. Raises InvalidInput (invalid-value)."""
    if argument == "-":
        argument = read_input("-", code="invalid-value").removesuffix("\n")
    try:
        return argument if text else read_json(argument)
    except ValueError as error:
        if argument.lstrip().startswith(("{", "[", '"')):
            raise InvalidInput(
                f"The value is not JSON: {error}. For text add --text.", code="invalid-value"
            ) from error
        return argument


def _no_key(key: str) -> NotFound:
    return NotFound(f"There is no key {key!r}. `coordq consensus list` shows them.", key=key)
