"""Builds the messages to publish, groups them into calls, and reads the results."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple
from uuid import uuid4

from pydantic_core import PydanticSerializationError, to_json

from coordq.base.content_hash import NonceOwner
from coordq.base.handler_state import current_claims
from coordq.base.ids import child_id, is_id, new_id
from coordq.base.names import check_choice
from coordq.engine.call import BatchCalls, Call
from coordq.engine.codes import CHANNEL
from coordq.errors import AgentNotFound, ChannelFull, InvalidInput, InvalidOption, invalid_message
from coordq.fleet.bus.calls.publish import BATCH_BYTES, BATCH_MAX, MODES, PublishReply, publish
from coordq.fleet.bus.calls.queries import deletion_hint, describe_lags
from coordq.fleet.bus.channel import check_channel, shard_of_channel
from coordq.fleet.bus.model import EnvelopeTemplate, OutgoingMessage, new_template
from coordq.work.handlers.hop_limit import next_hop, pop_max_hops
from coordq.work.tasks import arguments
from coordq.work.tasks.options.spec import MessageChain

TIMEOUT_S: Final = 30.0
"""How long a publisher waits for room by default."""
Item = tuple[str, Any] | tuple[str, Any, dict[str, Any]]


class PublishResult(NamedTuple):
    """A message that was published."""

    id: str
    receivers: int
    """How many groups receive the message. If 0, it had no subscribers and was not stored."""
    shed: bool = False
    """The channel was full and the message was dropped, as on_full="shed" asks."""


@dataclass(frozen=True, slots=True)
class OverflowPolicy:
    """What happens when a channel is full."""

    mode: str = "wait"
    wait_s: float | None = TIMEOUT_S
    once: bool = False
    """Whether to skip a message if one with the same ID was published in the last five minutes."""
    owner: str = ""
    """The ID of the task or message delivery whose handler is publishing, or "".

    If `once` is also set, Redis suppresses duplicates of the message for as long as that handler
    may be retried. See `NonceOwner`.
    """


def overflow_policy(on_full: object, timeout: object) -> OverflowPolicy:
    """Checks `on_full` and `timeout`. Raises InvalidOption."""
    mode = check_choice("on_full", on_full, MODES)
    return OverflowPolicy(mode, arguments.timeout("timeout", timeout))


def publish_once(policy: OverflowPolicy, once: object, message_id: object) -> OverflowPolicy:
    """Validates the `once` option and applies it to the policy. Raises InvalidOption."""
    if isinstance(once, NonceOwner):
        return replace(policy, once=True, owner=once.owner)
    if once is not True or message_id is None:
        raise InvalidOption(
            f"once={once!r}: give True or False, and with True also a deterministic id=.",
            option="once",
        )
    return replace(policy, once=True)


# -- Building messages -----------------------------------------------------------------------------


def new_message(
    shards: int, channel: object, body: Any, envelope: dict[str, Any]
) -> OutgoingMessage:
    """Builds a message.

    Raises InvalidInput (invalid-topic, invalid-name, invalid-message), PayloadTooLarge.
    """
    name = _check_channel(channel)
    fields = dict(envelope)
    message_id = fields.pop("id", None)
    if message_id is not None and (not isinstance(message_id, str) or not is_id(message_id)):
        raise invalid_message(f"id={message_id!r}: create ids with coordq.new_id().")
    return _template(fields, name).encode_message(
        name, body, message_id or new_message_id(name, shards)
    )


def describe_message(item: Any, shared: dict[str, Any] | None = None) -> tuple[str, bytes] | None:
    """Describes a message for `repeats.outgoing`, unless the user has given it an ID or a key.

    `shared` has the envelope fields that the call has given for all of its items.
    """
    match item:
        case (channel, body):
            envelope = shared or {}
        case (channel, body, dict(own)):
            envelope = (shared or {}) | own
        case _:
            return None  # The publish rejects it.
    once = envelope.get("once")
    if once.has_key if isinstance(once, NonceOwner) else envelope.get("id"):
        return None
    content = body, *map(envelope.get, ("kind", "schema", "tenant"))
    try:
        return f"message to {channel!r}", to_json(content)
    except PydanticSerializationError:
        return None  # The publish fails with a better message.


def new_messages(
    shards: int, items: Iterable[Item], envelope: dict[str, Any]
) -> list[OutgoingMessage]:
    """Builds the messages for `(channel, body)` or `(channel, body, envelope)` items."""
    # For speed, encode the common envelope only once, and reuse it for all items that have none of
    # their own. If the calling handler was triggered by a message, encode it once per channel
    # instead. In that case the envelope has a field for detecting reply loops (`repliers`), whose
    # value depends on the channel.
    has_id = "id" in envelope
    can_share = not has_id and not MessageChain.of(current_claims.get())
    shared_template = _template(envelope, "") if can_share else None
    by_channel: dict[str, tuple[int, EnvelopeTemplate]] = {}
    messages = []
    for item in items:
        if not isinstance(item, tuple | list) or len(item) not in {2, 3}:
            raise invalid_message(
                f"{str(item)[:60]!r}: give (topic, body) or (topic, body, envelope) for each."
            )
        if len(item) > 2 or has_id:  # noqa: PLR2004 - it has an envelope of its own
            channel, body, *own_envelope = item
            fields = envelope | own_envelope[0] if own_envelope else envelope
            messages.append(new_message(shards, channel, body, fields))
            continue
        channel, body = item
        if not isinstance(channel, str) or channel not in by_channel:
            shard = shard_of_channel(_check_channel(channel), shards)
            by_channel[channel] = shard, shared_template or _template(envelope, channel)
        shard, template = by_channel[channel]
        messages.append(template.encode_message(channel, body, new_id(shard)))
    return messages


def _check_channel(channel: object) -> str:
    """Validates a channel name for publishing. Session channels are rejected.

    Raises InvalidInput (invalid-topic, invalid-name).
    """
    name = check_channel(channel)
    if name[0] == CHANNEL.SESSION:
        raise InvalidInput(
            "Cannot publish directly to a session: use client.sessions.", code="invalid-topic"
        )
    return name


def _template(fields: dict[str, Any], to: str) -> EnvelopeTemplate:
    """Encodes an envelope as a template for new messages.

    If the calling handler was triggered by a message, the envelope gets that message's hop count
    plus one.
    """
    claims = current_claims.get()
    if claims and "hops" not in fields:
        fields = dict(fields)
        max_hops = pop_max_hops(fields)
        if chain := MessageChain.of(claims):
            fields |= next_hop(chain, to, max_hops)
    try:
        return new_template(**fields)
    except TypeError as error:
        if "unexpected keyword" not in str(error):
            raise
        # Python's message quotes the keyword: "got an unexpected keyword argument 'colour'".
        option = str(error).split("'")[1]
        raise invalid_message(
            f"A message has no {option!r}; it has: priority, sender, kind, correlation_id, "
            "causation_id, trace, schema, tenant, expires, compress."
        ) from error


def new_message_id(channel: str, shards: int) -> str:
    """Returns a new id for a message to a channel."""
    return new_id(shard_of_channel(channel, shards))


def derive_id(channel: object, origin: object, key: object, shards: int) -> str:
    """Derives a deterministic message ID. Raises InvalidInput (invalid-topic), InvalidOption."""
    name = _check_channel(channel)
    for option, text in (("origin", origin), ("key", key)):
        if not isinstance(text, str) or not text:
            raise InvalidOption(f"{option}={text!r:.60} is not a non-empty string.", option=option)
    return child_id(str(origin), f"{name}\0{key}", shard_of_channel(name, shards))


# -- Publishing messages ---------------------------------------------------------------------------


class PublishCalls(BatchCalls[tuple[OutgoingMessage, str], PublishReply]):
    """Batches (message, `on_full` mode) items into one publish call for each shard and mode."""

    def __init__(self, shards: int) -> None:
        self._shards = shards

    def lane(self, item: tuple[OutgoingMessage, str]) -> tuple[int, str]:
        """Returns the batching key of an item: its shard and its `on_full` mode."""
        message, mode = item
        return shard_of_channel(message.channel, self._shards), mode

    def size(self, item: tuple[OutgoingMessage, str]) -> int:
        """Returns the size of the header and the body."""
        message, _ = item
        return len(message.header) + len(message.body)

    def one(self, item: tuple[OutgoingMessage, str]) -> Call[PublishReply]:
        """Publishes one message."""
        call = self.many([item])
        return call.with_reader(lambda reply: call.read(reply)[0])

    def many(self, items: Sequence[tuple[OutgoingMessage, str]]) -> Call[list[PublishReply]]:
        """Publishes messages in order."""
        shard, mode = self.lane(items[0])
        return publish(shard, [message for message, _ in items], mode=mode, nonce=uuid4().hex)


def batches(messages: Sequence[OutgoingMessage], shards: int) -> list[tuple[int, list[int]]]:
    """Splits messages into (shard, indexes) batches, preserving the order within each shard."""
    calls: list[tuple[int, list[int]]] = []
    last_batches: dict[int, tuple[list[int], int]] = {}  # Each shard's open batch and its size.
    for index, message in enumerate(messages):
        shard = shard_of_channel(message.channel, shards) if shards > 1 else 0
        indexes, batch_bytes = last_batches.get(shard, ([], 0))
        message_bytes = len(message.header) + len(message.body)
        is_full = len(indexes) == BATCH_MAX or batch_bytes + message_bytes > BATCH_BYTES
        if not indexes or is_full:
            indexes = []
            batch_bytes = 0
            calls.append((shard, indexes))
        indexes.append(index)
        last_batches[shard] = indexes, batch_bytes + message_bytes
    return calls


def results(
    messages: Sequence[OutgoingMessage], replies: Sequence[PublishReply]
) -> list[PublishResult]:
    """Converts script replies to results.

    Raises AgentNotFound. A message that did not fit into its channel gets `shed=True`.
    """
    for message, reply in zip(messages, replies, strict=True):
        if reply.unknown:
            agent = message.channel[1:]
            raise AgentNotFound(
                f"There is no agent {agent!r} that messages could be sent to: check the name, "
                "and wait until its first worker has started. Without a worker, "
                "subscribe to its mailbox, or use `coordq agent register`.",
                agent=agent,
                ids=[other.id for other in replies if other.unknown],
            )
    return [PublishResult(reply.id, reply.receivers, reply.full) for reply in replies]


def channel_full(
    full: Sequence[OutgoingMessage], amount: int, lags: Mapping[str, int]
) -> ChannelFull:
    """Builds the error for messages that were rejected by a full channel.

    Args:
        amount: The total number of messages, including the published messages.
        lags: The `ChannelView.lags` of the first rejected message's channel.
    """
    channel = full[0].channel
    others = f" {amount - len(full)} of {amount} were published." if amount > 1 else ""
    return ChannelFull(
        f"Channel {channel!r} is full: {describe_lags(lags)}.{others} Start more consumers, try "
        f"again later, or raise its capacity with `coordq bus capacity`.{deletion_hint(lags)}",
        channel=channel,
        group=next(iter(lags), None),
        ids=[message.id for message in full],
    )
