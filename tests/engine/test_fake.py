"""Connections to fake://."""

from __future__ import annotations

import asyncio

import pytest

from coordq.engine.async_engine import open_async_engine

pytestmark = pytest.mark.integration


def test_a_cancel_is_never_lost() -> None:
    """A loop of a worker that missed it would go on, and the worker would never end."""

    async def cancel_after(steps: int) -> bool:
        async with await open_async_engine("fake://cancel") as engine:
            call = asyncio.create_task(engine.execute(0, "PING"))
            for _ in range(steps):
                await asyncio.sleep(0)
            in_time = call.cancel()
            await asyncio.wait([call])
            return call.cancelled() == in_time

    assert [steps for steps in range(10) if not asyncio.run(cancel_after(steps))] == []
