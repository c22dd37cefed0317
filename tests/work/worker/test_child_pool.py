"""Tests that a command to the child pool also reaches a child that is being started."""

from __future__ import annotations

import asyncio
import textwrap
from pathlib import Path
from typing import Any

import pytest

from coordq.engine.async_engine import open_async_engine
from coordq.work.worker.child_process import ChildProcess
from coordq.work.worker.settings import WorkerSettings
from tests.waiting import wait_until_async
from tests.work.worker.child_pools import child_pool_of
from tests.work.worker.worker_process import AGENT


@pytest.mark.integration
@pytest.mark.parametrize("command", ["drain", "stop", "kill"])
def test_command_reaches_child_that_is_being_started(
    redis_url: str, namespace: str, tmp_path: Path, command: str
) -> None:
    """Otherwise a worker that is stopped while it starts would end only after its timeout."""
    (tmp_path / "tester.py").write_text(textwrap.dedent(AGENT))
    settings = WorkerSettings((str(tmp_path / "tester.py"),), redis_url, namespace)

    async def run() -> None:
        async def interrupted(*args: Any, **options: Any) -> ChildProcess:
            child = await ChildProcess.spawn(*args, **options)
            getattr(child_pool, command)()
            return child

        async with await open_async_engine(redis_url, namespace=namespace) as engine:
            child_pool = child_pool_of(engine, settings, spawn=interrupted)
            await child_pool.start()
            await wait_until_async(lambda: not child_pool.children, what="the child's end")
            await child_pool.wait_until_released(60)

    asyncio.run(run())
