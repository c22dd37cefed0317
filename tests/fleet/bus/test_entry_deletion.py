"""Entries are deleted from streams when every group has acknowledged them, many at once."""

from __future__ import annotations

import pytest

from coordq.fleet.bus.calls.receive import ack_and_receive
from tests.fleet.bus.bus_shard import BusShard, nonce

pytestmark = pytest.mark.integration

TOPIC = "orders.created"
MANY = 60
"""Several nodes of a stream, and enough for them to be cut off as wholes."""


def test_an_unacknowledged_message_is_kept(bus: BusShard) -> None:
    """Its neighbours on both sides are deleted."""
    bus.new_group("a", TOPIC)
    bus.publish(TOPIC, *range(MANY))
    given = bus.receive("a", want=MANY).entries

    bus.ack(*given[:7], *given[8:])

    assert bus.count_messages(TOPIC) == 1
    bus.ack(given[7])
    assert bus.count_messages(TOPIC) == 0


def test_undelivered_messages_are_kept(bus: BusShard) -> None:
    """Only acknowledged messages before them are deleted."""
    bus.new_group("a", TOPIC)
    bus.publish(TOPIC, *range(MANY))

    bus.ack(*bus.receive("a", want=20).entries)

    assert bus.count_messages(TOPIC) == MANY - 20
    assert bus.receive_bodies("a", want=MANY) == list(range(20, MANY))


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 2, 0)])
def test_batches_may_be_acknowledged_in_any_order(bus: BusShard, order: tuple[int, ...]) -> None:
    """Consumers of a group have different speeds."""
    bus.new_group("a", TOPIC)
    bus.publish(TOPIC, *range(MANY))
    batches = [bus.receive("a", want=20, consumer=f"r{number}").entries for number in range(3)]

    for number, at in enumerate(order):
        bus.ack(*reversed(batches[at]), consumer=f"r{at}")
        assert bus.count_messages(TOPIC) == MANY - 20 * (number + 1)
        bus.audit()


def test_a_rejected_message_is_kept(bus: BusShard) -> None:
    """It is redelivered alone."""
    bus.new_group("a", TOPIC)
    bus.publish(TOPIC, *range(MANY))
    given = bus.receive("a", want=MANY).entries
    bus.settle("n", given[30])

    bus.ack(*given[:30], *given[31:])

    assert bus.count_messages(TOPIC) == 1
    assert bus.receive_bodies("a") == [30]


def test_messages_are_kept_for_other_groups(bus: BusShard) -> None:
    """Also for a group that was created later."""
    bus.new_group("a", TOPIC)
    bus.publish(TOPIC, *range(MANY))
    older = bus.receive("a", want=MANY).entries
    bus.new_group("b", TOPIC)
    bus.publish(TOPIC, *range(20))
    bus.ack(*bus.receive("a").entries)

    bus.ack(*bus.receive("b").entries)

    assert bus.count_messages(TOPIC) == MANY
    bus.ack(*older)
    assert bus.count_messages(TOPIC) == 0


def test_messages_are_deleted_when_both_groups_are_done(bus: BusShard) -> None:
    """No group deletes what the other holds."""
    bus.new_group("a", TOPIC)
    bus.new_group("b", TOPIC)
    bus.publish(TOPIC, *range(MANY))
    bus.ack(*bus.receive("a", want=MANY).entries)

    assert bus.count_messages(TOPIC) == MANY
    bus.ack(*bus.receive("b", want=MANY).entries)
    assert bus.count_messages(TOPIC) == 0


def test_a_repeated_call_returns_the_same_batch(bus: BusShard) -> None:
    """Without messages of other consumers, and without those that were settled since."""
    bus.new_group("a", TOPIC)
    bus.publish(TOPIC, *range(MANY))
    call = ack_and_receive(bus.shard, "r1", ["a"], limit=20, nonce=nonce())
    first = bus.run(call).entries
    others = bus.receive_bodies("a", want=20, consumer="r2")
    bus.ack(first[3], consumer="r9")

    again = bus.run(call).entries

    assert others == list(range(20, 40))
    assert again == (*first[:3], *first[4:])


def test_a_repeated_acknowledgement_counts_once(bus: BusShard) -> None:
    """Also if a part of the batch was acknowledged before."""
    bus.new_group("a", TOPIC)
    bus.publish(TOPIC, *range(MANY))
    given = bus.receive("a", want=40).entries
    bus.ack(*given[10:30])

    bus.ack(*given)
    bus.ack(*given)

    assert bus.counters("a")["handled"] == 40
    assert bus.count_messages(TOPIC) == MANY - 40
