"""A worker's idle groups cost it few commands, and hide nothing that it has to read."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from coordq.engine.codes import SETTLEMENT
from coordq.engine.sync_engine import open_engine
from coordq.fleet.bus import keys
from coordq.fleet.bus.calls.receive import ReceiveResult, ack_and_receive
from tests.fleet.bus.bus_shard import BusShard, nonce
from tests.fleet.page_costs import measure
from tests.lua_keys import lua_key
from tests.servers import Server

# A worker with more than 40 groups takes another path through the script.
few_or_many = pytest.mark.parametrize("amount", [7, 70])


def new_groups(bus: BusShard, amount: int) -> list[str]:
    """Groups that subscribe to their own name, and that the worker has joined."""
    names = [bus.new_group(f"g{number}", f"g{number}") for number in range(amount)]
    fetch(bus, names, is_first_call=True)
    return names


def fetch(bus: BusShard, names: list[str], **options: Any) -> ReceiveResult:
    """Receives as a worker."""
    return bus.receive(*names, listener_limits={name: {"mine": 9} for name in names}, **options)


def bodies(result: ReceiveResult) -> list[Any]:
    return [entry.message().body for entry in result.entries]


@pytest.mark.integration
@pytest.mark.parametrize("idle", [36, 120])
def test_idle_groups_add_few_commands_to_a_fetch(
    new_server: Callable[..., Server], idle: int
) -> None:
    """Reading each group would take two or three commands for it."""
    with open_engine(new_server().url) as engine:
        bus = BusShard(engine)
        names = new_groups(bus, 1 + idle)

        def commands(groups: list[str]) -> int:
            bus.publish("g0", 1)
            limits = {name: {"mine": 9} for name in groups}
            call = ack_and_receive(0, "r1", groups, limit=9, nonce=nonce(), listener_limits=limits)
            cost = measure(engine, call)
            assert (cost.calls, bodies(cost.result)) == (1, [1])
            bus.ack(*cost.result.entries)
            return cost.commands

        assert commands(names) <= commands(["g0"]) + 10
        assert commands(names[::-1]) <= commands(["g0"]) + 18


@few_or_many
def test_a_message_is_found_in_any_group(bus: BusShard, amount: int) -> None:
    """The earlier messages stay in flight, so that fewer and fewer groups are idle."""
    names = new_groups(bus, amount)

    for name in names[::2] + names[1::2]:
        bus.publish(name, name)
        assert bodies(fetch(bus, names)) == [name]


@pytest.mark.parametrize(("want", "left"), [(9, []), (3, ["g2", "g3"])])
def test_a_fetch_leaves_no_wakeup_for_an_emptied_group(
    bus: BusShard, want: int, left: list[str]
) -> None:
    """The wake-up of a group stays if the worker had no room to read to its end."""
    names = new_groups(bus, 4)
    for name in names:
        bus.publish(name, name)

    assert bodies(fetch(bus, names, want=want)) == names[:want]

    marked = [name for name in names if bus.execute("EXISTS", keys.marker(bus.root, name))]
    assert marked == left


@few_or_many
def test_a_critical_message_of_another_group_comes_first(bus: BusShard, amount: int) -> None:
    """Priorities hold across the groups of a worker."""
    names = new_groups(bus, amount)
    bus.publish(names[0], "normal")
    bus.publish(names[-1], "critical", priority="critical")

    assert bodies(fetch(bus, names, want=1)) == ["critical"]


@few_or_many
def test_a_group_with_only_a_redelivery_is_not_idle(bus: BusShard, amount: int) -> None:
    """The worker learns when it is due, and gets it then."""
    names = new_groups(bus, amount)
    bus.publish("g3", 1)
    bus.settle(SETTLEMENT.NACK, *fetch(bus, names).entries, delay_ms=600_000)

    assert fetch(bus, names).next_due_ms
    bus.pass_time(600_000)
    assert bodies(fetch(bus, names)) == [1]


@few_or_many
def test_a_missing_group_is_reported(bus: BusShard, amount: int) -> None:
    """It has no keys, like an idle group."""
    names = new_groups(bus, amount)

    assert fetch(bus, [*names, "gone"]).missing_groups == ("gone",)


@few_or_many
def test_a_forgotten_worker_registers_with_its_idle_groups(bus: BusShard, amount: int) -> None:
    """A call that names no groups does not make it known."""
    names = new_groups(bus, amount)
    consumers = lua_key(bus.root, "bus:consumers:<group>", "g3")
    bus.execute("DEL", consumers, f"{bus.root}bus:consumer-heartbeats")

    fetch(bus, [], want=0)
    fetch(bus, names)

    assert bus.execute("HKEYS", consumers) == [b"r1"]


def test_a_worker_fetches_again_after_it_has_notified_an_idle_group(bus: BusShard) -> None:
    """The publisher has crashed before it notified the group."""
    names = new_groups(bus, 7)
    bus.publish("g3", 1)
    bus.execute("DEL", keys.unread_index(bus.root, "g3"))
    bus.execute("HSET", keys.announcements(bus.root), "ng3 1-0", "0")

    assert fetch(bus, names).more
    assert bodies(fetch(bus, names)) == [1]
