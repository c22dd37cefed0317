"""`coordq api`."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.http_options import access_rules, http_options

_EXAMPLES: Final = """\b
Examples:
  coordq api
  coordq api --host 0.0.0.0 --allow-host tasks.example.com --token-file api-tokens.txt
"""


@click.command("api", cls=CLICommand, epilog=_EXAMPLES)
@http_options(8077)
def api_command(cli: GlobalOptions, *, host: str, port: int, **access: Any) -> None:
    """Serve an HTTP API for services in other languages.

    POST /tasks/NAME with {"args": {...}} enqueues a task, and GET /tasks/ID?wait=30 returns its
    result. /openapi.json describes all operations. The server keeps nothing itself, so you can run
    several. It needs `pip install 'coordq[web]'`.
    """
    from coordq.connection import connect_async
    from coordq.interfaces.http import create_app  # says at once if the extra is missing
    from coordq.interfaces.http.problems import problem_response
    from coordq.interfaces.http_server import listen, serve
    from coordq.work.process import logs
    from coordq.work.process.main_process import run_main

    async def main() -> int:
        connecting = connect_async(cli.url, namespace=cli.namespace, redis_timeout=cli.timeout_s)
        async with connecting as client:
            cli.extend_timeout(client.engine)
            app = create_app(client, access=None)
            announce = partial(cli.print, {"url": url}, f"HTTP API at {url}")
            await serve(app, listener, rules, announce, problem_response)
        return 0

    logs.configure("", form="text", level="info", everything=False, role="api")
    rules = access_rules(**access)
    listener, url = listen(host, port, rules)
    with listener:
        run_main(main())
