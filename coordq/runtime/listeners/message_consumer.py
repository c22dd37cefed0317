"""Receives messages for the listeners of one child process, and settles them.

The executor runs a message like a task, with the agent's middleware, dependencies and timeouts.
Only the end means something else: acknowledged, released for another try, or a dead letter.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Protocol
from uuid import uuid4

from coordq.background_tasks import BackgroundTasks
from coordq.bus.channel import BROADCAST
from coordq.bus.consumer_group import ConsumerGroup
from coordq.bus.message import Message
from coordq.bus.receive import EVENTS, ReceivedEntry
from coordq.bus.session import SYSTEM, reply_to
from coordq.client.prefetch_buffer import UNREADABLE, read_messages
from coordq.client.request_reply import PASSED_ON
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.errors import CoordqError
from coordq.json_fields import read_json
from coordq.runtime.listeners.dispatcher import MessageDispatcher
from coordq.runtime.listeners.message_claim import MessageClaim, ReceivedEntryState, message_claim
from coordq.runtime.listeners.shard_consumer import ShardConsumer
from coordq.runtime.listeners.stand_ins import StandInTracker
from coordq.stored_data import READ_ERRORS
from coordq.topics import matches
from coordq.work.finish import TaskOutcome
from coordq.work.handlers.listener import Listener, find_listener

REASON_MAX: Final = 200
PROCESS_GROUP: Final = ":"
"""Separates the group of a fan-out listener from the process, each of which has its own group."""

_log = logging.getLogger("coordq.worker")


class MessageExecutorProtocol(Protocol):
    """The part of an executor that a message consumer uses."""

    async def run(self, claim: Any, /) -> TaskOutcome | None:
        """Run a listener for a message; None releases it as if it had not begun."""

    def cancel(self, member: str, reason: Any, /) -> Any:
        """Tell the listener to stop: shutdown or lost."""


class MessageConsumer:
    """Consumes messages on all shards, for one child.

    name: of the consumer in Redis; the same after a restart. slots: how many messages are handled
    at once.
    """

    def __init__(
        self,
        engine: AsyncEngine,
        listeners: Iterable[Listener],
        *,
        executor: MessageExecutorProtocol,
        name: str,
        slots: int,
    ) -> None:
        self._engine = engine
        self._executor = executor
        self._open = True
        listeners = tuple(listeners)
        self._dispatcher = MessageDispatcher(
            listeners, handle=self._handle, on_room=self._wake_all, slots=slots
        )
        self._groups: dict[str, list[Listener]] = {}
        for one in listeners:
            self._groups.setdefault(_group_name(one, name), []).append(one)
        mailboxes = {group for group, members in self._groups.items() if members[0].reads_mailbox}
        self._stand_ins = StandInTracker(
            engine, mailboxes, on_change=self._read_mailboxes_of_others
        )
        self._replies = BackgroundTasks()
        groups = [_group(group, members) for group, members in self._groups.items()]
        self._consumers = [
            ShardConsumer(
                shard,
                engine=engine,
                name=name,
                groups=groups,
                on_received=self._begin,
                room=self._dispatcher.room,
            )
            for shard in range(engine.shards if groups else 0)
        ]

    # -- start and end -------------------------------------------------------------------------

    async def subscribe(self) -> None:
        """Create all groups: what is published from now on is received, sooner or later."""
        for consumer in self._consumers:
            await consumer.subscribe()
        await self._stand_ins.update_topology()

    async def start(self) -> None:
        """Start to receive."""
        for consumer in self._consumers:
            await consumer.start()
        self._stand_ins.start()

    def drain(self) -> None:
        """Take nothing more, and release what has not been started."""
        self._open = False
        for consumer in self._consumers:
            consumer.drain()
        for consumer, one in self._dispatcher.clear():
            self._end_message(consumer, one.entry, "r")

    async def wait_until_empty(self) -> None:
        """Wait, after `drain`, until all handlers have ended and everything is settled."""
        await self._dispatcher.wait_until_idle()
        for consumer in self._consumers:
            await consumer.wait_until_settled()

    def cancel_all(self, reason: str) -> None:
        """Tell all handlers to stop: shutdown or lost."""
        for member in list(self._dispatcher.running):
            self._executor.cancel(member, reason)

    def cancel_expired(self) -> None:
        """Stop handlers whose message others may have received, as Redis was silent for so long."""
        for consumer in self._consumers:
            if consumer.unsettled and consumer.silent_s > consumer.visibility_s:
                for member, owner in list(self._dispatcher.running.items()):
                    if owner is consumer:
                        self._executor.cancel(member, "lost")

    async def close(self) -> None:
        """Stop to receive, and close the connections."""
        await self._stand_ins.close()
        for consumer in self._consumers:
            await consumer.close()

    @property
    def busy(self) -> bool:
        """Whether messages are waiting or being handled."""
        return self._dispatcher.busy

    def _read_mailboxes_of_others(self, names: Iterable[str]) -> None:
        names = tuple(names)
        for consumer in self._consumers:
            consumer.read_mailboxes_of_others(names)

    def _wake_all(self) -> None:
        """Look for messages on every shard, because there is room for more."""
        if self._open:
            for consumer in self._consumers:
                consumer.wake()

    # -- from a message to its settlement ------------------------------------------------------

    def _begin(self, consumer: ShardConsumer, taken: Sequence[ReceivedEntry]) -> None:
        for received in taken:
            if self._open:
                self._dispatch(consumer, received)
            else:
                consumer.settle("r", received)
        self._dispatcher.start_ready()

    def _dispatch(self, consumer: ShardConsumer, received: ReceivedEntry) -> None:
        """Queue an entry's messages for their listeners; without a listener it is a dead letter."""
        messages: Sequence[Message]
        try:
            plain = received.place[0] != EVENTS
            messages = (
                (received.message(),) if plain else tuple(read_messages(consumer.shard, received))
            )
        except READ_ERRORS:
            messages = ()
        if not messages:
            consumer.settle("d", received, reason=UNREADABLE)
        entry = ReceivedEntryState(received, len(messages))
        for nth, message in enumerate(messages):
            if self._is_duplicate_broadcast(received.group, message):
                self._end_message(consumer, entry, "a")
                continue
            if why := self._stand_ins.rejection_reason(received.group, message)[:REASON_MAX]:
                self._reply_topology_denied(received, message, why)
                self._end_message(consumer, entry, "d", reason=why)
                continue
            listener = self._listener_for(received.group, message)
            if listener is not None:
                self._dispatcher.add(consumer, message_claim(message, listener, entry, nth=nth))
            elif _is_system_turn(message):
                # joins and leaves are only for those who listen to them
                self._end_message(consumer, entry, "a")
            else:
                why = f"unhandled: no listener for kind {message.kind!r}"
                self._end_message(consumer, entry, "d", reason=why)

    def _is_duplicate_broadcast(self, group: str, message: Message) -> bool:
        """Whether this broadcast was read from another's mailbox, and is in our own as well."""
        if message.channel != BROADCAST or group in self._groups:
            return False
        return not self._stand_ins.rejection_reason(self._stand_ins.own_group(group), message)

    def _reply_topology_denied(self, received: ReceivedEntry, message: Message, why: str) -> None:
        """Tell a sender who waits for a reply that the topology forbids the message."""
        if message.reply_to:
            error = {"code": "topology-denied", "message": why}
            call = reply_to(
                message, error, received.group, number=1, kind="error", sender="", nonce=uuid4().hex
            )
            self._replies.start(self._send_reply(call, message.id))

    async def _send_reply(self, call: Call[Any], message_id: str) -> None:
        try:
            await self._engine.run(call)
        except CoordqError as error:
            _log.warning("message %s could not be answered: %s", message_id, error)

    def _listener_for(self, group: str, message: Message) -> Listener | None:
        members = self._groups[self._stand_ins.own_group(group)]
        if members[0].reads_mailbox:
            found = find_listener(members, message.kind)
            return None if found and _is_system_turn(message) and not found.kind else found
        if len(members) == 1:
            return members[0]
        for one in members:
            if any(matches(pattern, message.channel) for pattern in one.patterns):
                return one
        return members[0]  # a dead letter that was requeued, or its pattern has gone

    async def _handle(self, consumer: ShardConsumer, one: MessageClaim) -> bool:
        """Run a listener for a message, and settle it; true if it succeeded."""
        try:
            outcome = await self._executor.run(one)
            if outcome is not None and one.needs_reply:
                await self._answer(one, outcome)
            return self._settle(consumer, one.entry, outcome)
        except (GeneratorExit, asyncio.CancelledError) as error:
            # The listener has closed or cancelled its asyncio task; the message must not stay held.
            self._end_message(consumer, one.entry, "n", delay_ms=1000, reason=type(error).__name__)
            raise
        except Exception as error:  # noqa: BLE001 - a bug of ours must not lose the message
            _log.exception("message %s (%s) could not be handled", one.id, one.name)
            why = f"internal: {error}"[:REASON_MAX]
            self._end_message(consumer, one.entry, "n", delay_ms=1000, reason=why)
            return False

    async def _answer(self, one: MessageClaim, outcome: TaskOutcome) -> None:
        """Reply with the handler's result, or with the error if it failed for good."""
        try:
            if outcome.kind == "succeeded":
                await self._engine.run(one.reply(read_json(outcome.body), "last"))
            elif outcome.kind == "failed":
                error = {"code": "failed", "message": _reason(outcome)}
                cause = read_json(outcome.body)
                if cause["reason"] in PASSED_ON:
                    error = {"code": cause["reason"], "message": cause["message"]}
                await self._engine.run(one.reply(error, "error"))
        except CoordqError as error:
            _log.warning("message %s (%s) could not be answered: %s", one.id, one.name, error)

    def _settle(
        self, consumer: ShardConsumer, entry: ReceivedEntryState, outcome: TaskOutcome | None
    ) -> bool:
        """Settle an entry by the outcome of its message; true if it succeeded."""
        kind = "lost" if outcome is None else outcome.kind
        if kind == "succeeded":
            self._end_message(consumer, entry, "a")
            return True
        if outcome is None or kind == "release":
            self._end_message(consumer, entry, "r")
        elif kind in {"failed", "cancelled"}:
            self._end_message(consumer, entry, "d", reason=_reason(outcome))
        else:
            why = _reason(outcome) if kind == "retry" else kind
            self._end_message(consumer, entry, "n", delay_ms=outcome.delay_ms, reason=why)
        return False

    def _end_message(
        self,
        consumer: ShardConsumer,
        entry: ReceivedEntryState,
        verdict: str,
        *,
        delay_ms: int = 0,
        reason: str = "",
    ) -> None:
        if entry.add_verdict(verdict, delay_ms=delay_ms, reason=reason):
            consumer.settle(
                entry.verdict, entry.received, delay_ms=entry.delay_ms, reason=entry.reason
            )


def _is_system_turn(message: Message) -> bool:
    """Whether a message is a notice of the session itself, such as a join."""
    return message.turn > 0 and message.kind in SYSTEM


def _reason(outcome: TaskOutcome) -> str:
    """The reason of an outcome on one line: `<reason>: <type>: <message>`."""
    try:
        error: Mapping[str, Any] = read_json(outcome.body)
        summary = f"{error['reason']}: {error['type']}: {error['message']}"
    except READ_ERRORS:
        summary = outcome.kind
    return " ".join(summary.split())[:REASON_MAX]


def _group_name(one: Listener, consumer: str) -> str:
    if not one.fanout:
        return one.group
    own = "".join(letter if letter.isalnum() else "-" for letter in consumer)
    return f"{one.group}{PROCESS_GROUP}{own}"[:100]


def _group(name: str, members: Sequence[Listener]) -> ConsumerGroup:
    """The group of some listeners, with settings that suit all of them."""
    return ConsumerGroup(
        name,
        tuple(dict.fromkeys(pattern for one in members for pattern in one.patterns)),
        visibility_s=max(one.visibility_s for one in members),
        max_deliveries=max(one.max_deliveries for one in members),
        ordered=any(one.ordered for one in members),
        ephemeral=any(one.fanout for one in members),
    )
