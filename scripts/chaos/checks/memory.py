"""Checks the memory, fact by fact. Each call says whether it met an entry, so each is also a read.

A read must agree with a write that returned before it began, unless an opposite write may have
taken effect between them. Calls in the same millisecond count as concurrent. A call with an unknown
outcome proves nothing, and may take effect at any later time. A failover excuses a violation unless
both calls are durable. A forget that returned is, unless Redis was full: it waits for the replica.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import combinations

from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.history.state_history import MemoryCall, StateHistory


def check_memory(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Yields the violations of `entry-lost`, `duplicate` and `forgotten`."""
    state = history.state
    by_fact: dict[str, list[MemoryCall]] = defaultdict(list)
    for call in state.calls:
        by_fact[call.fact].append(call)
    adds = Counter(call.fact for call in state.calls if call.kind == "add")
    for final in state.memories:
        entries = Counter(fact for fact, _count, _tier in final.entries)
        for fact, calls in by_fact.items():
            calls.append(MemoryCall("search", fact, final.began_ms, final.ended_ms, entries[fact]))
        for fact, count, _tier in final.entries:
            if count > adds[fact]:
                yield Violation("duplicate", fact, f"{adds[fact]} adds are counted as {count}")
    for calls in by_fact.values():
        first: dict[str, Violation] = {}
        for violation in sorted(_check_fact(state, calls), key=lambda violation: violation.excused):
            first.setdefault(violation.rule, violation)
        yield from first.values()


def _check_fact(state: StateHistory, calls: list[MemoryCall]) -> Iterator[Violation]:
    adds = [call for call in calls if call.kind == "add"]
    forgets = [call for call in calls if call.kind == "forget"]
    for read in calls:
        if read.found is None:
            continue
        if read.found > 1:
            yield Violation("duplicate", read.fact, _describe(read))
        writes, opposite = (forgets, adds) if read.found else (adds, forgets)
        for write in writes:
            if write.ended_ms < read.began_ms and not _any_between(opposite, write, read):
                yield _violation(state, "forgotten" if read.found else "entry-lost", write, read)
    for first, other in combinations((add for add in adds if add.found == 0), 2):
        if not _any_between(forgets, first, other):
            yield _violation(state, "duplicate", first, other)


def _any_between(calls: list[MemoryCall], *pair: MemoryCall) -> bool:
    """Returns whether another of `calls` may have taken effect between the two of `pair`."""
    since = min(call.began_ms for call in pair)
    until = max(call.ended_ms for call in pair)
    return any(
        call not in pair and call.began_ms <= until and call.ended_ms >= since for call in calls
    )


def _violation(state: StateHistory, rule: str, *pair: MemoryCall) -> Violation:
    durable = all(_is_durable(state, call) for call in pair)
    return Violation(rule, pair[0].fact, "; ".join(map(_describe, pair)), excused=not durable)


def _is_durable(state: StateHistory, call: MemoryCall) -> bool:
    was_full = any(since <= call.ended_ms and call.began_ms <= until for since, until in state.full)
    has_waited = call.kind == "forget" and not was_full
    return has_waited or state.is_durable(call.began_ms, call.ended_ms)


def _describe(call: MemoryCall) -> str:
    return f"the {call.kind} from {call.began_ms} to {call.ended_ms} ms found {call.found}"
