"""Implements the `coordq api` command."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.http_options import connect_for_server, http_options, run_server

_EXAMPLES: Final = """\b
Examples:
  coordq api
  coordq api --host 0.0.0.0 --allow-host tasks.example.com --token-file api-tokens.txt
"""


@click.command("api", cls=CLICommand, epilog=_EXAMPLES)
@http_options(8077)
def api_command(cli: GlobalOptions, **http: Any) -> None:
    """Serve an HTTP API for services in other languages.

    POST /tasks/NAME with {"args": {...}} enqueues a task, and GET /tasks/ID?wait=30 returns its
    result. /openapi.json describes all operations. The server is stateless, so you can run
    several. Requires `pip install 'coordq[web]'`.
    """
    # This import fails early if the `web` extra is not installed.
    from coordq.interfaces.http import create_app
    from coordq.interfaces.http.problems import problem_response

    async def main(serve: Any, url: str) -> None:
        async with await connect_for_server(cli) as client:
            app = create_app(client, access=None)
            await serve(app, url, f"HTTP API at {url}", make_error=problem_response)

    run_server(cli, "api", main, **http)
