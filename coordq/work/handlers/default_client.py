"""The process-wide default client, which `task.delay(...)` uses.

Inside a worker, the default client connects to the worker's Redis, and under an `InlineRunner` it
is the runner's client. Elsewhere the address comes from `configure`, Django's settings or the
environment, in that order.
"""

from __future__ import annotations

import sys
from contextvars import ContextVar
from copy import copy
from functools import cache
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import parse_qsl

import coordq
from coordq.base import features, handler_state, inline, settings
from coordq.base.process_local import ProcessLock
from coordq.engine.redis_url import mask_password, parse, split_url
from coordq.errors import InvalidInput, RedisUnreachable

if TYPE_CHECKING:
    from pydantic import AnyUrl

    from coordq._sync.client import Client
    from coordq.client import AsyncClient
    from coordq.engine.async_concurrency import AsyncSingleFlight
    from coordq.work.replay.context_protocols import ClientProvider

worker_clients: Final[ContextVar[ClientProvider | None]] = ContextVar(
    "coordq_worker_clients", default=None
)
"""The client provider of the worker that is running the current code, if any."""
handler_state.inherited_variables.append(worker_clients)
worker_options: Final[dict[str, Any]] = {}
"""The `connect` arguments for the worker's Redis. Empty outside worker processes.

They are used where `worker_clients` is not set: at import time, and in threads that no handler
has started.
"""
configured_options: Final[dict[str, str]] = {}
"""The arguments of the last call of `configure`."""
conflicting_options: Final[dict[str, str]] = {}
"""The `url` or `namespace` that the application has set, where it differs from the worker's."""
ignores_configure = False
"""Whether `configure` is ignored.

The pytest fixture `coordq_client` sets this, so that a test never reaches the application's Redis.
"""

_sync_clients: Final[dict[None, Client]] = {}
_async_clients: Final[dict[None, AsyncClient]] = {}
"""The default async client, stored under the key None.

This is a dict so that `setdefault` can give the same client to event loops that race to create it.
"""
_connecting: Final = ProcessLock(reentrant=True)
"""Held while the default sync client connects. A log handler may enqueue a task meanwhile."""
_last_outage: RedisUnreachable | None = None
"""Why the default sync client last failed to connect."""


def configure(url: str | AnyUrl | None = None, *, namespace: str | None = None) -> None:
    """Sets the default Redis URL and namespace of this process.

        coordq.configure(url=settings.redis_url, namespace="shop")

    `delay` and `get_client` use these values. So does `connect`, unless you pass it a URL. Call
    `configure` in a module that both your service and your worker import. The call does not
    connect. Its values take precedence over the environment and Django's settings, but not over the
    test fixtures. A second call replaces the first.

    A worker that was started without a URL or namespace uses the ones that are set here.

    Args:
        url: As for `coordq.connect`. Defaults to COORDQ_URL, or else the embedded server.
        namespace: Defaults to `?ns=` in the URL, COORDQ_NAMESPACE or "main".

    Raises:
        InvalidInput: The URL or namespace is not valid (`invalid-url`, `invalid-name`), or this
            process belongs to a worker that was given a different URL or namespace
            (`url-conflict`).
    """
    url = None if url is None else str(url)
    parse(url, namespace=namespace)  # Report an invalid URL now instead of at the first `delay`.
    given = {"url": url, "namespace": namespace}
    options = {name: value for name, value in given.items() if value is not None}
    if options == configured_options:
        return
    check_worker_address(url, namespace)
    if not worker_options:
        configured_options.clear()
        configured_options.update(options)
        forget_clients()


def check_worker_address(url: str | None, namespace: str | None) -> None:
    """Checks that the application's Redis URL and namespace match the worker's.

    Raises InvalidInput (url-conflict) if they differ. Does nothing outside a worker.

    Args:
        url: The URL that the application has set, or None.
        namespace: The namespace that the application has set, or None.
    """
    if not worker_options or (url is None and namespace is None):
        return
    actual = parse(worker_options["url"], namespace=worker_options["namespace"])
    wanted = parse(url or actual.url, namespace=namespace)
    conflicts = {}
    if url and wanted.database != actual.database:
        conflicts["url"] = url
    if wanted.namespace != actual.namespace:
        conflicts["namespace"] = wanted.namespace
    if conflicts:
        conflicting_options.update(conflicts)
        raise InvalidInput(
            f"The application sets Redis to {wanted}, but this command was started with {actual}. "
            "Give the command the application's values with --url and --namespace, or with "
            "COORDQ_URL and COORDQ_NAMESPACE.",
            code="url-conflict",
        )


def get_client() -> Client:
    """Returns the default client, which `delay` uses too. The process shares it: do not close it.

    It connects when it is first needed. The URL comes from `coordq.configure`, from Django's
    setting `COORDQ`, or else from `COORDQ_URL`. In a worker it is the worker's client, and in a
    test with an `InlineRunner` it is the runner's. Threads and forked processes may use it.

    Calls that arrive during the first one wait for its connection, so a script can begin with
    `asyncio.gather` over thousands of `delay_async` calls.

    **Without a URL**, it uses the project's embedded server. It logs one warning if no worker has
    declared the task there, unless `COORDQ_URL` is `embedded://`. In a Kubernetes pod, enqueueing
    raises `no-redis-url` instead, because no other pod would see the task. It works once a worker
    has used the embedded server, and waits for one as long as the client's `redis_timeout`. You can
    also start with `coordq enqueue` in the folder of the file that defines the task.

    **In a worker**, `coordq.connect()` and the threads of a handler use the worker's URL and
    namespace, even if those came from `--url` and `--namespace`. Subprocesses inherit them as
    `COORDQ_URL` and `COORDQ_NAMESPACE`. They get the password only if you have put it into the
    worker's `COORDQ_URL`, directly or with a `.env` file. A password from `--url`, a fleet file or
    your settings is replaced by `***`.

    **In a server that forks**, such as Gunicorn with `--preload` or uWSGI without `lazy-apps`, you
    can use a client while your application is imported. Each forked process opens connections of
    its own. With uWSGI before 2.0.27, set `enable-threads`, because subscriptions, plans and
    consensus use threads.

    Fork before other threads start to use coordq. If one thread forks while another makes the
    process's first call, the new process can hang. A subscription, an open plan, and an event loop
    on which an async client has been used stay with the process that opened them. In a forked
    process they raise ClientClosed, so open them after the fork.

    Raises:
        InvalidOption: Django's setting `COORDQ` is not valid.
        CoordqError: The first call can raise any error of `coordq.connect`.
    """
    handler_state.inherit_variables()
    if provider := worker_clients.get():
        provided: Client = provider(False)  # noqa: FBT003 - as ClientProvider takes it
        return provided
    if runner := _inline_runner():
        return cast("Client", runner.client)
    if not _sync_clients:
        _open_client()
    return _sync_clients[None]


def _open_client() -> None:
    """Connects the default client. Threads that call this meanwhile share the outcome."""
    global _last_outage  # noqa: PLW0603
    earlier_outage = _last_outage
    options = _connect_options()
    with _connecting:
        if _sync_clients:
            return
        # Otherwise the waiting threads would time out one after another.
        if _last_outage is not None and _last_outage is not earlier_outage:
            raise copy(_last_outage)
        try:
            client = coordq.connect(**options)
        except RedisUnreachable as error:
            _last_outage = copy(error)
            raise
        client.engine.uses_default_url = _uses_default_url(options)
        if _sync_clients.setdefault(None, client) is not client:
            client.close()


async def get_async_client() -> AsyncClient:
    """Returns the default client for async code, as `get_client` does. Any event loop may use it.

    Raises:
        InvalidOption: Django's setting `COORDQ` is not valid.
        CoordqError: The first call can raise any error of `coordq.connect_async`.
    """
    handler_state.inherit_variables()
    if provider := worker_clients.get():
        provided: AsyncClient = provider(True)  # noqa: FBT003 - as ClientProvider takes it
        return provided
    if runner := _inline_runner():
        return cast("AsyncClient", runner.async_client)
    if not _async_clients:
        await _async_openings().run(None, _open_async_client)
    return _async_clients[None]


@cache
def _async_openings() -> AsyncSingleFlight:
    with features.loading:  # A sync program does not import asyncio.
        from coordq.engine.async_concurrency import AsyncSingleFlight
    return AsyncSingleFlight()


async def _open_async_client() -> None:
    options = _connect_options()
    client = await coordq.connect_async(**options)
    client.engine.uses_default_url = _uses_default_url(options)
    if _async_clients.setdefault(None, client) is not client:
        await client.close()


def forget_clients() -> None:
    """Discards the default clients, so that the next use connects with the new settings."""
    # Async clients need no `close()` here. Their connections close when their event loops do.
    _async_clients.clear()
    if client := _sync_clients.pop(None, None):
        client.close()


def export_worker_address() -> None:
    """Points the environment at the worker's Redis, for the processes that handlers start.

    They get its password only if the user has put it into the worker's environment.

    Call it after importing the application, which may have changed the environment.
    """
    given = _passwords(settings.take_given_url())
    if worker_options:
        address = parse(worker_options["url"], namespace=worker_options["namespace"])
        for name, value in address.as_settings().items():
            settings.export(name, value)
    for name in ("URL", "REPLACED_URL"):
        url = settings.get(name) or ""
        if _passwords(url) - given:
            settings.export(name, mask_password(url))


def _passwords(url: str) -> set[str]:
    try:
        parts = split_url(url)
    except ValueError:  # The worker's options have replaced this value.
        return set()
    in_query = [value for name, value in parse_qsl(parts.query) if name.endswith("password")]
    return set(filter(None, [parts.password, *in_query]))


def connect_defaults() -> dict[str, Any]:
    """Returns the settings that `coordq.connect` uses when it is called without a URL.

    In a worker they point to the worker's Redis. Elsewhere they come from the application's
    configuration.
    """
    if worker_options:
        return worker_options
    if provider := worker_clients.get():  # A worker is running inside a test's process.
        client = provider(True)  # noqa: FBT003 - as ClientProvider takes it
        url = client.engine.address.url
        return {"url": url, "namespace": client.namespace, "consensus": client.consensus_url}
    if _follows_django_settings():
        is_configured = sys.modules["django.conf"].settings.configured
        if not is_configured and settings.django_settings_module() in sys.modules:
            # Django's settings module is still being imported, so its settings cannot be read yet.
            return _options_of_configure()
    if _inline_runner():
        # No settings are needed: the InlineRunner has pointed COORDQ_URL at its own Redis.
        return {}
    return _connect_options()


def _uses_default_url(options: dict[str, Any]) -> bool:
    """Returns whether to warn that the default URL is used because none is configured.

    Returns False in Kubernetes, because `connect` gives its own warning there.
    """
    is_chosen = options.get("url") or settings.get("URL")
    return not is_chosen and not settings.is_in_kubernetes()


def _inline_runner() -> inline.RunnerHooks | None:
    """Returns the active InlineRunner, or None.

    With Django's `EAGER` setting, the first use of the default client starts a runner.
    """
    is_first_use = inline.runner is None and not _sync_clients and not _async_clients
    if is_first_use and _follows_django_settings():
        with features.loading:
            from coordq.integrations.django.conf import start_eager_runner
        start_eager_runner()
    return inline.runner


def _connect_options() -> dict[str, Any]:
    if not _follows_django_settings():
        return worker_options or _options_of_configure()
    with features.loading:
        from coordq.integrations.django.conf import connect_options
    return connect_options() | _options_of_configure()


def _options_of_configure() -> dict[str, str]:
    return {} if ignores_configure else configured_options


def _follows_django_settings() -> bool:
    django_conf = sys.modules.get("django.conf")
    if worker_options or django_conf is None:
        return False
    # A library may import Django in a project that does not use it, so check for settings too.
    return bool(django_conf.settings.configured or settings.django_settings_module())
