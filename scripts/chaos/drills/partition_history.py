"""Checks what the applications on both sides of a network partition have experienced.

The drill in `partition.py` has three phases: the network is "whole", then "split", then "healed".
Side A has a minority of the consensus store's voters, and side B the majority. On each side,
`partition_client.py` repeats a few calls, and writes each outcome to a journal:

- "set", "get" and "stale get" use one register. A stale get needs no majority.
- "append" and "read log" use one ordered log. An append returns its index, from 1.
- "lead" returns the epoch of the side's term as leader, or None once that term has ended.
- "set topology" and the other `CHANGES` change the fleet's settings; "read settings" reads them.
- "members" and "news" return the names and the metadata that gossip has spread.

This module checks two things. Observations must happen in a phase, such as B electing a leader; the
drill waits for them before it goes on. Safety rules must never be broken, such as that there is one
leader at a time. Both sides run on one machine, so their times come from one clock.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from operator import eq
from pathlib import Path
from typing import Any, Final, NamedTuple

from chaos.checks.linearizability import TimedCall, find_violation
from chaos.drills import partition_tasks
from chaos.drills.partition_client import SETTINGS
from chaos.drills.partition_tasks import PartitionTimes
from coordq.work.tasks.events.model import Event

SIDES: Final = ("a", "b")
PHASES: Final = ("whole", "split", "healed")
UNKNOWN: Final = ("outcome-unknown", "under-way")
"""Errors after which a write may or may not have taken effect."""
NO_MAJORITY: Final = ("no-majority", "outcome-unknown")
CHANGES: Final = tuple(f"set {name}" for name in SETTINGS["before"])
REPEATED: Final = ("set", "get", "append", "read log")
NEED_MAJORITY: Final = (*REPEATED, *CHANGES)


@dataclass(frozen=True, slots=True)
class RecordedCall:
    """A call that the client of one side has made."""

    side: str
    call: str
    """The name of the call, such as "get"."""
    began: int
    ms: int
    """When the call ended. Like `began`, in milliseconds since 1970."""
    value: Any = None
    """What the call wrote. No value is written twice to the register or the log."""
    result: Any = None
    error: str = ""
    """The error code. Empty after a success, and "under-way" until a write has returned."""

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
    latest = {}
    for line in partition_tasks.read(folder, "client-*.jsonl"):
        call = RecordedCall(**line)
        latest[call.side, call.call, call.began] = call
    return list(latest.values())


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
        observations: list[Observation] = []
        if self.has_store:
            observations += self._store_observations(phase)
        observations += self._gossip_observations(phase)
        return observations

    def violations(self) -> Iterator[str]:
        """Yields each broken promise."""
        for phase in PHASES:
            for side, text, ms in self.observations(phase):
                if ms is None:
                    yield f"not seen while {phase}: {side.upper()} {text}"
        for name in NEED_MAJORITY:
            if any(not call.error for call in self._during("split", "a", name)):
                yield f"{name} succeeded at A without a majority"
        yield from self._check_register()
        yield from self._check_stale_reads()
        yield from self._check_log()
        yield from self._check_terms()
        for call in self._succeeded("read settings"):
            set_by_minority = call.result.items() & SETTINGS["a"].items()
            if set_by_minority:
                yield f"a setting of the minority took effect: {call.result}"

    def outcomes(self, side: str, name: str) -> str:
        """Says how the calls of one kind ended during the split."""
        counts = Counter(call.error or "ok" for call in self._during("split", side, name))
        return ", ".join(f"{amount} {outcome}" for outcome, amount in counts.most_common())

    # -- what must happen --------------------------------------------------------------------------

    def _store_observations(self, phase: str) -> Iterator[Observation]:
        """Yields what the store must do: serve both sides, but only B during the split."""
        names = NEED_MAJORITY if phase == "split" else REPEATED
        for side in SIDES:
            is_minority = phase == "split" and side == "a"
            for name in names:
                if is_minority:
                    calls = self._during(phase, side, name)
                    ms = next((call.ms for call in calls if call.error in NO_MAJORITY), None)
                    yield Observation(side, f"{name}: no majority", ms)
                else:
                    ms = self._holds_since(phase, side, name, lambda _: True)
                    yield Observation(side, f"{name}: succeeds", ms)
            wanted = SETTINGS["before" if is_minority or phase == "whole" else "b"]
            text = "reads " + ", ".join(f"{name} {value}" for name, value in wanted.items())
            ms = self._holds_since(phase, side, "read settings", partial(eq, wanted))
            yield Observation(side, text, ms)
        leader = "a" if phase == "whole" else "b"
        yield Observation(
            leader, "lead: is the leader", self._holds_since(phase, leader, "lead", bool)
        )
        if phase == "split":
            ended = self._holds_since(phase, "a", "lead", lambda epoch: epoch is None)
            yield Observation("a", "lead: knows that its term has ended", ended)
            yield Observation(
                "a", "stale get: succeeds", self._holds_since(phase, "a", "stale get", bool)
            )

    def _gossip_observations(self, phase: str) -> Iterator[Observation]:
        """Yields what gossip must do: show each side exactly the members that it can reach."""
        for side in self.members:
            sides = (side,) if phase == "split" else SIDES
            names = sorted(name for reachable in sides for name in self.members[reachable])
            text = f"only {', '.join(names)}" if phase == "split" else f"all {len(names)} members"
            seen = self._holds_since(phase, side, "members", partial(eq, names))
            yield Observation(side, f"gossip: sees {text}", seen)
            if phase == "healed":
                heard = self._holds_since(phase, side, "news", {"a", "b"}.issubset)
                yield Observation(side, "gossip: has the other side's metadata of the split", heard)

    def _holds_since(
        self, phase: str, side: str, name: str, test: Callable[[Any], bool]
    ) -> int | None:
        """Returns when a side's final run of good calls in a phase had its first result.

        A call is good if it succeeded and its result passes `test`. Earlier failures do not matter,
        since a side needs time to adapt. Returns None unless the latest call is good.
        """
        calls = reversed(self._during(phase, side, name))
        passed = takewhile(lambda call: not call.error and test(call.result), calls)
        return min((call.ms for call in passed), default=None)

    def _during(self, phase: str, side: str, name: str) -> list[RecordedCall]:
        """Returns the calls that began and ended in a phase."""
        times = self.times
        # An end of 0 means that the phase is still going on.
        bounds = {
            "whole": (0, times.split),
            "split": (times.cut, times.healed),
            "healed": (times.healed, 0),
        }
        start, end = bounds[phase]
        calls = (call for call in self.calls if (call.side, call.call) == (side, name))
        ended = (call for call in calls if call.error != "under-way")
        return [call for call in ended if start <= call.began and call.ms < (end or math.inf)]

    # -- what must never happen --------------------------------------------------------------------

    def _succeeded(self, name: str) -> list[RecordedCall]:
        return [call for call in self.calls if call.call == name and not call.error]

    def _not_refused(self, name: str) -> list[RecordedCall]:
        """Returns the writes that took effect, or may have."""
        return [call for call in self.calls if call.call == name and not call.refused]

    def _check_register(self) -> Iterator[str]:
        """Checks that one order of all writes and reads explains what each read returned."""

        def apply(value: str, call: RecordedCall) -> str | None:
            """Returns the register's value after a call, or None if the call contradicts it."""
            if call.call == "set":
                return str(call.value)
            return value if value == (call.result or "") else None

        writes = self._not_refused("set")
        reads = self._succeeded("get")
        # a write of unknown outcome that nobody read explains nothing, and doubles the search
        seen = {call.result for call in reads}
        calls = [call for call in (*writes, *reads) if not call.error or call.value in seen]
        # A write of unknown outcome may take effect at any later time, so it never ends.
        history = [
            TimedCall(call, call.began, math.inf if call.error else call.ms) for call in calls
        ]
        if wrong := find_violation(history, "", apply):
            yield f"the register is not linearizable at {wrong.call}"

    def _check_stale_reads(self) -> Iterator[str]:
        """Checks that A can read during the split, and gets only values from before the cut."""
        writes = self._not_refused("set")
        stale_reads = self._during("split", "a", "stale get")
        if any(read.error for read in stale_reads):
            yield "a stale read failed at A, although it has a voter"
        before_cut = {None, *(write.value for write in writes if write.began <= self.times.cut)}
        for value in {read.result for read in stale_reads} - before_cut:
            yield f"a stale read at A returned {value}, which was not committed"

    def _check_log(self) -> Iterator[str]:
        """Checks that each read is a prefix of one log, which has each acknowledged entry once."""
        reads = self._succeeded("read log")
        log: list[str] = max((call.result for call in reads), key=len, default=[])
        if any(call.result != log[: len(call.result)] for call in reads):
            yield "the sides have read different logs"
        appended = Counter(append.value for append in self._not_refused("append"))
        for value in Counter(log) - appended:
            yield f"the log has {value} twice, or although it was refused"
        for append in self._succeeded("append"):
            index = append.result
            later_logs = (read.result for read in reads if read.began > append.ms)
            # A slice, because a log that has lost the entry may be too short for an index.
            if any(entries[index - 1 : index] != [append.value] for entries in later_logs):
                yield f"the log lacks {append.value}, acknowledged at index {index}"

    def _check_terms(self) -> Iterator[str]:
        """Checks that terms do not overlap, and that none begins at a cut-off A or at the heal."""
        while_leading = [call for call in self._succeeded("lead") if call.result]
        # The first call that saw each term. In reverse, earlier calls overwrite later ones.
        term_starts = {(call.side, call.result): call for call in reversed(while_leading)}
        for (side, epoch), first in term_starts.items():
            others = (call for call in while_leading if (call.side, call.result) != (side, epoch))
            if any(call.result <= epoch and call.began > first.ms for call in others):
                yield f"two leaders: another term was while_leading after epoch {epoch} had begun"
            if first.began >= self.times.healed:
                yield f"the heal unseated the application's leader: epoch {epoch}"
            elif side == "a" and first.began > self.times.cut + partition_tasks.MARGIN_MS:
                yield f"A won epoch {epoch} without a majority"


def check_supervisors(
    times: PartitionTimes, survived: Iterable[Event], lost_side: Sequence[Event]
) -> Iterator[str]:
    """Yields the supervisors' actions that the consensus store should have prevented.

    Args:
        times: When the phases began.
        survived: The events in B's Redis, which the fleet keeps after the heal.
        lost_side: The events in A's Redis.
    """
    elections_at_a = [event for event in lost_side if event.kind == "leader-elected"]
    for event in elections_at_a:
        if event.ms > times.cut + partition_tasks.MARGIN_MS:
            yield f"supervisor {event.subject} was elected at A without a majority"
    if not any(event.kind == "read-only" and "voters" in event.detail for event in lost_side):
        yield "A did not become read-only for lack of voters"
    for event in survived:
        if event.kind == "read-only":
            yield f"the majority became read-only {event.detail}"
        elif event.kind == "leader-elected" and event.ms >= times.healed:
            yield f"the heal unseated the leading supervisor: {event.subject} was elected"
