"""Tests what Redis decides for workers: versions of a group, deferred messages, suspects."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from coordq import Client
from coordq.engine.codes import SETTLEMENT
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, encode_group, unsubscribe
from coordq.fleet.bus.calls.listener_registry import (
    RegisteredListener,
    get_listeners,
    group_version,
    register_listeners,
    renew_listeners,
    subscription_version,
)
from coordq.fleet.bus.calls.receive import (
    CRASHED,
    SUSPECT,
    ReceivedEntry,
    extend_consumer,
    extend_visibility,
)
from tests.fleet.bus.bus_shard import BusShard
from tests.lua_keys import lua_key
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def register(bus: BusShard, worker: str, action: Any, *patterns: str) -> None:
    version = group_version(ConsumerGroup("g", patterns), [])
    if action != "renew" or bus.run(renew_listeners(0, worker, [version])):
        bus.run(register_listeners(0, worker, version, action))


def renew_for(bus: BusShard, seconds: int, worker: str, *patterns: str) -> None:
    """Let time pass, in which one worker renews its lease."""
    for _ in range(seconds // 10):
        bus.pass_time(10_000)
        register(bus, worker, "renew", *patterns)


def topics(bus: BusShard) -> set[str]:
    return set(bus.execute("HGET", lua_key(bus.root, "bus:patterns"), "g").decode().split())


def take(bus: BusShard, *, restarted: bool = False, **room: int) -> tuple[ReceivedEntry, ...]:
    """Receive as a worker whose listeners have so much room."""
    return bus.receive("g", listener_limits={"g": room}, is_first_call=restarted).entries


@pytest.mark.parametrize("seed", range(5))
def test_a_group_has_the_topics_of_its_live_members(bus: BusShard, seed: int) -> None:
    """Workers join, leave and die in any order: none loses a topic, and none leaves one behind."""
    random, live = Random(seed), {"first": ["a"]}
    register(bus, "first", "join", "a")
    for step in range(40):
        if step < 30 and random.random() < 0.5:
            live[f"w{step}"] = random.sample("abcdefgh", 2)
            register(bus, f"w{step}", "join", *live[f"w{step}"])
        elif step < 30 and len(live) > 1:
            patterns = live.pop(worker := random.choice(list(live)))
            if random.random() < 0.5:
                register(bus, worker, "leave", *patterns)
        bus.pass_time(3_600_000 if step == 15 else 5000)  # once, Redis is away for long
        for worker, patterns in live.items():
            register(bus, worker, "renew", *patterns)
            assert topics(bus) >= set().union(*live.values())

    for _ in range(65):
        bus.pass_time(10_000)
        for worker, patterns in live.items():
            register(bus, worker, "renew", *patterns)
    assert topics(bus) == set().union(*live.values())


def test_versions_that_join_at_once_all_count(bus: BusShard) -> None:
    """Together they may have more patterns than one of them may."""
    wanted = [[f"t{one}.n{number}" for number in range(10)] for one in range(8)]

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda patterns: register(bus, patterns[0], "join", *patterns), wanted))

    assert len(topics(bus)) == 80
    assert bus.group_view("g") is not None


def test_topics_outlive_a_stop_of_all_workers(bus: BusShard) -> None:
    """The first worker that is back may not be the one that knows them."""
    register(bus, "old", "join", "a")
    register(bus, "old", "leave", "a")
    assert topics(bus) == {"a"}, "messages are kept while no worker runs"

    register(bus, "new", "join", "b")

    renew_for(bus, 600, "new", "b")
    assert topics(bus) == {"a", "b"}
    renew_for(bus, 60, "new", "b")
    assert topics(bus) == {"b"}


def test_a_worker_replaces_the_settings_of_versions_that_have_left(bus: BusShard) -> None:
    """After a stop and a start, the new settings apply at once, and also after the next join."""
    old = group_version(ConsumerGroup("g", ("t",), max_deliveries=20), [])
    new = group_version(ConsumerGroup("g", ("t",), max_deliveries=2), [])
    bus.run(register_listeners(0, "old", old, "join"))
    bus.run(register_listeners(0, "old", old, "leave"))

    for worker in ("first", "second"):
        bus.run(register_listeners(0, worker, new, "join"))

        assert (view := bus.group_view("g"))
        assert view.group.max_deliveries == 2


@pytest.mark.parametrize("junk", [b"", b"\xff", b"1 2\n[[1]]", b"\n[[1,2,3]]", b"\n7"])
def test_damaged_versions_and_notes_harm_nothing_else(bus: BusShard, junk: bytes) -> None:
    """Another program may have written them."""
    bus.execute("HSET", lua_key(bus.root, "bus:group-versions:<group>", "g"), "x", junk)
    bus.execute(
        "ZADD", lua_key(bus.root, "bus:group-members:<group>|<version>", "g", "x"), "inf", "other"
    )
    register(bus, "w", "join", "t")
    bus.publish("t", 1)
    (one,) = take(bus, a=1)
    bus.execute(
        "HSET", lua_key(bus.root, "bus:delivery-notes:<group>", "g"), f"nt {one.entry_id}", junk
    )

    assert bus.run(get_listeners(0, "g")) == [[]]
    assert len(take(bus, restarted=True, a=1)) == 1


def test_deferred_messages_keep_their_order_and_deliveries(bus: BusShard) -> None:
    """Only their listener gets them, after critical ones and before newer ones."""
    bus.new_group("g", "t", max_deliveries=1, visibility=600)
    bus.publish("t", *range(12))
    bus.settle("p", *take(bus, a=0, b=12), delay_ms=60_000, reason="a ")
    assert not take(bus, a=0, b=12)
    bus.publish("t", 12)
    bus.publish("t", -1, priority="critical")

    taken = [one for _ in range(14) for one in take(bus, a=1)]
    bus.ack(*taken)

    assert [one.message().body for one in taken] == list(range(-1, 13))
    assert not [*bus.keys_of_shard("bus:deferred:*"), *bus.keys_of_shard("bus:delivery-notes:*")]


def test_a_deferred_message_outlives_its_listener(bus: BusShard) -> None:
    """The version that it was left to may never come back."""
    bus.new_group("g", "t")
    bus.publish("t", 1)
    bus.settle("p", *take(bus, old=1), delay_ms=60_000, reason="new old")

    bus.pass_time(61_000)

    assert [(one.attempt, one.tried) for one in take(bus, old=1)] == [(1, ("old",))]


@pytest.mark.parametrize("deliveries", [1, 2, 3, 9])
def test_only_messages_that_crash_alone_are_blamed(bus: BusShard, deliveries: int) -> None:
    """However many are poison, however many a worker takes, and however few deliveries remain."""
    random = Random(deliveries)
    poison, blamed = set(random.sample(range(30), 5)), set()
    bus.new_group("g", "t", max_deliveries=deliveries)
    bus.publish("t", *range(30))

    while taken := take(bus, restarted=True, a=random.randint(1, 30)):
        for one in taken:
            assert one.attempt <= deliveries
            if one.suspicion == SUSPECT:
                bus.settle("s", one)
            if one.suspicion == CRASHED:
                blamed.add(one.message().body)
            elif one.message().body in poison:
                break
            bus.ack(one)

    assert blamed == poison
    assert bus.counters("g")["handled"] == 30


def test_messages_of_a_version_that_is_gone_become_dead_letters(bus: BusShard) -> None:
    """It may come back after a rollback, and then they can be requeued."""
    register(bus, "old", "join", "a")
    register(bus, "new", "join", "a", "b")
    bus.publish("b", 1, 2, 3)
    bus.settle("p", *take(bus, old=1), delay_ms=60_000, reason="new old")
    renew_for(bus, 660, "old", "a")

    bus.cleanup()

    assert [one.reason.split(":")[0] for one in bus.dead_letters()] == ["unsubscribed"] * 3
    assert not list(bus.keys_of_shard("bus:delivery-notes:*"))


@pytest.mark.parametrize("end", ["shutdown", "crash"])
def test_a_version_has_ten_minutes_to_restart(bus: BusShard, end: str) -> None:
    """Its only worker ends: its topics stay, and its messages wait, but not for ever."""
    register(bus, "old", "join", "a")
    register(bus, "new", "join", "a", "b")
    if end == "shutdown":
        register(bus, "new", "leave", "a", "b")

    seen = []
    for seconds in (600, 60):
        renew_for(bus, seconds, "old", "a")
        seen.append((topics(bus), len(bus.run(get_listeners(0, "g", restarting=True)))))

    assert seen == [({"a", "b"}, 2), ({"a"}, 1)]


@pytest.mark.parametrize("gone", ["a", "b"])
def test_a_live_version_comes_before_one_that_may_be_restarting(bus: BusShard, gone: str) -> None:
    """A message must not wait ten minutes if a live worker can take it."""
    for route in "ab":
        version = group_version(ConsumerGroup("g", ("t",)), [RegisteredListener(route, "", ["t"])])
        bus.run(register_listeners(0, route, version, "join"))
        if route == gone:
            bus.run(register_listeners(0, route, version, "leave"))

    _, (last,) = bus.run(get_listeners(0, "g", restarting=True))

    assert last.route == gone


def test_versions_still_count_after_an_outage(bus: BusShard) -> None:
    """The worker that is back first must not give up what only the other one knows."""
    register(bus, "old", "join", "a")
    register(bus, "new", "join", "a", "b")
    bus.pass_time(3_600_000)
    assert len(bus.run(get_listeners(0, "g"))) == 2

    register(bus, "old", "renew", "a")

    assert len(bus.run(get_listeners(0, "g"))) == 2


@pytest.mark.parametrize("silent_ms", [0, 600_000])
def test_a_change_of_a_group_keeps_the_topics_of_its_members(bus: BusShard, silent_ms: int) -> None:
    """A script that sets up groups may be older than the workers, and run while they restart."""
    register(bus, "w", "join", "a", "task.failed")
    bus.pass_time(silent_ms)

    bus.new_group("g", "a", "b")

    assert topics(bus) == {"a", "b", "task.failed"}


def test_listeners_change_only_the_settings_that_they_name(bus: BusShard) -> None:
    """And when a later version names one no more, the group has its own again."""
    own = ConsumerGroup("g", ("t",), visibility_s=2, max_deliveries=20, ordered=True, abandon_s=0)
    bus.subscribe(own)
    for named, expected in [((2,), replace(own, max_deliveries=5)), ((), own)]:
        version = group_version(ConsumerGroup("g", ("t",)), [], named)
        bus.run(register_listeners(0, "w", version, "join"))
        bus.run(register_listeners(0, "w", version, "leave"))

        assert (view := bus.group_view("g"))
        assert view.group == expected


def test_a_short_visibility_of_the_group_takes_nothing_from_a_worker(bus: BusShard) -> None:
    """The worker extends its messages by its own timeout, and anybody may change the group's."""
    bus.new_group("g", "t", visibility=0.1)
    bus.publish("t", 1)
    held = bus.receive("g", hold_ms=600_000).entries
    for extension in (
        extend_visibility(0, "r1", held, hold_ms=600_000),
        extend_consumer(0, "r1", keep_s=600, hold_ms=600_000),
        None,
    ):
        bus.pass_time(400_000)
        assert not bus.receive("g", consumer="r2").entries
        if extension:
            bus.run(extension)


def test_one_call_gives_up_a_limited_number_of_expired_messages(bus: BusShard) -> None:
    """A mailbox may be full of old questions when its agent comes back."""
    bus.new_group("g", "t")
    bus.publish("t", *range(500), expires=0.001)
    expired_ms = bus.now_ms() + 2
    wait_until(lambda: bus.now_ms() > expired_ms, what="the expiry")

    assert bus.receive("g", want=1).more
    assert 300 <= bus.count_messages("t") < 500


@pytest.mark.parametrize(
    "settings",
    [
        "86400001 5 0 0 1000 0 b",
        "1000 1001 0 0 1000 0 b",
        "1000 5 0 0 315360000001 0 b",
        "1000 5 2 0 1000 0 b",
        "1000 5 0 0 1000 0 b/c",
        "1000 5 0 0 1000 0 " + "b" * 201,
    ],
    ids=["visibility", "deliveries", "idle timeout", "ordered", "pattern", "long pattern"],
)
def test_a_version_with_invalid_settings_is_left_out(bus: BusShard, settings: str) -> None:
    """It would make the whole group unreadable."""
    register(bus, "w1", "join", "a")
    bus.execute("HSET", f"{bus.root}bus:group-versions:g", "damaged", f"{settings}\n[]\n")

    register(bus, "w2", "join", "a")

    assert Client(bus.engine).bus.group("g").group == ConsumerGroup("g", ("a",))


@pytest.mark.parametrize(
    ("stored", "deliveries"), [("2=0", 0), ("2=1", 1), ("2=1000", 1000), ("2=1001", 0)]
)
def test_a_named_setting_counts_only_within_its_bounds(
    bus: BusShard, stored: str, deliveries: int
) -> None:
    """A damaged one is replaced by the default of the listeners."""
    bus.execute("HSET", f"{bus.root}bus:explicit-settings", "g", stored)
    version = group_version(ConsumerGroup("g", ("a",)), [])

    assert bus.run(register_listeners(0, "w", version, "join")) == deliveries
    assert Client(bus.engine).bus.group("g").group.max_deliveries == (deliveries or 5)


@pytest.mark.parametrize("damage", ["deleted", "overwritten"])
def test_a_renewal_restores_the_topics_of_a_worker(bus: BusShard, damage: str) -> None:
    """An older version of coordq, or an operator, may have changed the group."""
    version = group_version(ConsumerGroup("g", ("a", "b")), [])
    bus.run(register_listeners(0, "w", version, "join"))
    groups = f"{bus.root}bus:groups"
    if damage == "deleted":
        bus.execute("HDEL", groups, "g")
    else:
        bus.execute("HSET", groups, "g", encode_group(ConsumerGroup("g", ("a",))))

    bus.run(register_listeners(0, "w", version, "renew"))

    assert Client(bus.engine).bus.group("g").group.patterns == ("a", "b")


def test_a_worker_whose_version_was_forgotten_registers_it_again(bus: BusShard) -> None:
    """Its settings count again, although the group has all its topics."""
    register(bus, "other", "join", "a")
    version = group_version(ConsumerGroup("g", ("a",), max_deliveries=9), [])

    assert bus.run(renew_listeners(0, "w", [version])) == {"g"}
    bus.run(register_listeners(0, "w", version, "renew"))

    assert Client(bus.engine).bus.group("g").group.max_deliveries == 9


def test_a_subscription_does_not_bring_back_a_deleted_group(bus: BusShard) -> None:
    """Its renewal comes too late."""
    group = ConsumerGroup("g", ("a",))
    bus.run(register_listeners(0, "r1", subscription_version(group), "join"))
    bus.run(unsubscribe(0, "g"))

    bus.run(register_listeners(0, "r1", subscription_version(group), "renew"))

    assert bus.group_view("g") is None


@pytest.mark.parametrize(
    ("member", "away_s", "kept"),
    [("worker", 60, {"a", "b"}), ("worker", 700, {"b"}), ("subscription", 0, {"b"})],
)
def test_a_change_of_a_group_keeps_only_the_topics_of_workers_that_may_restart(
    bus: BusShard, member: str, away_s: int, kept: set[str]
) -> None:
    """A subscription that has left is not waited for."""
    if member == "worker":
        register(bus, "w", "join", "a")
        register(bus, "w", "leave", "a")
    else:
        bus.run(
            register_listeners(0, "r1", subscription_version(ConsumerGroup("g", ("a",))), "join")
        )
        bus.run(
            register_listeners(0, "r1", subscription_version(ConsumerGroup("g", ("a",))), "leave")
        )
    bus.pass_time(away_s * 1000)

    bus.new_group("g", "b")

    assert topics(bus) == kept
    assert not bus.execute("EXISTS", f"{bus.root}events")


def test_members_whose_lease_has_ended_are_forgotten(bus: BusShard) -> None:
    """Workers get new names all the time."""
    register(bus, "old", "join", "a")
    bus.pass_time(60_000)

    register(bus, "new", "join", "a")

    assert bus.execute("ZRANGE", *bus.keys_of_shard("bus:group-members:*"), 0, -1) == [b"new"]


def test_a_version_that_has_left_does_not_become_live_after_an_outage(bus: BusShard) -> None:
    """Only workers that may be late get more time."""
    register(bus, "old", "join", "a")
    register(bus, "new", "join", "b")
    register(bus, "old", "leave", "a")
    bus.pass_time(3_600_000)

    register(bus, "new", "renew", "b")

    assert len(bus.run(get_listeners(0, "g", restarting=True))) == 1


def test_a_deferred_message_is_not_taken_before_its_listener_has_room(bus: BusShard) -> None:
    """Not even when it is due for any consumer."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.settle(SETTLEMENT.DEFER, *take(bus, slow=1), delay_ms=10_000, reason="slow ")
    bus.pass_time(10_001)

    assert take(bus, slow=0, quick=1) == ()
    assert len(take(bus, slow=1, quick=1)) == 1


def test_a_message_does_not_wait_for_a_listener_that_has_left_its_group(bus: BusShard) -> None:
    """A former stand-in still reads its own mailbox, in the same process as the new one."""
    bus.new_group("g", "t.*")
    bus.new_group("own", "other")
    bus.publish("t.x", 1)
    bus.settle(SETTLEMENT.DEFER, *take(bus, former=1), delay_ms=10_000, reason="former ")
    bus.pass_time(10_001)

    room = {"g": {"new": 1}, "own": {"former": 1}}

    assert bus.receive_bodies("g", "own", listener_limits=room) == [1]


def test_a_crash_beside_other_suspects_is_counted_but_not_blamed(bus: BusShard) -> None:
    """It uses up no delivery, and is forgotten if the suspect waits during a later crash."""
    bus.new_group("g", "t", max_deliveries=1)
    bus.publish("t", 1, 2)
    take(bus, a=2)
    take(bus, restarted=True, a=2)

    for started in (2, 2, 1):
        for running in take(bus, restarted=True, a=2)[:started]:
            bus.settle(SETTLEMENT.RUN_ALONE, running)
            bus.settle(SETTLEMENT.RUN_SHARED, running)

    found = [(one.suspicion, one.crashes) for one in take(bus, restarted=True, a=2)]
    assert found == [(SUSPECT, 5), (SUSPECT, 2)]


@pytest.mark.parametrize("action", [SETTLEMENT.RUN_ALONE, SETTLEMENT.RUN_SHARED])
def test_a_suspect_that_has_survived_its_run_is_cleared(bus: BusShard, action: str) -> None:
    """It has failed without a crash."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    (held,) = take(bus, one=1)
    bus.settle(action, held)

    bus.settle(SETTLEMENT.NACK, held)

    assert [entry.suspicion for entry in take(bus, one=1)] == [""]


def test_a_damaged_version_does_not_keep_a_group_from_being_changed(bus: BusShard) -> None:
    """Its topics are unknown."""
    register(bus, "w", "join", "a")
    versions = f"{bus.root}bus:group-versions:g"
    bus.execute("HSET", versions, *bus.execute("HKEYS", versions), "nonsense\n")

    bus.new_group("g", "b")

    assert topics(bus) == {"b"}


def test_a_version_whose_time_to_restart_is_over_gets_no_messages(bus: BusShard) -> None:
    """They would wait for ever."""
    register(bus, "w", "join", "a")

    register(bus, "w", "leave", "a")

    bus.pass_time(3_600_000)

    assert bus.run(get_listeners(0, "g", restarting=True)) == []
