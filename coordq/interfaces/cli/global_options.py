"""The options that every command has: which Redis, which namespace, text or JSON."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base import settings
from coordq.base.file_reader import read_text
from coordq.base.terminal import Line
from coordq.interfaces.cli.views.table import (
    Columns,
    Fields,
    print_fields,
    print_json,
    print_json_line,
    print_table,
    print_text,
)

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.engine.engine_base import EngineBase
    from coordq.engine.redis_url import RedisURL

REDIS_TIMEOUT_S: Final = 3.0
"""The default for --redis-timeout. It is shorter than the library's, because a user is waiting."""
DURABLE_TIMEOUT_S: Final = 10.0
"""The Redis timeout that is used with `durability=replicas`.

Writes stall for a while after a replica fails, and this timeout is long enough to outlast that.
"""
FAILOVER_TIMEOUT_S: Final = 60.0
"""How long to keep retrying an unreachable Redis during a long wait, such as for a result.

This allows for a Sentinel failover, which by default starts only after 30 seconds.
"""
_REDIS_IN_DOTENV: Final = re.compile(r"^[^#\n]*\b(redis|valkey)s?(\+\w+)?://", re.MULTILINE)
"""Matches a line such as `REDIS_URL=redis://localhost`, unless it is commented out."""
_SIGNS_OF_USE: Final = ("catalog", "agents:revision", "plans")
"""The keys that a worker, a registered agent and a plan leave in a namespace."""


@dataclass(slots=True)
class GlobalOptions:
    """The parsed global options, with helpers that connect to Redis and print results.

    Every command receives this object as its first argument, `cli`.
    """

    url: str | None = None
    namespace: str | None = None
    json: bool = False
    redis_timeout: float | None = None
    """The value of --redis-timeout, or None if it was not given. See `timeout_s`."""
    consensus: str | None = None
    """The value of --consensus, for commands that use `consensus_option`."""
    may_be_first_use: bool = False
    """Whether the command needs no worker, and so may be a namespace's first use."""
    _client: Client | None = None

    @property
    def timeout_s(self) -> float:
        """The `redis_timeout` to connect with."""
        return REDIS_TIMEOUT_S if self.redis_timeout is None else self.redis_timeout

    @property
    def address(self) -> RedisURL:
        """The chosen Redis and namespace, for commands that may not need to connect."""
        from coordq.engine.redis_url import parse

        return parse(self.url, namespace=self.namespace)

    def extend_timeout(self, engine: EngineBase) -> None:
        """Extends the Redis timeout for `durability=replicas`, unless the user set a timeout."""
        if self.redis_timeout is None and engine.durability.is_strict:
            engine.redis_timeout_s = DURABLE_TIMEOUT_S

    def outlast_failovers(self) -> None:
        """Extends the Redis timeout to survive a failover, unless the user has set a timeout."""
        engine = self.client.engine
        if self.redis_timeout is None and engine.address.kind in {"sentinel", "cluster"}:
            engine.redis_timeout_s = FAILOVER_TIMEOUT_S

    def connect(self) -> Client:
        """Connect to Redis. Raises the errors of `coordq.connect`."""
        from coordq.connection import connect
        from coordq.work.process.logs import set_last_resort
        from coordq.work.process.trace_export import start_from_environment

        set_last_resort()
        is_fallback = self.url is None and not settings.get("URL")
        ignored_setting = _ignored_setting() if is_fallback else ""
        if ignored_setting:
            self.print_note(ignored_setting)
        start_from_environment(own_process=True)
        client = connect(
            self.url,
            namespace=self.namespace,
            redis_timeout=self.timeout_s,
            consensus=self.consensus,
        )
        self.extend_timeout(client.engine)
        if is_fallback and not (ignored_setting or self.may_be_first_use):
            self._warn_if_unused(client)
        return client

    def _warn_if_unused(self, client: Client) -> None:
        """Says where the command is connected, if the application has never been there."""
        from coordq.engine import keys

        engine = client.engine
        for shard in range(engine.shards):
            root = keys.root(engine.namespace, shard)
            if engine.execute(shard, "EXISTS", *(root + name for name in _SIGNS_OF_USE)):
                return
        warning = (
            f"coordq: No worker has used this project's private Redis at {engine.address}. If your "
            "application uses another one, pass --url and --namespace, or set COORDQ_URL."
        )

        def warn_after_success() -> None:
            # With --json, the stderr of a failed command has only the error.
            if sys.exception() is None:
                print_text(warning, err=True)

        if self.json:
            click.get_current_context().call_on_close(warn_after_success)
        else:
            print_text(warning, err=True)

    def stop_waiting_for_replicas(self) -> None:
        """Lets a monitoring command work without replicas, and warns if replicas are missing."""
        from coordq.engine.durability import skip_replica_wait
        from coordq.interfaces.cli.views.rates import replica_warnings

        click.get_current_context().with_resource(skip_replica_wait())
        if self.client.engine.durability.is_strict:
            for warning in replica_warnings(self.client):
                self.print_note(warning.text)

    @property
    def client(self) -> Client:
        """The command's client, which connects on first use."""
        if self._client is None:
            self._client = click.get_current_context().with_resource(self.connect())
        return self._client

    def print(self, value: Any, *lines: str) -> None:
        """Print a result: `value` as JSON with --json, or else `lines`."""
        if self.json:
            print_json(value)
        else:
            print_text(*lines)

    def print_item(self, value: Any, *lines: Line) -> None:
        """Print one item of a stream: `value` as one line of JSON with --json, or else `lines`."""
        if self.json:
            print_json_line(value)
        else:
            print_text(*lines)

    def print_note(self, text: str) -> None:
        """Prints a note to stderr, unless --json is set."""
        if not self.json:
            print_text(text, err=True)

    def print_fields[T](self, value: T, to_fields: Callable[[T], Fields]) -> None:
        """Print one object: as JSON with --json, or else as named values."""
        if self.json:
            print_json(value)
        else:
            print_fields(to_fields(value))

    def print_table[T](self, items: Sequence[T], columns: Columns[T], *, empty: str) -> None:
        """Print a list as JSON with --json, or else as a table, or `empty` if it has no rows."""
        if self.json:
            print_json(items)
        else:
            print_table(columns, items, empty=empty)


def _ignored_setting() -> str:
    """Returns a note if Django's settings or a .env file may name the application's Redis."""
    is_django_project = settings.django_settings_module() or Path("manage.py").is_file()
    # Under manage.py, django.conf is already imported.
    if is_django_project and "django.conf" not in sys.modules:
        return (
            "Using the private Redis, since this command does not read Django's settings. "
            "Run `python manage.py coordq` instead, or set COORDQ_URL."
        )
    with suppress(ValueError):
        if _REDIS_IN_DOTENV.search(read_text(Path(".env"))):
            return (
                "Using the private Redis, since this command does not read .env. Pass --url, or "
                "set COORDQ_URL."
            )
    return ""


def _store(ctx: click.Context, param: click.Parameter, value: Any) -> None:
    """Stores an option's value in `GlobalOptions`. The last occurrence of an option wins."""
    options = ctx.ensure_object(GlobalOptions)
    if value is not None and value is not False:
        setattr(options, param.name or "", value)


def _option(name: str, **attributes: Any) -> click.Option:
    return click.Option(
        [name], callback=_store, expose_value=False, allow_from_autoenv=False, **attributes
    )


OPTIONS: Final = (
    _option(
        "--url",
        metavar="URL",
        help="Address of Redis, also COORDQ_URL. Default: a private Redis on this machine.",
    ),
    _option(
        "--namespace",
        metavar="NAME",
        help="Namespace in Redis, also COORDQ_NAMESPACE. Default: main.",
    ),
    _option(
        "--redis-timeout",
        type=click.FloatRange(0, 86400),
        metavar="SECONDS",
        envvar="COORDQ_REDIS_TIMEOUT",
        help="How long to retry while Redis is unreachable, also COORDQ_REDIS_TIMEOUT. "
        "Default: 3, or 10 with durability on. Waits for a result allow 60 for a failover.",
    ),
    _option("--json", is_flag=True, envvar="COORDQ_JSON", help="Print JSON, also COORDQ_JSON."),
)
"""The global options, which are accepted both before and after the command name.

COORDQ_URL and COORDQ_NAMESPACE are read by the engine, not by Click. A namespace in the URL must
override COORDQ_NAMESPACE, but Click would make that variable look like an explicit --namespace.
"""
