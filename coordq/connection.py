"""`connect()` for code that blocks, and `connect_async()` for code with an event loop."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine, Generator
from typing import TYPE_CHECKING, Any, Final

from coordq.base import features, settings
from coordq.base.durations import Duration, as_seconds

if TYPE_CHECKING:  # each function imports only its own client
    from ssl import SSLContext

    from redis import CredentialProvider

    from coordq._sync.client import Client
    from coordq.client import AsyncClient

_DEFAULT_CLIENT: Final = "coordq.work.handlers.default_client"
"""Every worker imports this module, and a process that only enqueues by name does not."""


def connect(
    url: str | None = None,
    *,
    namespace: str | None = None,
    redis_timeout: Duration | None = 10.0,
    consensus: str | None = None,
    gossip: str | None = None,
    credential_provider: CredentialProvider | None = None,
    ssl_context: SSLContext | None = None,
) -> Client:
    """Connects to a Redis. Threads may share the client, and forked processes may use it.

    Args:
        url: embedded://[path], redis://, rediss://, unix://, redis+sentinel://h1,h2/name,
            redis+cluster://h1,h2 or fake://. By default the worker's Redis in a worker, or the one
            of `coordq.configure` or Django's setting `COORDQ`, each with its namespace; else
            COORDQ_URL, or the project's embedded server.
        namespace: The part of the Redis to use. By default `?ns=` in the URL, COORDQ_NAMESPACE or
            "main".
        redis_timeout: Seconds after which a call to Redis raises RedisUnreachable, with all its
            retries. A silent Redis gets at least one second, and a call that waits on purpose gets
            its own wait on top. None waits for ever, except that a write which may have been
            applied is repeated for at most 50 seconds. Defaults to 10.
        consensus: The etcd for `client.consensus`, as in etcd://a,b,c; it is contacted on first
            use. By default COORDQ_CONSENSUS. Without both, `client.consensus` uses this Redis.
        gossip: Members through which `client.gossip` joins, as HOST:PORT,HOST:PORT. By default
            COORDQ_GOSSIP, or those that Redis knows. While Redis is down, use `connect_gossip`.
        credential_provider: A provider of redis-py, which is asked for user and password for each
            new connection. By default the one that `?credential_provider=module:name` names.
        ssl_context: The TLS settings for a rediss URL. By default the one that
            `?ssl_context=module:name` names, or one made from the URL's `ssl_` parameters.

    Raises:
        InvalidInput: The URL is not valid (`invalid-url`).
        RedisUnreachable: Redis did not answer within the client's `redis_timeout`.
        RedisAccessDenied: Redis refused the user or the password.
        UnsafeServer: The server is too old, or may evict keys (`server-too-old`,
            `eviction-enabled`).
        SchemaMismatch: The data in Redis belongs to an incompatible version of coordq.
    """
    with features.loading:
        from coordq._sync.client import Client
        from coordq.engine.sync_engine import open_engine

    url, namespace, consensus = _with_defaults(url, namespace, consensus)
    consensus = check_consensus_url(consensus)  # a wrong one is refused before connecting
    _start_tracing()
    engine = open_engine(
        url,
        namespace=namespace,
        redis_timeout_s=as_seconds(redis_timeout),
        credential_provider=credential_provider,
        ssl_context=ssl_context,
    )
    return Client(engine, consensus=consensus, gossip=gossip)


class PendingConnection:
    """What `connect_async` returns: await it, or use it with `async with`."""

    def __init__(self, open_client: Callable[[], Coroutine[Any, Any, AsyncClient]]) -> None:
        self._open = open_client
        self._client: AsyncClient | None = None

    def __await__(self) -> Generator[Any, None, AsyncClient]:
        return self._open().__await__()

    async def __aenter__(self) -> AsyncClient:
        self._client = await self._open()
        return self._client

    async def __aexit__(self, *_: object) -> None:
        if self._client is not None:
            await self._client.close()


def connect_async(
    url: str | None = None,
    *,
    namespace: str | None = None,
    redis_timeout: Duration | None = 10.0,
    consensus: str | None = None,
    gossip: str | None = None,
    credential_provider: CredentialProvider | None = None,
    ssl_context: SSLContext | None = None,
) -> PendingConnection:
    """Connects from an event loop. Await the result, or use it with `async with`.

    Arguments and errors are those of `coordq.connect`.
    """
    url, namespace, consensus = _with_defaults(url, namespace, consensus)
    consensus = check_consensus_url(consensus)
    _start_tracing()

    async def open_client() -> AsyncClient:
        from coordq.client import AsyncClient
        from coordq.engine.async_engine import open_async_engine

        engine = await open_async_engine(
            url,
            namespace=namespace,
            redis_timeout_s=as_seconds(redis_timeout),
            credential_provider=credential_provider,
            ssl_context=ssl_context,
        )
        return AsyncClient(engine, consensus=consensus, gossip=gossip)

    return PendingConnection(open_client)


def _with_defaults(
    url: str | None, namespace: str | None, consensus: str | None
) -> tuple[str | None, str | None, str | None]:
    """Lets a call without a URL reach the Redis of its worker or its application."""
    may_have_defaults = "django.conf" in sys.modules or _DEFAULT_CLIENT in sys.modules
    if url is not None or not may_have_defaults:
        return url, namespace, consensus
    with features.loading:
        from coordq.work.handlers.default_client import connect_defaults
    defaults = connect_defaults()
    return (
        defaults.get("url"),
        defaults.get("namespace") if namespace is None else namespace,
        defaults.get("consensus") if consensus is None else consensus,
    )


def _start_tracing() -> None:
    if settings.wants_traces():  # asked here too, so that other producers save the import
        with features.loading:
            from coordq.work.process.trace_export import start_from_environment
        start_from_environment()


def check_consensus_url(url: str | None) -> str | None:
    """Returns `url`, else COORDQ_CONSENSUS, else None. Raises InvalidInput (invalid-url)."""
    chosen = settings.get("CONSENSUS") if url is None else url
    if chosen is not None:  # most processes import nothing of consensus
        with features.loading:
            from coordq.coordination.consensus.store_url import parse_store_url
        parse_store_url(chosen)
    return chosen
