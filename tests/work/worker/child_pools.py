"""The child processes of a worker, without the rest of it."""

from __future__ import annotations

from typing import Any

from coordq.engine.async_engine import AsyncEngine
from coordq.work.worker.child_pool import ChildPool
from coordq.work.worker.settings import WorkerSettings


def child_pool_of(engine: AsyncEngine, settings: WorkerSettings, **options: Any) -> ChildPool:
    """Return the child pool of worker w1; no child is started yet."""
    return ChildPool(
        settings,
        worker="w1",
        engine=engine,
        on_message=lambda _child, _message: None,
        on_change=lambda: None,
        **options,
    )
