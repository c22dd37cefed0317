"""Consumers that are killed cost no message, and keep no channel full."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from coordq.fleet.bus.calls.receive import start_deliveries
from tests.fleet.bus.bus_shard import BusShard


@pytest.mark.parametrize("seed", range(9))
def test_no_dead_letter_is_unread(bus: BusShard, seed: int) -> None:
    """Whatever consumers prefetch before they are killed, one delivery at most reaches nobody."""
    chance, most, handled = random.Random(seed), 1 + seed % 3, Counter[str]()
    bus.new_group("g", "t.*", max_deliveries=most)
    bus.publish("t.x", *range(12))
    while bus.count_messages("t.x"):
        entries = bus.receive(
            "g", want=chance.randint(1, 12), prefetch=True, is_first_call=True
        ).entries
        used = chance.randint(0, 2)
        for entry in entries[:used]:
            assert entry.counted or bus.run(start_deliveries(0, "r1", [entry])) == [1]
            handled[entry.entry_id] += 1
        if chance.random() < 0.3:
            bus.settle("r", *entries[used:])

    assert len(handled) == len(bus.dead_letters()) == 12
    assert set(handled.values()) <= {most - 1, most}


@pytest.mark.integration
def test_one_of_two_consumers_starts_a_delivery(bus: BusShard) -> None:
    """The first was frozen with the message in its buffer."""
    bus.new_group("g", "t.*", max_deliveries=1)
    bus.publish("t.x", 1)
    first = bus.receive("g", prefetch=True).entries
    bus.pass_time(31_000)
    second = bus.receive("g", prefetch=True, consumer="r2").entries

    assert bus.run(start_deliveries(0, "r1", first)) == [0]
    assert bus.run(start_deliveries(0, "r2", second)) == [1]


@pytest.mark.parametrize("mode", ["wait", "reject", "shed"])
@pytest.mark.parametrize("alive", [True, False])
def test_a_publisher_removes_a_silent_nameless_group(
    bus: BusShard, mode: str, *, alive: bool
) -> None:
    """No supervisor is needed. Other groups lose nothing, nor does a slow one that is alive."""
    bus.set_capacity("t.x", 3)
    bus.new_group("observer", "t.*", ephemeral=True)
    bus.new_group("g", "t.*")
    assert bus.publish("t.x", 0, 1, 2, 3, mode=mode)[-1].full
    bus.ack(*bus.receive("g", want=2).entries)
    bus.pass_time(11_000)
    if alive:
        bus.receive("observer", want=0, consumer="r2", prefetch=True)

    replies = bus.publish("t.x", 3, 4, 5, mode=mode)

    assert [each.full for each in replies] == [alive, alive, True]
    assert bus.receive_bodies("g") == ([2] if alive else [2, 3, 4])


@pytest.mark.integration
def test_silent_groups_are_checked_a_page_at_a_time(bus: BusShard) -> None:
    """All get their turn."""
    bus.set_capacity("t.x", 1)
    for number in range(250):
        bus.new_group(f"observer{number}", "t.*", ephemeral=True)
    bus.publish("t.x", 0)
    left = []
    for _ in range(6):
        bus.pass_time(61_000)
        bus.publish("t.x", 1, mode="reject")
        left.append(bus.execute("HLEN", f"{bus.root}bus:groups"))

    assert left[0] >= 150
    assert left[-1] == 0


@pytest.mark.integration
def test_many_silent_groups_are_removed_too(bus: BusShard) -> None:
    """So many are not checked for each refused message, and must not stay for that."""
    bus.set_capacity("t.x", 1)
    bus.new_group("g", "t.*")
    for number in range(60):
        bus.new_group(f"observer{number}", "t.*", ephemeral=True)
    assert bus.publish("t.x", 0, 1, mode="reject")[-1].full
    bus.ack(*bus.receive("g").entries)
    bus.pass_time(11_000)

    assert not bus.publish("t.x", 1, mode="reject")[0].full
