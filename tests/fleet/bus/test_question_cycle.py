"""The wait-for graph of questions refuses deadlocks, and nothing else."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coordq.engine.keys import question_waits
from coordq.work.tasks.calls.question_cycle import HeldResource, QuestionWait, find_question_cycle
from tests.fleet.bus.bus_shard import BusShard, nonce

pytestmark = pytest.mark.integration

AGENT = st.sampled_from("abcd")


def ask(bus: BusShard, number: int, hold: HeldResource, to: str, *, since_ms: int = 1) -> list[str]:
    """Records a wait that stays confirmed however slow the test is; returns its cycle."""
    wait = QuestionWait(f"{number:03}", hold.name[0], str(number), "ask", [to])
    cycle: list[str] = bus.run(find_question_cycle(wait, [hold], since_ms))[1]
    key = question_waits(bus.root, hold.name)
    bus.execute("PERSIST", key)
    for member in bus.execute("ZRANGE", key, "0", "-1"):
        bus.execute("ZADD", key, str(2**50), member)
    return cycle


def all_end(waits: list[tuple[str, str]], limit: int) -> bool:
    """Answers one question after the other whose recipient has a free place."""
    while waits:
        askers = [asker for asker, _ in waits]
        waits = [wait for wait in waits if askers.count(wait[1]) >= limit]
        if len(waits) == len(askers):
            return False
    return True


@settings(max_examples=60, deadline=None, suppress_health_check=list(HealthCheck))
@given(questions=st.lists(st.tuples(AGENT, AGENT), max_size=12), limit=st.integers(1, 3))
def test_exactly_the_questions_that_complete_a_deadlock_are_refused(
    bus: BusShard, questions: list[tuple[str, str]], limit: int
) -> None:
    """The cycle that is named consists of real waits."""
    own = nonce()
    waits: list[tuple[str, str]] = []
    for number, (asker, to) in enumerate(questions):
        if sum(one == asker for one, _ in waits) == limit:
            continue
        waits.append((asker, to))

        cycle = ask(bus, number, HeldResource(asker + own, limit), to + own)

        assert bool(cycle) != all_end(waits, limit)
        if cycle:
            assert cycle[0] == cycle[-1] == asker
            assert set(pairwise(cycle)) <= set(waits)
            waits.pop()


def test_a_wait_that_is_no_longer_confirmed_does_not_count(bus: BusShard) -> None:
    """Its process was killed, or it has its answer."""
    ask(bus, 1, HeldResource("a"), "b")

    assert ask(bus, 2, HeldResource("b"), "a", since_ms=2**51) == []


def test_listeners_of_other_kinds_and_unreadable_waits_do_not_count(bus: BusShard) -> None:
    """Another listener of that agent is free to answer."""
    ask(bus, 1, HeldResource("a", only_kind="plan"), "b")
    ask(bus, 2, HeldResource("a", other_kinds=["ask"]), "b")
    bus.execute("ZADD", question_waits(bus.root, "a"), str(2**50), "{}")

    assert ask(bus, 3, HeldResource("b"), "a") == []


def test_several_questions_of_one_run_take_up_one_place(bus: BusShard) -> None:
    """The listener's other place is still free to answer."""
    ada = HeldResource("a", 2)
    for wait_id in ("000", "001"):
        bus.run(find_question_cycle(QuestionWait(wait_id, "a", "one run", "ask", ["b"]), [ada], 1))

    assert ask(bus, 2, HeldResource("b", 1), "a") == []


def test_a_wait_without_a_valid_limit_does_not_count(bus: BusShard) -> None:
    """Its resource would always look exhausted."""
    ask(bus, 0, HeldResource("a", 0), "b")

    assert ask(bus, 1, HeldResource("b", 1), "a") == []
