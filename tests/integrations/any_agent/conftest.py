"""Runs a test's own functions as tasks, on a worker that replays a task after each wait."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from benchmarks.provider import LocalProvider
from coordq import Client
from coordq.testing import InProcessWorker
from tests.integrations.any_agent import support


@pytest.fixture
def tasks(client: Client, provider: LocalProvider) -> Iterator[support.Tasks]:
    pytest.importorskip("openai")
    support.effects.clear()
    with InProcessWorker(client, support.agent):
        yield support.Tasks(client, provider)
