"""The entry points: `connect()` for synchronous code, and `connect_async()` for asyncio."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine, Generator
from typing import TYPE_CHECKING, Any, Final, NoReturn

from coordq.base import features, settings
from coordq.base.durations import Duration, as_seconds

# At runtime, `connect` and `connect_async` each import only the client they need.
if TYPE_CHECKING:
    from ssl import SSLContext

    from redis import CredentialProvider

    from coordq._sync.client import Client
    from coordq.client import AsyncClient

_DEFAULT_CLIENT: Final = "coordq.work.handlers.default_client"
"""The module that holds connection defaults. Workers import it, but simple producers do not."""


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
    """Connects to Redis. The client is thread-safe, and can be used after a fork.

    The URL takes these parameters. Percent-encode special characters in a password.

    - `ns` and `shards` choose the namespace and its number of shards.
    - `durability=replicas` turns on the mode `on` of `coordq durability`. `durability=optional`
      allows a new namespace on a server that would lose it in a crash.
    - `password_file` names a file with the password, which a process reads when it starts to
      connect. For a password that changes while the process runs, use a credential provider.
    - `ssl_ca_certs` names a private certificate authority, and `ssl_certfile` and `ssl_keyfile` a
      client certificate. `ssl_cert_reqs=none` encrypts without verifying the server, for a
      self-signed certificate that you cannot obtain, as on Heroku.
    - `sentinel_username`, `sentinel_password` and `sentinel_ssl=false` are for Sentinels whose
      login or TLS settings differ from the primary's. Sentinels without a password need none of
      them. The port of a Sentinel defaults to 26379.

    If a Cluster names its nodes by IP address while its certificate has only a host name, as on
    Azure, each node is verified against the host name in the URL. Each new TLS connection loads the
    certificates again. That matters only if every request has a new event loop, so use `delay`
    instead of `delay_async` in Flask's async views.

    A credential provider's `get_credentials()` is called for each new connection, and again when a
    login is rejected, so cache a token that is expensive to create. During a rotation, a client
    keeps trying for its `redis_timeout` before it raises RedisAccessDenied, and a worker treats
    that time as an outage. Workers get a provider only through the URL.

    The embedded server belongs to a project, which is the nearest folder with a `pyproject.toml`,
    `setup.py`, `manage.py`, `fleet.toml` or `.git`. A project that you move starts empty. The
    server writes to disk before it answers, which can take a few milliseconds for each call. The
    servers of tests and rehearsals do not wait for the disk. A command that falls back to the
    embedded server says so on stderr, as long as no worker, plan or agent has used the namespace.
    Commands do not see `coordq.configure`, so prefer COORDQ_URL.

    Args:
        url: embedded://[path], redis://, rediss://, unix://, redis+sentinel://h1,h2/name,
            redis+cluster://h1,h2 or fake://. `valkey` may stand for `redis`. If omitted, the URL
            and namespace come from the current worker, `coordq.configure` or Django's `COORDQ`
            setting. The fallbacks are COORDQ_URL, and then the project's embedded server.
        namespace: A name that separates applications on one Redis. By default `?ns=` in the URL,
            COORDQ_NAMESPACE or "main".
        redis_timeout: Seconds after which a Redis call, including its retries, raises
            RedisUnreachable. An unresponsive server is given at least one second, and a blocking
            call's own wait is added, as is the pause of a few seconds after a replica has failed.
            None waits forever, except that a write which may have been applied is retried for at
            most 50 seconds. Defaults to 10.
        consensus: The etcd URL for `client.consensus`, such as etcd://a,b,c, which is contacted on
            first use. By default COORDQ_CONSENSUS. If neither is set, consensus uses this Redis.
        gossip: The members through which `client.gossip` joins, as HOST:PORT,HOST:PORT. By default
            COORDQ_GOSSIP, or the members registered in Redis. To join while Redis is down, use
            `connect_gossip`.
        credential_provider: A redis-py credential provider, which supplies the user and password
            for each new connection. It can also be given as `?credential_provider=module:name`.
        ssl_context: The TLS settings for a rediss URL. They can also be given as
            `?ssl_context=module:name`, or with the URL's `ssl_` parameters.

    Raises:
        InvalidInput: The URL is not valid (`invalid-url`).
        RedisUnreachable: Redis did not answer within the client's `redis_timeout`.
        RedisAccessDenied: Redis rejected the user or the password.
        UnsafeServer: The server is too old, or may evict keys (`server-too-old`,
            `eviction-enabled`).
        SchemaMismatch: The data in Redis belongs to an incompatible version of coordq.
    """
    with features.loading:
        from coordq._sync.client import Client
        from coordq.engine.sync_engine import open_engine

    url, namespace, consensus = _with_defaults(url, namespace, consensus)
    consensus = check_consensus_url(consensus)  # Reject an invalid URL before connecting.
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
    """The return value of `connect_async`. Await it, or use it with `async with`."""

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

    if not TYPE_CHECKING:  # Type checkers should still report the missing `await`.

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"The result of connect_async() has no attribute {name!r}. Write "
                "`client = await coordq.connect_async()`, or use it with `async with`."
            )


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

    Arguments and errors are the same as for `coordq.connect`.
    """
    url, namespace, consensus = _with_defaults(url, namespace, consensus)
    consensus = check_consensus_url(consensus)
    _start_tracing()

    async def open_client() -> AsyncClient:
        with features.loading:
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
    """Fills in the worker's or the application's connection settings if no URL was given."""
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
    if settings.wants_traces():  # Check first, to avoid the import when tracing is off.
        with features.loading:
            from coordq.work.process.trace_export import start_from_environment
        start_from_environment()


def check_consensus_url(url: str | None) -> str | None:
    """Validates and returns `url`, falling back to COORDQ_CONSENSUS. Raises InvalidInput."""
    chosen = settings.get("CONSENSUS") if url is None else url
    if chosen is not None:  # Import the consensus package only if a URL is set.
        with features.loading:
            from coordq.coordination.consensus.store_url import parse_store_url
        parse_store_url(chosen)
    return chosen
