"""`coordq a2a`."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.http_options import access_rules, http_options

_EXAMPLES: Final = """\b
Examples:
  coordq a2a
  coordq a2a --agent writer --host 0.0.0.0 --token-file tokens.txt
"""


@click.command("a2a", cls=CLICommand, epilog=_EXAMPLES)
@option("--agent NAME", "Serve only this agent.", multiple=True)
@option("--queue NAME", "The queue of the tasks that declare none.", default="default")
@http_options(8074)
def a2a_command(
    cli: GlobalOptions, *, agent: tuple[str, ...], queue: str, host: str, port: int, **access: Any
) -> None:
    """Serve the registered agents with the A2A protocol.

    Each agent is at /agents/NAME/, and its tasks are its skills. Workers run them. The server keeps
    nothing itself, so you can run several. It needs `pip install 'coordq[a2a]'`.
    """
    from coordq.connection import connect_async
    from coordq.interfaces.a2a import create_app  # says at once if the extra is missing
    from coordq.interfaces.a2a.app import PUBLIC_PATHS
    from coordq.interfaces.http_server import listen, serve
    from coordq.work.process import logs
    from coordq.work.process.main_process import run_main

    async def main() -> int:
        connecting = connect_async(cli.url, namespace=cli.namespace, redis_timeout=cli.timeout_s)
        async with connecting as client:
            cli.extend_timeout(client.engine)
            app = create_app(client, access=None, agents=agent or None, queue=queue)
            ready = f"A2A agents at {url}/agents/NAME/"
            announce = partial(cli.print, {"url": url}, ready)
            await serve(app, listener, rules, announce, public_paths=PUBLIC_PATHS)
        return 0

    logs.configure("", form="text", level="info", everything=False, role="a2a")
    rules = access_rules(**access)
    listener, url = listen(host, port, rules)
    with listener:
        run_main(main())
