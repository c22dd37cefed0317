"""The options of the commands that serve a protocol over HTTP."""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coordq.base import settings
from coordq.errors import InvalidSetting
from coordq.interfaces.cli.click_base import option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions

if TYPE_CHECKING:
    from coordq.client import AsyncClient
    from coordq.interfaces.http_server import AccessRules


def _check_prefix(_ctx: click.Context, _param: click.Parameter, text: str | None) -> str:
    prefix = (text or "").rstrip("/")
    if not re.fullmatch(r"(/[A-Za-z0-9_~-][A-Za-z0-9_.~-]*)*", prefix):
        raise click.BadParameter("give a path that begins with a slash, such as /queue.")
    return prefix


path_prefix_option = option(
    "--path-prefix PATH",
    "The URL prefix used by a reverse proxy, such as /queue.",
    callback=_check_prefix,
)


def http_options[Function: Callable[..., Any]](default_port: int) -> Callable[[Function], Function]:
    """Returns a decorator that adds --host, --port and the options for `access_rules`."""
    ports = click.IntRange(0, 65535)
    return option_group(
        option(
            "--host",
            "Address to listen on. Non-loopback addresses require a token.",
            default="127.0.0.1",
        ),
        option("--port", "Port, or 0 for any free port.", type=ports, default=default_port),
        option(
            "--token-file FILE",
            "The bearer tokens; each line is NAME SCOPES TOKEN [tenant=NAME] [tasks=A,B]. "
            "The scopes are read, write and approve. "
            "COORDQ_TOKEN sets one token that may write. By default, a random token is printed.",
            type=click.Path(path_type=Path),
        ),
        option("--allow-host NAME", "A host name that clients may use.", multiple=True),
        path_prefix_option,
        option(
            "--max-open-requests N",
            "Waits and streams that one token may have open. Default: 250, or an eighth of "
            "`ulimit -n` if that is less.",
            type=click.IntRange(1),
        ),
    )


def access_rules(
    token_file: Path | None,
    allow_host: tuple[str, ...],
    path_prefix: str = "",
    max_open_requests: int | None = None,
) -> AccessRules:
    """Builds a server's access rules from its options and COORDQ_TOKEN."""
    from coordq.interfaces.http_server import AccessRules
    from coordq.interfaces.policy.tokens import MIN_TOKEN_LENGTH, Caller, TokenFile

    shared: dict[str, Caller] = {}
    token = (settings.get("TOKEN") or "").strip()
    # An empty COORDQ_TOKEN is an error, so that it cannot disable authentication by accident.
    if token or settings.is_empty("TOKEN"):
        if len(token) < MIN_TOKEN_LENGTH:
            raise InvalidSetting(
                f"COORDQ_TOKEN needs at least {MIN_TOKEN_LENGTH} characters. "
                "`openssl rand -hex 24` generates a token."
            )
        shared[token] = Caller("default", can_write=True, is_shared=True)
    tokens = TokenFile(token_file, shared) if token_file else shared
    return AccessRules(tokens, allow_host, path_prefix, max_open_requests)


async def connect_for_server(cli: GlobalOptions) -> AsyncClient:
    """Connects an async client for a server command, using the global options."""
    from coordq.connection import connect_async

    client = await connect_async(cli.url, namespace=cli.namespace, redis_timeout=cli.timeout_s)
    cli.extend_timeout(client.engine)
    return client


def run_server(
    cli: GlobalOptions,
    role: str,
    main: Callable[..., Coroutine[Any, Any, None]],
    host: str,
    port: int,
    **access: Any,
) -> None:
    """Opens the port and runs `main(serve, url)`.

    `serve(app, url, text)` serves an app on that port. It prints the text, or the URL with --json.
    """
    from coordq.interfaces.http_server import listen, serve
    from coordq.interfaces.policy.tokens import LOCAL_CALLER
    from coordq.work.process import logs
    from coordq.work.process.main_process import run_main

    logs.configure("", form="text", level="info", everything=False, role=role)
    rules = access_rules(**access)
    listener, url = listen(host, port, rules)
    login: dict[str, str] = {}
    if not rules.tokens:  # Every user and program of this machine can reach a loopback port.
        login["token"] = secrets.token_hex(24)
        # Use a copy, because the servers tell LOCAL_CALLER itself that it needs no token.
        rules = replace(rules, tokens={login["token"]: replace(LOCAL_CALLER)})

    async def serve_app(app: Any, app_url: str, text: str, **options: Any) -> None:
        advice = [f"Send the header `Authorization: Bearer {token}`." for token in login.values()]
        announce = partial(cli.print, {"url": app_url, **login}, text, *advice)
        await serve(app, listener, rules, announce, **options)

    with listener:
        run_main(main(serve_app, url))
