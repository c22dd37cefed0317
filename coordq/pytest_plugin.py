"""Fixtures for the tests of an application. pytest loads them when coordq is installed.

The rest of coordq is imported only when a test uses one of these fixtures.
"""

from __future__ import annotations

import secrets
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

import coordq

if TYPE_CHECKING:
    from coordq.testing import InlineRunner


@pytest.fixture
def coordq_runner() -> Iterator[InlineRunner]:
    """A `coordq.testing.InlineRunner`, which runs each task in the thread that enqueues it."""
    from coordq.testing import InlineRunner

    with InlineRunner() as runner:
        yield runner


@pytest.fixture(scope="session")
def coordq_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a private Redis that ends with the test run. Override it to use another one."""
    from coordq.engine.embedded.data_dir import temporary_url

    url = temporary_url(tmp_path_factory.mktemp("coordq"))
    # Hold a connection, because the embedded Redis stops when it has no clients.
    with coordq.connect(url):
        yield url


@pytest.fixture
def coordq_client(coordq_url: str, request: pytest.FixtureRequest) -> Iterator[coordq.Client]:
    """A client for an empty namespace, which `delay` and `coordq.connect()` use too.

    The namespace is on a private Redis, and `coordq.connect_async()` uses it as well. A client that
    was created earlier, or with a URL, is not redirected. Django's setting `EAGER` and a runner for
    the whole session do not apply to a test with this fixture.
    """
    from coordq.work.handlers.default_client import forget_clients

    if "coordq_runner" in request.fixturenames:
        yield request.getfixturevalue("coordq_runner").client
        return
    # Use a private MonkeyPatch, so that the patches are undone when this fixture ends. The shared
    # `monkeypatch` fixture may be undone later, and could restore an InlineRunner that has already
    # ended.
    with pytest.MonkeyPatch.context() as monkeypatch:
        _redirect_clients(monkeypatch, coordq_url)
        forget_clients()
        with coordq.connect() as client:
            yield client
        forget_clients()


def _redirect_clients(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    """Makes new clients use an empty namespace at this URL, and no other servers."""
    from coordq.base import inline, settings
    from coordq.work.handlers import default_client

    monkeypatch.setattr(default_client, "ignores_configure", True)
    _set_django_settings_aside(monkeypatch)
    # Disable any InlineRunner that spans the pytest session, since it would intercept the tasks.
    monkeypatch.setattr(inline, "runner", None)
    address, _, query = url.partition("?")
    query = "&".join(part for part in query.split("&") if not part.startswith("ns="))
    monkeypatch.setenv("COORDQ_URL", f"{address}?{query}" if query else address)
    monkeypatch.setenv("COORDQ_NAMESPACE", f"test-{secrets.token_hex(6)}")
    for name in settings.OTHER_SERVERS:
        monkeypatch.delenv(f"COORDQ_{name}", raising=False)


def _set_django_settings_aside(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stops Django's `COORDQ` setting from overriding the test's Redis connection."""
    django_conf = sys.modules.get("django.conf")
    if django_conf is None or not django_conf.settings.configured:
        return
    from coordq.integrations.django.conf import stop_eager_runner

    stop_eager_runner()
    # Edit the COORDQ dict in place instead of using `override_settings`. If pytest-django's
    # `settings` fixture were torn down after ours, it would bring our override back and leak it
    # into later tests.
    for key in ("URL", "NAMESPACE", "CONSENSUS", "EAGER"):
        monkeypatch.delitem(getattr(django_conf.settings, "COORDQ", {}), key, raising=False)


@pytest.fixture
def coordq_worker(coordq_client: coordq.Client) -> Iterator[Callable[..., None]]:
    """Call `coordq_worker(agent, ...)` to run a worker in this process until the test ends.

    It takes the agents and options of `coordq.testing.InProcessWorker`.
    """
    from coordq.testing import InProcessWorker

    def start(*agents: coordq.Agent, **options: Any) -> None:
        workers.enter_context(InProcessWorker(coordq_client, *agents, **options))

    with ExitStack() as workers:
        yield start
