"""Implements the `coordq dashboard` command."""

from __future__ import annotations

import secrets
from dataclasses import replace
from functools import partial
from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.consensus_option import consensus_option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.http_options import access_rules, http_options
from coordq.interfaces.cli.shared_options import user_name

_EXAMPLES: Final = """\b
Examples:
  coordq dashboard
  coordq dashboard --host 0.0.0.0 --allow-host queue.example.com --token-file tokens.txt
"""


@click.command("dashboard", cls=CLICommand, epilog=_EXAMPLES)
@option("--read-only", "Disable all actions.", is_flag=True)
@http_options(8075)
@consensus_option
def dashboard_command(
    cli: GlobalOptions, *, read_only: bool, host: str, port: int, **access: Any
) -> None:
    """Serve the web dashboard.

    Open the printed link to log in. If you configure your own tokens, the link contains no token
    and the page asks for one. Each action is logged with the user's name. Requires `pip install
    'coordq[web]'`.
    """
    # This import fails early if the `web` extra is not installed.
    from coordq.interfaces.dashboard import Caller, create_app
    from coordq.interfaces.dashboard.access import TokenLogin
    from coordq.interfaces.http_server import listen, serve
    from coordq.work.process import logs
    from coordq.work.process.main_process import run_main

    rules = access_rules(**access)
    listener, url = listen(host, port, rules)
    token = "" if rules.tokens else secrets.token_urlsafe(24)
    tokens = rules.tokens or {token: Caller(user_name(), can_write=True, can_approve=True)}
    not_from_file = [key for key, caller in tokens.items() if key == token or caller.is_shared]
    link = f"{url}/?token={token}" if token else f"{url}/"

    without_tokens = replace(rules, tokens={})  # TokenLogin checks the tokens instead.
    announce = partial(cli.print, {"url": link}, link)

    logs.configure("", form="text", level="info", everything=False, role="dashboard")
    with listener:
        login = TokenLogin(tokens, listener.getsockname()[1], link_tokens=not_from_file)
        pages = create_app(cli.client, authorize=login.authorize, read_only=read_only)
        app = login.wrap(pages, rules.max_open_requests)
        run_main(serve(app, listener, without_tokens, announce))
