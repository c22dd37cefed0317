"""A consumer with more groups than one call serves, and a channel with very many of them."""

from __future__ import annotations

import pytest

from coordq.engine.codes import SETTLEMENT
from coordq.engine.sync_engine import Engine
from coordq.fleet.bus import keys
from coordq.fleet.bus.calls.receive import ack_and_receive, settle_all
from coordq.fleet.bus.model import encode_message
from tests.fleet.bus.bus_shard import BusShard

pytestmark = pytest.mark.integration

IDLE = [f"idle{number}" for number in range(41)]


@pytest.fixture
def groups(bus: BusShard) -> list[str]:
    """Groups without messages, and after them "g", which subscribes to t.*."""
    return [*(bus.new_group(name, "u.*") for name in IDLE), bus.new_group("g", "t.*")]


def test_low_messages_of_many_groups_do_not_crowd_out_a_normal_one(
    bus: BusShard, groups: list[str]
) -> None:
    """A call serves only 40 groups."""
    bus.publish("u.x", "low", priority="low")
    bus.publish("t.x", "normal")

    assert bus.receive_bodies(*groups, want=1) == ["normal"]


def test_a_deferred_message_is_found_among_many_groups(bus: BusShard, groups: list[str]) -> None:
    """It is not due yet, but its listener has room."""
    bus.publish("t.x", 1)
    limits = {name: {"mine": 1} for name in groups}
    held = bus.receive(*groups, listener_limits=limits).entries
    bus.settle(SETTLEMENT.DEFER, *held, delay_ms=600_000, reason="mine ")

    assert bus.receive_bodies(*groups, listener_limits=limits) == [1]


def test_a_repeated_call_for_many_groups_gets_the_same_messages(
    bus: BusShard, groups: list[str]
) -> None:
    """It is told to ask again, since the other groups were not looked at."""
    bus.publish("t.x", 1)
    call = ack_and_receive(0, "r1", groups, limit=10, nonce="same")
    first = bus.run(call)

    again = bus.run(call)

    assert (again.entries, again.more) == (first.entries, True)


def test_many_settlements_are_all_applied_before_groups_are_selected(
    bus: BusShard, groups: list[str]
) -> None:
    """They take more than one call."""
    bus.publish("t.x", *range(80))
    held = bus.receive("g").entries

    bus.receive(*groups, want=0, settlements=settle_all(SETTLEMENT.DEAD_LETTER, held))

    assert len(bus.dead_letters()) == 80


def test_a_message_for_very_many_groups_does_not_hide_the_next_ones(engine: Engine) -> None:
    """Each is announced to all of them, over several calls."""
    bus = BusShard(engine)
    names = [bus.new_group(f"g{number}", "t.*") for number in range(251)]

    bus.publish_all([encode_message(topic, topic) for topic in ("t.a", "t.b")])

    index = [bus.execute("ZCARD", keys.unread_index(bus.root, name)) for name in names]
    assert set(index) == {2}


@pytest.mark.parametrize("damaged", [{"?": "0"}, {"nt.x 1-0": "?"}], ids=["name", "cursor"])
def test_a_damaged_announcement_is_removed(bus: BusShard, damaged: dict[str, str]) -> None:
    """A consumer is told to ask again while there are others."""
    bus.new_group("g", "t.*")
    ((name, cursor),) = damaged.items()
    bus.execute("HSET", keys.announcements(bus.root), name, cursor, "nt.y 1-0", "0")

    assert [bus.receive("g").more for _ in range(2)] == [True, False]
    assert not bus.execute("EXISTS", keys.announcements(bus.root))
