"""The ack of an ordered message or a turn delivers the next one, or wakes a consumer for it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from coordq.engine.codes import SETTLEMENT
from coordq.fleet.bus import keys
from coordq.fleet.bus.calls.receive import ReceivedEntry, ack_and_receive, settle_all
from coordq.fleet.bus.model import encode_message
from coordq.fleet.bus.sessions.calls import append_turn
from tests.fleet.bus.bus_shard import BusShard, nonce
from tests.fleet.bus.lost_reply_sessions import open_session

Send = Callable[[int], object]
Stream = tuple[str, Send]
"""A group that gets one message at a time, and a function that sends it a message."""


def ordered(bus: BusShard) -> Stream:
    return bus.new_group("g", "t.*", ordered=True), lambda body: bus.publish("t.x", body)


def session(bus: BusShard) -> Stream:
    session_id = open_session(bus)

    def say(body: int) -> None:
        message = encode_message(f"~{session_id}", body, sender="ada")
        bus.run(append_turn(session_id, "ada", message, nonce=nonce()))

    return "@bob", say


def take_wakeups(bus: BusShard, group: str) -> bool:
    return bool(bus.execute("DEL", keys.marker(bus.root, group)))


@pytest.fixture(params=[ordered, session])
def held(request: pytest.FixtureRequest, bus: BusShard) -> ReceivedEntry:
    """The first of the messages 0, 1 and 2. No wake-up is left."""
    group, send = request.param(bus)
    for body in range(3):
        send(body)
    (entry,) = bus.receive(group).entries
    take_wakeups(bus, group)
    return entry


@pytest.mark.parametrize("want", [1, 9])
def test_the_ack_delivers_the_next_message_and_wakes_nobody(
    bus: BusShard, held: ReceivedEntry, want: int
) -> None:
    """The consumer is not asked to fetch again either."""
    result = bus.receive(held.group, want=want, settlements=settle_all(SETTLEMENT.ACK, [held]))

    assert [entry.message().body for entry in result.entries] == [1]
    assert not result.more
    assert not take_wakeups(bus, held.group)


@pytest.mark.parametrize("why", ["stops", "full listener", "other group", "critical message"])
def test_an_ack_that_leaves_the_next_message_wakes_a_consumer(
    bus: BusShard, held: ReceivedEntry, why: str
) -> None:
    """The consumer may die right after this call."""
    group, other = held.group, bus.new_group("other", "u")
    bus.publish("u", "urgent", priority="critical")
    limits, want = {
        "stops": ({}, 0),
        "full listener": ({group: {"mine": 0}}, 1),
        "other group": ({other: {"mine": 9}}, 9),
        "critical message": ({group: {"mine": 1}, other: {"mine": 1}}, 1),
    }[why]
    acks = settle_all(SETTLEMENT.ACK, [held])

    bus.receive(*limits, want=want, listener_limits=limits, settlements=acks)

    assert take_wakeups(bus, group)
    assert bus.receive_bodies(group, consumer="r2") == [1]


def test_an_ack_in_an_unfinished_call_wakes_a_consumer(bus: BusShard, held: ReceivedEntry) -> None:
    """The consumer may die before it asks for the next page."""
    bus.new_group("other", "u")
    bus.publish("u", *range(80))
    others = settle_all(SETTLEMENT.DEAD_LETTER, bus.receive("other").entries)
    settlements = [*settle_all(SETTLEMENT.ACK, [held]), *others]
    call = ack_and_receive(0, "r1", [held.group], limit=9, nonce=nonce(), settlements=settlements)

    (cursor,) = bus.run(replace(call, read=list, paged=False))

    assert cursor
    assert take_wakeups(bus, held.group)


def test_a_repeated_ack_gets_the_same_next_message(bus: BusShard, held: ReceivedEntry) -> None:
    """The first reply was lost."""
    acks = settle_all(SETTLEMENT.ACK, [held])
    call = ack_and_receive(0, "r1", [held.group], limit=9, nonce=nonce(), settlements=acks)

    first, again = bus.run(call), bus.run(call)

    assert [entry.message().body for entry in again.entries] == [1]
    assert again.entries == first.entries


@pytest.mark.parametrize("action", [SETTLEMENT.ACK, SETTLEMENT.DEAD_LETTER, SETTLEMENT.DROP])
def test_a_turn_behind_a_pending_turn_wakes_a_consumer_later(bus: BusShard, action: str) -> None:
    """Nobody can read it before the pending turn is settled."""
    group, say = session(bus)
    say(0)
    pending = bus.receive(group).entries
    take_wakeups(bus, group)

    say(1)
    assert not take_wakeups(bus, group)

    bus.settle(action, *pending)
    assert take_wakeups(bus, group)
    assert bus.receive_bodies(group, consumer="r2") == [1]
