"""Checks the memory, fact by fact. Each call says whether it met an entry, so each is also a read.

A read must agree with a write that returned before it began, unless an opposite write may have
taken effect between them. Calls in the same millisecond count as concurrent. A call with an unknown
outcome proves nothing, and may take effect at any later time.

Two calls may disagree if a failover lost the creation or removal of that very entry, and one of
them was made while the replaced primary still had that write. A read may also miss a write
to the new primary, if the reader's next add shows that it still talked to the replaced one.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import combinations

from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.history.lost_writes import LostWrite
from chaos.history.state_history import MemoryCall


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
        for violation in sorted(
            _check_fact(history, calls), key=lambda violation: violation.excused
        ):
            first.setdefault(violation.rule, violation)
        yield from first.values()


def _check_fact(history: History, calls: list[MemoryCall]) -> Iterator[Violation]:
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
                yield _violation(history, "forgotten" if read.found else "entry-lost", write, read)
    for first, other in combinations((add for add in adds if add.found == 0), 2):
        if not _any_between(forgets, first, other):
            yield _violation(history, "duplicate", first, other)


def _any_between(calls: list[MemoryCall], *pair: MemoryCall) -> bool:
    """Returns whether another of `calls` may have taken effect between the two of `pair`."""
    since = min(call.began_ms for call in pair)
    until = max(call.ended_ms for call in pair)
    return any(
        call not in pair and call.began_ms <= until and call.ended_ms >= since for call in calls
    )


def _violation(history: History, rule: str, *pair: MemoryCall) -> Violation:
    fact = pair[0].fact
    entry_id = history.state.entry_ids.get(fact, "unknown")
    lost = history.lost
    changes = (
        *lost.all_to_key(f"memory:entry:{entry_id}", "HSET "),
        *lost.all_to_key("memory:forgotten", "ZADD ", entry_id),
    )
    causes = (write for write in changes for call in pair if _may_have_met(history, call, write))
    cause = next(causes, None)
    if cause is None and rule == "entry-lost":
        # If the add was lost, an earlier forget that the cold store has kept removes the entry.
        cause = _lost_add(history, pair[0])
    if cause is None and rule != "duplicate":
        cause = _stale_read(history, *pair)
    return Violation(rule, fact, "; ".join(map(_describe, pair)), cause)


def _stale_read(history: History, write: MemoryCall, read: MemoryCall) -> LostWrite | None:
    """The reader's next add, if it went to a primary that was replaced before `write`."""
    adds = (
        call
        for call in history.state.calls
        if (call.kind, call.process) == ("add", read.process) and call.began_ms >= read.began_ms
    )
    next_add = next(adds, None)
    proof = _lost_add(history, next_add) if next_add else None
    if proof is None or write.process == read.process or _lost_add(history, write):
        return None
    replaced_ms = min(lost.ms for lost in history.lost.writes if lost.until_ms == proof.until_ms)
    return proof if replaced_ms <= write.ended_ms + history.offset_ms else None


def _lost_add(history: History, call: MemoryCall) -> LostWrite | None:
    """The lost write of this call. An entry's version is the microsecond of its last add."""
    prefix = f"memory:known {history.state.entry_ids.get(call.fact)} "
    for write in history.lost.all_to_key("memory:known", "HSET ", prefix):
        for version in re.findall(rf"{prefix}(\d+)", " ".join(write.commands)):
            if call.began_ms - 1 <= int(version) // 1000 - history.offset_ms <= call.ended_ms + 1:
                return write
    return None


def _may_have_met(history: History, call: MemoryCall, write: LostWrite) -> bool:
    """Whether a call was made between a lost write and the last write of its server."""
    offset_ms = history.offset_ms
    return write.ms <= call.ended_ms + offset_ms + 1 and call.began_ms + offset_ms <= write.until_ms


def _describe(call: MemoryCall) -> str:
    return f"the {call.kind} from {call.began_ms} to {call.ended_ms} ms found {call.found}"
