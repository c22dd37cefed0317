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

    \f
    ### Names of agents

    While an agent is online, a second client that asks for its name gets the error `name-in-use`.
    Over stdio, the name is free as soon as the first client exits. If that client was killed on
    another machine, it takes 30 seconds. `agent_register` answers with the project, so you can
    check that agents share it.

    Over HTTP, a token from a file owns its name. The server cannot tell apart clients that share a
    token. It rejects a second registration within ten minutes of the agent's last activity, unless
    the client passes `resume=true`. Status 401 means a wrong token, and 421 a host name that
    --allow-host does not list. The log names the caller of each tool.

    If several agents share a connection, claiming a task, editing a plan, waiting, messages and
    memory need the argument `agent`. Calls with a claim's token need no name, and neither do calls
    such as `task_enqueue` or `plan_show` without `wait`. An answer has `unread_messages` only if
    the call had a name or a token.

    ### Claims

    `task_claim` with a `plan` takes the most urgent item that is ready and matches the agent, and
    first those that are assigned to it. To claim another agent's item, change its `assignee`. A
    claim includes the results of the items that it had to wait for, and the error of the previous
    attempt. Items that carry a `task` are meant for workers, and cannot be claimed. The argument
    `start` of `plan_edit` enqueues them.

    Without a `plan`, an agent that has registered no role, capabilities or tasks gets any task of
    its queues that your workers do not declare. With --allow-claim it can take those too, but the
    handler's own checks and approvals then do not run. A task that a worker has begun always stays
    with the workers.

    `task_fail` with `release=true` gives an item up without using an attempt, and takes a `note`
    for the next agent. To repeat an item that has ended, set its `status` to `todo` with
    `plan_edit`, and give a `reason`. A reviewer instead calls `task_finish` with `reject`, and the
    reason as its `result`.

    `agent_register` and `task_claim` list the claims that the agent still holds as `unfinished`,
    with their tokens. Over stdio, the server renews these claims from then on, so an agent that is
    restarted after a crash can continue. The agent keeps its role, capabilities and tasks unless it
    registers others. If a restart of the server has released an item, `task_finish` says how to
    claim it again.

    ### Waits and messages

    `plan_show` lists the blockers of each item under `waits_for`. With `wait`, pass the `cursor` of
    the previous answer, so that no event is missed. That answer also has the results and blockers
    of the items concerned. The wait frees items whose lease has expired, even with --read-only.

    A new message ends one waiting call of `task_claim`, `task_result` or `plan_show`. Several
    broadcasts may count as one in `unread_messages`. Messages say when they were sent, and
    `message_send` says if the receiver is offline. A client's next call acknowledges the messages
    that `message_read` has returned. If the client exits first, the next client that registers
    under that name gets them again.

    A tool result has at most 50,000 bytes, since clients reject much larger ones. `message_read`
    leaves the messages that do not fit for the next call, and returns a very long one in parts.
    Other results are truncated, and say how to read the rest.
    """  # noqa: D301 - click's markers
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
