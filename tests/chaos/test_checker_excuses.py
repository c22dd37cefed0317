"""A lost write excuses what follows from it, and nothing that only looks alike."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.checks.answers import check_answers
from chaos.checks.deliveries import check_deliveries
from chaos.checks.group_counters import check_group_counters
from chaos.checks.lost_deliveries import lost_acknowledgement, lost_delivery
from chaos.checks.memory import check_memory
from chaos.history.bus_history import ListenerRun, TranscriptTurn
from chaos.history.history import History
from chaos.history.lost_writes import (
    ACKNOWLEDGED,
    DELIVERED,
    PUBLISHED,
    FailoverLosses,
    LostWrite,
    MessageChange,
)
from chaos.history.order_history import ReceivedAnswer
from chaos.history.state_history import MemoryCall
from chaos.workload.listeners import FANOUT_TOPIC, UNORDERED
from tests.chaos.history_builder import A, HistoryBuilder, lost_write
from tests.chaos.message_builder import ONE, TWO, deliver, handle, leave, publish

RUN = ListenerRun("run-1", UNORDERED, ONE, attempt=1, began_ms=110)


def history_without(*writes: LostWrite) -> History:
    history = History()
    history.lost = FailoverLosses(writes)
    return history


def test_a_lost_delivery_belongs_to_one_run() -> None:
    """That is the first one after it with its attempt."""
    history = history_without(
        LostWrite(100, messages=(MessageChange(DELIVERED, ONE, UNORDERED, 1),))
    )

    assert lost_delivery(history, RUN, [RUN])
    assert not lost_delivery(history, replace(RUN, attempt=2))
    assert not lost_delivery(history, replace(RUN, began_ms=90))
    assert not lost_delivery(history, replace(RUN, process="run-2", began_ms=120), [RUN])


def test_a_lost_acknowledgement_lies_between_the_run_and_the_finding() -> None:
    """A run that began after the failover has acknowledged to the new primary."""
    change = MessageChange(ACKNOWLEDGED, ONE, UNORDERED)
    history = history_without(LostWrite(150, messages=(change,), until_ms=200))

    assert lost_acknowledgement(history, RUN, 300)
    assert not lost_acknowledgement(history, RUN, 140)
    assert not lost_acknowledgement(history, replace(RUN, began_ms=210), 300)


@pytest.mark.parametrize("owner", ["own", "other"])
def test_a_lost_group_excuses_only_its_own_missed_broadcasts(owner: str) -> None:
    """Each process has a group."""
    builder = HistoryBuilder()
    builder.history.live_pids = frozenset({1})
    publish(builder, ONE, stream=f"n{FANOUT_TOPIC}")
    handle(builder, ONE, "fanout:run-1")
    publish(builder, TWO, stream=f"n{FANOUT_TOPIC}")
    builder.lose(lost_write(f"HSET bus:groups fanout:{owner} settings"))
    delivery = lost_write("XCLAIM stream fanout:own consumer")
    builder.lose(replace(delivery, messages=(MessageChange(DELIVERED, ONE, "fanout", 1),)))

    assert [one.excused for one in check_deliveries(builder.history, {})] == [owner == "own"]


@pytest.mark.parametrize(
    ("handled", "is_repeated", "excused"),
    [(0, False, True), (1, False, False), (1, True, True), (0, True, False)],
)
def test_a_counter_is_short_by_exactly_what_was_lost(
    handled: int, *, is_repeated: bool, excused: bool
) -> None:
    """A smaller shortfall hides a double count. A repeated call makes up for its loss."""
    builder = HistoryBuilder()
    for message_id in (ONE, TWO):
        publish(builder, message_id)
        builder.lose_message(PUBLISHED, message_id)
    if is_repeated:
        builder.lose(LostWrite(0, published_again=frozenset({ONE})))
    leave(builder, counters={UNORDERED: {"handled": handled, "dead": 0, "taken": 1, "again": 0}})

    assert [one.excused for one in check_group_counters(builder.history, {})] == [excused]


@pytest.mark.parametrize("lost_id", [ONE, TWO])
def test_a_lost_delivery_that_nobody_saw_excuses_no_counter(lost_id: str) -> None:
    """It is missing from both sides of the comparison."""
    builder = HistoryBuilder()
    deliver(builder, ONE)
    builder.lose_message(DELIVERED, lost_id, UNORDERED)
    leave(builder, counters={UNORDERED: {"handled": 1, "dead": 0, "taken": 0, "again": 0}})

    assert [one.excused for one in check_group_counters(builder.history, {})] == [lost_id == ONE]


@pytest.mark.parametrize(("votes", "lost_calls"), [(2, 0), (2, 1), (3, 1), (3, 2)])
def test_a_lost_call_excuses_one_more_vote_and_answer(votes: int, lost_calls: int) -> None:
    """The poll calls again, and the voter has received both calls."""
    builder = HistoryBuilder()
    orders = builder.history.orders
    orders.read(["voted", A, "voter", "1", "2"])
    orders.answers[A] = [ReceivedAnswer("voter", [A, "voter", ms], ms) for ms in range(votes)]
    orders.answers[A].append(orders.answers[A][-1]._replace(ms=votes))  # after a redelivery
    leave(builder, transcripts={A: [TranscriptTurn(1, "voter", ONE, {"vote": "yes"})] * votes})
    for ms in range(lost_calls):
        builder.lose(lost_write(f'XADD bus:s:n~{A} {{"please":"vote"}}', ms))

    violations = [one for one in check_answers(builder.history, {}) if not one.excused]

    assert len(violations) == (0 if votes == lost_calls + 1 else 2)


@pytest.mark.parametrize(
    ("lost_turn", "lost_speaker", "meant_for", "excused"),
    [
        (3, "ann", "ann", True),
        (2, "ann", "ann", False),
        (3, "bob", "ann", False),
        (3, "bob", "bob", False),
    ],
)
def test_a_lost_question_excuses_only_its_own_answer(
    *, lost_turn: int, lost_speaker: str, meant_for: str, excused: bool
) -> None:
    """Two deliveries of one call have each asked, before and after the failover."""
    builder = HistoryBuilder()
    builder.history.orders.answers[A] = [
        ReceivedAnswer("ann", [A, "ann", 4, "how?"], 1),
        ReceivedAnswer("ann", [A, meant_for, 3, "how?"], 2),
    ]
    builder.lose(lost_write(f'XADD bus:s:n~{A} {lost_turn}-0 h {{"k":"ask"}} f {lost_speaker}', 0))

    assert {one.excused for one in check_answers(builder.history, {})} == {excused}


@pytest.mark.parametrize(
    ("replaced_ms", "process", "added_ms", "excused"),
    [(5, 2, 30, True), (15, 2, 30, False), (5, 3, 30, False), (5, 2, 50, False)],
)
def test_a_stale_read_needs_a_lost_add_of_the_reader(
    replaced_ms: int, process: int, added_ms: int, *, excused: bool
) -> None:
    """And the write that it missed must have come after the two servers had parted."""
    history = history_without(
        LostWrite(replaced_ms), lost_write(f"HSET memory:known id {added_ms}000", added_ms)
    )
    history.state.entry_ids["other"] = "id"
    history.state.calls = [
        MemoryCall("add", "fact", 10, 11, found=0, process=1),
        MemoryCall("get", "fact", 20, 21, found=0, process=2),
        MemoryCall("add", "other", 30, 31, found=0, process=process),
    ]

    assert [one.excused for one in check_memory(history, {})] == [excused]


@pytest.mark.parametrize(("lost_ms", "excused"), [(10, True), (5, False)])
def test_a_lost_add_of_a_known_fact_excuses_its_absence(lost_ms: int, *, excused: bool) -> None:
    history = history_without(lost_write(f"HSET memory:known id {lost_ms}000", lost_ms))
    history.state.entry_ids["fact"] = "id"
    history.state.calls = [
        MemoryCall("add", "fact", 10, 11, found=1, process=1),
        MemoryCall("get", "fact", 20, 21, found=0, process=1),
    ]

    assert [one.excused for one in check_memory(history, {})] == [excused]
