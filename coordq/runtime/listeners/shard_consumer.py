"""Receives messages from one shard for a child process, and settles them.

One connection settles what was handled and takes what is next, in one round trip. Meanwhile
verdicts collect, and the next call takes all of them: immediate when little happens, batched under
load. While there is nothing to take, another connection waits for wake-ups.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import count
from typing import Final
from uuid import uuid4

from coordq import clock
from coordq.background_tasks import BackgroundTasks
from coordq.bus.consumer_group import ConsumerGroup, subscribe
from coordq.bus.receive import (
    BATCH_MAX,
    ReceivedEntry,
    ReceiveResult,
    Settlement,
    ack_and_receive,
    extend_visibility,
    settle_all,
)
from coordq.engine.async_engine import AsyncEngine, DedicatedConnection
from coordq.errors import CoordqError
from coordq.runtime.listeners.wakeup_waiter import WakeupWaiter
from coordq.runtime.redis_outages import RefusalBackoff

SETTLED_MAX: Final = 500
"""Verdicts in one call."""
EXTENSIONS: Final = 3
"""The visibility of a message that is being handled is extended so often within its length."""

_log = logging.getLogger("coordq.worker")


class ShardConsumer:
    """The consumer of one shard. `start` it, `drain` it, `close` it.

    on_received: called with what was taken. room: how many more messages may be taken.
    """

    def __init__(
        self,
        shard: int,
        *,
        engine: AsyncEngine,
        name: str,
        groups: Sequence[ConsumerGroup],
        on_received: Callable[[ShardConsumer, Sequence[ReceivedEntry]], None],
        room: Callable[[], int],
    ) -> None:
        self.shard = shard
        self.unsettled: dict[int, ReceivedEntry] = {}
        """What was taken and not settled, by object: an entry that comes twice is settled twice."""
        self.answered_s = clock.monotonic()
        """When Redis last answered."""
        self._engine = engine
        self._name = name
        self._groups = {group.name: group for group in groups}
        self._others_mailboxes: tuple[str, ...] = ()
        """Mailboxes of others that are read in their place; this consumer does not create them."""
        self._on_received = on_received
        self._room = room
        self._open = True
        self._joined = False
        self._refusals = RefusalBackoff(_log)
        self._nonces = _nonces()
        self._verdicts: list[tuple[str, ReceivedEntry, int, str]] = []
        self._fetch_wanted = True
        """There may be messages to take."""
        self._wakeup = asyncio.Event()
        """There are verdicts to send, or messages may be taken."""
        self._wakeup_waiter = WakeupWaiter(
            shard,
            engine=engine,
            consumer=name,
            groups=groups,
            room=room,
            on_wakeup=self._schedule_fetch,
            on_refusal=self._pause,
        )
        self._all_settled = asyncio.Event()
        """Everything that was taken is settled."""
        self._all_settled.set()
        self._due: asyncio.TimerHandle | None = None
        self._connection: DedicatedConnection | None = None
        self._tasks = BackgroundTasks()

    # -- start and end -------------------------------------------------------------------------

    async def subscribe(self, names: Iterable[str] | None = None) -> None:
        """Create all groups, or those of these names: from now on they miss no message."""
        for name in self._groups if names is None else names:
            await self._engine.run(subscribe(self.shard, self._groups[name]))

    async def start(self) -> None:
        """Start to receive."""
        self._connection = await self._engine.dedicated(self.shard)
        self._tasks.keep_running(partial(self._work, self._connection))
        self._tasks.keep_running(self._extend_visibility)
        await self._wakeup_waiter.open()

    def drain(self) -> None:
        """Take nothing more; what was taken can still be settled."""
        self._open = False
        self._wakeup_waiter.stop()
        self._wakeup.set()

    async def wait_until_settled(self) -> None:
        """Wait, after `drain`, until everything that was taken is settled."""
        await self._all_settled.wait()

    async def close(self) -> None:
        """Close the connections. What is not settled goes to others when its visibility ends."""
        self.drain()
        if self._due is not None:
            self._due.cancel()
        await self._tasks.close()
        await self._wakeup_waiter.close()
        if self._connection is not None:
            await self._connection.close()

    # -- receiving and settling ----------------------------------------------------------------

    def settle(
        self, verdict: str, received: ReceivedEntry, *, delay_ms: int = 0, reason: str = ""
    ) -> None:
        """Queue the verdict on an entry: a, n, d or r, see `bus.receive.Settlement`."""
        self._verdicts.append((verdict, received, delay_ms, reason))
        self._wakeup.set()

    def read_mailboxes_of_others(self, names: Iterable[str]) -> None:
        """Read these mailboxes as well, in place of the former ones."""
        mailboxes = tuple(sorted(names))
        if mailboxes != self._others_mailboxes:
            self._others_mailboxes = mailboxes
            self._wakeup_waiter.watch(mailboxes)
            self._schedule_fetch()

    def wake(self) -> None:
        """Take more messages: there is room."""
        self._wakeup.set()

    async def _work(self, connection: DedicatedConnection) -> None:
        while True:
            want = min(BATCH_MAX, self._room()) if self._open and self._fetch_wanted else 0
            if not self._verdicts and not want:
                self._wakeup.clear()
                await self._wakeup.wait()
                continue
            batch, self._verdicts = self._verdicts[:SETTLED_MAX], self._verdicts[SETTLED_MAX:]
            try:
                await self._exchange(connection, batch, want)
                self._refusals.logged = False
            except CoordqError as error:
                self._verdicts[:0] = batch
                await self._pause(error)

    async def _exchange(
        self,
        connection: DedicatedConnection,
        batch: Sequence[tuple[str, ReceivedEntry, int, str]],
        want: int,
    ) -> None:
        taken = await connection.run(
            ack_and_receive(
                self.shard,
                self._name,
                [*self._groups, *self._others_mailboxes],
                limit=want,
                nonce=next(self._nonces),
                settlements=_settlements(batch),
                is_first_call=not self._joined,
            )
        )
        self._joined = True
        self.answered_s = clock.monotonic()
        for _, received, _, _ in batch:
            self.unsettled.pop(id(received), None)
        if not self.unsettled:
            self._all_settled.set()
        missing = [name for name in taken.missing_groups if name in self._groups]
        if missing:
            await self.subscribe(missing)
        if want:
            self._receive(taken, want, again=bool(missing))

    def _receive(self, taken: ReceiveResult, want: int, *, again: bool) -> None:
        if taken.entries:
            self.unsettled.update((id(received), received) for received in taken.entries)
            self._all_settled.clear()
        self._fetch_wanted = taken.more or len(taken.entries) >= want or again
        if not self._fetch_wanted:
            self._wakeup_waiter.enable()
        if taken.next_due_ms is not None:
            self._schedule_redelivery_fetch(taken.next_due_ms)
        if taken.entries:
            self._on_received(self, taken.entries)

    def _schedule_redelivery_fetch(self, due_ms: int) -> None:
        """Take again when an entry is due for redelivery: no wake-up is sent for that."""
        if self._due is not None:
            self._due.cancel()
        loop = asyncio.get_running_loop()
        self._due = loop.call_later(due_ms / 1000 + 0.001, self._schedule_fetch)

    def _schedule_fetch(self) -> None:
        self._fetch_wanted = True
        self._wakeup_waiter.disable()
        self._wakeup.set()

    async def _pause(self, error: CoordqError) -> None:
        await self._refusals.pause("receiving messages", error)

    # -- visibility ----------------------------------------------------------------------------

    @property
    def visibility_s(self) -> float:
        """The shortest visibility of the groups."""
        return min(group.visibility_s for group in self._groups.values())

    @property
    def silent_s(self) -> float:
        """For how many seconds Redis has not answered."""
        return clock.monotonic() - self.answered_s

    async def _extend_visibility(self) -> None:
        """Extend the visibility of what is being handled, for ever."""
        pause_s = self.visibility_s / EXTENSIONS
        while True:
            await asyncio.sleep(pause_s)
            if not self.unsettled:
                continue
            try:
                async with asyncio.timeout(pause_s):
                    await self._engine.run(
                        extend_visibility(self.shard, self._name, [*self.unsettled.values()])
                    )
                self.answered_s = clock.monotonic()
            except (CoordqError, TimeoutError) as error:
                why = str(error) or "no answer"
                _log.warning("the visibility of messages could not be extended: %s", why)


def _nonces() -> Iterator[str]:
    """Numbers with a random prefix, so that a successor of the same name has others."""
    life = uuid4().hex[:8]
    return (f"{life}{number}" for number in count(1))


def _settlements(batch: Iterable[tuple[str, ReceivedEntry, int, str]]) -> list[Settlement]:
    """Group equal verdicts into one settlement each."""
    alike: dict[tuple[str, int, str], list[ReceivedEntry]] = {}
    for verdict, received, delay_ms, reason in batch:
        alike.setdefault((verdict, delay_ms, reason), []).append(received)
    return [
        settlement
        for (verdict, delay_ms, reason), many in alike.items()
        for settlement in settle_all(verdict, many, delay_ms=delay_ms, reason=reason)
    ]
