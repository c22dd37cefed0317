"""The rules about messages and sessions: what a history proves, and what it does not.

What is published to a topic goes to the groups `unordered` and `ordered`. Ada and bob take part in
every session.
"""

from __future__ import annotations

import pytest

from chaos.checks.checker import check
from chaos.checks.messages import check_messages
from chaos.history.bus_history import AcknowledgedMessage, TranscriptTurn
from chaos.history.lost_writes import ACKNOWLEDGED, DELIVERED, PUBLISHED
from chaos.workload.listeners import BURST_TOPIC, ORDERED, SLOW, UNORDERED
from chaos.workload.polls import POLL_MAILBOXES
from coordq.base.ids import created_ms
from tests.chaos.history_builder import A, BuildHistory, HistoryBuilder, broken_rules
from tests.chaos.message_builder import (
    ONE,
    OTHERS,
    PROCESS_1,
    PROCESS_2,
    STREAM,
    TWO,
    deliver,
    handle,
    leave,
    publish,
)

pytestmark = pytest.mark.integration

SESSION = f"{A[:18]}talk"


def handled_by_both_groups(builder: HistoryBuilder) -> None:
    deliver(builder, ONE, TWO)


def dead_letters_with_a_reason(builder: HistoryBuilder) -> None:
    publish(builder, ONE)
    handle(builder, ONE, outcome="failed")
    leave(
        builder,
        dead_letters={
            (UNORDERED, ONE): "exception: as always",
            (ORDERED, ONE): "too many deliveries",
        },
    )


def never_acknowledged(builder: HistoryBuilder) -> None:
    """A producer that was killed does not know, so nothing is guaranteed."""
    builder.history.bus.attempted.add(ONE)


def a_message_to_a_mailbox(builder: HistoryBuilder) -> None:
    publish(builder, ONE, stream="c@ada", receivers=1)
    handle(builder, ONE, "@ada")


def a_stopped_process_begins_late(builder: HistoryBuilder) -> None:
    """It received the message before another process handled it, and resumes when all is over."""
    publish(builder, ONE)
    handle(builder, ONE, process=PROCESS_1, attempt=2)
    deliver(builder, *OTHERS)
    handle(builder, ONE, UNORDERED, process=PROCESS_2)


def redelivered_before_it_was_acknowledged(builder: HistoryBuilder) -> None:
    """Its process was killed after the run: nothing proves that Redis has the acknowledgement."""
    publish(builder, ONE)
    handle(builder, ONE, process=PROCESS_1)
    deliver(builder, *OTHERS, process=PROCESS_2)
    handle(builder, ONE, UNORDERED, process=PROCESS_2, attempt=2)


def received_before_a_pause_and_overtaken(builder: HistoryBuilder) -> None:
    """Another process has handled it during the pause. Afterwards a critical one starts first."""
    publish(builder, ONE)
    handle(builder, ONE, process=PROCESS_1, attempt=2)
    deliver(builder, *OTHERS, process=PROCESS_1)
    publish(builder, TWO, stream=f"c{STREAM[1:]}")
    handle(builder, TWO, process=PROCESS_2)
    handle(builder, ONE, UNORDERED, process=PROCESS_2)


def a_thread_that_was_told_to_stop_as_it_ended(builder: HistoryBuilder) -> None:
    """The message was released, though the handler ended normally."""
    for message_id in (ONE, *OTHERS):
        publish(builder, message_id, stream=f"n{BURST_TOPIC}", receivers=1)
        handle(builder, message_id, SLOW)
    handle(builder, ONE, SLOW)


def a_thread_whose_end_nobody_knows_of_yet(builder: HistoryBuilder) -> None:
    """The worker receives much else, but begins no other message of the same group."""
    publish(builder, ONE, stream=f"n{BURST_TOPIC}", receivers=1)
    handle(builder, ONE, SLOW)
    deliver(builder, *OTHERS)
    publish(builder, TWO, stream=f"n{BURST_TOPIC}", receivers=1)
    handle(builder, TWO, SLOW)
    handle(builder, ONE, SLOW, attempt=2)


def journals_in_another_order(builder: HistoryBuilder) -> None:
    """The journals of a producer that was restarted may be read in any order."""
    deliver(builder, ONE, TWO)
    builder.history.bus.messages = dict(reversed(builder.history.bus.messages.items()))


def ended_without_success(builder: HistoryBuilder) -> None:
    """A run that failed, or was told to stop, acknowledges nothing."""
    publish(builder, ONE)
    handle(builder, ONE, ORDERED)
    handle(builder, ONE, UNORDERED, outcome="stopped")
    deliver(builder, *OTHERS)
    handle(builder, ONE, UNORDERED, attempt=2)


@pytest.mark.parametrize(
    "build",
    [
        handled_by_both_groups,
        dead_letters_with_a_reason,
        never_acknowledged,
        a_message_to_a_mailbox,
        a_stopped_process_begins_late,
        redelivered_before_it_was_acknowledged,
        received_before_a_pause_and_overtaken,
        a_thread_that_was_told_to_stop_as_it_ended,
        a_thread_whose_end_nobody_knows_of_yet,
        journals_in_another_order,
        ended_without_success,
    ],
    ids=lambda build: build.__name__.replace("_", " "),
)
def test_allowed_messages_have_no_violations(build: BuildHistory) -> None:
    """Delivery at least once is guaranteed; a run that nobody can prevent breaks nothing."""
    assert broken_rules(build) == set()


def not_handled_by_one_group(builder: HistoryBuilder) -> None:
    publish(builder, ONE)
    handle(builder, ONE, UNORDERED)


def begun_and_never_ended(builder: HistoryBuilder) -> None:
    publish(builder, ONE)
    handle(builder, ONE, ORDERED)
    handle(builder, ONE, UNORDERED, outcome="")


def accepted_for_one_group(builder: HistoryBuilder) -> None:
    publish(builder, ONE, receivers=1)
    handle(builder, ONE)


def a_dead_letter_of_no_reason(builder: HistoryBuilder) -> None:
    publish(builder, ONE)
    leave(builder, dead_letters={(UNORDERED, ONE): "", (ORDERED, ONE): "rejected"})


def dead_letters_for_another_reason(builder: HistoryBuilder) -> None:
    publish(builder, ONE)
    leave(
        builder, dead_letters={(UNORDERED, ONE): "expired", (ORDERED, ONE): "too many deliveries"}
    )


def sent_by_nobody(builder: HistoryBuilder) -> None:
    handle(builder, ONE)


def in_flight_for_ever(builder: HistoryBuilder) -> None:
    deliver(builder, ONE)
    leave(builder, in_flight={UNORDERED: [f"{STREAM} 1-0"]})


def ready_for_ever(builder: HistoryBuilder) -> None:
    deliver(builder, ONE)
    leave(builder, ready_streams={UNORDERED: [STREAM]})


def left_behind(builder: HistoryBuilder) -> None:
    deliver(builder, ONE)
    leave(builder, entries={STREAM: 1})


def out_of_order(builder: HistoryBuilder) -> None:
    publish(builder, ONE)
    publish(builder, TWO)
    handle(builder, TWO)
    handle(builder, ONE)


@pytest.mark.parametrize(
    "build",
    [
        not_handled_by_one_group,
        begun_and_never_ended,
        accepted_for_one_group,
        a_dead_letter_of_no_reason,
        dead_letters_for_another_reason,
        sent_by_nobody,
        in_flight_for_ever,
        ready_for_ever,
        left_behind,
        out_of_order,
    ],
    ids=lambda build: build.__name__.replace("_", " "),
)
def test_lost_and_leftover_messages_are_found(build: BuildHistory) -> None:
    """Each group is checked: one group's success does not help the other."""
    assert broken_rules(build) - {"unread"} == {"message"}


@pytest.mark.parametrize(("lost_id", "rules"), [(ONE, []), (OTHERS[0], ["message"])])
def test_only_a_message_that_a_failover_lost_may_be_overtaken(
    lost_id: str, rules: list[str]
) -> None:
    """The failover may be over long before a slow handler has ended."""
    builder = HistoryBuilder()
    out_of_order(builder)
    builder.lose_message(PUBLISHED, lost_id)

    assert [one.rule for one in check(builder.history).violations] == rules


@pytest.mark.parametrize(("reason", "rules"), [("crashed: again", []), ("exception: ", ["answer"])])
def test_a_poll_is_given_up_only_after_crashes(reason: str, rules: list[str]) -> None:
    """A second fault may kill the worker while the message runs alone."""
    builder = HistoryBuilder()
    letter = min(POLL_MAILBOXES), ONE
    leave(builder, dead_letters={letter: reason}, given_up_ms={letter: created_ms(ONE) + 1000})
    builder.ms = created_ms(ONE) + 60_000
    builder.event(TWO, "crashed", 3)
    assert [one.rule for one in check_messages(builder.history, {})] == ["answer"], "too late"

    builder.ms = created_ms(ONE)
    builder.event(TWO, "crashed", 3)

    assert [one.rule for one in check_messages(builder.history, {})] == rules


def redelivered_after_the_acknowledgement(builder: HistoryBuilder) -> None:
    deliver(builder, ONE, *OTHERS)
    handle(builder, ONE, UNORDERED, attempt=2)


def redelivered_to_another_process(builder: HistoryBuilder) -> None:
    """The other process had received what was published long after the acknowledgement."""
    deliver(builder, ONE, *OTHERS[:5], process=PROCESS_1)
    deliver(builder, *OTHERS[5:], process=PROCESS_2)
    handle(builder, ONE, UNORDERED, process=PROCESS_2, attempt=2)


def redelivered_to_a_thread(builder: HistoryBuilder) -> None:
    """The worker has begun other messages of the group, so it knew that the first had ended."""
    for message_id in (ONE, *OTHERS):
        publish(builder, message_id, stream=f"n{BURST_TOPIC}", receivers=1)
        handle(builder, message_id, SLOW)
    handle(builder, ONE, SLOW, attempt=2)


@pytest.mark.parametrize(
    "build",
    [
        redelivered_after_the_acknowledgement,
        redelivered_to_another_process,
        redelivered_to_a_thread,
    ],
)
def test_redeliveries_after_an_acknowledgement_are_found(build: BuildHistory) -> None:
    """Only redeliveries are reported where the acknowledgement certainly came first."""
    assert broken_rules(build) == {"redelivered"}


# -- sessions --------------------------------------------------------------------------------------


def turns(*say_turns: tuple[str, str, object]) -> list[TranscriptTurn]:
    """A transcript of speakers, ids and bodies."""
    return [TranscriptTurn(number, *one) for number, one in enumerate(say_turns, 1)]


TRANSCRIPT = turns(
    ("ada", ONE, {"n": 1}),
    ("ada", TWO, {"n": 2}),
    ("bob", OTHERS[0], {"re": ONE}),
    ("bob", OTHERS[1], {"re": TWO}),
)


def say_turns(builder: HistoryBuilder, *ids: str) -> None:
    """Redis acknowledges turns to their producer; the first has the number 1."""
    for number, turn_id in enumerate(ids, 1):
        builder.history.bus.turns[turn_id] = AcknowledgedMessage(
            "0", f"n~{SESSION}", number, builder.ms, builder.ms
        )


def complete_session(
    builder: HistoryBuilder, transcript: list[TranscriptTurn] = TRANSCRIPT
) -> None:
    """A session in which every participant handled every turn in order; this transcript is left."""
    say_turns(builder, ONE, TWO)
    leave(builder, transcripts={SESSION: transcript})
    for turn in transcript:
        handle(builder, turn.id, "@bob" if turn.speaker == "ada" else "@ada")


def with_a_system_turn(builder: HistoryBuilder) -> None:
    """No listener is called for these."""
    complete_session(builder)
    end = TranscriptTurn(5, "", "x/5", {"why": "idle"})
    leave(builder, transcripts={SESSION: [*TRANSCRIPT, end]})


def with_a_turn_that_fails_at_first(builder: HistoryBuilder) -> None:
    """The second turn waits until the first was handled, however many attempts that takes."""
    say_turns(builder, ONE, TWO)
    leave(builder, transcripts={SESSION: TRANSCRIPT})
    handle(builder, ONE, "@bob", outcome="failed")
    handle(builder, ONE, "@bob", attempt=2)
    handle(builder, TWO, "@bob")
    handle(builder, OTHERS[0], "@ada")
    handle(builder, OTHERS[1], "@ada")


@pytest.mark.parametrize(
    "build", [complete_session, with_a_system_turn, with_a_turn_that_fails_at_first]
)
def test_allowed_sessions_have_no_violations(build: BuildHistory) -> None:
    """Turns come in order, and each is answered once."""
    assert broken_rules(build) == set()


def a_missing_turn(builder: HistoryBuilder) -> None:
    complete_session(builder, [])


def another_turn_in_its_place(builder: HistoryBuilder) -> None:
    complete_session(builder)
    say_turns(builder, TWO)


def a_gap(builder: HistoryBuilder) -> None:
    complete_session(
        builder, [one._replace(number=one.number + (one.number > 2)) for one in TRANSCRIPT]
    )


def said_twice(builder: HistoryBuilder) -> None:
    complete_session(builder, [*TRANSCRIPT, TranscriptTurn(5, "bob", OTHERS[2], {"re": ONE})])


def asked_twice(builder: HistoryBuilder) -> None:
    again = TranscriptTurn(5, "ada", OTHERS[2], {"n": 2})
    complete_session(
        builder, [*TRANSCRIPT, again, TranscriptTurn(6, "bob", OTHERS[3], {"re": OTHERS[2]})]
    )


def never_handled(builder: HistoryBuilder) -> None:
    complete_session(builder)
    builder.history.bus.runs = builder.history.bus.runs[:-1]


def never_answered(builder: HistoryBuilder) -> None:
    complete_session(builder, TRANSCRIPT[:3])


def two_at_a_time(builder: HistoryBuilder) -> None:
    """The second turn was delivered before the first had been handled."""
    complete_session(builder)
    first, second, *_ = builder.history.bus.runs
    second.began_ms = first.began_ms


@pytest.mark.parametrize(
    "build",
    [
        a_missing_turn,
        another_turn_in_its_place,
        a_gap,
        said_twice,
        asked_twice,
        never_handled,
        never_answered,
        two_at_a_time,
    ],
    ids=lambda build: build.__name__.replace("_", " "),
)
def test_broken_sessions_are_found(build: BuildHistory) -> None:
    """A turn is lost, said twice, or out of order."""
    assert broken_rules(build) == {"session"}


@pytest.mark.parametrize(
    ("build", "lost", "is_excused"),
    [
        (not_handled_by_one_group, (PUBLISHED, ONE), True),
        (not_handled_by_one_group, (PUBLISHED, TWO), False),
        (not_handled_by_one_group, (DELIVERED, ONE, ORDERED), False),
        (redelivered_after_the_acknowledgement, (ACKNOWLEDGED, ONE, UNORDERED), True),
        (redelivered_after_the_acknowledgement, (DELIVERED, ONE, UNORDERED), True),
        (redelivered_after_the_acknowledgement, (ACKNOWLEDGED, ONE, ORDERED), False),
    ],
)
def test_a_finding_is_excused_only_by_the_write_that_it_follows_from(
    build: BuildHistory, lost: tuple[str, ...], *, is_excused: bool
) -> None:
    """Everything else is coordq's responsibility."""
    builder = HistoryBuilder()
    build(builder)
    builder.lose_message(*lost)

    checked = check(builder.history)

    assert (bool(checked.excused), bool(checked.violations)) == (is_excused, not is_excused)


@pytest.mark.parametrize("lost", [(PUBLISHED, DELIVERED), (PUBLISHED,), (DELIVERED,), ()])
@pytest.mark.parametrize("early_runs", [1, 2])
def test_an_early_turn_is_excused_only_if_its_first_place_was_lost(
    lost: tuple[str, ...], early_runs: int
) -> None:
    """A turn that is sent again after a failover has the same id, but may get a later number."""
    builder = HistoryBuilder()
    for _ in range(early_runs):
        handle(builder, TWO, "@bob")
    builder.wait(100)
    complete_session(builder)
    for change in lost:
        builder.lose_message(change, TWO, "@bob" if change == DELIVERED else "")

    violations = check(builder.history).violations

    is_excused = len(lost) == 2 and early_runs == 1
    assert any("had been handled" in one.evidence for one in violations) is not is_excused


def test_leftovers_are_excused_by_no_failover() -> None:
    """Whatever was lost, nothing may stay in flight for ever."""
    builder = HistoryBuilder()
    in_flight_for_ever(builder)
    builder.lose_message(ACKNOWLEDGED, ONE, UNORDERED)

    assert [one.rule for one in check(builder.history).violations] == ["message"]
