"""What a child tells Redis about a message, for each way in which its run can end."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest

from coordq import Agent, AsyncClient, connect_async
from coordq.engine import keys
from coordq.engine.codes import SUSPICION
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.calls.publish import reply_address
from coordq.fleet.bus.listeners.message_claim import MessageClaim
from coordq.fleet.bus.listeners.message_consumer import MessageConsumer
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.worker.shared_claim_table import SharedClaimTable
from tests.waiting import wait_until_async
from tests.work.worker.child_pools import lone_suspects

agent = Agent("ada")


@agent.on("t.*", group="g", max_deliveries=1)
async def hears() -> None:
    """The test ends its runs."""


class ManualExecutor:
    """Runs last until the test gives their outcome."""

    def __init__(self) -> None:
        self.started: asyncio.Queue[MessageClaim] = asyncio.Queue()
        self.outcomes: asyncio.Queue[TaskOutcome | None] = asyncio.Queue()
        self.cancelled: list[tuple[str, str]] = []

    async def run(self, claim: MessageClaim, /) -> TaskOutcome | None:
        self.started.put_nowait(claim)
        return await self.outcomes.get()

    def cancel(self, key: str, reason: str, /) -> None:
        self.cancelled.append((key, reason))


@asynccontextmanager
async def consuming(
    url: str, agent: Agent = agent
) -> AsyncIterator[tuple[AsyncClient, MessageConsumer, ManualExecutor]]:
    """A consumer of the group "g"."""
    async with asyncio.timeout(60), connect_async(url) as client:
        table = SharedClaimTable.create(rows=2, shards=client.engine.shards)
        executor = ManualExecutor()
        consumer = MessageConsumer(
            client.engine,
            agent.listeners.values(),
            executor=executor,
            name="w/0",
            slots=2,
            claim_table=table,
            suspects=lone_suspects(),
        )
        await consumer.subscribe()
        await consumer.start()
        try:
            yield client, consumer, executor
        finally:
            await consumer.close()
            table.close()


@pytest.mark.parametrize(
    ("kind", "state", "reason"),
    [(None, "waiting", ""), ("release", "waiting", ""), ("lost", "dead", "lost")],
)
async def test_a_run_that_did_not_count_does_not_use_up_the_last_delivery(
    url: str, kind: str | None, state: str, reason: str
) -> None:
    """Its sender gets no answer from it."""
    async with consuming(url) as (client, consumer, executor):
        sent = await client.bus.publish("t.x", 1, reply_to=reply_address(0, "me"))
        await executor.started.get()
        consumer.drain()

        executor.outcomes.put_nowait(TaskOutcome(kind, sent.id, 1, b"") if kind else None)

        await consumer.wait_until_empty()
        (delivery,) = (await client.bus.delivery(sent.id)).groups
    assert (delivery.state, delivery.reason) == (state, reason)


async def test_a_listener_is_stopped_when_redis_says_that_its_message_is_gone(url: str) -> None:
    """Another consumer may have it by now. The listener of the other message continues."""
    quick = Agent("quick")
    quick.on("t.*", group="g", visibility_timeout=1)(hears)
    async with consuming(url, quick) as (client, _, executor):
        await client.bus.publish_many([("t.x", 1), ("t.x", 2)])
        gone, _ = [await executor.started.get() for _ in range(2)]
        entry = gone.entry.received
        (stream,) = [
            key
            for key in await client.engine.execute(0, "KEYS", f"*{client.namespace}*t.x")
            if await client.engine.execute(0, "TYPE", key) == b"stream"
        ]

        await client.engine.execute(0, "XCLAIM", stream, "g", "other", 0, entry.entry_id)

        await wait_until_async(lambda: executor.cancelled)
    assert set(executor.cancelled) == {(gone.key, "lost")}


@pytest.mark.parametrize("is_lost", [True, False])
async def test_a_suspect_starts_only_if_it_is_still_held(url: str, *, is_lost: bool) -> None:
    """It waits for the listener's other message, and another consumer may get it meanwhile."""
    async with consuming(url) as (client, consumer, executor):
        await client.bus.publish_many([("t.x", 1), ("t.x", 2)])
        suspect, other = [await executor.started.get() for _ in range(2)]
        entry, root = suspect.entry.received, keys.root(client.namespace, suspect.shard)
        execute = partial(client.engine.execute, suspect.shard)
        member, note = f"{entry.place} {entry.entry_id}", f"2 {SUSPICION.SUSPECT}  "
        await execute("HSET", f"{root}bus:delivery-notes:g", member, note)
        executor.outcomes.put_nowait(None)
        await wait_until_async(lambda: consumer._dispatcher._waiting, what="its next delivery")
        if is_lost:
            stream = bus_keys.stream(root, entry.place)
            await execute("XCLAIM", stream, "g", "other", 0, entry.entry_id)

        executor.outcomes.put_nowait(TaskOutcome("succeeded", other.id, 1, b"null"))

        await wait_until_async(lambda: not consumer.busy or not executor.started.empty())
        assert executor.started.empty() is is_lost


async def test_a_withheld_acknowledgement_is_sent_only_by_its_call(url: str) -> None:
    """Until then the message stays held."""
    async with consuming(url) as (client, consumer, executor):
        sent = await client.bus.publish("t.x", 1)
        await executor.started.get()
        consumer.withhold_settlements()

        executor.outcomes.put_nowait(TaskOutcome("succeeded", sent.id, 1, b"null"))
        await wait_until_async(lambda: not consumer.busy)

        assert (await client.bus.group("g")).lag == 1
        (call,) = consumer.withheld_calls()
        await client.engine.run(call)
        assert (await client.bus.group("g")).lag == 0
