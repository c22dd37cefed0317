"""Tests that the output of a handler is sent while the handler still runs."""

from __future__ import annotations

import asyncio

import coordq
from coordq.work.worker.child.reporting.progress_reporter import ProgressReporter
from tests.waiting import wait_until_async
from tests.work.worker.child.test_slots import a_claim


async def test_output_during_a_slow_send_is_sent_later(redis_url: str, namespace: str) -> None:
    """The timer is fired by hand, so that it finds the first send under way."""
    claim = a_claim()
    async with await coordq.connect_async(redis_url, namespace=namespace) as client:
        reporter = ProgressReporter(client.engine, asyncio.get_running_loop())
        for line in ("first", "second"):
            reporter.log(claim, line)
            await asyncio.sleep(0)  # starts the timer
            assert reporter._timer is not None
            reporter._timer.cancel()
            reporter._flush_all()
            await asyncio.sleep(0)  # starts the send

        await wait_until_async(lambda: not reporter.pending(claim.key), what="the second send")


async def test_output_is_pending_until_redis_has_answered(redis_url: str, namespace: str) -> None:
    """Otherwise the outcome could overtake the last lines, which Redis would then refuse."""
    claim = a_claim()
    async with await coordq.connect_async(redis_url, namespace=namespace) as client:
        reporter = ProgressReporter(client.engine, asyncio.get_running_loop())
        reporter.log(claim, "last line")
        reporter._flush_all()
        await asyncio.sleep(0)  # starts the send

        assert reporter.pending(claim.key)
        await reporter.flush(claim.key)
        assert not reporter.pending(claim.key)
