"""Decides whether a history of calls on one object is linearizable.

It is if the calls can be put in an order that a sequential model accepts, in which a call that
ended before another began comes first (Herlihy and Wing, 1990). The search is that of Wing and Gong
(1993), with the cache of visited states from Lowe, "Testing for linearizability" (2017).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class TimedCall[C]:
    """A call with its result, and its times on one clock. Equal times count as overlapping."""

    call: C
    began: float
    ended: float = math.inf
    """Infinite for an unknown outcome: the call takes effect at any later time, or never."""


def find_violation[C, S: Hashable](
    history: Iterable[TimedCall[C]], initial: S, apply: Callable[[S, C], S | None]
) -> TimedCall[C] | None:
    """Returns None for a linearizable history, else the first call whose end no order reaches.

    `apply` is the model. It returns the state after a call, or None for an impossible result.
    """
    # The calls with a known outcome come first. All of them must be ordered; the others may be.
    calls = sorted(history, key=lambda call: (call.ended == math.inf, call.began))
    known = sum(call.ended < math.inf for call in calls)
    stack = [(0, initial)]  # one bit for each call that has been ordered, and the state after them
    visited = set(stack)
    furthest: TimedCall[C] | None = None
    while stack:
        ordered, state = stack.pop()
        first_open = (~ordered & (ordered + 1)).bit_length() - 1  # the lowest bit that is 0
        if first_open >= known:
            return None
        candidates = list(_may_be_next(calls, range(first_open, known), ordered, math.inf))
        due = min((calls[index] for index in candidates), key=lambda call: call.ended)
        if furthest is None or due.ended > furthest.ended:
            furthest = due
        candidates += _may_be_next(calls, range(known, len(calls)), ordered, due.ended)
        for index in reversed(candidates):
            after = apply(state, calls[index].call)
            if after is None or (index >= known and after == state):  # as good as never applied
                continue
            node = (ordered | (1 << index), after)
            if node not in visited:
                visited.add(node)
                stack.append(node)
    return furthest


def _may_be_next[C](
    calls: list[TimedCall[C]], indexes: range, ordered: int, first_end: float
) -> Iterator[int]:
    """Yields the calls that are not ordered yet, and began before any such call ended."""
    for index in indexes:
        if calls[index].began > first_end:
            return
        if not ordered >> index & 1:
            first_end = min(first_end, calls[index].ended)
            yield index
