"""The report of a rehearsal."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, Final, Literal

from coordq.base.json_fields import JSONFields
from coordq.work.replay.effects.call_stack import ACCEPTING_COMMENT

OUTSIDE_A_STEP: Final = " outside a step"
"""In the message about an effect, these words separate the call from its consequences."""
FindingKind = Literal["effect", "connection", "file", "state", "replay", "other"]


@dataclass(frozen=True, slots=True)
class Finding(JSONFields):
    """One thing that a rehearsal has found."""

    kind: FindingKind
    """What was found.

    - "effect": A write outside steps, such as a POST request, an SQL statement or a command.
    - "connection": A call outside steps that may be an effect, as in an unknown protocol.
    - "file": A file that a step has written outside the workspace.
    - "state": A value in the process that a step has changed, and that later code reads.
    - "replay": A replay in a new process that is held, fails, or gets other data or results.
    - "other": A library's own housekeeping, a failed child, or a warning from the task's log.
    """
    file: str
    """The source file. Its path is relative if the file is inside the current folder."""
    line: int
    message: str
    """What the line does, what a crash would do to it, and how to fix it."""
    is_fault: bool = True
    """False for a note, which does not make the rehearsal fail."""

    def __str__(self) -> str:
        label = "" if self.is_fault else "note: "
        return f"{self.file}:{self.line}  {label}{self.message}"


@dataclass(frozen=True, slots=True)
class Rehearsal(JSONFields):
    """The report of `rehearse`. Its string form is the output of `coordq rehearse`."""

    JSON_PROPERTIES: ClassVar = ("ok",)

    faults: list[Finding]
    notes: list[Finding]
    unfinished: str
    """Why the task has not succeeded, or why one of its children has not ended. Otherwise ""."""
    unchecked: list[str]
    """A sentence for each check that was left out."""
    result: Any
    """What the task returned, or None if it has not succeeded."""

    @property
    def ok(self) -> bool:
        """Whether the rehearsal has finished without a fault."""
        return not self.faults and not self.unfinished

    def __str__(self) -> str:
        lines = [*map(str, self.faults), *map(str, self.notes), *self.unchecked]
        if self.unfinished:
            lines.append(f"The rehearsal did not finish. {self.unfinished}")
        if self.faults:
            lines.append("Fix the faults, and rehearse again.")
            lines.append(f"If a reported line is safe, add `{ACCEPTING_COMMENT}` to it.")
        if self.ok:
            lines.append("The task succeeded, and the rehearsal found no fault.")
        return "\n".join(lines)
