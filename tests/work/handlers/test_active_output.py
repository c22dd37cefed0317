"""The readers of a task that keeps emitting block in XREAD, and still notice every change."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

import coordq
from coordq import Agent, AsyncClient, OutputItem, SyncContext
from coordq.engine import keys
from coordq.testing import InProcessWorker
from coordq.work.journal.model import WriteLabel
from coordq.work.journal.output import watcher
from coordq.work.journal.output.calls import ChunkWrite, emit
from coordq.work.journal.output.model import Chunk
from coordq.work.tasks.calls.claim import TaskClaim
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _without_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps the periodic reads from hiding a change that XREAD has missed."""
    monkeypatch.setattr(watcher, "ACTIVE_S", 3600)
    monkeypatch.setattr(watcher, "BLOCK_S", 3600)


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    """A server of its own, whose statistics no other test changes."""
    return new_server()


async def waiting_for_next(
    items: AsyncIterator[OutputItem], server: Server, client: AsyncClient, task_id: str
) -> asyncio.Future[OutputItem]:
    """Asks for the next item, and returns its future once the reader waits for a wake-up."""
    item = asyncio.ensure_future(anext(items))
    readers = f"{keys.root(client.namespace, 0)}output-readers:{task_id}"
    await asyncio.to_thread(wait_until, lambda: server.ask("EXISTS", readers))
    return item


@dataclass
class Speaker:
    """A claimed task, for which the test writes chunks."""

    client: AsyncClient
    server: Server
    handle: Any
    claim: TaskClaim
    writes: int = 0
    chunks: int = 0

    @property
    def root(self) -> str:
        return keys.root(self.client.namespace, 0)

    async def say(self, *numbers: int) -> None:
        chunks = [Chunk("s#1", self.chunks + at, b"%d" % one) for at, one in enumerate(numbers)]
        label = WriteLabel(self.writes + 1, self.writes)
        self.writes += 1
        self.chunks += len(chunks)
        assert await self.client.engine.run(emit(0, [ChunkWrite(self.claim.key, label, chunks)]))

    async def active_reader(self) -> AsyncIterator[OutputItem]:
        """Returns a reader that has been woken for the chunk 0."""
        items: AsyncIterator[OutputItem] = self.handle.stream(timeout=30)
        first = await waiting_for_next(items, self.server, self.client, self.handle.id)
        await self.say(0)
        assert (await first).chunk == 0
        return items


@asynccontextmanager
async def new_speaker(server: Server) -> AsyncIterator[Speaker]:
    async with await coordq.connect_async(server.url) as client:
        handle = await client.tasks.enqueue("manual")
        claim = await client.tasks.claim(handle.id, me="test")
        yield Speaker(client, server, handle, claim)


async def take(items: AsyncIterator[OutputItem], count: int) -> list[OutputItem]:
    return [await anext(items) for _ in range(count)]


async def test_an_active_reader_needs_no_script_until_the_task_ends(server: Server) -> None:
    """Only the script uses XRANGE."""
    async with new_speaker(server) as speaker:
        items = await speaker.active_reader()
        server.ask("CONFIG", "RESETSTAT")

        for number in range(1, 6):
            await speaker.say(number, -number)
            assert [one.chunk for one in await take(items, 2)] == [number, -number]
        assert b"cmdstat_xrange" not in server.ask("INFO", "commandstats")

        await (await speaker.client.tasks.claimed(speaker.claim.key, me="test")).finish()
        assert (await anext(items)).kind == "end"


async def test_a_short_output_takes_little_memory_once_its_task_has_ended(server: Server) -> None:
    """Redis reserves 4 KiB for a new stream."""
    async with new_speaker(server) as speaker:
        await speaker.say(1)
        await (await speaker.client.tasks.claimed(speaker.claim.key, me="test")).finish()

        assert server.ask("MEMORY", "USAGE", keys.output(speaker.root, speaker.handle.id)) < 1500
        assert [item.chunk async for item in speaker.handle.stream()] == [1, None]


async def test_many_tasks_that_begin_together_all_wake_their_readers(server: Server) -> None:
    """There are more wake-ups than XREAD takes from one stream."""
    async with await coordq.connect_async(server.url) as client:
        writes, waiting = [], []
        for handle in await client.tasks.enqueue_many([("manual", {})] * 20):
            claim = await client.tasks.claim(handle.id, me="test")
            assert claim
            writes.append(ChunkWrite(claim.key, WriteLabel(1, 0), [Chunk("s#1", 0, b"7")]))
            items = handle.stream(timeout=30)
            waiting.append(await waiting_for_next(items, server, client, handle.id))

        await client.engine.run(emit(0, writes))

        assert [one.chunk for one in await asyncio.gather(*waiting)] == [7] * 20


async def test_readers_at_different_positions_get_every_chunk_once(server: Server) -> None:
    """One of them is behind, and one resumes in the middle of a write."""
    async with new_speaker(server) as speaker:
        behind = await speaker.active_reader()
        await speaker.say(1, 2, 3)
        ahead = speaker.handle.stream(timeout=30)
        resumed = speaker.handle.stream(after=(await take(ahead, 4))[2].cursor, timeout=30)
        reading = asyncio.gather(take(behind, 5), take(ahead, 2), take(resumed, 3))

        await speaker.say(4)
        await speaker.say(5)

        chunks = [[one.chunk for one in items] for items in await reading]
        assert chunks == [[1, 2, 3, 4, 5], [4, 5], [3, 4, 5]]


async def test_an_active_reader_notices_that_another_run_has_replaced_its_chunks(
    server: Server,
) -> None:
    """After a failover, the next item has the number that the reader expects."""
    async with new_speaker(server) as speaker:
        items = await speaker.active_reader()
        server.ask("DEL", keys.output(speaker.root, speaker.handle.id))
        server.ask("DEL", keys.output_steps(speaker.root, speaker.handle.id))
        await (await speaker.client.tasks.claimed(speaker.claim.key, me="test")).release()
        claim = await speaker.client.tasks.claim(speaker.handle.id, me="test")
        other = Speaker(speaker.client, speaker.server, speaker.handle, claim)
        await other.say(10)
        await other.say(11)

        seen = [(one.kind, one.chunk) for one in await take(items, 3)]

        assert seen == [("drop", None), ("chunk", 10), ("chunk", 11)]


async def test_an_active_reader_finds_a_new_child(server: Server) -> None:
    """The parent neither emits nor ends until the reader has the child's chunk."""
    agent = Agent("family")
    turns = threading.Semaphore(0)

    @agent.task
    def parent(ctx: SyncContext) -> None:
        for act in (partial(ctx.emit, "parent"), partial(ctx.spawn, "child"), int):
            assert turns.acquire(timeout=60)
            act()

    @agent.task
    def child(ctx: SyncContext) -> None:
        ctx.emit("child")

    async with await coordq.connect_async(server.url) as client, InProcessWorker(client, agent):
        handle = await client.tasks.enqueue("parent")
        items = handle.stream(children=True, timeout=30)
        first = await waiting_for_next(items, server, client, handle.id)
        turns.release()
        assert (await first).chunk == "parent"

        turns.release()

        assert (await anext(items)).chunk == "child"
        turns.release()
