"""Lost-reply cases for prefetched messages and for the delivery log."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.fleet.bus.calls.queries import GroupDelivery, get_open_deliveries, search_delivery_log
from coordq.fleet.bus.calls.receive import (
    ReceivedEntry,
    ReceiveResult,
    ack_and_receive,
    start_deliveries,
)
from tests.fleet.bus.bus_shard import BusShard, nonce
from tests.fleet.bus.lost_reply_cases import Check, case


def delivered_once(bus: BusShard) -> ReceivedEntry:
    """A message that is due for its second delivery."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    (entry,) = bus.receive("g").entries
    bus.settle("n", entry)
    return entry


def state(entry: ReceivedEntry) -> Call[list[GroupDelivery]]:
    """The call that says who holds an entry."""
    return get_open_deliveries(0, entry.place, entry.entry_id, ["g"])


@case
def prefetch_a_redelivery(bus: BusShard) -> tuple[Call[Any], Check]:
    """It has its number, and is not counted yet."""
    entry = delivered_once(bus)

    def check(reply: ReceiveResult) -> None:
        assert [(each.attempt, each.counted) for each in reply.entries] == [(2, False)]
        assert bus.run(state(entry)) == [GroupDelivery("g", "held", "r1", 1)]

    return ack_and_receive(0, "r1", ["g"], limit=5, nonce=nonce(), prefetch=True), check


@case
def start_a_redelivery(bus: BusShard) -> tuple[Call[Any], Check]:
    """It is counted once."""
    entry = delivered_once(bus)

    def check(reply: list[int]) -> None:
        assert reply == [1]
        assert bus.run(state(entry)) == [GroupDelivery("g", "held", "r1", 2)]

    return start_deliveries(0, "r1", bus.receive("g", prefetch=True).entries), check


@case
def read_open_deliveries(bus: BusShard) -> tuple[Call[Any], Check]:
    """It only reads."""

    def check(reply: list[GroupDelivery]) -> None:
        assert reply == [GroupDelivery("g", "waiting", "", 1)]

    return state(delivered_once(bus)), check


@case
def read_delivery_log(bus: BusShard) -> tuple[Call[Any], Check]:
    """It only reads."""
    entry = delivered_once(bus)

    def check(reply: Any) -> None:
        assert reply == [(entry.entry_id, "published", "nt.x", "g", "")]

    return search_delivery_log(0, entry.message().id), check
