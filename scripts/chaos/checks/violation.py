"""A guarantee that was broken."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from chaos.history.lost_writes import LostWrite


@dataclass(frozen=True, slots=True)
class Violation:
    """Something happened that coordq's guarantees exclude."""

    rule: str
    """One of the rules of `checker`."""
    subject: str
    """A task, queue, message or epoch."""
    evidence: str
    cause: LostWrite | None = None
    """The lost write from which it follows directly, if there is one."""

    @property
    def excused(self) -> bool:
        """Whether a lost write explains it."""
        return self.cause is not None

    def to_json(self) -> dict[str, Any]:
        """As plain JSON."""
        cause = {"cause": str(self.cause)} if self.cause else {}
        return {"rule": self.rule, "subject": self.subject, "evidence": self.evidence, **cause}
