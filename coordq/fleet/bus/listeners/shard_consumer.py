"""Fetches and acknowledges the messages of one shard, for one of a worker's child processes.

A *settlement* reports the outcome of a stream entry to Redis, such as an ack or a nack. Until then
the consumer *holds* the entry, and must extend its visibility timeout to prevent redelivery.

Each call to Redis settles the finished messages and fetches new messages in one round trip.
Settlements that accumulate during a call are sent with the next call, so they are immediate when
idle and batched under load. The ack of an ordered message or a session turn also fetches the next
one. When there is nothing to fetch, a `WakeupWaiter` blocks on a second connection until a message
is published.

`MessageConsumer` has one `ShardConsumer` for each shard.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import count
from typing import Final
from uuid import uuid4

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.async_engine import AsyncEngine, SharedConnection
from coordq.engine.call import Call
from coordq.engine.codes import CHANNEL, SETTLEMENT
from coordq.errors import CoordqError
from coordq.fleet.bus.calls.listener_registry import register_listeners
from coordq.fleet.bus.calls.receive import (
    BATCH_MAX,
    ListenerLimits,
    ReceivedEntry,
    ReceiveResult,
    Settlement,
    ack_and_receive,
    extend_visibility,
    settle_all,
)
from coordq.fleet.bus.listeners.listener_groups import ListenerGroups
from coordq.fleet.bus.listeners.message_claim import ReceivedEntryState
from coordq.fleet.bus.listeners.wakeup_waiter import WakeupWaiter
from coordq.work.process.redis_outages import RefusalBackoff
from coordq.work.worker.shared_claim_table import SharedClaimTable

SETTLED_MAX: Final = 500
"""The maximum number of acks, nacks and other outcomes that are sent in one call."""

_log = logging.getLogger("coordq.worker")

EXTENSIONS: Final = 3
"""How many times per visibility timeout a consumer extends its messages' visibility."""
EXTEND_MAX_S: Final = 10.0
"""The longest time between two visibility extensions, which are also the consumer's heartbeats."""
# An extension that fails is soon repeated, so that it arrives in the grace period after an outage.
ANSWER_MAX_S: Final = 4.0
RETRY_S: Final = 0.5
LATE_MIN_S: Final = 1.0
"""A faster reply is never late, so that messages start even with a tiny visibility timeout."""


_EndedEntry = tuple[str, ReceivedEntry, int, str]
"""The arguments of `settle`: action, entry, delay in ms and reason. A plain tuple for speed."""


class ShardConsumer:
    """Fetches and acknowledges messages on one shard. Its lifecycle is `start`, `drain`, `close`.

    Args:
        on_received: Called with each batch of fetched entries.
        on_lost: Called with held entries that Redis has given to another consumer.
        room: Returns how many more messages this process can accept.
        room_of: Returns how many more messages each listener of a group can accept, keyed by
            listener fingerprint (see `listener_groups.py`).
    """

    def __init__(
        self,
        shard: int,
        *,
        engine: AsyncEngine,
        name: str,
        groups: ListenerGroups,
        claim_table: SharedClaimTable,
        on_received: Callable[[ShardConsumer, Sequence[ReceivedEntry]], None],
        on_lost: Callable[[Sequence[ReceivedEntry]], None],
        room: Callable[[], int],
        room_of: Callable[[str], dict[str, int]],
    ) -> None:
        self.shard = shard
        visibility_s = min(group.visibility_s for group in groups.settings)
        self.held = HeldMessages(shard, claim_table=claim_table, visibility_s=visibility_s)
        self._engine = engine
        self._name = name
        self._groups = {version.group: version for version in groups.versions}
        self._ordered_groups = {group.name for group in groups.settings if group.ordered}
        self._room_of = room_of
        self._adopt_max_deliveries = groups.adopt_max_deliveries
        self.limits: ListenerLimits = {}
        """How many more messages each listener may accept from the current fetch."""
        self._without_room: list[tuple[str, str]] = []
        """The (group, fingerprint) of each listener that was full during the last fetch."""
        self._calls = 0
        self._flushes: list[asyncio.Event] = []
        self._others_mailboxes: tuple[str, ...] = ()
        """The mailboxes of absent agents, which this consumer reads as a stand-in."""
        self._on_received = on_received
        self._on_lost = on_lost
        self._room = room
        self._open = True
        self._joined = False
        self._refusals = RefusalBackoff(_log)
        self._nonces = _nonces()
        self._unsent: list[_EndedEntry] = []
        self.withholds_settlements = False
        """If True, new acks and nacks are kept for `withheld_calls` instead of being sent."""
        self._withheld: list[_EndedEntry] = []
        self._fetch_wanted = True
        """Whether Redis may have more messages to fetch."""
        self._wakeup = asyncio.Event()
        """Set when there are acks or nacks to send, or there may be messages to fetch."""
        self._wakeup_waiter = WakeupWaiter(
            shard,
            engine=engine,
            consumer=name,
            groups=groups.settings,
            room=room,
            room_of=room_of,
            on_wakeup=self.schedule_fetch,
            on_refusal=self._pause,
        )
        self._due: asyncio.TimerHandle | None = None
        self._tasks = BackgroundTasks()

    # -- Starting and stopping the shard consumer --------------------------------------------------

    async def subscribe(self, names: Iterable[str] | None = None) -> None:
        """Joins the named groups, or all groups, so that new messages are kept for them."""
        worker = self._name.rpartition("/")[0]
        for name in self._groups if names is None else names:
            join = register_listeners(self.shard, worker, self._groups[name], "join")
            self._adopt_max_deliveries(name, await self._engine.run(join))

    async def start(self) -> None:
        """Starts asyncio tasks that fetch messages, extend their visibility and wait for more."""
        self._tasks.keep_running(partial(self._work, self._engine.shared(self.shard)))
        self._tasks.keep_running(partial(self.held.extend, self._engine, self._name, self._on_lost))
        await self._wakeup_waiter.open()

    def drain(self) -> None:
        """Stops fetching. Messages that were already received can still be acked or nacked."""
        self._open = False
        self._wakeup_waiter.stop()
        self._wakeup.set()

    async def close(self) -> None:
        """Stops immediately. Unacked messages are redelivered after their visibility timeout."""
        self.drain()
        if self._due is not None:
            self._due.cancel()
        await self._tasks.close()
        await self._wakeup_waiter.close()

    # -- Receiving and settling messages -----------------------------------------------------------

    def settle(
        self, action: str, received: ReceivedEntry, *, delay_ms: int = 0, reason: str = ""
    ) -> None:
        """Queues an action, such as an ack, for a stream entry.

        Arguments are as in `Settlement`.
        """
        if self.withholds_settlements:
            self._withheld.append((action, received, delay_ms, reason))
            return
        self._unsent.append((action, received, delay_ms, reason))
        if action != SETTLEMENT.ACK:
            # Any action other than an ack may schedule a redelivery. Request a fetch, because its
            # reply tells us when the next redelivery is due.
            self._fetch_wanted = True
        elif received.group in self._ordered_groups or received.place[1:2] == CHANNEL.SESSION:
            # This ack makes the stream's next entry available, so fetch it in the same call.
            self._fetch_wanted = True
        self._wakeup.set()

    def end_message(
        self, entry: ReceivedEntryState, action: str, *, delay_ms: int = 0, reason: str = ""
    ) -> None:
        """Records the outcome of one message in a stream entry.

        Once all of the entry's messages have an outcome, queues one ack or nack for the whole
        entry.
        """
        if entry.end_message(action, delay_ms=delay_ms, reason=reason):
            self.settle(entry.action, entry.received, delay_ms=entry.delay_ms, reason=entry.reason)

    def withheld_calls(self) -> Iterator[Call[ReceiveResult]]:
        """Yields calls that send the acks and nacks kept back by `withholds_settlements`."""
        for settlement in _settlements(self._withheld):
            yield ack_and_receive(
                self.shard,
                self._name,
                [],
                limit=0,
                nonce=next(self._nonces),
                settlements=[settlement],
                listener_limits={},
            )

    async def flush(self) -> None:
        """Waits until all queued acks, nacks and other outcomes have been sent to Redis."""
        flushed = asyncio.Event()
        self._flushes.append(flushed)
        self._wakeup.set()
        await flushed.wait()

    async def has_lost(self, received: ReceivedEntry) -> bool:
        """Asks whether Redis has given an entry to another consumer. False if Redis is silent."""
        call = extend_visibility(self.shard, self._name, [received], hold_ms=self.held.hold_ms)
        try:
            return bool(await self._engine.run(call))
        except CoordqError:
            return False

    def read_mailboxes_of_others(self, names: Iterable[str]) -> None:
        """Sets the mailboxes of absent agents that this consumer reads as a stand-in."""
        self._others_mailboxes = tuple(sorted(names))
        self._wakeup_waiter.watch(self._others_mailboxes)
        self.schedule_fetch()

    def wake(self) -> None:
        """Notifies the fetch loop that this process has capacity for more messages."""
        self._wakeup.set()

    def _current_limits(self) -> ListenerLimits:
        """Returns each listener's free capacity. The order of the groups rotates for fairness."""
        names = [*self._groups, *self._others_mailboxes]
        # The script needs no search if only the first group has messages.
        woken = self._wakeup_waiter.take_woken_group()
        first = names.index(woken) if woken in names else self._calls % len(names)
        return {name: self._room_of(name) for name in names[first:] + names[:first]}

    def _must_name_groups(self) -> bool:
        """Returns whether a call has to name the consumer's groups, even if it fetches nothing.

        A full or stopping consumer may have taken a wake-up, which the script then passes on. And a
        listener that was full may have room now, so that the waiter has to watch it again.
        """
        return self._fetch_wanted or not self._open or self._wakeup_waiter.ignores_markers

    def _wanted(self) -> int:
        """Returns how many messages to ask for now."""
        if not self._open:
            return 0
        if self._fetch_wanted or self._has_gained_room():
            return min(BATCH_MAX, self._room())
        return 0

    def _has_gained_room(self) -> bool:
        """Returns whether a listener that was full during the last fetch has room now."""
        return any(self._room_of(group).get(route) for group, route in self._without_room)

    async def _work(self, connection: SharedConnection) -> None:
        """Calls Redis whenever there are acks to send or messages to fetch, until cancelled."""
        while True:
            want = self._wanted()
            if not self._unsent and not want and not self._flushes:
                self._wakeup.clear()
                await self._wakeup.wait()
                continue
            batch = self._unsent[:SETTLED_MAX]
            self._unsent = self._unsent[SETTLED_MAX:]
            # Wake the callers of `flush` only if this batch empties the queue, because they wait
            # until all queued acks have been sent.
            completed_flushes = 0 if self._unsent else len(self._flushes)
            try:
                await self._exchange(connection, batch, want)
            except CoordqError as error:
                self._unsent = batch + self._unsent
                self._fetch_wanted = True
                await self._pause(error)
                continue
            del batch  # Otherwise an idle worker would keep the message bodies in memory.
            self._refusals.reset()
            for _ in range(completed_flushes):
                self._flushes.pop(0).set()

    async def _exchange(
        self,
        connection: SharedConnection,
        batch: Sequence[_EndedEntry],
        want: int,
    ) -> None:
        """Sends the outcomes in `batch` and receives up to `want` entries, in one round trip."""
        limits = self.limits = self._current_limits() if want or self._must_name_groups() else {}
        if want:
            self._calls += 1
            # Clear the flag before the call, so that a wake-up that sets it during the call is not
            # lost.
            self._fetch_wanted = False
            self._without_room = [
                (group, route)
                for group, routes in limits.items()
                for route, room in routes.items()
                if not room
            ]
        began = clock.monotonic()
        taken = await connection.run(
            ack_and_receive(
                self.shard,
                self._name,
                [*limits],
                limit=want,
                nonce=next(self._nonces),
                settlements=_settlements(batch),
                is_first_call=not self._joined,
                listener_limits=limits,
                hold_ms=self.held.hold_ms,
                interrupt_wait=self._wakeup_waiter.resume(limits),
            )
        )
        self._joined = True
        # Stop tracking the entries that were just acked, nacked or handed back. Keep those whose
        # action only announces that a message suspected of causing crashes runs.
        announcements = SETTLEMENT.RUN_ALONE, SETTLEMENT.RUN_SHARED
        settled = (received for action, received, _, _ in batch if action not in announcements)
        self.held.update(settled=settled, taken=taken.entries)
        missing = [name for name in taken.missing_groups if name in self._groups]
        if taken.entries and self.held.may_expire_soon(since=began):
            # The reply was held up, as in a partition, so another consumer may have these entries
            # by now. Starting one could break the order of its topic.
            for received in taken.entries:
                self.settle(SETTLEMENT.RETURN, received)
        elif want:
            self._receive(taken, want, again=bool(missing))
        if missing:
            await self.subscribe(missing)

    def _receive(self, taken: ReceiveResult, want: int, *, again: bool) -> None:
        """Passes fetched entries to `_on_received`, and decides when to fetch next.

        If `again` is true, the next fetch happens without waiting for a notification.
        """
        if taken.more or len(taken.entries) >= want or again:
            self._fetch_wanted = True
        if not self._fetch_wanted:
            self._wakeup_waiter.enable()
        if taken.next_due_ms is not None:
            self._schedule_redelivery_fetch(taken.next_due_ms)
        if taken.entries:
            self._on_received(self, taken.entries)

    def _schedule_redelivery_fetch(self, due_ms: int) -> None:
        """Schedules a fetch for when the next redelivery is due, which Redis does not announce."""
        if self._due is not None:
            self._due.cancel()
        loop = asyncio.get_running_loop()
        self._due = loop.call_later(due_ms / 1000 + 0.001, self.schedule_fetch)

    def schedule_fetch(self) -> None:
        """Looks for messages soon, without waiting for a wake-up."""
        self._fetch_wanted = True
        self._wakeup_waiter.disable()
        self._wakeup.set()

    async def _pause(self, error: CoordqError) -> None:
        await self._refusals.pause("receiving messages", error)


def _nonces() -> Iterator[str]:
    """Generates a unique ID (nonce) for each Redis call.

    A random prefix keeps the IDs unique across restarts.
    """
    prefix = uuid4().hex[:8]
    return (f"{prefix}{number}" for number in count(1))


def _settlements(batch: Iterable[_EndedEntry]) -> list[Settlement]:
    """Combines entries with the same action, delay and reason into `Settlement` batches."""
    alike: dict[tuple[str, int, str], list[ReceivedEntry]] = {}
    for action, received, delay_ms, reason in batch:
        alike.setdefault((action, delay_ms, reason), []).append(received)
    return [
        settlement
        for (action, delay_ms, reason), entries in alike.items()
        for settlement in settle_all(action, entries, delay_ms=delay_ms, reason=reason)
    ]


class HeldMessages:
    """Tracks a consumer's unacknowledged entries, and keeps extending their visibility timeout.

    Args:
        visibility_s: The shortest visibility timeout of the consumer's groups.
    """

    def __init__(self, shard: int, *, claim_table: SharedClaimTable, visibility_s: float) -> None:
        self._shard = shard
        self._claim_table = claim_table
        self._visibility_s = visibility_s
        self.hold_ms = round(visibility_s * 1000)
        """The minimum visibility timeout for this consumer's messages.

        Redis applies it even if the group's stored timeout is shorter.
        """
        self._entries: dict[int, ReceivedEntry] = {}
        """The unacknowledged entries, keyed by Python's `id()`.

        The stream entry ID would not be unique, because a consumer can hold two deliveries of the
        same entry.
        """
        self._empty = asyncio.Event()
        self._empty.set()
        claim_table.mark_extended(shard, clock.monotonic())

    def update(self, *, settled: Iterable[ReceivedEntry], taken: Sequence[ReceivedEntry]) -> None:
        """Stops tracking the entries in `settled`, and starts tracking those in `taken`."""
        for received in settled:
            self._entries.pop(id(received), None)
        self._entries.update(zip(map(id, taken), taken, strict=True))
        if self._entries:
            self._empty.clear()
        else:
            self._empty.set()

    async def wait_until_empty(self) -> None:
        """Waits until every received entry has been acknowledged or handed back to Redis."""
        await self._empty.wait()

    @property
    def has_expired(self) -> bool:
        """Whether Redis has confirmed no extension for a whole visibility timeout."""
        return clock.monotonic() - self._claim_table.extended_s(self._shard) > self._visibility_s

    def may_expire_soon(self, *, since: float) -> bool:
        """Returns whether an entry delivered at that time may expire before its next extension."""
        safe_s = self._visibility_s * (1 - 1 / EXTENSIONS)
        return clock.monotonic() - since > max(safe_s, LATE_MIN_S)

    async def extend(
        self,
        engine: AsyncEngine,
        consumer: str,
        on_lost: Callable[[Sequence[ReceivedEntry]], None],
    ) -> None:
        """Keeps extending the visibility of this consumer's messages, until cancelled.

        If this loop is late, the worker's parent process extends the visibility instead.
        """
        interval_s = min(EXTEND_MAX_S, self._visibility_s / EXTENSIONS)
        has_failed = False
        while True:
            await asyncio.sleep(min(RETRY_S, interval_s) if has_failed else interval_s)
            began = clock.monotonic()
            entries = [*self._entries.values()]
            try:
                if entries:
                    call = extend_visibility(self._shard, consumer, entries, hold_ms=self.hold_ms)
                    async with asyncio.timeout(min(interval_s, ANSWER_MAX_S)):
                        on_lost(await engine.run(call))
                self._claim_table.mark_extended(self._shard, began)
                has_failed = False
            except (CoordqError, TimeoutError) as error:
                if not has_failed:
                    why = str(error) or "no answer"
                    _log.warning("the visibility of messages could not be extended: %s", why)
                has_failed = True
