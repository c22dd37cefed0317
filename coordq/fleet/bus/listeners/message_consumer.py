"""Runs the listeners of one child process on incoming messages, and reports outcomes to Redis.

The worker's executor runs a listener like a task handler, with the agent's middleware, dependencies
and timeouts. Afterwards the message is *settled*: it is acknowledged, scheduled for redelivery, or
made a dead letter.

A message passes through these stages:

1. A `ShardConsumer` receives a Redis stream entry, which holds one message or several events.
2. `_dispatch_message` finds the listener, and queues a `MessageClaim` in the dispatcher.
3. The dispatcher calls `_handle` when a slot is free, and the executor runs the listener.
4. `_settle` turns the outcome into an action such as an ack, which the `ShardConsumer` sends.

If the local listener is busy or cannot parse a message, the message is *deferred*. It goes back to
Redis, labeled with the fingerprint of the listener that should receive it. Any worker that has this
listener can then take the message. The code calls the fingerprint `route` (see
`listener_groups.py`).
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final, Protocol

from coordq.base import clock, metrics
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.handler_state import current_claims, memory_wait_observer
from coordq.base.ids import shard_of
from coordq.base.json_fields import parse_object, read_json
from coordq.base.terminal import printable
from coordq.base.untrusted_data import READ_ERRORS
from coordq.base.wording import warn_once
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.engine.codes import BUS, CHANNEL, CRASHES, SETTLEMENT
from coordq.errors import CoordqError, ReadOnly, RedisFull, RedisUnreachable
from coordq.fleet.bus.calls.receive import (
    CRASHED,
    EVENTS,
    SUSPECT,
    TRACEBACK_SEPARATOR,
    ReceivedEntry,
)
from coordq.fleet.bus.listeners.dispatcher import MessageDispatcher
from coordq.fleet.bus.listeners.durable import REASON_MAX, RETRY_MS, DurableListeners
from coordq.fleet.bus.listeners.event_tenant import read_flow_tenant, read_task_tenant
from coordq.fleet.bus.listeners.listener_groups import GAP_TOPIC, ListenerGroups
from coordq.fleet.bus.listeners.message_claim import MessageClaim, ReceivedEntryState, message_claim
from coordq.fleet.bus.listeners.nonce_expiry import NonceExpiry
from coordq.fleet.bus.listeners.shard_consumer import ShardConsumer
from coordq.fleet.bus.model import Message
from coordq.fleet.bus.owners import is_withdrawn
from coordq.fleet.bus.request_reply import PROPAGATED_ERRORS
from coordq.fleet.bus.sessions.calls import SYSTEM, YOUR_TURN, get_session, reject_question
from coordq.fleet.bus.stand_ins import CHECK_S, StandInTracker
from coordq.fleet.bus.subscriptions.prefetch_buffer import UNREADABLE
from coordq.fleet.bus.subscriptions.received_messages import read_messages
from coordq.work.handlers.listener import Listener
from coordq.work.jobs.cancellations import FRESH_S, JobCancellations
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.worker.child.running.suspects import Suspects
from coordq.work.worker.child.running.task_runner import KILL_GRACE_S
from coordq.work.worker.shared_claim_table import CounterField, SharedClaimTable

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim
    from coordq.work.tasks.calls.claim import MessageClaimLike

TASK_EVENTS: Final = f"{EVENTS}task."
FLOW_EVENTS: Final = f"{EVENTS}flow."
CANCELLED: Final = "cancelled: its job or the task that waits for it was cancelled"

_log = logging.getLogger("coordq.worker")


class MessageExecutorProtocol(Protocol):
    """The part of an executor that a message consumer uses."""

    async def run(self, claim: MessageClaim, /) -> TaskOutcome | None:
        """Runs a message's listener, and returns the outcome.

        None means that the message should go back to its group without using up a delivery attempt.
        """

    def cancel(self, key: str, reason: Any, /) -> Any:
        """Asks a running listener to stop.

        `reason` is "shutdown", "cancelled", or "lost" if the message has gone to another consumer.
        """


class MessageConsumer:
    """Consumes messages on all shards, for one of a worker's child processes.

    Args:
        name: `<worker>/<index>`, the same after a restart.
        slots: How many messages are handled at once.
        suspects: Gets the turns of messages that may have caused crashes.
    """

    def __init__(
        self,
        engine: AsyncEngine,
        listeners: Iterable[Listener],
        *,
        executor: MessageExecutorProtocol,
        name: str,
        slots: int,
        claim_table: SharedClaimTable,
        suspects: Suspects,
    ) -> None:
        self._engine = engine
        self._executor = executor
        self._claim_table = claim_table
        self._suspects = suspects
        self._deadlines_ns: dict[str, int] = {}
        """For each running listener with a timeout, when the parent may kill this process."""
        self._messages_ended = 0
        self._open = True
        listeners = tuple(listeners)
        self._dispatcher = MessageDispatcher(
            listeners, handle=self._handle, on_room=self._wake_all, slots=slots
        )
        self.groups = ListenerGroups(engine, listeners, process=name)
        self._groups = self.groups.listeners
        self._stand_ins = StandInTracker(engine, self._groups)
        self._refusals = BackgroundTasks()
        """The asyncio tasks that ask Redis before they queue, reroute or dead-letter a message."""
        self._nonces = NonceExpiry(engine)
        self._durable = DurableListeners(engine, self.groups)
        self._loops = BackgroundTasks()
        self._jobs = JobCancellations(engine)
        self._job_watch: asyncio.Task[None] | None = None
        self._consumers = [
            ShardConsumer(
                shard,
                engine=engine,
                name=claim_table.consumer_name(name),
                groups=self.groups,
                claim_table=claim_table,
                on_received=self._begin,
                on_lost=self._stop_lost,
                room=self._dispatcher.room,
                room_of=self._room_of,
            )
            for shard in range(engine.shards)
        ]

    # -- Starting and stopping the message consumer ------------------------------------------------

    async def subscribe(self) -> None:
        """Joins all consumer groups, so that messages published from now on are kept for them."""
        for consumer in self._consumers:
            await consumer.subscribe()
        if self._stand_ins.mailboxes:
            await self._stand_ins.update()

    async def start(self) -> None:
        """Starts receiving messages on all shards."""
        for consumer in self._consumers:
            await consumer.start()
        if self._stand_ins.mailboxes:
            self._loops.keep_running(self._follow_stand_ins)
        self._loops.keep_running(self._nonces.run)

    def drain(self) -> None:
        """Stops fetching, and returns the messages that have not started to their groups."""
        self._open = False
        for consumer in self._consumers:
            consumer.drain()
        for consumer, claim in self._dispatcher.clear():
            consumer.end_message(claim.entry, SETTLEMENT.RETURN)

    async def wait_until_empty(self) -> None:
        """Waits, after `drain`, until all listeners have finished and Redis has their outcomes."""
        await self._dispatcher.wait_until_idle()
        for consumer in self._consumers:
            await consumer.held.wait_until_empty()
        await self._refusals.wait()

    def cancel_all(self, reason: str) -> None:
        """Asks all running listeners to stop."""
        for key in list(self._dispatcher.running):
            self._executor.cancel(key, reason)

    def _stop_lost(self, lost: Sequence[ReceivedEntry]) -> None:
        """Stops the listeners whose messages Redis has given to another consumer."""
        lost_ids = set(map(id, lost))
        for key, claim in list(self._dispatcher.running.items()):
            if id(claim.entry.received) in lost_ids:
                self._executor.cancel(key, "lost")

    def stop_ordered_if_expired(self) -> None:
        """Stops ordered listeners if Redis is silent and may give their topics to other workers."""
        expired = {consumer.shard for consumer in self._consumers if consumer.held.has_expired}
        if expired:
            for key, claim in list(self._dispatcher.running.items()):
                if claim.listener.ordered and claim.shard in expired:
                    self._executor.cancel(key, "lost")

    def return_stale_prefetch(self) -> None:
        """Returns stale prefetched messages to Redis, since other consumers may be idle."""
        for consumer, claim in self._dispatcher.remove_stale_prefetch():
            self._defer(consumer, claim.entry, claim.listener)

    def write_counters(self) -> None:
        """Writes the counts of running and finished messages to shared memory for the parent."""
        self._claim_table.put(CounterField.MESSAGES_RUNNING, len(self._dispatcher.running))
        self._claim_table.put(CounterField.MESSAGES_ENDED, self._messages_ended)

    async def close(self) -> None:
        """Stops receiving, and closes the connections."""
        await self._refusals.close()
        await self._loops.close()
        await self._nonces.close()
        for consumer in self._consumers:
            await consumer.close()

    @property
    def busy(self) -> bool:
        """Whether messages are waiting or being handled."""
        return self._dispatcher.busy

    @property
    def running_keys(self) -> Collection[str]:
        """The `MessageClaim.key` of each message that is being handled."""
        return self._dispatcher.running.keys()

    def slots_in_use(self) -> dict[str, int]:
        """Returns how many slots each listener takes in this process."""
        return self._dispatcher.slots_in_use()

    def set_held_by_predecessors(self, slots: Mapping[str, int]) -> None:
        """Records how many slots each listener still uses in old child processes.

        Those processes are being replaced, but their running messages count towards this process's
        limits.
        """
        self._dispatcher.set_held_by_predecessors(slots)
        for consumer in self._consumers:
            # Fetch again, because the process being replaced may have scheduled redeliveries. Redis
            # sends no wake-up for those.
            consumer.schedule_fetch()

    def withhold_settlements(self) -> None:
        """Stops sending acks and nacks, and keeps them for `withheld_calls`.

        This is used at shutdown if listener threads are stuck. Handing their messages back now
        would let another consumer handle a message while the stuck thread is still working on it.
        """
        for consumer in self._consumers:
            consumer.withholds_settlements = True

    def withheld_calls(self) -> list[Call[Any]]:
        """Returns the calls that send the acks and nacks kept back by `withhold_settlements`."""
        return [call for consumer in self._consumers for call in consumer.withheld_calls()]

    async def _follow_stand_ins(self) -> None:
        """Periodically updates which absent agents' mailboxes this process reads as a stand-in."""
        known: dict[str, str] = {}
        while True:
            if self._stand_ins.replaced != known:
                known = self._stand_ins.replaced
                for consumer in self._consumers:
                    consumer.read_mailboxes_of_others(tuple(known))
            await asyncio.sleep(CHECK_S * random.uniform(0.9, 1.1))
            with suppress(CoordqError):
                await self._stand_ins.update()

    def _room_of(self, group: str) -> dict[str, int]:
        """Returns how many more messages each of a group's listeners can accept, by fingerprint."""
        listeners = self._groups[self._stand_ins.own_group(group)]
        return {
            self.groups.routes[listener.name]: self._dispatcher.room_of(listener)
            for listener in listeners
        }

    def _wake_all(self) -> None:
        """Looks for messages on every shard, because there is room for more."""
        if self._open:
            for consumer in self._consumers:
                consumer.wake()

    # -- Dispatching and settling messages ---------------------------------------------------------

    def _begin(self, consumer: ShardConsumer, taken: Sequence[ReceivedEntry]) -> None:
        """Dispatches newly received entries. After `drain`, hands them back to Redis instead."""
        now = clock.monotonic()
        for received in taken:
            if self._open:
                self._dispatch(consumer, received, now)
            else:
                consumer.settle(SETTLEMENT.RETURN, received)
        self._dispatcher.start_ready()

    def _dispatch(self, consumer: ShardConsumer, received: ReceivedEntry, now: float) -> None:
        """Queues an entry's messages for their listener, or leaves them to another consumer."""
        try:
            messages = read_messages(consumer.shard, received)
        except READ_ERRORS:
            messages = []
        if not messages:
            consumer.settle(SETTLEMENT.DEAD_LETTER, received, reason=UNREADABLE)
        entry = ReceivedEntryState(received, len(messages), now)
        for nth, message in enumerate(messages):
            try:
                self._dispatch_message(consumer, entry, message, nth)
            except Exception as error:  # noqa: BLE001 - a bug of ours must not keep it held
                _log.exception("message %s could not be given to a listener", printable(message.id))
                self._retry(consumer, entry, f"internal: {error}")

    def _dispatch_message(
        self, consumer: ShardConsumer, entry: ReceivedEntryState, message: Message, nth: int
    ) -> None:
        """Queues one message for its listener, unless it is dropped, rejected or rerouted."""
        received = entry.received
        group = self._stand_ins.own_group(received.group)
        listener = self.groups.own_listener(group, message.channel, message.kind)
        if group != received.group and (reason := self._stand_ins.drop_reason(received, message)):
            consumer.end_message(entry, SETTLEMENT.DROP, reason=reason)
            return
        # Check whether the message must be rejected, because the topology forbids its sender or
        # because it has crashed a process. Skip the check if there is no sender and no suspected
        # crash.
        if message.sender or received.suspicion:
            reason = self._refusal(received, message)
            if reason:
                self._refusals.start(self._give_up(consumer, entry, message, reason))
                return
        if message.turn and (speaker := self._speaker_of(group, message)):
            self._refusals.start(self._dispatch_turn(consumer, entry, message, speaker, listener))
        else:
            self._give_to(listener, consumer, entry, message, nth)

    def _speaker_of(self, group: str, turn: Message) -> Listener | None:
        """Returns the agent's listener for the turns that it has to answer, if it has one."""
        listener = self.groups.own_listener(group, turn.channel, YOUR_TURN)
        return listener if listener and listener.kind == YOUR_TURN else None

    async def _dispatch_turn(
        self,
        consumer: ShardConsumer,
        entry: ReceivedEntryState,
        turn: Message,
        speaker: Listener,
        other: Listener | None,
    ) -> None:
        """Gives a turn to `speaker` if the agent has to answer it, and otherwise to `other`."""
        received = entry.received
        try:
            view, _ = await self._engine.run(get_session(turn.channel[1:]))
        except CoordqError:
            consumer.end_message(entry, SETTLEMENT.RETURN, delay_ms=RETRY_MS)
            return
        is_next = (view.next_speaker, view.turn_to_answer) == (received.group[1:], turn.turn)
        if not self._open:
            consumer.end_message(entry, SETTLEMENT.RETURN)
        elif received.task_id or (is_next and view.state == "open"):
            self._give_to(speaker, consumer, entry, turn, 0)
        elif is_next and view.close_reason == "cancelled":
            consumer.end_message(entry, SETTLEMENT.DROP, reason=CANCELLED)
        elif other is None and view.order == "round-robin" and not turn.reply_to:
            consumer.end_message(entry, SETTLEMENT.ACK)
        else:
            self._give_to(other, consumer, entry, turn, 0)
        self._dispatcher.start_ready()

    def _give_to(
        self,
        listener: Listener | None,
        consumer: ShardConsumer,
        entry: ReceivedEntryState,
        message: Message,
        nth: int,
    ) -> None:
        group = self._stand_ins.own_group(entry.received.group)
        is_session_notice = message.turn and message.kind in SYSTEM
        if is_session_notice and not (listener and listener.kind):
            # A notice such as "joined" only goes to a listener declared for exactly that kind.
            # There is none, so acknowledge the notice without handling it.
            consumer.end_message(entry, SETTLEMENT.ACK)
        elif listener is None:
            self._refusals.start(self._pass_on(consumer, entry, message))
        else:
            claim = message_claim(message, listener, entry, nth=nth, shard=consumer.shard)
            claim.max_deliveries = self.groups.max_deliveries.get(group, 0)
            self._queue_or_defer(consumer, claim)

    def _queue_or_defer(self, consumer: ShardConsumer, claim: MessageClaim) -> None:
        """Queues a message for its listener, or hands it back to Redis if the listener is full."""
        received = claim.entry.received
        limits = consumer.limits.setdefault(received.group, {})
        route = self.groups.routes[claim.listener.name]
        # `limits` was computed before the fetch, and may lack this listener. That happens if the
        # listener's agent has only since become the stand-in for this mailbox. Look up the
        # listener's free capacity now.
        if route not in limits:
            limits[route] = self._dispatcher.room_of(claim.listener)
        if limits[route] <= 0 and claim.message.channel != GAP_TOPIC:
            self._defer(consumer, claim.entry, claim.listener)
            return
        # Count the message against the listener's free capacity. Events are not counted. Several
        # events can share one stream entry, which must be handled by one process, so the capacity
        # must not run out in the middle of an entry.
        if received.place[0] != EVENTS:
            limits[route] -= 1
        self._dispatcher.add(consumer, claim)

    def _defer(
        self, consumer: ShardConsumer, entry: ReceivedEntryState, listener: Listener
    ) -> None:
        """Leaves a message in Redis until its listener has room, in this process or in another."""
        received = entry.received
        route = self.groups.routes[listener.name]
        if received.group in consumer.limits:
            # Mark the listener as full. Its later messages from the same fetch then also go back to
            # Redis, and cannot overtake this message.
            consumer.limits[received.group][route] = 0
        target = _target(route, received.tried)
        consumer.end_message(entry, SETTLEMENT.DEFER, delay_ms=BUS.DEFERRED_MS, reason=target)

    def _refusal(self, received: ReceivedEntry, message: Message) -> str:
        """Returns why a message must not be delivered, as `<code>: <text>`, or "" to deliver it."""
        if received.suspicion == CRASHED:
            return "crashed: the process died or hung again while this message ran alone"
        return self._stand_ins.return_reason(received.group, message)

    async def _pass_on(
        self, consumer: ShardConsumer, entry: ReceivedEntryState, message: Message
    ) -> None:
        """Handles a message for which this process has no listener.

        The message is rerouted if another version of the code has a matching listener. Otherwise it
        becomes a dead letter.
        """
        received = entry.received
        outcome = await self._reroute(consumer.shard, received, message, received.tried)
        if outcome is not None:
            self._settle(consumer, entry, outcome)
            return
        subject = (
            f"kind {message.kind!r}"
            if received.group[0] == CHANNEL.MAILBOX
            else f"topic {message.channel!r}"
        )
        reason = f"unhandled: no listener for {subject}"
        if received.tried:
            reason = f"invalid-arguments: no listener for {subject} can read it"
        await self._give_up(consumer, entry, message, reason)

    async def reroute(self, claim: MessageClaimLike) -> TaskOutcome | None:
        """Looks for another code version to handle a message that the listener cannot parse.

        Returns the outcome that passes the message on, or None if there is no such version.
        """
        assert isinstance(claim, MessageClaim)
        received = claim.entry.received
        tried = {*received.tried, self.groups.routes[claim.name]}
        return await self._reroute(claim.shard, received, claim.message, tried)

    async def _reroute(
        self, shard: int, received: ReceivedEntry, message: Message, tried: Collection[str]
    ) -> TaskOutcome | None:
        """Looks for another listener for a message, among all deployed versions of the code.

        Listeners in `tried` are skipped. Returns a "reroute" outcome that names the listener, or
        None if there is no such listener. If the lookup fails, the outcome schedules a redelivery.
        """
        group = self._stand_ins.own_group(received.group)
        try:
            route = await self.groups.other_route(shard, group, message, tried=tried)
        except CoordqError as error:
            _log.warning("message %s: cannot look for other versions: %s", message.id, error)
            return TaskOutcome("release", message.id, message.attempt, b"", RETRY_MS)
        if not route:
            return None
        target = _target(route, tried).encode()
        return TaskOutcome("reroute", message.id, message.attempt, target, BUS.DEFERRED_MS)

    async def _give_up(
        self, consumer: ShardConsumer, entry: ReceivedEntryState, message: Message, reason: str
    ) -> None:
        """Dead-letters an undeliverable message. For a question, also sends an error reply."""
        reason = reason[:REASON_MAX]
        group = entry.received.group
        _log.error(
            "message %s of %s becomes a dead letter: %s", printable(message.id), group, reason
        )
        consumer.end_message(entry, SETTLEMENT.DEAD_LETTER, reason=reason)
        if not message.reply_to:
            return
        await consumer.flush()  # The dead letter must exist before the sender sees the error.
        try:
            await self._engine.run(reject_question(message, group, reason))
        except CoordqError as error:
            _log.warning("message %s could not be answered: %s", message.id, error)

    def _handle(self, consumer: ShardConsumer, claim: MessageClaim) -> Coroutine[Any, Any, bool]:
        """Returns the coroutine that handles a message for the dispatcher."""
        if claim.entry.received.suspicion == SUSPECT:
            return self._run_suspect(consumer, claim)
        return self._run(consumer, claim)

    async def _run_suspect(self, consumer: ShardConsumer, claim: MessageClaim) -> bool:
        """Runs a message that is suspected of causing crashes, when its turn has come.

        The start and end of the run are recorded in Redis, so that a crash in between can be blamed
        on this message.
        """
        received = claim.entry.received
        has_started = False

        async def record(is_alone: bool) -> None:  # noqa: FBT001 - see RecordStart
            if self._open or has_started:
                action = SETTLEMENT.RUN_ALONE if is_alone else SETTLEMENT.RUN_SHARED
                consumer.settle(action, received)
                await consumer.flush()
            self._claim_table.put(CounterField.SUSPECT_MESSAGE, is_alone)

        shared_crashes = max(0, received.crashes - CRASHES.SUSPECT)
        async with self._suspects.turn(record, shared_crashes=shared_crashes):
            try:
                # A suspect may have waited through a partition or a freeze, and be handled by now.
                if not self._open or await consumer.has_lost(received):
                    return self._settle(consumer, claim.entry, None)
                has_started = True
                succeeded = await self._run(consumer, claim)
                await consumer.flush()
                return succeeded
            finally:
                self._claim_table.put(CounterField.SUSPECT_MESSAGE, 0)

    async def _run_with_deadline(self, claim: MessageClaim) -> TaskOutcome | None:
        """Runs a listener that has a timeout, and writes its deadline to shared memory.

        If the listener blocks the event loop past the deadline, the parent process can then kill
        this process.
        """
        deadlines = self._deadlines_ns
        deadline_s = clock.monotonic() + claim.listener.timeout_ms / 1000 + KILL_GRACE_S
        deadlines[claim.key] = int(deadline_s * 1e9)
        self._claim_table.put(CounterField.LISTENER_DEADLINE, min(deadlines.values()))
        try:
            return await self._executor.run(claim)
        finally:
            del deadlines[claim.key]
            self._claim_table.put(
                CounterField.LISTENER_DEADLINE, min(deadlines.values(), default=0)
            )

    async def _run(self, consumer: ShardConsumer, claim: MessageClaim) -> bool:
        """Runs a listener and queues the message's ack or nack. Returns True if it succeeded."""
        try:
            needs_tenant = claim.entry.received.place.startswith((TASK_EVENTS, FLOW_EVENTS))
            if needs_tenant and not await self._add_tenant(claim):
                consumer.end_message(claim.entry, SETTLEMENT.RETURN, delay_ms=RETRY_MS)
                return False
            if _needs_check(claim) and await self._settle_without_run(consumer, claim):
                return True
            run = self._run_with_deadline if claim.listener.timeout_ms else self._executor.run
            running = run(claim)
            if metrics.records_runs:
                running = _timed(claim, running)
            outcome = await running
            # The listener may have failed because a cancel has just closed its session.
            has_failed = outcome is not None and outcome.kind != "succeeded"
            if has_failed and _needs_check(claim) and await self._is_cancelled(claim):
                return await self._drop(consumer, claim)
            if outcome and claim.needs_reply:
                problem = await self._answer(claim, outcome)
                if problem:
                    self._retry(consumer, claim.entry, problem)
                    return False
            if outcome is not None and outcome.kind in {"succeeded", "failed", "cancelled"}:
                self._nonces.add(claim)
            return self._settle(consumer, claim.entry, outcome)
        except (GeneratorExit, asyncio.CancelledError) as error:
            # The listener's coroutine was closed or cancelled. Nack the message, or this consumer
            # would keep extending its visibility forever.
            self._retry(consumer, claim.entry, type(error).__name__)
            raise
        except Exception as error:  # noqa: BLE001 - a bug of ours must not lose the message
            _log.exception("message %s (%s) could not be handled", claim.id, claim.name)
            self._retry(consumer, claim.entry, f"internal: {error}")
            return False

    async def _settle_without_run(self, consumer: ShardConsumer, claim: MessageClaim) -> bool:
        """Drops a cancelled message, or leaves it to a task. Returns False if it has to run."""
        # A message that has a task waits for it, even if that task only has to clean up.
        has_task = bool(claim.entry.received.task_id)
        if not has_task and await self._is_cancelled(claim):
            await self._drop(consumer, claim)
            return True
        if not has_task and not claim.listener.durable:
            return False
        decision = await self._durable.handle(claim, self._stand_ins.own_group(claim.group))
        if decision is not None:
            action, delay_ms, reason = decision
            consumer.end_message(claim.entry, action, delay_ms=delay_ms, reason=reason)
        return decision is not None

    async def _is_cancelled(self, claim: MessageClaim) -> bool:
        """Returns whether a message's job or owner is cancelled. If not, both are watched."""
        spec = claim.spec
        job_id = "" if spec.is_clean_up else spec.job
        if not job_id and not claim.owner_id:
            return False
        if self._job_watch is None or self._job_watch.done():
            self._job_watch = Context().run(self._loops.keep_running, self._stop_cancelled)
        # While Redis is silent, the listener runs like any other whose message has arrived.
        with suppress(RedisUnreachable):
            if job_id:
                shard = shard_of(job_id) % self._engine.shards
                claim.is_cancelled |= await self._jobs.is_cancelled(job_id, shard)
            claim.is_cancelled |= await is_withdrawn(self._engine, claim)
        return claim.is_cancelled

    async def _stop_cancelled(self) -> None:
        """Stops the listeners of cancelled messages. Ends when none runs that can be cancelled."""
        while True:
            await asyncio.sleep(FRESH_S)
            claims = [one for one in self._dispatcher.running.values() if _needs_check(one)]
            if not claims:
                return
            await asyncio.gather(*map(self._is_cancelled, claims))
            for claim in claims:
                if claim.is_cancelled:
                    self._executor.cancel(claim.key, "cancelled")

    async def _drop(self, consumer: ShardConsumer, claim: MessageClaim) -> bool:
        """Discards a cancelled message. It has not failed, so it is no dead letter."""
        if claim.needs_reply:
            with suppress(CoordqError):  # The asker is usually being cancelled too.
                await self._engine.run(reject_question(claim.message, claim.group, CANCELLED))
        self._messages_ended += 1
        self._nonces.add(claim)
        consumer.end_message(claim.entry, SETTLEMENT.DROP, reason=CANCELLED)
        return False

    async def _add_tenant(self, claim: MessageClaim) -> bool:
        """Sets an event's tenant to that of the task or flow which the event is about.

        Returns False if the listener must not run, because Redis is unreachable or the consumer is
        shutting down.
        """
        is_of_flow = claim.entry.received.place.startswith(FLOW_EVENTS)
        read_tenant = read_flow_tenant if is_of_flow else read_task_tenant
        try:
            tenant = await read_tenant(self._engine, claim.shard, claim.message.body["id"])
        except RedisUnreachable:
            return False
        claim.message = claim.message._replace(tenant=tenant)
        return self._open

    def _retry(self, consumer: ShardConsumer, entry: ReceivedEntryState, reason: str) -> None:
        """Schedules a redelivery after a failure that did not produce a listener outcome."""
        reason = reason[:REASON_MAX]
        consumer.end_message(entry, SETTLEMENT.NACK, delay_ms=RETRY_MS, reason=reason)

    async def _answer(self, claim: MessageClaim, outcome: TaskOutcome) -> str:
        """Replies to an `ask` with the listener's result, or with its error if no retry follows.

        Normally returns "". If Redis temporarily cannot store the result, returns the reason, and
        the caller has the message redelivered.
        """
        # Send the reply in the listener's context. Writes in that context wait instead of failing
        # while Redis is out of memory.
        token = current_claims.set((claim,))
        observer_token = memory_wait_observer.set(self._may_wait_for_memory)
        try:
            if outcome.kind == "succeeded":
                await self._engine.run(claim.reply(read_json(outcome.body), "last"))
            elif outcome.kind == "failed":
                error = {"code": "failed", "message": _reason(outcome)}
                cause = read_json(outcome.body)
                if cause["reason"] in PROPAGATED_ERRORS:
                    error = {"code": cause["reason"], "message": cause["message"]}
                await self._engine.run(claim.reply(error, "error"))
        except CoordqError as error:
            _log.warning("message %s (%s) could not be answered: %s", claim.id, claim.name, error)
            is_temporary = isinstance(error, RedisFull | RedisUnreachable | ReadOnly)
            if is_temporary and outcome.kind == "succeeded":
                return f"{error.code}: its answer could not be stored"
        finally:
            current_claims.reset(token)
            memory_wait_observer.reset(observer_token)
        return ""

    def _may_wait_for_memory(self, _claim: CurrentClaim, _seconds: float) -> bool:
        """Returns whether a reply should keep waiting while Redis is out of memory.

        Returns True until the consumer shuts down. Waiting is better than dropping the reply,
        because the question would then be redelivered and the listener would run again.
        """
        warn_once(_log, "an answer waits until Redis has room. Run `coordq doctor`")
        return self._open

    def _settle(
        self, consumer: ShardConsumer, entry: ReceivedEntryState, outcome: TaskOutcome | None
    ) -> bool:
        """Acks, redelivers or dead-letters a message, depending on its listener's outcome.

        Returns True if the listener succeeded.
        """
        self._messages_ended += 1
        if outcome is None:
            consumer.end_message(entry, SETTLEMENT.RETURN)
            return False
        kind = outcome.kind
        if kind == "succeeded":
            consumer.end_message(entry, SETTLEMENT.ACK)
        elif kind == "release":
            consumer.end_message(entry, SETTLEMENT.RETURN, delay_ms=outcome.delay_ms)
        elif kind == "reroute":
            target = outcome.body.decode()
            consumer.end_message(entry, SETTLEMENT.DEFER, delay_ms=outcome.delay_ms, reason=target)
        elif kind in {"failed", "cancelled"}:
            reason = _reason_and_traceback(outcome)
            consumer.end_message(entry, SETTLEMENT.DEAD_LETTER, reason=reason)
        else:
            reason = _reason_and_traceback(outcome) if kind == "retry" else kind
            consumer.end_message(entry, SETTLEMENT.NACK, delay_ms=outcome.delay_ms, reason=reason)
        return kind == "succeeded"


def _needs_check(claim: MessageClaim) -> bool:
    """Returns whether a message can be cancelled, or is handled by a task."""
    has_task = claim.listener.durable or claim.entry.received.task_id
    return bool(has_task or claim.message.job_id or claim.message.owner_id)


def _reason(outcome: TaskOutcome) -> str:
    """Returns the reason of an outcome on one line: `<reason>: <type>: <message>`."""
    summary = outcome.kind
    with suppress(*READ_ERRORS):
        summary = "{reason}: {type}: {message}".format_map(read_json(outcome.body))
    return " ".join(summary.split())[:REASON_MAX]


def _reason_and_traceback(outcome: TaskOutcome) -> str:
    """Encodes an outcome's error and traceback for `Settlement.reason`."""
    traceback = parse_object(outcome.body).get("traceback")
    separated = "" if traceback is None else f"{TRACEBACK_SEPARATOR}{traceback}"
    return _reason(outcome) + separated


def _target(route: str, tried: Iterable[str]) -> str:
    """Encodes the target of a message that is returned to Redis for a particular listener.

    `route` is the hash that identifies that listener. `tried` has the hashes of the listeners that
    were already tried. The result is the `Settlement.reason` of a DEFER action.
    """
    return f"{route} {','.join(sorted(tried))}"


async def _timed(claim: MessageClaim, run: Awaitable[TaskOutcome | None]) -> TaskOutcome | None:
    """Records how long a message has waited for its first delivery, and how long its run takes."""
    # Skip session turns, whose entry ID is a turn number instead of a timestamp.
    if claim.attempt == 1 and not claim.message.turn:
        stored_ms = int(claim.entry.received.entry_id.partition("-")[0])
        if stored_ms:  # The notice about missed events (bus.gap) has no timestamp.
            metrics.MESSAGE_WAIT.observe(max(0, clock.redis_now_ms() - stored_ms) / 1000)
    began = clock.monotonic()
    outcome = await run
    metrics.record_run(
        claim.name, outcome.kind if outcome else "release", clock.monotonic() - began
    )
    return outcome
