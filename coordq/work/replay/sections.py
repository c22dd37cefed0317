"""Lets a replay skip finished code that, unlike a step, may wait. A node of a graph is such code.

A *section* numbers its steps, spawns, waits, messages and output chunks separately, as a step does,
so that skipping it changes no other call's identity. Their IDs begin with the section's ID, as in
`draft#1/search#1`. But the calls stay in the scope around the section. They are therefore ordered,
retried and checked against the journal like any other call there.

A section stores *records*, which are steps with special keys:

- `END` has the section's result, and the section's own ID. A replay reads it instead of running the
  code, and so need not repeat any call in the section.
- `PAUSE`, followed by a number, says that the code has stopped, and will start again from its
  beginning. A replay need not repeat the earlier calls, but gets their outcomes if it does.
- `PARALLEL` says that calls of the section have overlapped, so a replay may make them in another
  order. A replay need not repeat this record, since its own calls may not overlap.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import TYPE_CHECKING, Final

from coordq.base import clock
from coordq.work.journal.model import STEP, SUCCEEDED, WAIT, Entry, read_wait_id
from coordq.work.replay.identity import Occurrences, current_section

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.scope import DurableCall

END: Final = "<end>"
PAUSE: Final = "<pause>"
PARALLEL: Final = "<parallel>"
_END_OF_ID: Final = re.compile(r"#\d+(?=/)")


class Section:
    """One pass through a section.

    Args:
        run: The run of the handler.
        key: Unique among the steps and sections of the enclosing step or section.
        same_as: The ID of a finished step, whose nested calls this section repeats and continues.
    """

    def __init__(self, run: DurableRun, key: str, *, same_as: str = "") -> None:
        outer = run.enclosing
        self.run = run
        self.key = key
        self.step = run.steps.current
        """The step inside which the section runs, or None."""
        self.id: str = same_as or (f"{outer.id}/{key}#1" if outer else f"{key}#1")
        self.effect_path: str = f"{outer.effect_path}/{key}#1" if outer else self.id
        self.began_at = clock.monotonic()
        self.has_run_code = False
        """Whether code of the application has begun, which would run again after a hand-over."""
        self.unused_answers = 0
        """How many of its answered questions the code has yet to ask again in this pass."""
        self.occurrences = Occurrences()
        self.published: dict[tuple[str, str], str] = {}

    @property
    def effect_id(self) -> str:
        """The string from which the section's idempotency key is derived."""
        return self.run.journal.after_rewinds(self.effect_path)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Assigns the calls inside the block to this section."""
        self.run.written_files.watch(self.id)
        token = current_section.set(self)
        if self.step is None:
            self.run.sections.running.add(self)
        try:
            yield
        finally:
            self.run.sections.running.discard(self)
            with suppress(ValueError):  # The garbage collector is closing an abandoned coroutine.
                current_section.reset(token)


class Sections:
    """The sections of one run of a handler."""

    def __init__(self, run: DurableRun) -> None:
        self._run = run
        self.running: set[Section] = set()
        """The sections outside steps whose code has started, and has not ended."""

    def are_all_waiting(self, waits: Iterable[DurableCall]) -> bool:
        """Returns whether each running section contains one of these waits.

        The run is not suspended before that, because an interrupted section would run again.
        """
        waiting = [wait.section_id for wait in waits]
        return all(any(at.startswith(one.id) for at in waiting) for one in self.running.copy())

    def has_ended(self, section_id: str) -> bool:
        """Returns whether an earlier run has stored the result of a section."""
        entry = self._run.journal.outcomes.get(f"{STEP} {section_id}")
        return entry is not None and entry.status == SUCCEEDED

    def pauses(self, section_id: str) -> list[Entry]:
        """Returns the `PAUSE` records that earlier runs have stored in a section."""
        found: list[Entry] = []
        outcomes = self._run.journal.outcomes
        while entry := outcomes.get(f"{STEP} {section_id}/{PAUSE} {len(found) + 1}#1"):
            found.append(entry)
        return found

    def may_skip(self, entry: Entry) -> bool:
        """Returns whether an entry's call was made in a section that has since ended or paused."""
        if "/" not in entry.id:
            return False
        return entry.id.endswith(f"/{PARALLEL}#1") or any(
            self.has_ended(outer) or any(entry.number < one.number for one in self.pauses(outer))
            for outer in enclosing_ids(entry)
        )

    def entries_inside(self, outer_id: str) -> list[Entry]:
        """Returns the calls that earlier runs have stored at any depth of a section or step."""
        return self._by_outer_id.get(outer_id, [])

    @cached_property
    def _by_outer_id(self) -> dict[str, list[Entry]]:
        found = defaultdict(list)
        for entry in self._run.journal.calls():
            for outer_id in enclosing_ids(entry):
                found[outer_id].append(entry)
        return found


def enclosing_ids(entry: Entry) -> list[str]:
    """Returns the IDs of the sections and steps around an entry's call, the outermost first."""
    path = read_wait_id(entry.id).name if entry.kind == WAIT else entry.id
    return [path[: end.end()] for end in _END_OF_ID.finditer(path)]
