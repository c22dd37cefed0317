"""Fixtures for both consensus stores. A test that takes `store_url` or `consensus` runs on each.

To run on one only: `@pytest.mark.parametrize("store_kind", ["redis"], indirect=True)`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import coordq
from tests.coordination.consensus.stores import start_cluster
from tests.servers import Server


@pytest.fixture(params=["redis", pytest.param("etcd", marks=pytest.mark.integration)])
def store_kind(request: pytest.FixtureRequest) -> str:
    """The kind of each store."""
    return str(request.param)


@pytest.fixture(scope="session")
def persistent_url(server_binary: Path) -> Iterator[str]:
    """A shared Redis that can be a consensus store."""
    with Server(server_binary, appendonly="yes") as server:
        yield server.url


@pytest.fixture(scope="module")  # even an idle etcd uses the processor
def etcd_url() -> Iterator[str]:
    """A healthy etcd of three members, one for each file. Use `namespace` to be alone on it."""
    with start_cluster() as cluster:
        yield cluster.url


@pytest.fixture
def store_url(
    store_kind: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> str | None:
    """What to give as `consensus=`: the shared etcd, or None for the Redis in COORDQ_URL."""
    if store_kind == "etcd":
        return str(request.getfixturevalue("etcd_url"))
    monkeypatch.setenv("COORDQ_URL", request.getfixturevalue("persistent_url"))
    return None


@pytest.fixture
def new_cluster() -> Iterator[Callable[..., Any]]:
    """Starts an etcd of your own: `new_cluster(5, proxied=True)`. It ends with the test."""
    with ExitStack() as clusters:
        yield lambda size=3, **options: clusters.enter_context(start_cluster(size, **options))


@pytest.fixture
def consensus(store_url: str | None, namespace: str) -> Iterator[coordq.ConsensusGroup]:
    """What `client.consensus` is, on each shared store."""
    with coordq.connect_consensus(store_url, namespace=namespace, timeout=60) as api:
        yield api
