"""Tests that every claim that a child has taken gets an outcome."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context
from coordq.base import clock
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.engine.codes import CRASHES, DUE
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.worker.agent_counters import AgentCounterTable
from coordq.work.worker.child.claiming.prefetch import Prefetch
from coordq.work.worker.child.claiming.slots import Slots
from coordq.work.worker.child.reporting.progress_reporter import ProgressReporter
from coordq.work.worker.child.reporting.time_accounting import TimeAccounting
from coordq.work.worker.child.running.executor import Executor
from coordq.work.worker.child.running.task_runner import TaskRunner
from coordq.work.worker.shared_claim_table import ClaimPhase, CounterField, SharedClaimTable
from tests.claims import agent_of, error_of
from tests.waiting import wait_until_async
from tests.work.manual_worker import claim_task, succeed
from tests.work.worker.child.test_slots import a_claim
from tests.work.worker.child_pools import lone_suspects


@pytest.fixture
def table() -> Iterator[SharedClaimTable]:
    """A table for one claim."""
    table = SharedClaimTable.create(rows=1, shards=1)
    yield table
    table.close()


@pytest.mark.parametrize("kind", [{}, {"has_checkpoint": True}, {"crashes": CRASHES.SUSPECT}])
async def test_a_claim_that_is_stopped_as_it_arrives_is_given_back(
    kind: dict[str, Any], table: SharedClaimTable, redis_url: str, namespace: str
) -> None:
    """After a pause of Redis, a claim and the check of heartbeats come in one turn of the loop."""
    loop = asyncio.get_running_loop()
    committed: asyncio.Future[TaskOutcome] = loop.create_future()
    async with await coordq.connect_async(redis_url, namespace=namespace) as client:
        slots = Slots(table, 1)
        runner = TaskRunner(
            slots,
            table,
            executor=Executor([]),
            reporter=ProgressReporter(client.engine, loop),
            engine=client.engine,
            timeouts_ms={},
            delays_s={},
            times=TimeAccounting(),
            agent_counters=AgentCounterTable([]),
            on_failure=committed.set_exception,
            suspects=lone_suspects(),
            prefetch=Prefetch(slots, table, print),
        )

        runner.start(replace(a_claim(), **kind), lambda _, outcome: committed.set_result(outcome))
        runner.cancel_all("lost")

        assert (await asyncio.wait_for(committed, 5)).kind == "release"


@asynccontextmanager
async def started(
    client: Client, table: SharedClaimTable, agent: Agent, claim: Claim
) -> AsyncIterator[tuple[TaskRunner, asyncio.Future[TaskOutcome]]]:
    """Starts a claim. Its outcome counts as stored in Redis when the block ends."""
    loop = asyncio.get_running_loop()
    committed: asyncio.Future[TaskOutcome] = loop.create_future()
    slots = Slots(table, 1)
    url = client.engine.address.url
    async with await open_async_engine(url, namespace=client.namespace) as engine:
        runner = TaskRunner(
            slots,
            table,
            executor=Executor([agent], engine=lambda: engine),
            reporter=ProgressReporter(engine, loop),
            engine=engine,
            timeouts_ms={},
            delays_s={},
            times=TimeAccounting(),
            agent_counters=AgentCounterTable([(agent.name, agent.handlers)]),
            on_failure=committed.set_exception,
            suspects=lone_suspects(),
            prefetch=Prefetch(slots, table, print),
        )
        runner.start(claim, lambda _, outcome: committed.set_result(outcome))
        yield runner, committed
        active = slots.active[claim.key]
        slots.remove(active)
        await wait_until_async(lambda: active.task is None or active.task.done())


async def test_a_suspect_runs_alone_with_its_inputs(
    client: Client, table: SharedClaimTable
) -> None:
    """A crash is its own while it runs, and not after it has ended."""

    async def job(ctx: Context) -> list[Any]:
        return [ctx.state, table.claims()[0].phase.name]

    client.tasks.enqueue("job")
    claim = replace(claim_task(client), crashes=CRASHES.SUSPECT, has_checkpoint=True)
    checkpoint = keys.checkpoint(keys.root(client.namespace, 0), claim.id)
    client.engine.execute(0, "HSET", checkpoint, "state", "7")

    async with started(client, table, agent_of(job)[0], claim) as (_, committed):
        assert (await committed).body == b'[7,"RUNNING"]'
        assert table.claims()[0].phase is ClaimPhase.WAITING


async def test_a_suspect_that_has_lost_its_claim_while_it_waited_does_not_run(
    client: Client, table: SharedClaimTable
) -> None:
    """Its turn may come long after the claim."""
    runs: list[int] = []

    async def job() -> None:
        runs.append(1)

    client.tasks.enqueue("job")
    claim = replace(claim_task(client), crashes=CRASHES.SUSPECT)
    succeed(client, claim)

    async with started(client, table, agent_of(job)[0], claim) as (_, committed):
        assert (await committed).kind == "release"
    assert runs == []


@pytest.mark.parametrize(("fails", "kind"), [(False, "succeeded"), (True, "release")])
async def test_after_a_lost_lease_only_a_success_is_reported(
    client: Client, table: SharedClaimTable, *, fails: bool, kind: str
) -> None:
    """The handler had ended by then. A failure may be due to the outage, and costs no attempt."""
    has_ended, may_close = asyncio.Event(), asyncio.Event()

    async def session() -> AsyncIterator[None]:
        try:
            yield
        finally:
            has_ended.set()
            await may_close.wait()

    async def job(_session: None = coordq.Depends(session)) -> None:
        assert not fails

    client.tasks.enqueue("job")
    async with started(client, table, agent_of(job)[0], claim_task(client)) as (runner, committed):
        await has_ended.wait()
        runner.cancel_all("lost")
        may_close.set()

        assert (await committed).kind == kind


async def test_a_handler_that_cancels_its_own_run_is_a_dead_letter(
    client: Client, table: SharedClaimTable
) -> None:
    """Given back, it would do so for ever."""

    async def job() -> None:
        run = asyncio.current_task()
        assert run is not None
        run.cancel()
        await asyncio.Event().wait()

    client.tasks.enqueue("job")
    async with started(client, table, agent_of(job)[0], claim_task(client)) as (_, committed):
        assert (await committed).kind == "failed"


async def test_a_full_child_tells_redis_that_a_total_timeout_has_passed(
    client: Client, table: SharedClaimTable
) -> None:
    """Claims usually do that, and it makes none."""

    async def job() -> None:
        await asyncio.Event().wait()

    task_id = client.tasks.enqueue("job", total_timeout=3600).id
    claim = replace(claim_task(client), total_left_ms=0)
    due, timer = keys.due(keys.root(client.namespace, 0)), DUE.TOTAL_TIMEOUT + task_id
    client.engine.execute(0, "ZADD", due, 1, timer)

    async with started(client, table, agent_of(job)[0], claim) as (runner, committed):
        await wait_until_async(lambda: client.engine.execute(0, "ZSCORE", due, timer) != b"1")
        runner.cancel_all("deadline")

        assert error_of(await committed)["reason"] == "deadline"


async def test_a_late_claim_waits_if_prefetched_ones_have_taken_its_slot(redis_url: str) -> None:
    """Its call had reserved the slot, but was answered after the call that prefetched."""
    table = SharedClaimTable.create(rows=2, shards=1)
    slots = Slots(table, 1)
    prefetch = Prefetch(slots, table, lambda _: None)
    admitted = []
    committed: asyncio.Queue[TaskOutcome] = asyncio.Queue()
    async with await open_async_engine(redis_url) as engine:
        runner = TaskRunner(
            slots,
            table,
            executor=Executor([]),
            reporter=ProgressReporter(engine, asyncio.get_running_loop()),
            engine=engine,
            timeouts_ms={},
            delays_s={},
            times=TimeAccounting(),
            agent_counters=AgentCounterTable([]),
            on_failure=print,
            suspects=lone_suspects(),
            prefetch=prefetch,
        )

        def receive(asked_at: float) -> None:
            runner.start(a_claim(), lambda _, outcome: committed.put_nowait(outcome), asked_at)
            runner.start_prefetched()
            admitted.append(slots.admitted)

        asked_at = clock.monotonic()
        with prefetch.call(asked_at, growth=1):
            receive(asked_at)
        receive(asked_at)

        assert admitted == [1, 1]
        assert table.get(CounterField.PREFETCHED_AT), "the parent watches the claim that waits"
        assert len({(await committed.get()).id for _ in range(2)}) == 2
    table.close()
