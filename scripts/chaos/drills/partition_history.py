"""Checks the journals of `partition_client`: what must happen in each phase, and what never may.

Both sides run on one machine, so their times come from one clock.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any, Final, NamedTuple

from chaos.checks.linearizability import TimedCall, find_violation
from chaos.drills import partition_verdict
from chaos.drills.partition_client import SETTINGS
from chaos.drills.partition_verdict import PartitionTimes
from coordq.work.tasks.events.model import Event

PHASES: Final = ("whole", "split", "healed")
UNKNOWN: Final = ("outcome-unknown", "under-way")
NO_MAJORITY: Final = ("no-majority", "outcome-unknown")
CHANGES: Final = tuple(f"set {name}" for name in SETTINGS["before"])
REPEATED: Final = ("set", "get", "append", "read log")
NEED_MAJORITY: Final = (*REPEATED, *CHANGES)


@dataclass(frozen=True, slots=True)
class RecordedCall:
    """A call of one side, from `began` to `ms`. Each written `value` is unique."""

    side: str
    call: str
    began: int
    ms: int
    value: Any = None
    result: Any = None
    error: str = ""

    @property
    def refused(self) -> bool:
        """Whether its error promises that nothing was changed."""
        return bool(self.error) and self.error not in UNKNOWN


class Observation(NamedTuple):
    """Something that a side must do, and when it did; None if it has not."""

    side: str
    text: str
    ms: int | None


def read_calls(folder: Path) -> list[RecordedCall]:
    """Returns the calls so far; the outcome of a write replaces the line that announced it."""
    calls = (RecordedCall(**line) for line in partition_verdict.read(folder, "client-*.jsonl"))
    return list({(one.side, one.call, one.began): one for one in calls}.values())


@dataclass(frozen=True, slots=True)
class PartitionHistory:
    """The calls of both sides. A is the minority."""

    calls: Sequence[RecordedCall]
    times: PartitionTimes
    has_store: bool
    members: Mapping[str, Sequence[str]]
    """By side: the workers and supervisors that gossip. Empty without gossip."""

    def observations(self, phase: str) -> list[Observation]:
        """Returns what must happen in a phase."""
        found = list(self._of_store(phase)) if self.has_store else []
        return found + list(self._of_gossip(phase))

    def violations(self) -> Iterator[str]:
        """Yields each broken promise."""
        for phase in PHASES:
            for side, text, ms in self.observations(phase):
                if ms is None:
                    yield f"not seen while {phase}: {side.upper()} {text}"
        for name in NEED_MAJORITY:
            if any(not one.error for one in self._during("split", "a", name)):
                yield f"{name} succeeded at A without a majority"
        yield from self._check_register()
        yield from self._check_log()
        yield from self._check_terms()
        for one in self._succeeded("read settings"):
            if one.result.items() & SETTINGS["a"].items():
                yield f"a setting of the minority took effect: {one.result}"

    def outcomes(self, side: str, name: str) -> str:
        """Says how the calls of one kind ended during the split."""
        counts = Counter(one.error or "ok" for one in self._during("split", side, name))
        return ", ".join(f"{amount} {outcome}" for outcome, amount in counts.most_common())

    # -- what must happen --------------------------------------------------------------------------

    def _of_store(self, phase: str) -> Iterator[Observation]:
        for side in "ab":
            is_minority = (phase, side) == ("split", "a")
            for name in NEED_MAJORITY if phase == "split" else REPEATED:
                if is_minority:
                    calls = self._during(phase, side, name)
                    ms = next((one.ms for one in calls if one.error in NO_MAJORITY), None)
                    yield Observation(side, f"{name}: no majority", ms)
                else:
                    ms = self._since(phase, side, name, lambda _: True)
                    yield Observation(side, f"{name}: succeeds", ms)
            wanted = SETTINGS["before" if is_minority or phase == "whole" else "b"]
            text = "reads " + ", ".join(f"{name} {value}" for name, value in wanted.items())
            yield Observation(side, text, self._since(phase, side, "read settings", wanted.__eq__))
        leader = "a" if phase == "whole" else "b"
        yield Observation(leader, "lead: is the leader", self._since(phase, leader, "lead", bool))
        if phase == "split":
            ended = self._since(phase, "a", "lead", lambda epoch: epoch is None)
            yield Observation("a", "lead: knows that its term has ended", ended)
            yield Observation(
                "a", "stale get: succeeds", self._since(phase, "a", "stale get", bool)
            )

    def _of_gossip(self, phase: str) -> Iterator[Observation]:
        for side in self.members:
            sides = side if phase == "split" else "ab"
            names = sorted(name for one in sides for name in self.members[one])
            text = f"only {', '.join(names)}" if phase == "split" else f"all {len(names)} members"
            seen = self._since(phase, side, "members", names.__eq__)
            yield Observation(side, f"gossip: sees {text}", seen)
            if phase == "healed":
                heard = self._since(phase, side, "news", {"a", "b"}.issubset)
                yield Observation(side, "gossip: has the other side's metadata of the split", heard)

    def _since(self, phase: str, side: str, name: str, test: Callable[[Any], bool]) -> int | None:
        """Returns since when all such calls of the phase have had a result that passes the test."""
        calls = reversed(self._during(phase, side, name))
        passed = takewhile(lambda one: not one.error and test(one.result), calls)
        return min((one.ms for one in passed), default=None)

    def _during(self, phase: str, side: str, name: str) -> list[RecordedCall]:
        """Returns the calls that began and ended in a phase."""
        times = self.times
        start, end = ((0, times.split), (times.cut, times.healed), (times.healed, 0))[
            PHASES.index(phase)
        ]
        calls = (one for one in self.calls if (one.side, one.call) == (side, name))
        ended = (one for one in calls if one.error != "under-way")
        return [one for one in ended if start <= one.began and one.ms < (end or math.inf)]

    # -- what must never happen --------------------------------------------------------------------

    def _succeeded(self, name: str) -> list[RecordedCall]:
        return [one for one in self.calls if one.call == name and not one.error]

    def _not_refused(self, name: str) -> list[RecordedCall]:
        return [one for one in self.calls if one.call == name and not one.refused]

    def _check_register(self) -> Iterator[str]:
        def step(value: str, one: RecordedCall) -> str | None:
            if one.call == "set":
                return str(one.value)
            return value if value == (one.result or "") else None

        writes = self._not_refused("set")
        reads = self._succeeded("get")
        # a write of unknown outcome that nobody read explains nothing, and doubles the search
        seen = {one.result for one in reads}
        calls = [one for one in (*writes, *reads) if not one.error or one.value in seen]
        history = [TimedCall(one, one.began, math.inf if one.error else one.ms) for one in calls]
        if wrong := find_violation(history, "", step):
            yield f"the register is not linearizable at {wrong.call}"
        if any(one.error for one in self._during("split", "a", "stale get")):
            yield "a stale read failed at A, although it has a voter"
        old = {None, *(one.value for one in writes if one.began <= self.times.cut)}
        for value in {one.result for one in self._during("split", "a", "stale get")} - old:
            yield f"a stale read at A returned {value}, which was not committed"

    def _check_log(self) -> Iterator[str]:
        reads = self._succeeded("read log")
        log: list[str] = max((one.result for one in reads), key=len, default=[])
        if any(one.result != log[: len(one.result)] for one in reads):
            yield "the sides have read different logs"
        for value in Counter(log) - Counter(one.value for one in self._not_refused("append")):
            yield f"the log has {value} twice, or although it was refused"
        for one in self._succeeded("append"):
            later = (read.result for read in reads if read.began > one.ms)
            if any(entries[one.result - 1 : one.result] != [one.value] for entries in later):
                yield f"the log lacks {one.value}, acknowledged at index {one.result}"

    def _check_terms(self) -> Iterator[str]:
        valid = [one for one in self._succeeded("lead") if one.result]
        firsts = {(one.side, one.result): one for one in reversed(valid)}
        for (side, epoch), first in firsts.items():
            others = (one for one in valid if (one.side, one.result) != (side, epoch))
            if any(one.result <= epoch and one.began > first.ms for one in others):
                yield f"two leaders: another term was valid after epoch {epoch} had begun"
            if first.began >= self.times.healed:
                yield f"the heal unseated the application's leader: epoch {epoch}"
            elif side == "a" and first.began > self.times.cut + partition_verdict.MARGIN_MS:
                yield f"A won epoch {epoch} without a majority"


def check_supervisors(
    times: PartitionTimes, survived: Iterable[Event], lost_side: Sequence[Event]
) -> Iterator[str]:
    """Yields what a store should have prevented, by the events of each side's Redis."""
    at_a = [one for one in lost_side if one.kind == "leader-elected"]
    for one in at_a:
        if one.ms > times.cut + partition_verdict.MARGIN_MS:
            yield f"supervisor {one.subject} was elected at A without a majority"
    if not any(one.kind == "read-only" and "voters" in one.detail for one in lost_side):
        yield "A did not become read-only for lack of voters"
    for one in survived:
        if one.kind == "read-only":
            yield f"the majority became read-only {one.detail}"
        elif one.kind == "leader-elected" and one.ms >= times.healed:
            yield f"the heal unseated the leading supervisor: {one.subject} was elected"
