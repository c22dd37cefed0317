"""Causal clocks and the causal buffer, without Redis."""

from __future__ import annotations

import json
import multiprocessing
import random
from typing import Any

import pytest
from hypothesis import Phase, find, given, settings
from hypothesis import strategies as st

from coordq.fleet.bus.causal.buffer import CausalBuffer
from coordq.fleet.bus.causal.clock import (
    BYTES_MAX,
    ENTRIES_MAX,
    CausalClock,
    CausalContext,
    MissingMessage,
    read_clock,
)
from coordq.fleet.bus.model import encode_message, read_message
from tests.fleet.bus.causal_histories import (
    CHANNELS,
    OrderedConsumer,
    ReceivedMessage,
    SentMessage,
    Step,
    publish_history,
    steps,
)
from tests.raising import raises_code

channel_sets = st.sets(st.sampled_from(CHANNELS), min_size=1).map(frozenset)


def deliver(
    history: list[Step],
    consumer: OrderedConsumer,
    seed: int,
    made: type[CausalContext] = CausalContext,
) -> list[SentMessage]:
    """Deliver all messages of a consumer in random order, some of them twice."""
    random_numbers = random.Random(seed)
    received = [
        message for message in publish_history(history, made) if message.channel in consumer.hears
    ]
    for message in random_numbers.sample(received, len(received)):
        consumer.take(message)
        if message not in consumer.out and random_numbers.random() < 0.3:
            consumer.take(message)
    return received


@pytest.mark.integration
@given(steps, channel_sets, st.integers(0, 2**16))
def test_every_message_is_released_once_after_its_predecessors(
    history: list[Step], hears: frozenset[str], seed: int
) -> None:
    """For any order of arrival, any set of channels, and repeated deliveries."""
    consumer = OrderedConsumer(hears)

    received = deliver(history, consumer, seed)

    assert sorted(message.number for message in consumer.out) == [
        message.number for message in received
    ]
    assert (consumer.out_of_order(), consumer.incomplete, len(consumer.buffer)) == ([], set(), 0)


class IgnoresOthers(CausalBuffer[SentMessage]):
    """A bug: it waits only for messages of the same publisher."""

    def add(self, item: SentMessage, channel: str, clock: CausalClock | None, now_s: float) -> Any:
        """Removes other publishers from the clock."""
        assert clock is not None
        own = {dot: n for dot, n in clock.after.items() if dot[1] == clock.publisher}
        return super().add(item, channel, clock._replace(after=own), now_s)


class AssumesOrder(CausalBuffer[SentMessage]):
    """A bug: a later message of a publisher counts for all earlier ones."""

    def add(self, item: SentMessage, channel: str, clock: CausalClock | None, now_s: float) -> Any:
        """Counts the message before it is released."""
        assert clock is not None
        self._advance((channel, clock.publisher), clock.number)
        return super().add(item, channel, clock, now_s)


class ForgetsHistory(CausalContext):
    """A bug: a publisher records what it received, and not the predecessors of that."""

    def _merge(self, channel: str, clock: CausalClock) -> None:
        self._record((channel, clock.publisher), clock.number)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("buffer", "publisher"),
    [(IgnoresOthers, CausalContext), (AssumesOrder, CausalContext), (CausalBuffer, ForgetsHistory)],
)
def test_the_property_detects_known_bugs(
    buffer: type[CausalBuffer[SentMessage]], publisher: type[CausalContext]
) -> None:
    """A property that cannot fail proves nothing."""

    def breaks(case: tuple[list[Step], frozenset[str], int]) -> bool:
        consumer = OrderedConsumer(case[1], made=buffer)
        deliver(case[0], consumer, case[2], publisher)
        return consumer.out_of_order() != []

    case = st.tuples(steps, channel_sets, st.integers(0, 2**16))
    found = find(
        case,
        breaks,
        settings=settings(max_examples=5_000, derandomize=True, phases=[Phase.generate]),
    )

    assert breaks(found)


@pytest.mark.integration
@given(steps, st.integers(0, 2**16), st.integers(1, 5), st.sampled_from([0.1, 0.5]))
def test_waiting_for_lost_messages_is_limited(
    history: list[Step], seed: int, bound: int, loss: float
) -> None:
    """The buffer keeps its size, releases every message once, and reports missing predecessors."""
    random_numbers, consumer = random.Random(seed), OrderedConsumer(bound=bound)
    arrived = [message for message in publish_history(history) if random_numbers.random() > loss]

    for moment, message in enumerate(random_numbers.sample(arrived, len(arrived))):
        consumer.take(message, moment)
        consumer.record(consumer.buffer.release_expired(moment))
    consumer.record(consumer.buffer.release_expired(1e9))

    assert consumer.most_waiting <= bound
    assert sorted(message.number for message in consumer.out) == [
        message.number for message in arrived
    ]
    assert consumer.out_of_order() == []
    assert {str(loss.reason) for loss in consumer.buffer.losses} <= {"buffer-full", "timeout"}


@pytest.mark.long
@given(steps, channel_sets, st.integers(0, 2**16))
def test_a_new_consumer_does_not_wait_for_older_messages(
    history: list[Step], hears: frozenset[str], seed: int
) -> None:
    """They are older than the consumer, and not lost."""
    random_numbers, consumer = random.Random(seed), OrderedConsumer(hears)
    messages = publish_history(history)
    since = random_numbers.randint(0, len(messages))
    received = [each for each in messages[since:] if each.channel in hears]

    for each in random_numbers.sample(received, len(received)):
        consumer.take(each)
    consumer.record(consumer.buffer.give_up_missing(set(CHANNELS)))

    assert sorted(each.number for each in consumer.out) == [each.number for each in received]
    assert (consumer.out_of_order(), consumer.buffer.losses, len(consumer.buffer)) == ([], [], 0)


def test_a_lost_message_is_reported_once() -> None:
    """Its successors are released, with the missing predecessor."""
    ada, consumer = CausalContext("ada"), OrderedConsumer()
    one, two, three = messages_of(ada, "a", 3)
    consumer.take(one)
    consumer.take(three)

    consumer.record(consumer.buffer.give_up_missing({"b"}))
    assert consumer.out == [one]
    consumer.record(consumer.buffer.give_up_missing({"a"}))

    assert consumer.out == [one, three]
    missing = MissingMessage("a", ada.publisher, two.clock.number)
    assert [(loss.missing, loss.item, loss.reason) for loss in consumer.buffer.losses] == [
        (missing, three, "lost")
    ]
    assert consumer.incomplete == {three.number}
    consumer.take(two)
    assert consumer.out == [one, three, two]


def test_a_rejected_message_is_waited_for_again() -> None:
    """Its successors wait for the redelivery."""
    ada, consumer = CausalContext("ada"), OrderedConsumer()
    one, two, three = messages_of(ada, "a", 3)
    for message in (one, two):
        consumer.take(message)

    consumer.buffer.wait_for_redelivery("a", one.clock)
    consumer.buffer.wait_for_redelivery("a", two.clock)
    for message in (three, two):
        consumer.take(message)
    assert consumer.out == [one, two]
    consumer.take(one)

    assert consumer.out == [one, two, one, two, three]


def test_a_rejected_message_that_never_returns_is_given_up() -> None:
    """Once, and not again for each successor."""
    ada, consumer = CausalContext("ada"), OrderedConsumer()
    one, two, three = messages_of(ada, "a", 3)
    consumer.take(one)
    consumer.buffer.wait_for_redelivery("a", one.clock)
    consumer.take(two, 1.0)
    assert consumer.buffer.next_expiry_s() == 11.0

    consumer.record(consumer.buffer.release_expired(11.0))
    consumer.take(three, 11.0)

    assert consumer.out == [one, two, three]
    assert [loss.reason for loss in consumer.buffer.losses] == ["timeout"]


def test_a_full_buffer_releases_the_oldest_message() -> None:
    """After its predecessors in the buffer, even if these came later."""
    ada, bob, consumer = CausalContext("ada"), CausalContext("bob"), OrderedConsumer(bound=2)
    lost, one = messages_of(ada, "a", 2)
    bob.saw(ReceivedMessage("a", one.clock))
    (two,) = messages_of(bob, "b", 1, first=2)
    (stranger,) = messages_of(bob, "b", 1, first=3)
    for message in (stranger, two, one):
        consumer.take(message)

    assert consumer.out == [one, two, stranger]
    assert [loss.missing.number for loss in consumer.buffer.losses] == [lost.clock.number]
    assert consumer.incomplete == {one.number}


def test_messages_without_a_clock_are_released_at_once() -> None:
    """They have no place in the order."""
    buffer = CausalBuffer[str](lambda _: True, max_size=1, timeout_s=1)

    assert [each.item for each in buffer.add("x", "a", None, 0.0)] == ["x"]


def test_a_cycle_of_clocks_blocks_nothing() -> None:
    """No correct publisher creates one."""
    buffer = CausalBuffer[str](lambda _: True, max_size=5, timeout_s=1)
    buffer.add("x", "a", CausalClock("p", 1, {("a", "q"): 1}), 0.0)
    buffer.add("y", "a", CausalClock("q", 1, {("a", "p"): 1}), 0.0)

    assert sorted(each.item for each in buffer.release_expired(1.0)) == ["x", "y"]
    assert len(buffer) == 0


def messages_of(
    publisher: CausalContext, channel: str, amount: int, first: int = 0
) -> list[SentMessage]:
    """Successive messages of one publisher."""
    return [
        SentMessage(first + at, channel, publisher._reserve(channel).clocks[0], frozenset())
        for at in range(amount)
    ]


# -- clocks --------------------------------------------------------------------------------------


@pytest.mark.long
@given(steps)
def test_clocks_are_decoded_as_they_were_encoded(history: list[Step]) -> None:
    """For any history."""
    for message in publish_history(history):
        sent = encode_message(message.channel, 1, kind="k").with_clock(message.clock)

        decoded = read_message(message.channel, "normal", sent.header, sent.body)

        assert decoded.clock == message.clock
        assert decoded.kind == "k"


def test_the_size_of_a_clock_is_limited() -> None:
    """The latest predecessors are kept."""
    consumer = CausalContext("consumer")
    for number in range(500):
        channel = f"{number:0>200}"
        consumer.saw(ReceivedMessage(channel, CausalClock("p" * 49, number + 1, {})))

        assert len(consumer._reserve("own").clocks[0].text("own")) <= BYTES_MAX
    for number in range(500):
        consumer.saw(ReceivedMessage(f"t{number}", CausalClock("p", number + 1, {})))

    assert len(consumer.after) == ENTRIES_MAX
    assert ("t499", "p") in consumer.after
    assert consumer.forgotten > 900


def test_in_one_channel_a_clock_has_two_predecessors() -> None:
    """The latest message, and the last one of its own publisher."""
    publishers = [CausalContext(f"p{number}") for number in range(20)]
    clock = publishers[0]._reserve("a").clocks[0]
    for number in range(1_000):
        who = publishers[number % 20]
        who.saw(ReceivedMessage("a", clock))
        clock = who._reserve("a").clocks[0]

    assert set(clock.after) == {("a", each.publisher) for each in publishers[-2:]}


def test_a_failed_publish_leaves_no_gap() -> None:
    """Nobody waits for a number that was never published."""
    ada = CausalContext("ada")
    first = ada._reserve("a").clocks[0]
    many = ada._reserve("a", 3)
    ada._undo(many, 1)
    ada._undo(ada._reserve("a"))

    after = ada._reserve("a").clocks[0].after

    assert after == {("a", ada.publisher): first.number + 1}


def test_a_restarted_publisher_is_a_new_publisher() -> None:
    """Its numbers begin again."""
    assert CausalContext("ada").publisher != CausalContext("ada").publisher


@pytest.mark.forks
def test_a_forked_publisher_is_a_new_publisher() -> None:
    """Two processes must not use the same numbers."""
    ada = CausalContext("ada")
    ada._reserve("a")
    here, there = multiprocessing.Pipe()
    child = multiprocessing.get_context("fork").Process(
        target=lambda: there.send(ada._reserve("a").clocks[0])
    )
    child.start()
    result = here.recv()
    child.join()

    mine = ada._reserve("a").clocks[0]

    assert result.number == mine.number
    assert result.publisher != mine.publisher
    assert result.after == mine.after


WRONG: list[Any] = [
    {},
    [],
    ["p"],
    ["p", 0],
    ["p", "1"],
    ["p", True],
    ["", 1],
    [7, 1],
    ["p", 1, []],
    ["p", 1, {"a": 1}],
    ["p", 1, {"a": {"q": 0}}],
    ["p", 1, {"a": {"q": "1"}}],
    ["p", 1, {}, 1],
    ["p", 1, {"a": {str(n): 1 for n in range(1_025)}}],
]


@pytest.mark.parametrize("words", WRONG, ids=lambda words: json.dumps(words)[:24])
def test_malformed_clocks_are_refused(words: Any) -> None:
    """With a ValueError."""
    with pytest.raises(ValueError, match=r".{10}"):
        read_clock(words, "a")


@pytest.mark.parametrize("name", ["", "a b", "a.b", "ä", "x" * 41, 7, None])
def test_names_of_publishers_are_checked(name: Any) -> None:
    """They are part of every clock."""
    with raises_code("invalid-name") as refused:
        CausalContext(name)

    assert refused.value.code == "invalid-name"


def new_buffer() -> CausalBuffer[str]:
    """A buffer for all channels, whose messages wait for ten seconds."""
    return CausalBuffer(lambda _: True, max_size=100, timeout_s=10)


def arrive(
    buffer: CausalBuffer[str], name: str, *after: str, item: str = "", at_s: float = 0
) -> list[str]:
    """Adds the message "a2", the second of publisher a in channel a. Returns what is released."""
    clock = CausalClock(name[0], int(name[1]), {(one[0], one[0]): int(one[1]) for one in after})
    return [released.item for released in buffer.add(item or name, name[0], clock, at_s)]


def losses(buffer: CausalBuffer[str]) -> list[str]:
    """The predecessors that were given up."""
    return [f"{loss.missing.publisher}{loss.missing.number}" for loss in buffer.losses]


def test_a_redelivery_replaces_the_message_that_waits() -> None:
    """Only the later delivery can be settled."""
    buffer = new_buffer()
    arrive(buffer, "a2", "a1")
    arrive(buffer, "a2", "a1", item="a2 again")

    assert arrive(buffer, "a1") == ["a1", "a2 again"]
    assert len(buffer) == 0


def test_a_predecessor_that_waits_itself_is_not_missing() -> None:
    """Only its own predecessor is looked for, and is given up first."""
    buffer = new_buffer()
    arrive(buffer, "c1", "b1")
    arrive(buffer, "b1", "a1", at_s=5)

    assert buffer.incomplete_channels() == {"a"}
    assert buffer.give_up_missing({"b"}) == []
    assert [one.item for one in buffer.release_expired(10)] == ["b1", "c1"]
    assert losses(buffer) == ["a1"]


def test_a_message_is_told_of_predecessors_that_were_skipped_with_a_later_one() -> None:
    """Unless they have come after all, or came before the gap."""
    buffer = new_buffer()
    arrive(buffer, "a1")
    arrive(buffer, "a5", "a4")
    buffer.release_expired(10)
    arrive(buffer, "a3")

    def missing_after(number: int) -> list[int]:
        (released,) = buffer.add("b", "b", CausalClock("b", number, {("a", "a"): number}), 0)
        return [predecessor.number for predecessor in released.missing]

    assert [missing_after(number) for number in range(1, 6)] == [[], [2], [], [4], []]


def test_giving_up_one_returned_message_keeps_the_wait_for_a_later_one() -> None:
    """That one may still come again."""
    buffer = new_buffer()
    for number in (1, 2):
        arrive(buffer, f"a{number}")
        buffer.wait_for_redelivery("a", CausalClock("a", number, {}))
    arrive(buffer, "b1", "a1")
    buffer.release_expired(10)

    assert arrive(buffer, "c1", "a2") == []
    assert arrive(buffer, "a2") == ["a2", "c1"]


def test_messages_that_depend_on_each_other_are_released_once() -> None:
    """Only a faulty publisher makes such clocks. Nothing is looked for afterwards."""
    buffer = new_buffer()
    arrive(buffer, "a1", "b1", "c1")
    arrive(buffer, "b1", "c1", "a1")
    arrive(buffer, "d1", "d1")

    assert sorted(one.item for one in buffer.release_expired(10)) == ["a1", "b1", "d1"]
    assert (len(buffer), buffer.incomplete_channels()) == (0, set())


def test_the_oldest_of_too_many_publishers_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Memory is bounded, at the price of looking for a message that has come."""
    monkeypatch.setattr("coordq.fleet.bus.causal.buffer.STREAMS_MAX", 2)
    buffer = new_buffer()
    for name in ("a1", "b1", "c1"):
        arrive(buffer, name)

    assert (arrive(buffer, "b2", "b1"), arrive(buffer, "a2", "a1")) == (["b2"], [])


def test_the_oldest_of_too_many_losses_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Memory is bounded, and later messages are told of the newest losses."""
    monkeypatch.setattr("coordq.fleet.bus.causal.buffer.LOST_MAX", 1)
    buffer = new_buffer()
    arrive(buffer, "a2", "a1")
    arrive(buffer, "b2", "b1")
    buffer.release_expired(10)

    (released,) = buffer.add("c1", "c", CausalClock("c", 1, {("a", "a"): 1, ("b", "b"): 1}), 10)

    assert released.missing == (MissingMessage("b", "b", 1),)


def test_a_clock_may_leave_out_its_predecessors_and_its_vector() -> None:
    """It can then not be compared with that of another publisher."""
    short = read_clock(["p", 1], "a")
    (whole,) = CausalContext("q")._reserve("a").clocks

    assert short == CausalClock("p", 1, {})
    assert (short.compare(whole), whole.compare(short)) == ("unknown", "unknown")


def test_a_vector_with_too_many_publishers_is_refused() -> None:
    """Merging it would be slow for every consumer."""
    times = {str(number): 1 for number in range(1024)}
    assert read_clock(["0", 1, {}, times, 0], "a").vector is not None

    with pytest.raises(ValueError, match="vector clock"):
        read_clock(["p", 1, {}, times | {"p": 1}, 0], "a")


def test_giving_up_several_channels_reports_each_loss_once() -> None:
    """A message that is released by the first loss makes the second one unnecessary."""
    buffer = new_buffer()
    for name in ("a1", "b1"):
        arrive(buffer, name)
    arrive(buffer, "b3", "a2")
    arrive(buffer, "c1", "b2")

    assert [one.item for one in buffer.give_up_missing({"a", "b"})] == ["b3", "c1"]
    assert losses(buffer) == ["a2"]


def test_a_message_that_was_released_early_is_not_looked_at_again() -> None:
    """Its predecessor is no longer missing, and releases nothing when it comes."""
    buffer = new_buffer()
    arrive(buffer, "a1")
    buffer.wait_for_redelivery("a", CausalClock("a", 1, {}))
    arrive(buffer, "b1", "c2")
    arrive(buffer, "c2", "b1", "d1")
    assert len(buffer.release_expired(10)) == 2

    assert arrive(buffer, "b2", "b1") == ["b2"]
    assert buffer.incomplete_channels() == set()
