"""Adapts a message to the interface of a task claim, so that the executor can run its listener."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from coordq.base.content_hash import digest
from coordq.base.ids import is_id, shard_of
from coordq.engine.call import Call
from coordq.engine.codes import SETTLEMENT
from coordq.fleet.bus.calls.receive import EVENTS, ReceivedEntry
from coordq.fleet.bus.model import PACKED, Message
from coordq.fleet.bus.sessions.arguments import SessionSpeaker
from coordq.fleet.bus.sessions.calls import reply_to
from coordq.work.tasks.calls.question_cycle import HeldResource, order_resource, turn_resource
from coordq.work.tasks.options.spec import MessageChain, TaskSpec
from coordq.work.values import ambiguous_values
from coordq.work.values.headers import DETAILS_HEADER

if TYPE_CHECKING:
    from coordq.work.handlers.listener import Listener

_SPECS: Final = 1024
_SEVERITY: Final = {
    SETTLEMENT.ACK: 0,
    SETTLEMENT.DROP: 1,
    SETTLEMENT.TASK_FAILED: 1,
    SETTLEMENT.AWAIT_TASK: 1,
    SETTLEMENT.DEAD_LETTER: 2,
    SETTLEMENT.DEFER: 3,
    SETTLEMENT.RETURN: 4,
    SETTLEMENT.NACK: 5,
}
"""The precedence of actions such as ack and nack.

One stream entry can hold several events, but Redis takes only one action per entry. If the events
have different outcomes, the highest-ranked action is used, so a redelivery wins over an ack.
"""


@lru_cache(maxsize=_SPECS)
def _spec(channel: str, name: str, deliveries: int, tenant: str) -> TaskSpec:
    return TaskSpec(channel, name, max_attempts=deliveries, tenant=tenant)


@lru_cache(maxsize=_SPECS)
def _spec_in_job(
    base: tuple[str, str, int, str], job_id: str, budgets: str, *, is_clean_up: bool
) -> TaskSpec:
    return replace(
        _spec(*base),
        job=job_id if is_id(job_id) else "",
        is_clean_up=is_clean_up,
        inherited_budgets=tuple(filter(is_id, budgets.split(","))),
    )


@dataclass(slots=True, eq=False)
class ReceivedEntryState:
    """Tracks a received stream entry, which holds one message or several events.

    Redis gets a single ack or nack for the whole entry.
    """

    received: ReceivedEntry
    left: int
    """The number of the entry's messages that are still unfinished."""
    taken_s: float = 0.0
    """When the entry was received, in monotonic seconds."""
    action: str = SETTLEMENT.ACK
    delay_ms: int = 0
    reason: str = ""

    def end_message(self, action: str, *, delay_ms: int = 0, reason: str = "") -> bool:
        """Records the outcome of one of the entry's messages. Returns whether it was the last.

        Redis gets one action for the whole entry: the action that ranks highest in `_SEVERITY`.
        """
        self.left -= 1
        if action != self.action and _SEVERITY[action] > _SEVERITY[self.action]:
            self.action = action
            self.delay_ms = delay_ms
            self.reason = reason
        return self.left == 0


@dataclass(slots=True, eq=False)
class MessageClaim:
    """One delivery of a message to a listener, with the same attributes as a task claim."""

    message: Message
    listener: Listener
    entry: ReceivedEntryState
    """The stream entry that contains the message."""
    args: bytes
    """The body, as JSON."""
    key: str
    """Uniquely identifies this run within the process."""
    shard: int = 0
    max_deliveries: int = 0
    """The group's delivery limit. 0 means that the listener's own limit applies."""
    waits: int = 0
    """The number of the listener's calls that are waiting, for example for a reply.

    See `handler_state.waiting`.
    """
    replies: int = 0
    """How many replies were sent, partial ones included."""
    published_shards: frozenset[int] = frozenset()
    """The shards to which this run has published messages."""
    answered: bool = False
    """Whether the final reply has been sent."""
    is_cancelled: bool = False
    """Whether the consumer has found that the message's job or owner is cancelled."""
    _speaker: SessionSpeaker | None = None
    _reply_nonce: str = ""
    # The executor reads these fields from every claim. For a message, they keep their defaults.
    has_checkpoint: bool = False
    saved_state: None = None
    has_journal: bool = False
    journal: None = None

    @property
    def session_speaker(self) -> SessionSpeaker | None:
        """The listener's identity in the message's session, or None outside a session."""
        if self._speaker is None and self.message.turn:
            name = self.entry.received.group[1:]  # Strip the "@".
            session_id = self.message.channel[1:]  # Strip the "~".
            chain = MessageChain.of([self])
            self._speaker = SessionSpeaker(
                session_id, name, key=self.id, acting=self.listener.agent.name, chain=chain
            )
        return self._speaker

    def without_data(self) -> MessageClaim:
        """Returns a copy without the message body, which is cheap to keep after the run."""
        message = self.message._replace(body=None)
        entry = replace(self.entry, received=self.entry.received._replace(body=b"null"))
        return replace(self, message=message, entry=entry, args=b"null", _speaker=None)

    def reply(self, body: Any, kind: str) -> Call[Any]:
        """Builds the call that sends the next reply to this message.

        Raises InvalidInput (invalid-message), PayloadTooLarge.

        Args:
            kind: part, last or error.
        """
        self._reply_nonce = self._reply_nonce or uuid4().hex
        call = reply_to(
            self.message,
            body,
            self.entry.received.group,
            number=self.replies + 1,
            kind=kind,
            sender=self.listener.agent.name,
            nonce=self._reply_nonce,
        )
        self.replies += 1
        self.answered = kind != "part"
        return call

    @property
    def nonce_owner(self) -> str:
        """The ID under which Redis remembers the messages that this listener publishes.

        The ID stays the same if the incoming message is redelivered. So Redis can detect duplicates
        when the listener runs again.
        """
        return f"={digest(self.handled_by, self.id)}"

    def note_published(self, message_id: str) -> str:
        """Records the shard of a message that the listener publishes.

        Returns the ID that Redis uses to detect duplicates of the message (`nonce_owner`). Returns
        "" if the listener's run has already ended.
        """
        self.published_shards |= {shard_of(message_id)}
        return self.nonce_owner if self.entry.left else ""

    def holds(self) -> list[HeldResource]:
        """Returns the resources that this running listener holds, for detecting `ask` deadlocks.

        Other handlers may be waiting for any of these:

        - The reply that the listener has not sent yet.
        - The ordered channel or session, whose next message waits until this message is finished.
        - One of the listener's slots, if its concurrency is limited.
        """
        listener = self.listener
        message = self.message
        group = self.entry.received.group
        group_listeners = [
            member for member in listener.agent.listeners.values() if member.group == listener.group
        ]
        holds = [HeldResource(message.id)] if self.needs_reply else []
        if message.turn:
            holds.append(HeldResource(turn_resource(message.channel[1:], group[1:])))
        elif any(member.ordered for member in group_listeners):
            holds.append(HeldResource(order_resource(message.channel)))
        if listener.concurrency:
            channel = group if listener.reads_mailbox else message.channel
            other_kinds = tuple(
                member.kind for member in group_listeners if member.kind != listener.kind
            )
            holds.append(HeldResource(channel, listener.concurrency, listener.kind, other_kinds))
        return holds

    @property
    def owner_id(self) -> str:
        """The task whose cancel stops this listener, or "". See `bus/owners.py`."""
        message = self.message
        return "" if self.listener.detached or message.is_clean_up else message.owner_id

    @property
    def needs_reply(self) -> bool:
        """Whether the message's sender is still waiting for a final reply."""
        return bool(self.message.reply_to) and not self.answered

    @property
    def id(self) -> str:
        """The message's id."""
        return self.message.id

    @property
    def agent_name(self) -> str:
        """The name of the listener's agent."""
        return self.listener.agent.name

    @property
    def group(self) -> str:
        """The consumer group that received the message."""
        return self.entry.received.group

    @property
    def replier(self) -> str:
        """The listener's name in `Message.repliers`."""
        return f"{self.agent_name}/{self.listener.group}"

    @property
    def handled_by(self) -> str:
        """The names of the consumer group, listener and channel, joined by spaces.

        This string distinguishes deliveries that have the same message ID.
        """
        return f"{self.entry.received.group} {self.listener.name} {self.message.channel}"

    @property
    def fence(self) -> int:
        """The fencing token, which is the delivery number."""
        return self.message.attempt

    @property
    def attempt(self) -> int:
        """The number of the delivery, from 1."""
        return self.message.attempt

    @property
    def name(self) -> str:
        """The name of the listener: `@<agent>.<function>`."""
        return self.listener.name

    @property
    def handler_name(self) -> str:
        """The name under which the listener is registered with the executor."""
        return self.listener.name

    @property
    def queue(self) -> str:
        """The channel of the message."""
        return self.message.channel

    @property
    def spec(self) -> TaskSpec:
        """A task spec for the executor, whose `max_attempts` is the delivery limit."""
        deliveries = self.max_deliveries or self.listener.max_deliveries
        message = self.message
        base = message.channel, self.listener.name, deliveries, message.tenant
        if (message.job_id or message.budgets) and not self.listener.detached:
            spec = _spec_in_job(
                base, message.job_id, message.budgets, is_clean_up=message.is_clean_up
            )
        else:
            spec = _spec(*base)
        if readings := self.message.other_readings:
            return replace(spec, headers={ambiguous_values.HEADER: readings})
        details = self.message.details
        return replace(spec, headers={DETAILS_HEADER: details}) if details else spec


def message_claim(
    message: Message, listener: Listener, entry: ReceivedEntryState, *, nth: int, shard: int = 0
) -> MessageClaim:
    """Creates the claim for delivering a message to a listener.

    Args:
        nth: The message's index within its stream entry.
    """
    received = entry.received
    is_plain_json = received.place[0] != EVENTS and not received.body.startswith(PACKED)
    body = received.body if is_plain_json else json.dumps(message.body).encode()
    # Include id(entry) to give each delivery its own key. The same message can be redelivered while
    # its previous run is still active.
    key = f"{received.group}|{received.place}|{received.entry_id}|{id(entry)}|{nth}"
    return MessageClaim(message, listener, entry, body, key, shard)
