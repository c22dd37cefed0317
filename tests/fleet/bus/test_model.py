"""Compares the bus with a small model, for random operations."""

from __future__ import annotations

import secrets
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from coordq.engine.sync_engine import open_engine
from coordq.fleet.bus.calls.consumer_group import unsubscribe
from coordq.fleet.bus.calls.queries import get_group_lags
from coordq.fleet.bus.calls.receive import ReceivedEntry, extend_visibility
from coordq.fleet.bus.channel import PRIORITIES
from tests.fleet.bus.bus_shard import BusShard
from tests.fleet.bus.model import LANES, GroupModel, Model, is_increasing
from tests.forms import by_form

TOPICS = ("a.x", "a.y", "b.x")
GROUPS = {"g": ("a.*",), "h": ("*.x",), "i": ("**",)}
CONSUMERS = ("r1", "r2", "r3")
BOUND = 12
LONG_MS = 400_000
"""Longer than any history takes: what is held or delayed is due when the model says so."""
any_of = st.integers(0, 10_000)


class Bus(RuleBasedStateMachine):
    """A shard and its model, with the rules that must hold after every step."""

    url = ""

    def __init__(self) -> None:
        super().__init__()
        self.engine = open_engine(self.url, namespace=f"b-{secrets.token_hex(6)}")
        self.bus = BusShard(self.engine)
        self.bus.set_capacity("**", BOUND)
        self.model = Model()
        self.given: list[tuple[str, ReceivedEntry, int]] = []
        """All deliveries: consumer, entry and number of the message."""

    def teardown(self) -> None:
        self.drain()
        names = list(self.bus.keys_of_shard())
        if names:
            self.bus.execute("UNLINK", *names)
        self.engine.close()

    # -- operations ----------------------------------------------------------------------------

    @rule(name=st.sampled_from(tuple(GROUPS)), deliveries=st.sampled_from((1, 3)))
    def subscribe(self, name: str, deliveries: int) -> None:
        """Create a group, or change its number of deliveries."""
        self.bus.new_group(
            name, *GROUPS[name], max_deliveries=deliveries, visibility=LONG_MS / 1000
        )
        known = self.model.groups.get(name)
        if known is None:
            self.model.groups[name] = GroupModel(name, GROUPS[name], deliveries)
        else:
            known.deliveries = deliveries

    @rule(name=st.sampled_from(tuple(GROUPS)))
    def unsubscribe(self, name: str) -> None:
        """Remove a group, and clean up."""
        if name in self.model.groups:
            self.bus.run(unsubscribe(0, name))
            self.bus.cleanup()
            self.bus.cleanup()
            del self.model.groups[name]
            self.given = [each for each in self.given if each[1].group != name]

    @rule(topic=st.sampled_from(TOPICS), priority=st.sampled_from(LANES), amount=st.integers(1, 6))
    def publish(self, topic: str, priority: str, amount: int) -> None:
        """The first messages that fit are accepted."""
        wanted = []
        full = False
        for _ in range(amount):
            full = full or self.model.is_full(topic, priority, BOUND)
            if full and any(group.matches_topic(topic) for group in self.model.groups.values()):
                wanted.append((self.model.count + 1, 0, True))
                continue
            number, receivers = self.model.publish(topic, priority)
            wanted.append((number, receivers, False))
        bodies = [number for number, _, _ in wanted]

        replies = self.bus.publish(topic, *bodies, priority=priority)

        assert [(each.receivers, each.full) for each in replies] == [
            (receivers, full) for _, receivers, full in wanted
        ]

    @rule(
        names=st.sets(st.sampled_from(tuple(GROUPS)), min_size=1),
        consumer=st.sampled_from(CONSUMERS),
        want=st.integers(1, 8),
        join=st.booleans(),
    )
    def receive(self, names: set[str], consumer: str, want: int, *, join: bool) -> None:
        """Receive messages, perhaps after a crash of the consumer."""
        existing = [name for name in sorted(names) if name in self.model.groups]
        if join:
            self.crash(existing, consumer)
        exhausted_messages = self.exhausted(existing)
        for group, number in exhausted_messages:
            group.done(number, dead=True)
        want = 500 if exhausted_messages else want  # enough to reach all of them
        before = {name: self.model.groups[name].deliverable() for name in existing}

        received = self.bus.receive(
            *sorted(names), want=want, consumer=consumer, is_first_call=join
        )

        assert len(received.entries) <= want
        assert set(received.missing_groups) == names - set(existing)
        if len(received.entries) < want:
            assert len(received.entries) == sum(map(len, before.values()))
        first = [given for given in received.entries if self.check_delivery(consumer, given)]
        self.check_order(first)

    def crash(self, names: list[str], consumer: str) -> None:
        """Messages of a crashed consumer can be redelivered at once."""
        for name in names:
            for message in self.model.groups[name].open_messages:
                if message.holder == consumer:
                    message.due = True

    def exhausted(self, names: list[str]) -> list[tuple[GroupModel, int]]:
        """Messages after their last delivery: the next call makes them dead letters."""
        groups = [self.model.groups[name] for name in names]
        return [
            (group, message.number)
            for group in groups
            for message in group.open_messages
            if message.attempts >= group.deliveries and message.due
        ]

    def check_delivery(self, consumer: str, given: ReceivedEntry) -> bool:
        """The message could be delivered. Returns whether this is its first delivery."""
        number = given.message().body
        message = self.model.groups[given.group].find(number)
        assert message is not None, "handled, or never published"
        assert message.due, "held by another consumer"
        message.attempts += 1
        assert given.attempt == message.attempts
        first, message.fresh = message.fresh, False
        message.holder, message.due = consumer, False
        self.given.append((consumer, given, number))
        return first

    def check_order(self, given: list[ReceivedEntry]) -> None:
        """First deliveries from a stream come in the order of publication, without gaps."""
        for name, place in {(each.group, each.place) for each in given}:
            first = [
                each.message().body for each in given if (each.group, each.place) == (name, place)
            ]
            assert is_increasing(first)
            rest = self.model.groups[name].fresh(place[1:], PRIORITIES[place[0]])
            assert not rest or max(first) < min(rest)

    @rule(number=any_of, late=st.booleans())
    def acknowledge(self, number: int, *, late: bool) -> None:
        """By the holder, or by a consumer that was too slow."""
        if not self.given:
            return
        consumer, given, body = self.given[number % len(self.given)]
        self.bus.ack(given, consumer="nobody" if late else consumer)
        group = self.model.groups[given.group]
        if group.find(body) is not None:
            group.done(body)

    @rule(number=any_of, action=st.sampled_from("nrd"), delay=st.sampled_from((0, LONG_MS)))
    def reject(self, number: int, action: str, delay: int) -> None:
        """Only the holder can reject a message, and only in its last delivery."""
        if not self.given:
            return
        consumer, given, body = self.given[number % len(self.given)]
        self.bus.settle(action, given, consumer=consumer, delay_ms=delay)
        group = self.model.groups[given.group]
        message = group.find(body)
        if message is None or message.holder != consumer or message.attempts != given.attempt:
            return
        if action == "d" or (action == "n" and message.attempts >= group.deliveries):
            group.done(body, dead=True)
            return
        message.holder, message.due = "", delay == 0
        message.attempts -= action == "r"

    @rule(number=any_of)
    def extend(self, number: int) -> None:
        """Only delivered messages can be extended."""
        if not self.given:
            return
        consumer, given, body = self.given[number % len(self.given)]
        message = self.model.groups[given.group].find(body)
        mine = message is not None and message.holder == consumer
        assert self.bus.run(extend_visibility(0, consumer, [given])) == ([] if mine else [given])
        if message is not None and mine:
            message.due = False

    @rule()
    def time_passes(self) -> None:
        """All held and delayed messages become due."""
        self.bus.pass_time(LONG_MS + 1000)
        for group in self.model.groups.values():
            for message in group.open_messages:
                message.due = True

    @rule()
    def cleanup(self) -> None:
        """A cleanup removes nothing that a group still needs."""
        self.bus.cleanup()

    # -- invariants ----------------------------------------------------------------------------

    @invariant()
    def is_consistent(self) -> None:
        """Redis has the open messages of the model, and its indexes are consistent."""
        self.bus.audit()
        for topic in TOPICS:
            assert self.bus.count_messages(topic) == len(self.model.entries(topic))
        for group in self.model.groups.values():
            lags = self.bus.run(get_group_lags(0, group.name))
            assert sum(channel.lag for channel in lags) == len(group.open_messages)

    def drain(self) -> None:
        """At the end, every group has received all its messages."""
        for group in self.model.groups.values():
            for _ in range(40):
                self.bus.pass_time(LONG_MS + 1000)
                received = self.bus.receive(group.name, want=100, consumer="last")
                for given in received.entries:
                    number: Any = given.message().body
                    assert group.find(number) is not None
                    group.done(number)
                self.bus.ack(*received.entries, consumer="last")
                if not received.entries:
                    break
            assert all(message.attempts >= group.deliveries for message in group.open_messages), (
                group.name
            )
        for topic in TOPICS:
            assert self.bus.count_messages(topic) == 0


@pytest.mark.integration
@pytest.mark.has_long_form
def test_the_bus_behaves_like_the_model(redis_url: str) -> None:
    """For many random histories."""
    Bus.url = redis_url
    run_state_machine_as_test(
        Bus,
        settings=settings(
            max_examples=by_form(short=15, long=40),
            stateful_step_count=30,
            suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
        ),
    )
