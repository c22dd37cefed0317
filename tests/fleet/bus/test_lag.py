"""The lag of consumer groups, and channels that are full.

`BusShard.audit` also compares each lag with the entries themselves, after every test of the bus.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

import coordq
from coordq import Client, ConsumerGroup
from coordq.errors import ChannelFull
from tests.fixtures.commands import Shell
from tests.fleet.bus.bus_shard import BusShard
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def lags(client: Client) -> dict[str, int]:
    return {group.name: group.lag for group in client.bus.groups()}


def test_a_group_without_consumers_has_a_lag(client: Client, bus: BusShard) -> None:
    """It adds up all priorities and topics, but not what came before the group."""
    bus.new_group("billing", "orders.*")
    for priority in ("critical", "normal", "low"):
        bus.publish("orders.new", 1, 2, priority=priority)
    bus.new_group("late", "orders.new")
    bus.new_group("idle", "stock.*")
    bus.publish("orders.new", 3)
    bus.publish("orders.paid", 4)

    assert lags(client) == {"billing": 8, "late": 1, "idle": 0}
    assert client.bus.channel("orders.new").lags == {"billing": 7, "late": 1}
    assert client.bus.group("idle").oldest_age_ms is None


@pytest.mark.parametrize("ordered", [False, True])
def test_a_message_counts_until_it_is_settled(
    client: Client, bus: BusShard, *, ordered: bool
) -> None:
    """An ordered group that holds a message has no stream listed as unread."""
    bus.new_group("billing", "orders.*", ordered=ordered)
    bus.new_group("stock", "orders.*")
    bus.publish("orders.new", 1, 2, 3)
    (held,) = bus.receive("billing", want=1).entries
    others = bus.receive("billing").entries
    assert client.bus.group("billing").lag == 3

    bus.ack(*others)
    bus.settle("d", held)

    assert lags(client) == {"billing": 2 if ordered else 0, "stock": 3}


def test_the_age_is_that_of_the_first_unfinished_message(client: Client, bus: BusShard) -> None:
    """The first message stays stored for another group, but does not count for the others."""
    bus.new_group("billing", "orders.*")
    bus.new_group("stock", "orders.*")
    bus.publish("orders.new", 1)
    bus.ack(*bus.receive("billing").entries)
    bus.new_group("late", "orders.*")
    between_ms = bus.now_ms()
    wait_until(lambda: bus.now_ms() > between_ms + 20)
    began_ms = bus.now_ms()
    bus.publish("orders.new", 2)
    bus.publish("orders.new", 3, priority="critical")

    for _ in ("unread", "held"):
        billing, late, stock = (group.oldest_age_ms for group in client.bus.groups())
        assert billing is not None
        assert late is not None
        assert stock is not None
        assert max(billing, late) <= bus.now_ms() - began_ms + 1
        assert stock >= began_ms - between_ms
        bus.receive("billing")


@pytest.mark.parametrize("slow", [["slow"], ["slow", "slower"]])
def test_shed_messages_count_once(client: Client, bus: BusShard, slow: list[str]) -> None:
    """One group had acknowledged them already, and the others lose them."""
    for name in ("fast", *slow):
        bus.new_group(name, "orders.*")
    bus.set_capacity("orders.new", 5)
    bus.publish("orders.new", 1, 2, 3, 4, priority="low")
    bus.ack(*bus.receive("fast").entries)

    bus.publish("orders.new", 5, 6, 7, mode="shed")

    assert lags(client) == {"fast": 3} | dict.fromkeys(slow, 5)
    bus.new_group("late", "orders.*")
    bus.set_capacity("orders.new", 10)
    bus.publish("orders.new", 8)
    assert client.bus.group("late").lag == 1


def test_only_the_events_that_a_group_wants_count(client: Client) -> None:
    """They share one stream with all other events, here more than one call can read."""
    client.bus.add_group(ConsumerGroup("audit", ("task.cancelled",)))
    for handle in client.tasks.enqueue_many([("job", {})] * 300):
        handle.cancel()
    client.queues.pause("default")

    assert lags(client) == {"audit": 300}
    with client.bus.subscribe(group="audit") as inbox:
        inbox.ack_many(inbox.receive_many(5)[:1])
    assert lags(client) == {"audit": 299}


def test_only_the_turns_for_an_agent_count(client: Client) -> None:
    """Its own turns and those for others stay unread too."""
    for name in ("@ada", "@bob", "@eve"):
        client.bus.add_group(ConsumerGroup(name))
    session = client.sessions.open("plan", participants=["ada", "bob", "eve"], agent="ada")
    before = lags(client)

    session.say("to all")
    session.say("to one", to=["bob"])

    grown = {name: lag - before[name] for name, lag in lags(client).items()}
    assert grown == {"@ada": 0, "@bob": 2, "@eve": 1}
    assert (client.bus.group("@bob").oldest_age_ms or 0) < 600_000


def test_lags_are_read_in_pages_from_all_shards(redis_url: str, namespace: str) -> None:
    """No channel is missed or counted twice."""
    with coordq.connect(f"{redis_url}?shards=2", namespace=namespace) as client:
        for name in ("billing", "stock"):
            client.bus.add_group(ConsumerGroup(name, ("orders.*",)))
        for priority in ("normal", "low"):
            client.bus.publish_many([(f"orders.{n}", n) for n in range(150)], priority=priority)

        assert lags(client) == {"billing": 300, "stock": 300}
        assert client.bus.group("stock").lag == 300


@pytest.mark.parametrize("how", ["reject", "wait", "many", "causal"])
def test_the_error_names_the_slowest_group(client: Client, bus: BusShard, how: str) -> None:
    """The group that has finished everything is not blamed."""
    for name in ("audit", "billing", "stock"):
        bus.new_group(name, "orders.*")
    bus.set_capacity("orders.new", 3)
    bus.publish("orders.new", 1, 2, 3)
    bus.ack(*bus.receive("audit").entries, *bus.receive("billing", want=1).entries)
    publish: dict[str, Callable[[], object]] = {
        "reject": lambda: client.bus.publish("orders.new", 4, on_full="reject"),
        "wait": lambda: client.bus.publish("orders.new", 4, timeout=0),
        "many": lambda: client.bus.publish_many([("orders.new", 4)], timeout=0),
        "causal": lambda: client.bus.publish(
            "orders.new", 4, timeout=0, causal=coordq.CausalContext()
        ),
    }

    with pytest.raises(ChannelFull) as raised:
        publish[how]()

    assert "'stock' is 3 messages behind, followed by 'billing' (2)." in str(raised.value)
    assert raised.value.facts["group"] == "stock"


@pytest.mark.parametrize(("entries", "max_bytes"), [(10, 2**20), (1000, 1350)])
def test_a_channel_is_full_until_a_fifth_is_gone(
    client: Client, bus: BusShard, entries: int, max_bytes: int
) -> None:
    """One that is limited in bytes never reaches its capacity exactly."""
    bus.new_group("billing", "orders.*")
    bus.set_capacity("orders.new", entries, max_bytes)
    bus.publish("orders.new", *range(9))
    assert client.bus.full_channels() == []
    assert [reply.full for reply in bus.publish("orders.new", 1, 2, mode="reject")] == [False, True]

    bus.ack(*bus.receive("billing", want=1).entries)
    (full,) = client.bus.full_channels()
    assert (full.name, full.slowest_group) == ("orders.new", "billing")

    bus.ack(*bus.receive("billing", want=2).entries)
    assert client.bus.full_channels() == []
    assert list(bus.keys_of_shard("bus:full-channels")) == []


def test_a_larger_capacity_ends_the_warning(client: Client, bus: BusShard, shell: Shell) -> None:
    """No publisher has to be refused first, and none has to come afterwards."""
    bus.new_group("billing", "orders.*")
    bus.set_capacity("orders.new", 2)
    bus.publish("orders.new", 1, 2)
    assert "orders.new is full: the group 'billing'" in " ".join(shell("doctor").output.split())

    bus.set_capacity("orders.new", 20)

    assert client.bus.full_channels() == []


def test_a_priority_without_messages_adds_nothing_to_the_lag(bus: BusShard) -> None:
    """Its stream is still listed as unread."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, priority="critical")
    bus.publish("t.x", 2)

    bus.ack(*bus.receive("g", want=1).entries)

    assert Client(bus.engine).bus.group("g").lag == 1
