"""Implements the `coordq mcp` command."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.names import check_name
from coordq.errors import RedisUnreachable, missing_extra
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.http_options import connect_for_server, http_options, run_server

if TYPE_CHECKING:
    from coordq.interfaces.mcp.server import ToolServer

_EXAMPLES: Final = """\b
Examples:
  claude mcp add coordq -- coordq mcp
  coordq mcp --http --host 0.0.0.0 --token-file tokens.txt
"""


@click.command("mcp", cls=CLICommand, epilog=_EXAMPLES)
@option("--me NAME", "Over stdio: the agent's name, if it registers without one.", default="")
@option("--read-only", "Offer only the tools that change nothing.", is_flag=True)
@option(
    "--allow-claim NAME",
    "Let clients claim this task even if workers declare it; * is a wildcard.",
    multiple=True,
)
@option("--http", "Serve HTTP at /mcp for many clients, in place of stdio.", is_flag=True)
@http_options(8073)
def mcp_command(
    cli: GlobalOptions, *, me: str, read_only: bool, allow_claim: tuple[str, ...], **options: Any
) -> None:
    """Serve tasks, messages, plans and memory as tools to MCP clients.

    Without --http, the client starts this command and talks to it through stdin and stdout.
    Requires `pip install 'coordq[mcp]'`.
    """
    http = options.pop("http")
    source = click.get_current_context().get_parameter_source
    of_other_transport = ("me",) if http else tuple(options)
    for name in of_other_transport:
        if source(name) is ParameterSource.COMMANDLINE:
            needs = "cannot be combined with" if http else "needs"
            raise click.UsageError(f"--{name.replace('_', '-')} {needs} --http.")
    try:
        from coordq.interfaces.mcp.server import ToolServer
    except ImportError as missing:
        raise missing_extra("The MCP server needs the package mcp 2", "mcp") from missing
    from coordq.work.claims.model import check_patterns
    from coordq.work.process import logs
    from coordq.work.process.main_process import run_main

    async def main(serve: Any, url: str) -> None:
        await _run(server, partial(serve, server.http_app(), f"{url}/mcp", f"MCP at {url}/mcp"))

    logs.set_last_resort()
    connect = partial(connect_for_server, cli)
    server = ToolServer(connect, read_only=read_only, claimable=check_patterns(allow_claim))
    if http:
        run_server(cli, "mcp", main, **options)
    else:
        agent = check_name("agent", me) if me else ""
        run_main(_run(server, partial(_serve_stdio, server, agent)))


async def _run(server: ToolServer, serve: Callable[[], Awaitable[None]]) -> None:
    try:
        await server.client()  # Connect now, so that a wrong URL or password fails early.
    # Keep running, because an MCP client would not restart the server.
    except RedisUnreachable as error:
        logging.getLogger("coordq.mcp").warning("%s The tools will try again.", error)
    try:
        await serve()
    finally:
        await server.close()


async def _serve_stdio(server: ToolServer, agent: str) -> None:
    async def stop() -> None:
        await server.close()
        # Exit immediately. A normal exit would wait for the MCP SDK's thread that reads stdin,
        # which cannot be interrupted.
        os._exit(0)

    stopping = BackgroundTasks()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, lambda: stopping.start(stop()))
    await server.run_stdio(agent)
