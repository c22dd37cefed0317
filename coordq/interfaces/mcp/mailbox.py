"""Reads as many of an agent's messages as fit into one tool answer, and counts unread messages.

A client may die before it sees an answer. So the messages in an answer stay in the mailbox, and the
client's next call acknowledges them. Redis remembers which they are, since that call may reach
another server.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from uuid import uuid4

from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine import keys
from coordq.engine.agent_keys import agent_last_read
from coordq.engine.codes import SETTLEMENT
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError, NotFound
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.calls.receive import Settlement, ack_and_receive
from coordq.fleet.bus.channel import shard_of_channel
from coordq.fleet.bus.subscriptions.received_messages import settlements
from coordq.fleet.topology.current import get_stand_ins
from coordq.interfaces.mcp.answer_size import CONTENT_MAX, encode, part_of
from coordq.interfaces.mcp.tool import Answer, without_empty
from coordq.interfaces.text_format import format_age, format_time

if TYPE_CHECKING:
    from coordq.client import AsyncClient
    from coordq.fleet.bus.delivery import AsyncDelivery

BROADCASTS: Final = "*"
COUNTED_MAX: Final = 100
COUNT_TIMEOUT_S: Final = 5.0
LAST_READ_S: Final = 30 * 86_400
"""How long a client can acknowledge its last messages. After that it gets them again."""


def fill_answer(deliveries: Sequence[AsyncDelivery], cursor: str) -> tuple[Answer, int]:
    """Returns an answer with the messages that fit, and how many were returned in full.

    A message that is too large for one answer is split into parts, and stays unread until its last
    part has been returned.
    """
    messages: list[Answer] = []
    room = CONTENT_MAX - len(encode({"messages": []}))
    for delivery in deliveries:
        message = _envelope(delivery) | {"body": delivery.body}
        room -= len(encode(message)) + len(",")
        if room < 0:
            break
        messages.append(message)
    if messages or not deliveries:
        return {"messages": messages}, len(messages)

    first = deliveries[0]
    message_id, _, number = cursor.rpartition("/")
    is_continued = message_id == first.message.id and number.isdecimal()
    piece = part_of(first.body, int(number) if is_continued else 1)
    answer: Answer = {"messages": [_envelope(first) | piece]}
    if piece["part"] == piece["parts"]:
        return answer, 1
    answer["cursor"] = f"{first.message.id}/{piece['part'] + 1}"
    answer["note"] = (
        "This message is long, and stays unread until you have its last part. Call message_read "
        f"with this cursor, or skip to the end with {first.message.id}/{piece['parts']}."
    )
    return answer, 0


def _envelope(delivery: AsyncDelivery) -> Answer:
    message = delivery.message
    return without_empty(
        sender=message.sender,
        kind=message.kind,
        channel=delivery.topic,
        sent_at=format_time(message.sent_ms),
        age=format_age(message.sent_ms),  # A model does not know what time it is.
    )


async def remember_read(
    client: AsyncClient, agent: str, owner: str, deliveries: Sequence[AsyncDelivery]
) -> bool:
    """Records the messages that are being returned to the client `owner`; see `names.py`.

    Returns False if there was a record already. A parallel call may then have returned the same
    messages, so the caller must read again.
    """
    entries = [delivery._prefetched.entry for delivery in deliveries]  # noqa: SLF001 - not for users
    acks = [
        (shard, ack.group, ack.place, ack.entries)
        for shard, batch in settlements(SETTLEMENT.ACK, entries).items()
        for ack in batch
    ]
    key, record = _last_read_key(client, agent), json.dumps([owner, acks])
    if await client.engine.execute(0, "SET", key, record, "NX", "EX", LAST_READ_S):
        return True
    await acknowledge_read(client, agent, owner)
    await forget_read(client, agent)  # The record may be that of an earlier client.
    return False


async def acknowledge_read(client: AsyncClient, agent: str, owner: str) -> None:
    """Acknowledges the messages that were last returned, if they went to the same client."""
    record = await client.engine.execute(0, "GET", _last_read_key(client, agent))
    if not record:
        return
    with suppress(*READ_ERRORS):  # With a damaged record, the messages are delivered again.
        reader, acks = read_json(record)
        if reader != owner:
            return
        for shard, group, place, entries in acks:
            ack = Settlement(SETTLEMENT.ACK, group, place, tuple(map(tuple, entries)))
            nonce = uuid4().hex
            call = ack_and_receive(shard, "mcp", [group], limit=0, nonce=nonce, settlements=[ack])
            await client.engine.run(call)
    await forget_read(client, agent)


async def forget_read(client: AsyncClient, agent: str) -> None:
    """Lets the messages that were last returned be delivered again."""
    await client.engine.execute(0, "DEL", _last_read_key(client, agent))


def _last_read_key(client: AsyncClient, agent: str) -> str:
    return agent_last_read(keys.root(client.namespace, 0), agent)


class MessageAnnouncer:
    """Lets each new message end one waiting call of its receiver, even if it then stays unread."""

    def __init__(self) -> None:
        self._announced: dict[str, set[tuple[int, int]]] = {}
        """For each agent with unread messages, the state of its channels when a wait last ended."""

    async def has_new_message(self, client: AsyncClient, agent: str) -> bool:
        """Returns whether the agent has an unread message that has not ended a wait yet."""
        if not await count_unread(client, agent):
            self._announced.pop(agent, None)
            return False
        channels = set()
        for name in (f"@{agent}", BROADCASTS):
            with suppress(NotFound):
                channel = await client.bus.channel(name)
                channels.add((channel.used_ms, channel.published))
        earlier = self._announced.get(agent)
        self._announced[agent] = channels
        # A new message changes its channel's state. A channel that has expired is no news.
        return earlier is None or bool(channels - earlier)


async def count_unread(client: AsyncClient, agent: str) -> int:
    """Returns how many messages an agent has not acknowledged.

    All unread broadcasts of the same priority count as one message, because an exact count would
    require reading them. On an error this returns 0, since the count is only an extra field in a
    tool's answer and must not make the tool fail.
    """
    with suppress(CoordqError, TimeoutError), skip_replica_wait():
        async with asyncio.timeout(COUNT_TIMEOUT_S):
            return await _count_unread(client, agent)
    return 0


async def _count_unread(client: AsyncClient, agent: str) -> int:
    mailbox = f"@{agent}"  # This names both the agent's channel and its consumer group.
    count = 0
    stand_ins = await get_stand_ins(client.engine)
    replaced = [name for name, stand_in in stand_ins.items() if stand_in == agent]
    for name in (agent, *replaced):
        with suppress(NotFound):
            count += (await client.bus.channel(f"@{name}")).entries
    shard = shard_of_channel(BROADCASTS, client.engine.shards)
    root = keys.root(client.engine.namespace, shard)
    for key in (bus_keys.unread_index(root, mailbox), bus_keys.in_flight(root, mailbox)):
        # Each member of these sorted sets starts with a priority character, followed by the channel
        # name.
        members = await client.engine.execute(shard, "ZRANGE", key, 0, COUNTED_MAX)
        count += sum(member[1:].startswith(BROADCASTS.encode()) for member in members)
    return count
