"""A group that is reserved for one consumer, and what it learns about its channels."""

from __future__ import annotations

import pytest

from coordq.engine.codes import BUS
from coordq.engine.sync_engine import Engine
from coordq.fleet.bus.calls.consumer_group import (
    ExclusiveConsumerReply,
    acquire_exclusive_consumer,
)
from tests.fleet.bus.bus_shard import BusShard
from tests.lua_keys import lua_key

pytestmark = pytest.mark.integration


def remaining(bus: BusShard, channel: str = "t.x", consumer: str = "r1") -> int:
    """What a channel still has for a consumer."""
    reply: ExclusiveConsumerReply = bus.run(
        acquire_exclusive_consumer(0, "g", consumer, channels=[channel])
    )
    assert reply.owner == ""
    return reply.remaining[channel]


def test_a_group_is_reserved_until_the_lease_expires(bus: BusShard) -> None:
    """A closed consumer ends its reservation, a crashed one keeps it for the lease."""
    assert bus.run(acquire_exclusive_consumer(0, "g", "r1")).owner == ""
    assert bus.run(acquire_exclusive_consumer(0, "g", "r1")).owner == ""
    assert bus.run(
        acquire_exclusive_consumer(0, "g", "r2", channels=["t.x"])
    ) == ExclusiveConsumerReply("r1", {})
    assert bus.run(acquire_exclusive_consumer(0, "g", "r2", lease_s=0)).owner == "r1"
    assert bus.run(acquire_exclusive_consumer(0, "h", "r2")).owner == ""
    assert (
        0 < bus.execute("PTTL", lua_key(bus.root, "bus:exclusive-consumer:<group>", "g")) <= 30_000
    )

    bus.run(acquire_exclusive_consumer(0, "g", "r1", lease_s=0))

    assert bus.run(acquire_exclusive_consumer(0, "g", "r2")).owner == ""


@pytest.mark.parametrize("priority", ["critical", "normal", "low"])
def test_undelivered_messages_remain(bus: BusShard, priority: str) -> None:
    """In streams of every priority, and only in the channel asked about."""
    bus.new_group("g", "t.**")
    bus.publish("t.x", 1, priority=priority)

    assert (remaining(bus), remaining(bus, "t"), remaining(bus, "t.x.y")) == (
        BUS.HAS_UNREAD,
        BUS.HAS_ALL,
        0,
    )


def test_messages_of_this_consumer_do_not_remain(bus: BusShard) -> None:
    """Neither while it holds them nor after their acknowledgement."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    given = bus.receive("g").entries
    assert remaining(bus) == BUS.HAS_ALL

    bus.ack(*given)

    assert remaining(bus) == BUS.HAS_ALL


def test_messages_of_another_consumer_may_come_later(bus: BusShard) -> None:
    """They are redelivered if that consumer rejects them or crashes."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.receive("g", consumer="r2")

    assert remaining(bus) == BUS.COMES_LATER


def test_rejected_and_expired_messages_come_later(bus: BusShard) -> None:
    """Also to the consumer that rejected them."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.settle("n", *bus.receive("g").entries, delay_ms=5_000)
    assert remaining(bus) == BUS.COMES_LATER
    bus.pass_time(6_000)
    bus.receive("g")
    assert remaining(bus) == BUS.HAS_ALL

    bus.pass_time(31_000)

    assert remaining(bus) == BUS.COMES_LATER


def test_the_search_in_a_large_group_is_limited(bus: BusShard) -> None:
    """A call checks 1,000 messages; beyond that it assumes that more will come."""
    bus.new_group("g", "t.*", visibility=3600)
    for _ in range(3):
        bus.publish("t.y", *range(400))
    while bus.receive("g", want=500).entries:
        pass

    assert remaining(bus) == BUS.COMES_LATER
    assert remaining(bus, "t.y") == BUS.COMES_LATER


def test_a_missing_group_has_nothing(bus: BusShard) -> None:
    """It counts as empty."""
    assert remaining(bus) == BUS.HAS_ALL


def test_damaged_entries_in_flight_are_not_waited_for(engine: Engine) -> None:
    """They will never be delivered."""
    bus = BusShard(engine)
    bus.new_group("g", "t.*")
    bus.execute("ZADD", f"{bus.root}bus:in-flight:g", 2**50, "nonsense", 2**50, "nt.x 1-0")

    assert remaining(bus) == BUS.HAS_ALL
