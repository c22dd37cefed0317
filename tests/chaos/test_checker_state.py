"""The rules for plans and memory, on histories made by hand."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from chaos.checks.checker import check
from chaos.history.history import History, read_history
from chaos.history.journal import Journal
from chaos.history.lost_writes import FailoverLosses, LostWrite
from chaos.history.state_history import (
    TOTAL,
    FinalMemory,
    FinalReplica,
    MemoryCall,
    PlanSync,
    StateHistory,
)
from coordq.work.tasks.events.model import Event
from tests.chaos.history_builder import lost_write

pytestmark = pytest.mark.integration

GOOD = FinalReplica("bob", 90, 91, "d", {"ada-1": 1, TOTAL: 1}, ["ada-1"], ["ada-1"], ["ada-1"])
EMPTY = FinalReplica("bob", 90, 91, "e", {}, [], [], [])


def violated_rules(*lost: LostWrite, **state: Any) -> str:
    """The broken rules; those that a failover excuses in brackets."""
    result = check(History(state=StateHistory(**state), lost=FailoverLosses(lost)))
    rules = [one.rule for one in result.violations] + [f"({one.rule})" for one in result.excused]
    return " ".join(sorted(rules))


def calls(text: str) -> list[MemoryCall]:
    """Reads `<kind> <began> <ended> <found>, ...`; an unknown outcome lacks the last two."""
    words = map(str.split, text.split(","))
    return [MemoryCall(kind, "fact", *map(int, numbers)) for kind, *numbers in words]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ""),
        ({"labels": []}, "edit-lost"),
        ({"fields": []}, "edit-lost"),
        ({"counters": {"ada-1": 0, TOTAL: 1}}, "edit-lost"),
        ({"counters": {"ada-1": 2, TOTAL: 1}}, "increment"),
        ({"counters": {"ada-1": 1, TOTAL: 2}}, "increment"),
        ({"counters": {"ada-1": 1}}, "increment"),
        ({"counters": {"ada-1": 1, "ada-2": 1, TOTAL: 1}}, ""),
        ({"counters": {"ada-1": 1, "ada-2": 1, TOTAL: 2}}, ""),
        ({"counters": {"ada-1": 1, "ada-2": 2, TOTAL: 2}}, "increment"),
        ({"conflicts": ["ada-1", "ada-1"]}, "conflict"),
    ],
)
def test_a_plan_has_each_acknowledged_edit_once(changes: dict[str, Any], expected: str) -> None:
    """Ada was killed in her second round: any first part of that may have arrived."""
    final = replace(GOOD, **changes)

    assert violated_rules(syncs=[PlanSync("ada", 1, 1, 2)], replicas=[final, final]) == expected


def test_replicas_must_converge() -> None:
    """They are compared after the last fault, so nothing excuses a difference."""
    diverged = Event("1-0", 0, "release", "plan-diverged", 0, 0, "", "", "")

    assert violated_rules(replicas=[GOOD, EMPTY]) == "converged"
    assert violated_rules(unfinished={"0"}) == "converged"
    assert [one.rule for one in check(History(events={0: [diverged]})).violations] == ["converged"]


@pytest.mark.parametrize(
    ("lost_key", "survivor", "expected"),
    [
        ("ada-1", "bob", "(edit-lost)"),
        ("ada-1", "ada", "edit-lost"),
        ("ada-11", "bob", "edit-lost"),
    ],
)
def test_a_failover_excuses_only_the_lost_edits_of_a_killed_replica(
    lost_key: str, survivor: str, expected: str
) -> None:
    """An open replica must send again what Redis has lost."""
    lost = lost_write(f'XADD plan-deltas:release "fields.{lost_key}"')
    final = replace(EMPTY, name=survivor)

    assert violated_rules(lost, syncs=[PlanSync("ada", 1, 1, 2)], replicas=[final]) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("add 1 2 0, add 1 2 1, get 3 4 1, forget 5 6 1, search 7 8 0, add 9 10 0", ""),
        ("add 1 2 0, get 3 4 0", "entry-lost"),
        ("add 1 2 0, forget 3 4 0", "entry-lost"),
        ("add 1 2 0, get 2 4 0", ""),
        ("add 1, get 3 4 0, get 5 6 1", ""),
        ("forget 1, add 3 4 0, get 5 6 0", ""),
        ("add 1 2 0, get 3 4 0, forget 5", "entry-lost"),
        ("add 1 3 0, add 2 4 0", "duplicate"),
        ("add 1 3 0, add 2 4 0, forget 2 3 1", ""),
        ("add 1 2 0, search 3 4 2", "duplicate"),
        ("add 1 2 0, forget 3 4 1, search 5 6 1", "forgotten"),
        ("add 1 2 0, forget 3 4 1, add 5 6 1", "forgotten"),
        ("add 1 2 0, forget 3, search 5 6 1", ""),
        ("add 1, forget 3 4 0, search 5 6 1", ""),
        ("add 19 21 0, get 60 61 0", "(entry-lost)"),
        ("add 1 2 0, get 30 31 0, get 60 61 0", "entry-lost"),
        ("add 1 2 0, forget 30 31 1, get 60 61 1", "(forgotten)"),
        ("add 1 2 0, forget 40 41 1, get 60 61 1", "forgotten"),
        ("add 1 2 0, forget 3 4 1, get 60 61 1", "forgotten"),
    ],
)
def test_calls_about_a_fact_agree_with_earlier_writes(text: str, expected: str) -> None:
    """Concurrent calls and unknown outcomes raise no alarm; a lost write excuses who met it."""
    lost = (
        lost_write("HSET memory:entry:e1 body", 20, 25),
        lost_write("ZADD memory:forgotten 1 e1", 30, 35),
    )

    assert violated_rules(*lost, calls=calls(text), entry_ids={"fact": "e1"}) == expected


@pytest.mark.parametrize(
    ("counts", "expected"),
    [([1], ""), ([2], ""), ([3], "duplicate"), ([1, 1], "duplicate"), ([], "entry-lost")],
)
def test_the_final_memory_has_each_fact_once(counts: list[int], expected: str) -> None:
    """An add with an unknown outcome counts once or not at all."""
    final = FinalMemory([("fact", count, "cold") for count in counts], 90, 91)

    assert violated_rules(calls=calls("add 1 2 0, add 3"), memories=[final]) == expected


def test_the_last_call_of_a_killed_producer_stays_unknown(tmp_path: Path) -> None:
    """Its successor answers only its own calls, and finishes for it."""
    began: list[tuple[object, ...]] = [("state-began", 0), ("memory-calling", "add", "fact", 1)]
    ended = [*began, ("memory-returned", 1, 2), ("state-finished", 0)]
    for name, lines in (("a", began), ("b", ended)):
        journal = Journal(tmp_path / f"state-{name}.journal")
        journal.write_all(lines)
        journal.close()

    state = read_history(tmp_path).state

    assert [call.found for call in state.calls] == [None, 1]
    assert not state.unfinished
