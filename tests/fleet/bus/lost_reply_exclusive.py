"""Lost-reply cases for bus/acquire_exclusive_consumer."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.engine.codes import BUS
from coordq.fleet.bus.calls.consumer_group import (
    ExclusiveConsumerReply,
    acquire_exclusive_consumer,
)
from tests.fleet.bus.bus_shard import BusShard
from tests.fleet.bus.lost_reply_cases import Check, case
from tests.lua_keys import lua_key


@case
def reserve_group(bus: BusShard) -> tuple[Call[Any], Check]:
    """The same consumer may repeat the call; others are refused."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)

    def check(reply: ExclusiveConsumerReply) -> None:
        assert reply == ExclusiveConsumerReply("", {"t.x": BUS.HAS_UNREAD, "t.y": BUS.HAS_ALL})
        assert bus.run(acquire_exclusive_consumer(0, "g", "r2")).owner == "r1"

    return acquire_exclusive_consumer(0, "g", "r1", channels=["t.x", "t.y"]), check


@case
def end_reservation(bus: BusShard) -> tuple[Call[Any], Check]:
    """The reservation ends once."""
    bus.run(acquire_exclusive_consumer(0, "g", "r1"))

    def check(_: ExclusiveConsumerReply) -> None:
        assert bus.execute("EXISTS", lua_key(bus.root, "bus:exclusive-consumer:<group>", "g")) == 0

    return acquire_exclusive_consumer(0, "g", "r1", lease_s=0), check
