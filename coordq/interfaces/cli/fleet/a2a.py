"""Implements the `coordq a2a` command."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.http_options import connect_for_server, http_options, run_server

_EXAMPLES: Final = """\b
Examples:
  coordq a2a
  coordq a2a --agent writer --host 0.0.0.0 --token-file tokens.txt
"""


@click.command("a2a", cls=CLICommand, epilog=_EXAMPLES)
@option("--agent NAME", "Serve only this agent.", multiple=True)
@option("--queue NAME", "The queue for tasks that do not declare a queue.", default="default")
@http_options(8074)
def a2a_command(cli: GlobalOptions, *, agent: tuple[str, ...], queue: str, **http: Any) -> None:
    """Serve the registered agents with the A2A protocol.

    Each agent is at /agents/NAME/, and its tasks are its skills. Workers run them. The server is
    stateless, so you can run several. Requires `pip install 'coordq[a2a]'`.
    """
    # This import fails early if the `a2a` extra is not installed.
    from coordq.interfaces.a2a import create_app
    from coordq.interfaces.a2a.app import PUBLIC_PATHS

    async def main(serve: Any, url: str) -> None:
        async with await connect_for_server(cli) as client:
            app = create_app(client, access=None, agents=agent or None, queue=queue)
            await serve(app, url, f"A2A agents at {url}/agents/NAME/", public_paths=PUBLIC_PATHS)

    run_server(cli, "a2a", main, **http)
