"""What the tests of deploys share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import coordq
from coordq import Client
from coordq.work.replay.order import outcome_order as order


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client without a worker."""
    with coordq.connect(redis_url, namespace=namespace) as made:
        yield made


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replay soon stops waiting for a branch that does nothing."""
    monkeypatch.setattr(order, "PATIENCE_S", 0.02)
