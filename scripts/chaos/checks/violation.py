"""A guarantee that was broken."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Violation:
    """Something happened that coordq's guarantees exclude."""

    rule: str
    """One of the rules of `checker`."""
    subject: str
    """A task, queue, message or epoch."""
    evidence: str
    window: tuple[int, int, int] | None = None
    """(shard, from, to) in ms of the machine's monotonic clock: a failover that lost writes of that
    period excuses the violation. None when nothing does."""
    excused: bool = False
    """Whether the rule itself has found a failover that excuses it."""

    def to_json(self) -> dict[str, Any]:
        """As plain JSON."""
        return {"rule": self.rule, "subject": self.subject, "evidence": self.evidence}
