"""Tests that every claim that a child has taken gets an outcome."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

import coordq
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.worker.agent_counters import AgentCounterTable
from coordq.work.worker.executor.executor import Executor
from coordq.work.worker.executor.progress_reporter import ProgressReporter
from coordq.work.worker.executor.slots import Slots
from coordq.work.worker.executor.task_runner import SUSPECT_CRASHES, TaskRunner
from coordq.work.worker.executor.time_accounting import TimeAccounting
from coordq.work.worker.shared_claim_table import SharedClaimTable
from tests.work.worker.executor.test_slots import a_claim


@pytest.fixture
def table() -> Iterator[SharedClaimTable]:
    """A table for one claim."""
    table = SharedClaimTable.create(slots=1, shards=1)
    yield table
    table.close()


@pytest.mark.parametrize("kind", [{}, {"has_checkpoint": True}, {"crashes": SUSPECT_CRASHES}])
async def test_a_claim_that_is_stopped_as_it_arrives_is_given_back(
    kind: dict[str, Any], table: SharedClaimTable, redis_url: str, namespace: str
) -> None:
    """After a pause of Redis, a claim and the check of heartbeats come in one turn of the loop."""
    loop = asyncio.get_running_loop()
    committed: asyncio.Future[TaskOutcome] = loop.create_future()
    async with await coordq.connect_async(redis_url, namespace=namespace) as client:
        runner = TaskRunner(
            Slots(table, 1),
            table,
            executor=Executor([]),
            reporter=ProgressReporter(client.engine, loop),
            engine=client.engine,
            timeouts_ms={},
            delays_s={},
            times=TimeAccounting(),
            agent_counters=AgentCounterTable([]),
            on_failure=committed.set_exception,
        )

        runner.start(replace(a_claim(), **kind), lambda _, outcome: committed.set_result(outcome))
        runner.cancel_all("lost")

        assert (await asyncio.wait_for(committed, 5)).kind == "release"
