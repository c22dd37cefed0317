"""The rules about deliveries, and about the counters of groups."""

from __future__ import annotations

import pytest

from chaos.checks.checker import check
from chaos.history.bus_history import ListenerRun, TranscriptTurn
from chaos.history.lost_writes import PUBLISHED
from chaos.workload.listeners import (
    BURST_CAPACITY,
    BURST_TOPIC,
    FANOUT,
    FANOUT_TOPIC,
    ORDERED,
    OVERTAKE_MS,
    PRODUCER_MAILBOX,
    SLOW,
    UNORDERED,
)
from tests.chaos.history_builder import A, BuildHistory, HistoryBuilder, broken_rules
from tests.chaos.message_builder import (
    ONE,
    OTHERS,
    PROCESS_1,
    PROCESS_2,
    TWO,
    deliver,
    handle,
    leave,
    publish,
)

pytestmark = pytest.mark.integration

HELD_MS = round(HistoryBuilder().history.visibility_s * 1000)

BROADCAST_STREAM, BURST_STREAM = f"n{FANOUT_TOPIC}", f"n{BURST_TOPIC}"
PRIORITIES = "cnews.north"
MAILBOX = f"{PRODUCER_MAILBOX}0"


def begin(
    builder: HistoryBuilder, message_id: str, *, process: str, attempt: int = 1
) -> ListenerRun:
    """A listener begins with a message."""
    builder.wait(1)
    run = ListenerRun(process, UNORDERED, message_id, attempt, builder.ms)
    builder.history.bus.runs.append(run)
    return run


def end_run(builder: HistoryBuilder, run: ListenerRun, outcome: str = "done") -> None:
    """The listener ends."""
    builder.wait(1)
    run.outcome, run.ended_ms = outcome, builder.ms


# -- one process at a time -------------------------------------------------------------------------


def delivered_to_two(builder: HistoryBuilder, *, after_ms: int = 0, outcome: str = "done") -> None:
    """A second process receives a message while the first still works on it."""
    publish(builder, ONE)
    handle(builder, ONE, ORDERED)
    first = begin(builder, ONE, process=PROCESS_1)
    builder.wait(after_ms)
    second = begin(builder, ONE, process=PROCESS_2, attempt=2)
    end_run(builder, second)
    if outcome:
        end_run(builder, first, outcome)


def delivered_to_two_at_once(builder: HistoryBuilder) -> None:
    delivered_to_two(builder)


def redelivered_after_its_visibility_timeout(builder: HistoryBuilder) -> None:
    """A process that is stopped for so long loses its messages."""
    delivered_to_two(builder, after_ms=HELD_MS)


def redelivered_after_the_first_died(builder: HistoryBuilder) -> None:
    """Nobody knows how the first run ended: its process may have been killed by then."""
    delivered_to_two(builder, outcome="")


def redelivered_after_the_first_was_told_to_stop(builder: HistoryBuilder) -> None:
    """A plain function cannot be interrupted, so its message is released before it ends."""
    delivered_to_two(builder, outcome="stopped")


# -- critical messages first -----------------------------------------------------------------------


def overtaking(
    builder: HistoryBuilder, *, later_ms: int, attempt: int = 1, process: str = PROCESS_1
) -> None:
    """A message is handled before a critical one that was published earlier."""
    publish(builder, ONE, stream=PRIORITIES)
    builder.wait(later_ms)
    publish(builder, TWO)
    handle(builder, TWO)
    handle(builder, ONE, attempt=attempt, process=process)


def handled_before_a_critical_one(builder: HistoryBuilder) -> None:
    overtaking(builder, later_ms=OVERTAKE_MS)


def handled_before_a_critical_one_of_the_same_moment(builder: HistoryBuilder) -> None:
    """Both may have been on their way at the same time."""
    overtaking(builder, later_ms=OVERTAKE_MS // 2)


def handled_before_a_redelivery(builder: HistoryBuilder) -> None:
    """The first delivery came in time."""
    overtaking(builder, later_ms=OVERTAKE_MS, attempt=2)


def returned(builder: HistoryBuilder, group: str, ms: int) -> None:
    """A worker gives the critical message back."""
    builder.history.bus.read(["delivery-returned", group, ONE, str(ms)])


def handled_before_one_that_was_given_back(builder: HistoryBuilder) -> None:
    """The first delivery came in time, to a worker that was shutting down."""
    returned(builder, UNORDERED, builder.ms + OVERTAKE_MS)
    handled_before_a_critical_one(builder)


def handled_before_one_that_another_group_gave_back(builder: HistoryBuilder) -> None:
    returned(builder, ORDERED, builder.ms + OVERTAKE_MS)
    handled_before_a_critical_one(builder)


def handled_before_one_that_was_given_back_later(builder: HistoryBuilder) -> None:
    handled_before_a_critical_one(builder)
    returned(builder, UNORDERED, builder.ms)


def handled_in_another_process_before_a_critical_one(builder: HistoryBuilder) -> None:
    """Each process has a line of its own, and may be slow."""
    overtaking(builder, later_ms=OVERTAKE_MS, process=PROCESS_2)


def messages_to_itself(builder: HistoryBuilder, *received: str) -> None:
    """A producer sends itself a critical message and later another one; it receives these."""
    publish(builder, ONE, stream=f"c{MAILBOX}", receivers=1)
    builder.wait(OVERTAKE_MS)
    publish(builder, TWO, stream=f"n{MAILBOX}", receivers=1)
    for one in received:
        handle(builder, one, MAILBOX, process="producer-0-1")


def a_critical_message_to_itself_first(builder: HistoryBuilder) -> None:
    messages_to_itself(builder, ONE, TWO)


def a_critical_message_to_itself_last(builder: HistoryBuilder) -> None:
    messages_to_itself(builder, TWO, ONE)


# -- broadcasts ------------------------------------------------------------------------------------


def broadcast(builder: HistoryBuilder, *ids: str, missed: str = "") -> None:
    """Messages for all processes are published; one process receives all but one."""
    for message_id in ids:
        publish(builder, message_id, stream=BROADCAST_STREAM, receivers=6)
        if message_id != missed:
            handle(builder, message_id, f"{FANOUT}:{PROCESS_1}")


def received_completely(builder: HistoryBuilder) -> None:
    broadcast(builder, ONE, TWO, *OTHERS)


def one_broadcast_missed(builder: HistoryBuilder) -> None:
    broadcast(builder, ONE, TWO, *OTHERS[:2], missed=TWO)
    builder.wait(3 * HELD_MS)
    broadcast(builder, *OTHERS[2:])


def missed_by_a_process_that_died_at_once(builder: HistoryBuilder) -> None:
    """The reply with the message may have been lost; then it would have come again."""
    broadcast(builder, ONE, TWO, *OTHERS, missed=TWO)


def missed_by_a_process_that_lived_on(builder: HistoryBuilder) -> None:
    builder.history.live_pids = frozenset({1})
    broadcast(builder, ONE, TWO, missed=TWO)


def published_before_there_was_a_process(builder: HistoryBuilder) -> None:
    broadcast(builder, ONE, TWO, *OTHERS, missed=ONE)
    builder.wait(3 * HELD_MS)


# -- capacity --------------------------------------------------------------------------------------


def burst(builder: HistoryBuilder, amount: int) -> None:
    """So many messages wait in the channel of the bursts."""
    ids = [f"{A[:20]}{number:02}" for number in range(amount)]
    for message_id in ids:
        publish(builder, message_id, stream=BURST_STREAM, receivers=1)
    for message_id in ids:
        handle(builder, message_id, SLOW)


def a_full_channel(builder: HistoryBuilder) -> None:
    burst(builder, BURST_CAPACITY)


def more_than_the_capacity(builder: HistoryBuilder) -> None:
    burst(builder, BURST_CAPACITY + 1)


# -- counters of groups ----------------------------------------------------------------------------


def right_counters(builder: HistoryBuilder, group: str = UNORDERED, **figures: int) -> None:
    """Two messages were handled; these are the counters of a group."""
    deliver(builder, ONE, TWO)
    given = dict.fromkeys(("taken", "handled"), 2) | {"again": 0, "dead": 0} | figures
    leave(builder, counters={group: given})


def right_group_counters(builder: HistoryBuilder) -> None:
    right_counters(builder)


def acknowledged_twice(builder: HistoryBuilder) -> None:
    right_counters(builder, handled=3)


def ended_without_an_acknowledgement(builder: HistoryBuilder) -> None:
    right_counters(builder, handled=1)


def both_acknowledged_and_dead(builder: HistoryBuilder) -> None:
    right_counters(builder, dead=1)


def too_few_deliveries_counted(builder: HistoryBuilder) -> None:
    deliver(builder, TWO)
    publish(builder, ONE)
    handle(builder, ONE, ORDERED)
    handle(builder, ONE, UNORDERED, attempt=4)
    figures = {"taken": 2, "again": 1, "handled": 2, "dead": 0}
    leave(builder, counters={UNORDERED: figures})


def accepted_without_an_answer(builder: HistoryBuilder) -> None:
    """The producer was killed before it had the answer; the group still received the message."""
    right_counters(builder, handled=3, taken=3)
    builder.history.bus.attempted.add(OTHERS[0])
    handle(builder, OTHERS[0])


def turns_are_counted_by_their_receivers(builder: HistoryBuilder) -> None:
    """Messages of the system count as well; a participant's own turns do not."""
    say_turns = ("bob", "ada", "")
    turns = [TranscriptTurn(at, who, OTHERS[at], {}) for at, who in enumerate(say_turns, 1)]
    for turn in turns[:2]:
        handle(builder, turn.id, "@ada" if turn.speaker == "bob" else "@bob")
    figures = {"@ada": {"taken": 2, "again": 0, "handled": 2, "dead": 0}}
    leave(builder, transcripts={f"{A[:18]}talk": turns}, counters=figures)


ALLOWED = [
    redelivered_after_its_visibility_timeout,
    redelivered_after_the_first_died,
    redelivered_after_the_first_was_told_to_stop,
    handled_before_a_critical_one_of_the_same_moment,
    handled_before_a_redelivery,
    handled_before_one_that_was_given_back,
    handled_in_another_process_before_a_critical_one,
    a_critical_message_to_itself_first,
    received_completely,
    missed_by_a_process_that_died_at_once,
    published_before_there_was_a_process,
    a_full_channel,
    right_group_counters,
    accepted_without_an_answer,
    turns_are_counted_by_their_receivers,
]
FORBIDDEN: list[tuple[BuildHistory, str]] = [
    (delivered_to_two_at_once, "concurrent"),
    (handled_before_a_critical_one, "priority"),
    (handled_before_one_that_another_group_gave_back, "priority"),
    (handled_before_one_that_was_given_back_later, "priority"),
    (a_critical_message_to_itself_last, "priority"),
    (one_broadcast_missed, "message"),
    (missed_by_a_process_that_lived_on, "message"),
    (more_than_the_capacity, "capacity"),
    (acknowledged_twice, "group-counters"),
    (ended_without_an_acknowledgement, "group-counters"),
    (both_acknowledged_and_dead, "group-counters"),
    (too_few_deliveries_counted, "group-counters"),
]


def sentence_of(build: object) -> str:
    """The name of a function as a sentence."""
    return getattr(build, "__name__", str(build)).replace("_", " ")


@pytest.mark.parametrize("build", ALLOWED, ids=sentence_of)
def test_allowed_deliveries_have_no_violations(build: BuildHistory) -> None:
    """A stop, a death or a slow process breaks no guarantee: nobody can prevent these."""
    assert broken_rules(build) == set()


@pytest.mark.parametrize(("build", "rule"), FORBIDDEN, ids=sentence_of)
def test_forbidden_deliveries_are_found(build: BuildHistory, rule: str) -> None:
    """Only the broken rule is reported, so that it shows where to look."""
    assert broken_rules(build) == {rule}


@pytest.mark.parametrize(("handled", "is_excused"), [(0, False), (1, True), (3, False)])
def test_a_counter_may_be_short_by_the_lost_messages(handled: int, *, is_excused: bool) -> None:
    """One of two messages was lost."""
    builder = HistoryBuilder()
    right_counters(builder, handled=handled)
    builder.lose_message(PUBLISHED, ONE)

    assert (check(builder.history).violations == ()) is is_excused
