"""A worker in this process that keeps waiting runs in memory, as a real one does."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from coordq import Agent, Client
from coordq.testing import InProcessWorker
from coordq.work.worker.child.running import run_cache


def caching_worker(client: Client, *agents: Agent, size: int = 50, **more: Any) -> InProcessWorker:
    """Returns a worker whose cache takes `size` runs."""
    worker = InProcessWorker(client, *agents, **more)
    worker._settings = replace(worker._settings, max_cached_runs=size)
    return worker


def evict_at_random(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps runs for about as long as the waits of tests take, so that chance decides."""
    monkeypatch.setattr(run_cache, "RENEW_S", 0.02)
    monkeypatch.setattr(run_cache, "WAIT_MAX_S", 0.03)
