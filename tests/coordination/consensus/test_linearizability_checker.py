"""Tests that the checker judges histories rightly, before it is trusted with those of a store."""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from chaos.checks.linearizability import TimedCall, find_violation
from chaos.history.register_history import NEW_REGISTER, RegisterCall, register_step
from tests.forms import FULL

pytestmark = pytest.mark.integration

# A call is: kind, version, value, beginning, end. "inf" is an unknown outcome.
GOOD = {
    "nothing": "",
    "one after the other": "read 0 - 0 1, write 0 a 2 3, conflict 0 - 4 5, read 1 a 6 7",
    "reads during a write": "write 0 a 0 9, read 0 - 1 2, read 1 a 3 4",
    "the later call comes first": "read 1 a 0 9, write 0 a 5 6",
    "equal times overlap": "write 0 a 0 1, read 0 - 1 2",
    "unknown, never applied": "write 0 a 0 inf, write 0 b 1 2, read 1 b 3 4",
    "unknown, applied late": "write 0 a 0 inf, read 0 - 5 6, read 1 a 7 8",
    "unknown, seen by a conflict": "write 0 a 0 inf, conflict 0 - 1 2",
    "unknown, out of order": "write 1 b 0 inf, write 0 a 1 inf, read 2 b 2 3",
}
BAD = {
    "a stale read": "write 0 a 0 1, read 0 - 2 3",
    "new, then old": "write 0 a 0 9, read 1 a 1 2, read 0 - 3 4",
    "two winners": "write 0 a 0 8, write 0 b 0 9",
    "a conflict without a rival": "conflict 0 - 0 1",
    "a value that nobody wrote": "write 0 a 0 1, read 1 b 2 3",
    "a read of the future": "write 0 a 2 3, read 1 a 0 1",
    "unknown, before it began": "write 0 a 2 inf, read 1 a 0 1",
    "unknown, applied twice": "write 0 a 0 inf, read 2 a 1 2",
    "unknown, applied and undone": "write 0 a 0 inf, read 1 a 1 2, read 0 - 3 4",
    "unknown, both applied": "write 0 a 0 inf, write 0 b 0 inf, read 1 a 1 2, read 1 b 3 4",
}


def parse(text: str) -> list[TimedCall[RegisterCall]]:
    rows: list[Any] = [call.split() for call in text.split(",") if call]
    return [
        TimedCall(RegisterCall(kind, int(n), value.strip("-").encode() or None), *map(float, times))
        for kind, n, value, *times in rows
    ]


@pytest.mark.parametrize("name", GOOD)
def test_a_good_history_passes(name: str) -> None:
    """False alarms would make the checker useless."""
    assert find_violation(parse(GOOD[name]), NEW_REGISTER, register_step) is None


@pytest.mark.parametrize("name", BAD)
def test_a_bad_history_fails_at_the_impossible_call(name: str) -> None:
    """That is the last one of each example."""
    history = parse(BAD[name])

    assert find_violation(history, NEW_REGISTER, register_step) == history[-1]


def swap_step(state: int, call: tuple[int | None, int]) -> int | None:
    """A register without versions, whose states come back: (expected or None for any, new)."""
    return call[1] if call[0] in {None, state} else None


def is_legal(order: Sequence[TimedCall[Any]], step: Callable[[Any, Any], Any]) -> bool:
    state = 0
    for one in order:
        if (state := step(state, one.call)) is None:
            return False
    return all(later.ended >= first.began for first, later in itertools.combinations(order, 2))


def by_definition(history: list[TimedCall[Any]]) -> bool:
    """Tries every order of the known calls with every subset of the unknown ones."""
    known = [one for one in history if one.ended < math.inf]
    unknown = [one for one in history if one.ended == math.inf]
    return any(
        is_legal(order, swap_step)
        for size in range(len(unknown) + 1)
        for applied in itertools.combinations(unknown, size)
        for order in itertools.permutations([*known, *applied])
    )


@pytest.mark.has_long_form
def test_the_search_agrees_with_trying_every_order() -> None:
    """Its shortcuts change no verdict, on random histories of which many are good and many bad."""
    choices, verdicts = random.Random(1), Counter[bool]()
    for _ in range(20_000 if FULL else 1000):
        history = [
            TimedCall(
                (choices.choice([None, 0, 1, 2]), choices.randrange(3)),
                began,
                began + choices.choice([0, 1, 2, 5, math.inf]),
            )
            for began in choices.choices(range(6), k=choices.randint(2, 6))
        ]
        good = by_definition(history)
        verdicts[good] += 1

        assert (find_violation(history, 0, swap_step) is None) == good, history
    assert min(verdicts[True], verdicts[False]) > 200


def test_one_stale_read_is_found_in_a_long_history() -> None:
    """Neither length nor a hundred unknown outcomes make the search explode."""
    writes = [f"write {n} a{n} {n} {n + 3}" for n in range(2000)]
    lost = [f"write {n} b{n} {n} inf" for n in range(0, 2000, 20)]
    history = parse(",".join([*writes, *lost, "read 1900 a1899 1904 1904.5"]))

    assert find_violation(history[:-1], NEW_REGISTER, register_step) is None
    assert find_violation(history, NEW_REGISTER, register_step) == history[-1]
