"""Fixtures for both consensus stores. A test that takes one of them runs once for each.

To run on one only: `@pytest.mark.parametrize("store_kind", ["quorum"], indirect=True)`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from typing import Any

import pytest

import coordq
from tests.consensus.stores import require_etcd, start_cluster


@pytest.fixture(params=["quorum", pytest.param("etcd", marks=pytest.mark.integration)])
def store_kind(request: pytest.FixtureRequest) -> str:
    """The scheme of each store."""
    if request.param == "etcd":
        require_etcd()
    return str(request.param)


@pytest.fixture(scope="session")
def shared_store_url() -> Iterator[Callable[[str], str]]:
    """Gives the URL of the shared store of a kind, and starts it on first use."""
    with ExitStack() as clusters:
        yield cache(lambda kind: clusters.enter_context(start_cluster(kind)).url)


@pytest.fixture
def store_url(store_kind: str, shared_store_url: Callable[[str], str]) -> str:
    """A healthy store of three voters that tests share. Use `namespace` to be alone on it."""
    return shared_store_url(store_kind)


@pytest.fixture
def new_cluster(store_kind: str) -> Iterator[Callable[..., Any]]:
    """Starts voters of your own: `new_cluster(5, proxied=True)`. They end with the test."""
    with ExitStack() as clusters:
        yield lambda size=3, **options: clusters.enter_context(
            start_cluster(store_kind, size, **options)
        )


@pytest.fixture
def consensus(store_url: str, namespace: str) -> Iterator[coordq.ConsensusGroup]:
    """What `client.consensus` is, on each shared store."""
    with coordq.connect_consensus(store_url, namespace=namespace, timeout=60) as api:
        yield api
