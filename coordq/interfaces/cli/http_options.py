"""The options of the commands that serve a protocol over HTTP."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from coordq.base import settings
from coordq.errors import InvalidSetting
from coordq.interfaces.cli.click_base import option, option_group
from coordq.interfaces.cli.global_options import Function

if TYPE_CHECKING:
    from coordq.interfaces.http_server import AccessRules


def http_options(default_port: int) -> Callable[[Function], Function]:
    """Returns the options `host`, `port`, `token_file` and `allow_host`."""
    ports = click.IntRange(0, 65535)
    return option_group(
        option(
            "--host",
            "Address to listen on. Any other than loopback needs a token.",
            default="127.0.0.1",
        ),
        option("--port", "Port; 0: any free port.", type=ports, default=default_port),
        option(
            "--token-file FILE",
            "Require bearer tokens; each line is NAME read|write TOKEN. "
            "COORDQ_TOKEN sets one token that may write.",
            type=click.Path(path_type=Path),
        ),
        option("--allow-host NAME", "A name by which clients reach the server.", multiple=True),
    )


def access_rules(token_file: Path | None, allow_host: tuple[str, ...]) -> AccessRules:
    """Returns the rules that the options and COORDQ_TOKEN give."""
    from coordq.interfaces.http_server import MIN_TOKEN_LENGTH, AccessRules, Caller, read_tokens

    tokens = read_tokens(token_file) if token_file else {}
    token = (settings.get("TOKEN") or "").strip()
    if token or settings.is_empty("TOKEN"):  # an empty variable must not turn the check off
        if len(token) < MIN_TOKEN_LENGTH:
            raise InvalidSetting(
                f"COORDQ_TOKEN needs at least {MIN_TOKEN_LENGTH} characters. "
                "`openssl rand -hex 24` makes a token."
            )
        tokens.setdefault(token, Caller("default", can_write=True, is_shared=True))
    return AccessRules(tokens, allow_host)
