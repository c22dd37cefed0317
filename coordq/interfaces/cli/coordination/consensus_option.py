"""The option --consensus, for the commands that use a consensus store."""

from __future__ import annotations

import click

from coordq import settings
from coordq.interfaces.cli.click_base import option
from coordq.interfaces.cli.global_options import Function, GlobalOptions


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
