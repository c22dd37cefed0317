"""The rules for steps, approvals, output and budgets, on journals made by hand."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import pytest

from chaos.checks.agent_runs import check_agent_runs
from chaos.checks.task_timeline import TaskTimeline
from chaos.history.agent_run_history import read_agent_run_line
from chaos.history.history import History
from chaos.history.lost_writes import FailoverLosses, LostWrite
from tests.chaos.history_builder import A, B, lost_write

pytestmark = pytest.mark.integration

Line = tuple[Any, ...]
"""A line of a journal, without its run and its moment."""


def began(fence: int, serial: int = 1, step: str = "ask#1", called_ms: int = 0) -> Line:
    return "step-began", A, step, fence, serial, 10, called_ms


def returned(word: str, step: str = "ask#1") -> Line:
    return "step-returned", A, step, json.dumps([word])


def approved(number: int, proposal: str, value: list[Any]) -> Line:
    return "approval-received", A, number, json.dumps(proposal), json.dumps(value)


def chunk(word: str, step: str = "ask#1") -> Line:
    return "chunk", A, step, 0, word


def reviewed(
    *items: Line, spent: int = 10, cost: int = 10, result: Sequence[str] | None = ()
) -> Line:
    """Redis has one step, which fence 2 has stored. result: None if the run has failed."""
    results = {} if result is None else {A: result}
    return "run-reviewed", json.dumps([items, [[A, "ask#1", ["2.1.0"], cost]], results, spent])


STORED = began(2), returned("2.1.0")
WORD, DROP = chunk("2.1.0"), ("drop", A, "ask#1", 0, None)


def violated_rules(
    lines: Sequence[Line],
    *,
    cap: int = 100,
    timelines: dict[str, TaskTimeline] | None = None,
    lost: Sequence[LostWrite] = (),
) -> str:
    """The broken rules; those that a failover excuses in brackets. A line takes 10 ms."""
    history = History()
    history.lost = FailoverLosses(lost)
    for at, (kind, *fields) in enumerate([("budget-set", cap), *lines], 1):
        read_agent_run_line(history.agent_runs, [kind, A, str(at * 10), *map(str, fields)])
    found = check_agent_runs(history, timelines or {})
    return " ".join(sorted({f"({one.rule})" if one.excused else one.rule for one in found}))


def failed(reason: str, name: str = "research") -> TaskTimeline:
    return TaskTimeline(name, ended="failed", detail=reason)


CASES: dict[str, tuple[Sequence[Line], str]] = {
    "a replay": ([*STORED, returned("2.1.0"), reviewed(WORD)], ""),
    "a step that was running at a crash": ([began(1), *STORED], ""),
    "a lost claim executes a stored step": ([*STORED, began(1)], ""),
    "a later run executes a stored step": ([*STORED, began(3)], "step"),
    "the same run executes a stored step": ([*STORED, began(2, 2)], "step"),
    "stored, never returned, executed again": ([began(2), began(3), reviewed(WORD)], "step"),
    "two results": ([began(1), *STORED, returned("1.1.0")], "step"),
    "the result of another step": ([*STORED, returned("2.1.0", "ask#2")], "step"),
    "a step that has vanished": (
        [began(1, step="plan#1"), returned("1.1.0", "plan#1"), *STORED, reviewed(WORD, spent=20)],
        "step",
    ),
    "a replayed approval": ([approved(0, "a", ["r", "a", 1])] * 2, ""),
    "a new proposal": ([approved(0, "a", ["r", "a", 1]), approved(0, "b", ["s", "b", 2])], ""),
    "the approval of another proposal": ([approved(0, "b", ["r", "a", 1])], "approval"),
    "one approval for two calls": (
        [approved(0, "a", ["r", "a", 1]), approved(1, "a", ["r", "a", 2])],
        "approval",
    ),
    "asked twice": ([approved(0, "a", ["r", "a", 1]), approved(0, "a", ["s", "a", 2])], "approval"),
    "answered twice": ([("approval-accepted", "r")] * 2, "approval"),
    "dropped chunks": ([*STORED, reviewed(chunk("1.1.0"), DROP, WORD)], ""),
    "a missing drop": ([*STORED, reviewed(chunk("1.1.0"), WORD)], "output"),
    "a drop too many": ([*STORED, reviewed(WORD, DROP)], "output"),
    "a repeated chunk": ([*STORED, reviewed(WORD, WORD)], "output"),
    "a missing chunk": ([*STORED, reviewed()], "output"),
    "chunks outside steps": ([*STORED, reviewed(chunk("hi", ""), WORD, result=["hi"])], ""),
    "chunks of an earlier run": ([*STORED, reviewed(chunk("hi", ""), WORD)], "output"),
    "chunks of no stored step": ([*STORED, reviewed(WORD, chunk("x", "b#1"))], "output"),
    "the same in a dead letter": ([*STORED, reviewed(WORD, chunk("x", "b#1"), result=None)], ""),
    "lost output": ([("output-refused", "output-lost")], "output"),
    "spending of a killed worker is missing": ([began(1), *STORED, reviewed(WORD)], ""),
    "spending of a killed worker is booked": ([began(1), *STORED, reviewed(WORD, spent=20)], ""),
    "booked twice": ([*STORED, reviewed(WORD, spent=20)], "budget"),
    "not booked": ([*STORED, reviewed(WORD, spent=0)], "budget"),
    "a failed step before a stored one is not booked": (
        [began(2, 0, "plan#1"), *STORED, reviewed(WORD)],
        "budget",
    ),
    "a step has the wrong cost": ([*STORED, reviewed(WORD, cost=0)], "budget"),
}


@pytest.mark.parametrize("case", CASES)
def test_a_history_breaks_exactly_its_rule(case: str) -> None:
    """What faults may cause is no alarm, and the rest is reported under the right rule."""
    lines, rule = CASES[case]

    assert violated_rules(lines) == rule


def test_no_step_begins_that_was_called_at_the_cap() -> None:
    """The first step is stored at 30 ms. One that was called before may exceed the cap."""
    early, late = (began(2, 2, "ask#2", called_ms) for called_ms in (25, 35))

    assert violated_rules([*STORED, early], cap=10) == ""
    assert violated_rules([*STORED, late], cap=11) == ""
    assert violated_rules([*STORED, late], cap=10) == "budget"
    assert violated_rules([*STORED, ("budget-set", 20), late], cap=10) == ""
    assert violated_rules([*STORED, late, ("budget-set", 20)], cap=10) == "budget"


def test_only_crashes_and_a_budget_that_is_used_up_stop_a_run() -> None:
    """A run that is refused below its cap has no other symptom."""
    assert violated_rules(STORED, cap=10, timelines={A: failed("budget-exceeded")}) == ""
    assert violated_rules(STORED, cap=11, timelines={A: failed("budget-exceeded")}) == "failed"
    assert violated_rules(STORED, cap=10, timelines={A: failed("ambiguous-key")}) == "failed"
    assert violated_rules(STORED, timelines={A: failed("poison")}) == ""
    parent = {A: failed("task-failed")}
    assert violated_rules(STORED, timelines=parent) == "failed"
    assert violated_rules(STORED, timelines=parent | {B: failed("poison", "assistant")}) == ""


def test_the_output_of_a_dead_letter_may_be_purged() -> None:
    """The fault `purge-dead-letters` does that while readers read."""
    assert (
        violated_rules([("output-refused", "task-not-found")], timelines={A: failed("poison")})
        == ""
    )


def test_a_lost_result_excuses_only_the_repetition_of_its_own_step() -> None:
    """Neither another step of the run, nor the result that replaces it, may be repeated."""
    lost = [lost_write(f'HSET journal:{A} 1 ["2.1.0"]')]
    again = [*STORED, began(3), returned("3.1.0")]
    other = [began(2, 2, "other#1"), returned("2.2.0", "other#1"), began(3, 2, "other#1")]

    assert violated_rules(again, lost=lost) == "(step)"
    assert violated_rules([*again, *other], lost=lost) == "(step) step"
    assert violated_rules([*again, began(4)], lost=lost) == "(step) step"


def test_a_child_that_its_parent_has_lost_excuses_only_its_own_missing_steps() -> None:
    """A failover can lose the parent's half of a spawn on another shard, and keep the child."""
    child = [("step-began", B, "read#1", 1, 1, 10, 0), ("step-returned", B, "read#1", '["1.1.0"]')]
    unlisted = [*child, *STORED, reviewed(WORD, spent=20)]
    facts = [[WORD], [[A, "ask#1", ["2.1.0"], 10]], {A: [], B: []}, 20]
    listed_again = [*child, *STORED, ("run-reviewed", json.dumps(facts))]
    of_parent = [began(1, step="plan#1"), returned("1.1.0", "plan#1")]
    lost = [lost_write(f"HSET spawned:{A} k:assistant digest {B}")]
    of_sibling = [lost_write(f"HSET spawned:{A} k:assistant digest another")]

    assert violated_rules(unlisted, lost=lost) == "(step)"
    assert violated_rules(unlisted, lost=of_sibling) == "step"
    assert violated_rules(listed_again, lost=lost) == "step"
    assert "step" in violated_rules([*of_parent, *unlisted], lost=lost).split()


def test_only_a_lost_answer_excuses_a_second_one() -> None:
    """Other writes may name the request too."""
    twice = [("approval-accepted", "r1")] * 2
    answer = lost_write(f'HSET journal:{A} 1 {{"value":["r1"]}}')
    question = lost_write(f'HSET journal:{A} 1 {{"request":"r1"}}')

    assert violated_rules(twice, lost=[answer]) == "(approval)"
    assert violated_rules(twice, lost=[question]) == "approval"


@pytest.mark.parametrize(
    ("code", "ended", "ended_ms", "rule"),
    [
        ("deleted-for-room", "succeeded", -4980, ""),
        ("deleted-for-room", "succeeded", -4979, "output"),
        ("deleted-for-room", "", -9000, "output"),
        ("output-lost", "succeeded", -9000, "output"),
    ],
)
def test_a_full_redis_may_delete_output_five_seconds_after_the_run(
    code: str, ended: str, ended_ms: int, rule: str
) -> None:
    """The reader is refused at 20 ms."""
    timelines = {A: TaskTimeline("research", ended=ended, ended_ms=ended_ms)}

    assert violated_rules([("output-refused", code)], timelines=timelines) == rule


@pytest.mark.parametrize(("ms", "rule"), [(15, "(output)"), (25, "output")])
def test_lost_output_excuses_only_a_later_refusal(ms: int, rule: str) -> None:
    """The reader is refused at 20 ms."""
    lost = [lost_write(f"XADD output:{A} 1-90 items [1]", ms)]

    assert violated_rules([("output-refused", "output-lost")], lost=lost) == rule
