"""Lost-reply cases for the scripts and settlements that only workers use."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.calls.listener_registry import (
    RegisteredListener,
    get_listeners,
    group_version,
    register_listeners,
    renew_listeners,
    retire_group,
)
from coordq.fleet.bus.calls.publish import expire_nonces, find_channel_cycle
from coordq.fleet.bus.calls.receive import (
    ReceiveResult,
    ack_and_receive,
    extend_consumer,
    settle_all,
)
from tests.fleet.bus.bus_shard import BusShard
from tests.fleet.bus.lost_reply_cases import Check, case
from tests.lua_keys import lua_key

LISTENERS = [RegisteredListener("new", "", ("t.*",))]
VERSION = group_version(ConsumerGroup("g", ("t.*",)), LISTENERS)


@case
def join_group(bus: BusShard) -> tuple[Call[Any], Check]:
    """The worker is a member once."""

    def check(_: int) -> None:
        assert (
            bus.execute(
                "ZCARD", lua_key(bus.root, "bus:group-members:<group>|<version>", "g", VERSION.id)
            )
            == 1
        )

    return register_listeners(0, "w", VERSION, "join"), check


@case
def renew_membership(bus: BusShard) -> tuple[Call[Any], Check]:
    """The worker is live again."""
    bus.run(register_listeners(0, "w", VERSION, "join"))
    bus.pass_time(60_000)

    def check(_: set[str]) -> None:
        assert bus.run(get_listeners(0, "g")) == [LISTENERS]

    return renew_listeners(0, "w", [VERSION]), check


@case
def list_listeners(bus: BusShard) -> tuple[Call[Any], Check]:
    """It only reads."""
    bus.run(register_listeners(0, "w", VERSION, "join"))

    def check(reply: Any) -> None:
        assert reply == [LISTENERS]

    return get_listeners(0, "g"), check


@case
def extend_blocked_consumer(bus: BusShard) -> tuple[Call[Any], Check]:
    """The note of the extension expires."""

    def check(_: int) -> None:
        assert bus.execute("PTTL", lua_key(bus.root, "bus:consumer-extended:<consumer>", "w/0")) > 0

    return extend_consumer(0, "w/0", keep_s=60), check


@case
def defer_and_receive_message(bus: BusShard) -> tuple[Call[Any], Check]:
    """It is still the first delivery, and the repeated reply says who could not read it."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    taken = bus.run(ack_and_receive(0, "w/0", ["g"], limit=1, nonce="1")).entries
    deferred = settle_all("p", taken, delay_ms=60_000, reason="new old")

    def check(reply: ReceiveResult) -> None:
        assert [(one.attempt, one.tried) for one in reply.entries] == [(1, ("old",))]

    limits = {"g": {"new": 1}}
    return ack_and_receive(
        0, "w/0", ["g"], limit=1, nonce="2", settlements=deferred, listener_limits=limits
    ), check


@case
def close_cycle_of_channels(bus: BusShard) -> tuple[Call[Any], Check]:
    """A line of full channels is no cycle before its last waits for its first."""
    assert not any(bus.run(find_channel_cycle(*pair)) for pair in (("b", "c"), ("a", "b")))

    def check(found: Any) -> None:
        assert found
        assert bus.execute("PTTL", lua_key(bus.root, "bus:room-waits:<channel>", "c")) != -1

    return find_channel_cycle("c", "a"), check


@case
def expire_nonces_of_listener(bus: BusShard) -> tuple[Call[Any], Check]:
    """They are kept for five more minutes."""
    key = lua_key(bus.root, "bus:listener-nonces:<owner>", "=a")
    bus.execute("HSET", key, "m:1", "1 1")

    def check(_: int) -> None:
        assert 0 < bus.execute("TTL", key) <= 300

    return expire_nonces(0, ["=a"]), check


@case
def hand_group_over(bus: BusShard) -> tuple[Call[Any], Check]:
    """The successor gets the message once."""
    bus.subscribe("old", "t.*")
    bus.publish("t.x", 1)
    bus.subscribe("new", "t.*")

    def check(state: str) -> None:
        assert (state, len(bus.unread("n!new", "new"))) == ("gone", 1)

    return retire_group(0, "old", "new"), check
