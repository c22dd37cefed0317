"""Redis at maxmemory: publishing fails; consuming works, and makes room."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq.engine.codes import BUS
from coordq.engine.sync_engine import open_engine
from coordq.errors import RedisFull
from coordq.fleet.bus.calls.consumer_group import acquire_exclusive_consumer, unsubscribe
from coordq.fleet.bus.calls.receive import extend_visibility
from coordq.fleet.bus.dead_letters.calls import purge_dead_letters
from tests.fleet.bus.bus_shard import BusShard
from tests.servers import Server

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def server(each_binary: Path) -> Iterator[Server]:
    """A server without eviction, for the oldest Redis and the one on PATH."""
    with Server(each_binary, maxmemory_policy="noeviction") as server:
        yield server


@pytest.fixture
def bus(server: Server, namespace: str) -> Iterator[BusShard]:
    """A shard on a server that becomes full."""
    with open_engine(server.url, namespace=namespace) as engine:
        bus = BusShard(engine)
        bus.new_group("g", "t.*", max_deliveries=2)
        bus.new_group("h", "t.*")
        bus.publish("t.x", *range(6))
        server.config(maxmemory="1")
        yield bus
        server.config(maxmemory="0")
        bus.audit()


def test_publishing_fails(bus: BusShard) -> None:
    """No message of the call is stored."""
    with pytest.raises(RedisFull):
        bus.publish("t.x", 6, 7)

    assert bus.count_messages("t.x") == 6


def test_a_group_can_be_reserved(bus: BusShard) -> None:
    """Consumers in causal order make room, too."""
    assert bus.run(acquire_exclusive_consumer(0, "g", "r1", channels=["t.x"])).remaining == {
        "t.x": BUS.HAS_UNREAD
    }


def test_messages_can_be_received_and_settled(bus: BusShard) -> None:
    """Acknowledged, extended, rejected, and moved to the dead letters."""
    given = bus.receive("g").entries
    assert [each.message().body for each in given] == list(range(6))

    bus.ack(given[0])
    assert bus.run(extend_visibility(0, "r1", given[1:2])) == []
    bus.settle("n", given[2], delay_ms=0)
    bus.settle("d", given[3], reason="bad")

    assert bus.receive_bodies("g") == [2]
    assert [dead_message.reason for dead_message in bus.dead_letters()] == ["bad"]


def test_room_can_be_made(bus: BusShard) -> None:
    """By acknowledging messages, removing a group, and deleting dead letters."""
    bus.settle("d", bus.receive("g", want=1).entries[0], reason="bad")
    bus.run(unsubscribe(0, "g"))
    bus.cleanup()
    bus.ack(*bus.receive("h", want=3).entries)

    assert bus.count_messages("t.x") == 3
    assert (
        bus.run(
            purge_dead_letters(
                0, [dead_message.id.partition("/")[2] for dead_message in bus.dead_letters()]
            )
        )
        == 1
    )
