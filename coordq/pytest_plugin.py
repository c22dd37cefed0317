"""Fixtures for the tests of an application. pytest loads them when coordq is installed.

The rest of coordq is imported only when a test asks for one of them.
"""

from __future__ import annotations

import secrets
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

import coordq

_OTHER_SERVERS = ("BLOB_URL", "CONSENSUS", "GOSSIP", "MEMORY_STORE")


@pytest.fixture(scope="session")
def coordq_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a private Redis that ends with the test run. Override it to use another one."""
    url = f"embedded://{tmp_path_factory.mktemp('coordq')}"
    with coordq.connect(url):  # the server runs for as long as it has a client
        yield url


@pytest.fixture
def coordq_client(coordq_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[coordq.Client]:
    """A client for an empty namespace, which `coordq.connect()` and Django's clients use too."""
    address, _, query = coordq_url.partition("?")
    query = "&".join(part for part in query.split("&") if not part.startswith("ns="))
    monkeypatch.setenv("COORDQ_URL", f"{address}?{query}" if query else address)
    monkeypatch.setenv("COORDQ_NAMESPACE", f"test-{secrets.token_hex(6)}")
    for name in _OTHER_SERVERS:
        monkeypatch.delenv(f"COORDQ_{name}", raising=False)
    with coordq.connect() as client, ExitStack() as cleanup:
        if "coordq.integrations.django" in sys.modules:
            from django.conf import settings

            from coordq.integrations.django import api, conf

            # Not override_settings, which leaks if pytest-django's `settings` is undone after it.
            for key in conf.EXPORTED if settings.configured else ():
                monkeypatch.delitem(getattr(settings, "COORDQ", {}), key, raising=False)
            api.forget_clients(setting="COORDQ")
            cleanup.callback(api.forget_clients, setting="COORDQ")
        yield client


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
