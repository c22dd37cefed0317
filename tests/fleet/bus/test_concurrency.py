"""Several processes use the bus at the same time."""

from __future__ import annotations

import multiprocessing
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from coordq.engine.sync_engine import open_engine
from coordq.fleet.bus.calls.consumer_group import acquire_exclusive_consumer, unsubscribe
from coordq.fleet.bus.calls.receive import settle_all
from tests.fleet.bus.bus_shard import BusShard
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

PROCESSES = 4
EACH = 300
_SPAWN = multiprocessing.get_context("spawn")
Report = dict[str, Any]
Part = Callable[[BusShard, int], Report]


def run_together(bus: BusShard, url: str, parts: list[Part]) -> list[Report]:
    """Run each part in its own process; all start together."""
    gate = f"{bus.root}gate"
    bus.execute("DEL", gate)
    namespace = bus.engine.namespace
    work = [(part, url, namespace, number, len(parts)) for number, part in enumerate(parts)]
    with _SPAWN.Pool(len(parts)) as pool:
        return pool.map(_play, work, chunksize=1)


def _play(work: tuple[Part, str, str, int, int]) -> Report:
    part, url, namespace, number, amount = work
    with open_engine(url, namespace=namespace) as engine:
        bus = BusShard(engine)
        gate = f"{bus.root}gate"
        bus.execute("INCR", gate)
        wait_until(lambda: int(bus.execute("GET", gate)) >= amount, within=120, what="all")
        return part(bus, number)


def publish_all(bus: BusShard, number: int) -> Report:
    """Publish numbered messages to random topics until all are accepted."""
    random_numbers = random.Random(number)
    left = [number * EACH + n for n in range(EACH)]
    while left:
        part = left[: random_numbers.randint(1, 40)]
        topic = f"t.{random_numbers.randint(1, 3)}"
        replies = bus.publish(
            topic, *part, priority=random_numbers.choice(("critical", "normal", "low"))
        )
        left = [n for n, what in zip(part, replies, strict=True) if what.full] + left[len(part) :]
    return {}


def consume_all(bus: BusShard, number: int) -> Report:
    """Acknowledge, reject, crash and be late until every message was handled."""
    random_numbers = random.Random(number)
    consumer, handled, after = f"r{number}", [], []
    done = f"{bus.root}handled"
    while int(bus.execute("SCARD", done)) < 2 * EACH * 2:
        received = bus.receive("g", "h", want=random_numbers.randint(1, 50), consumer=consumer)
        for given in received.entries:
            word = f"{given.group} {given.message().body}"
            if bus.execute("SISMEMBER", done, word):
                after.append(word)
            fate = random_numbers.random()
            if fate < 0.05:
                bus.settle("n", given, consumer=consumer, delay_ms=0)
            elif fate < 0.08:
                bus.settle("r", given, consumer=consumer)
            elif fate < 0.1:
                bus.receive("g", "h", want=0, consumer=consumer, is_first_call=True)
                break  # it crashed, and is back
            else:
                bus.receive(want=0, consumer=consumer, settlements=settle_all("a", [given]))
                bus.execute("SADD", done, word)
                handled.append(word)
    return {"handled": handled, "after": after}


def test_every_message_is_handled_and_none_after_its_acknowledgement(
    bus: BusShard, redis_url: str
) -> None:
    """With full channels, and consumers that fail often."""
    bus.set_capacity("**", 100)
    for name in "gh":
        bus.new_group(name, "t.*", max_deliveries=1000, visibility=3600)

    reports = run_together(bus, redis_url, [publish_all, publish_all, consume_all, consume_all])

    handled = Counter(word for report in reports[2:] for word in report["handled"])
    wanted = {f"{group} {n}" for group in "gh" for n in range(2 * EACH)}
    assert set(handled) == wanted
    assert [word for report in reports[2:] for word in report["after"]] == []
    assert sum(bus.counters(name)["handled"] for name in "gh") == len(wanted)
    assert [bus.count_messages(f"t.{n}") for n in (1, 2, 3)] == [0, 0, 0]
    assert bus.dead_letters() == []


def create_and_remove_groups(bus: BusShard, number: int) -> Report:
    """Create a group, consume a little, and remove it, repeatedly."""
    random_numbers = random.Random(number)
    for turn in range(60):
        name = bus.new_group(f"x{number}", f"t.{random_numbers.randint(1, 3)}", "t.1")
        bus.ack(*bus.receive(name, want=5, consumer=f"r{number}").entries, consumer=f"r{number}")
        if turn % 3 == 0:
            bus.run(unsubscribe(0, name))
            bus.cleanup("c0")
    bus.run(unsubscribe(0, name))
    return {}


def consume_group(bus: BusShard, number: int) -> Report:
    """Consume every message of a group once."""
    handled: list[int] = []
    while len(handled) < EACH:
        given = bus.receive("g", want=50, consumer=f"r{number}").entries
        handled += [each.message().body for each in given]
        bus.ack(*given, consumer=f"r{number}")
    return {"handled": handled}


@pytest.mark.long
def test_temporary_groups_do_not_affect_others(bus: BusShard, redis_url: str) -> None:
    """They leave nothing behind."""
    bus.set_capacity("**", 200)
    bus.new_group("g", "t.*")

    reports = run_together(
        bus,
        redis_url,
        [publish_all, create_and_remove_groups, create_and_remove_groups, consume_group],
    )

    assert sorted(reports[3]["handled"]) == list(range(EACH))
    bus.cleanup()
    bus.cleanup()
    assert [bus.count_messages(f"t.{n}") for n in (1, 2, 3)] == [0, 0, 0]


def reserve_repeatedly(bus: BusShard, number: int) -> Report:
    """Reserve a group repeatedly, and count other consumers with a reservation."""
    both, times = 0, 0
    inside = f"{bus.root}inside"
    while times < EACH:
        if bus.run(acquire_exclusive_consumer(0, "g", f"r{number}", lease_s=60)).owner:
            continue
        both += int(bus.execute("INCR", inside)) - 1
        bus.execute("DECR", inside)
        bus.run(acquire_exclusive_consumer(0, "g", f"r{number}", lease_s=0))
        times += 1
    return {"both": both}


@pytest.mark.long
def test_only_one_process_has_a_reservation(bus: BusShard, redis_url: str) -> None:
    """Of several that try."""
    reports = run_together(bus, redis_url, [reserve_repeatedly] * PROCESSES)

    assert [report["both"] for report in reports] == [0] * PROCESSES
