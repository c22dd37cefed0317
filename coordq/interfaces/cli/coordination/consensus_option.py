"""The option --consensus, for the commands that use a consensus store."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import click

from coordq import settings
from coordq.errors import NoConsensusStore
from coordq.interfaces.cli.click_base import option
from coordq.interfaces.cli.global_options import Function, GlobalOptions
from coordq.interfaces.cli.param_types import DURATION

if TYPE_CHECKING:
    from coordq.client.async_api.coordination._sync.consensus import ConsensusGroup


def consensus_option(command: Function) -> Function:
    """Adds --consensus to a command. The value is `cli.consensus`, and `cli.client` uses it."""
    return option(
        "--consensus URL",
        "Address of the consensus store, etcd://a,b,c or quorum://a,b,c; also COORDQ_CONSENSUS.",
        callback=_store,
        expose_value=False,
        allow_from_autoenv=False,
    )(command)


def _store(ctx: click.Context, _param: click.Parameter, value: str | None) -> None:
    if value is not None:
        ctx.ensure_object(GlobalOptions).consensus = value


def consensus_url(cli: GlobalOptions) -> str | None:
    """Returns --consensus, or else COORDQ_CONSENSUS; None without both."""
    return settings.get("CONSENSUS") if cli.consensus is None else cli.consensus


def required_consensus_url(cli: GlobalOptions) -> str:
    """Returns the address of the store. Raises NoConsensusStore if there is none."""
    url = consensus_url(cli)
    if url is None:
        raise NoConsensusStore(
            "No consensus store is set. Give --consensus or COORDQ_CONSENSUS; "
            "`coordq consensus dev` starts a store on this machine."
        )
    return url


def timeout_option(seconds: int) -> Callable[[Function], Function]:
    """The option --timeout with this default."""
    text = "How long to wait for the voters."
    return option("--timeout", text, type=DURATION, default=f"{seconds}s")


def open_consensus(cli: GlobalOptions, timeout: float, group: str | None = None) -> ConsensusGroup:
    """Returns `client.consensus`, or a group in it, without Redis. It closes with the command."""
    from coordq.client.async_api.coordination._sync.consensus import connect_consensus
    from coordq.engine.redis_url import parse
    from coordq.runtime.logs import set_last_resort

    set_last_resort()
    namespace = parse(cli.url, namespace=cli.namespace).namespace
    top = connect_consensus(required_consensus_url(cli), namespace=namespace, timeout=timeout)
    found: ConsensusGroup = click.get_current_context().with_resource(top)
    for name in () if group is None else group.split("/"):
        found = found.group(name)
    return found


def export_consensus_url(cli: GlobalOptions, in_file: str | None = None) -> str | None:
    """Checks the address of the store, and hands it to child processes, outside their arguments.

    in_file: that of a fleet file, which only --consensus overrides. Raises InvalidURL.
    """
    url = in_file if cli.consensus is None and in_file is not None else consensus_url(cli)
    if url is not None:
        from coordq.engine.consensus.open_store import open_store

        open_store(url)  # does not connect, but needs the extra of this kind of store
        settings.export("CONSENSUS", url)
    return url
