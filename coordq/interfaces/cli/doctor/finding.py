"""The result of one check of `coordq doctor`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

Grade = Literal["ok", "warn", "bad", "info"]


@dataclass(frozen=True, slots=True)
class DoctorFinding:
    """The result of one check."""

    check: str
    grade: Grade
    message: str
    facts: dict[str, Any]
    """Values for programs, such as `held` and `expired` of the check `claims`."""

    def to_json(self) -> dict[str, Any]:
        """Returns the fields and facts as plain JSON."""
        return {"check": self.check, "grade": self.grade, "message": self.message, **self.facts}


def finding(check: str, grade: Grade, message: str, **facts: Any) -> DoctorFinding:
    """Returns a finding with its facts as keyword arguments."""
    return DoctorFinding(check, grade, message, facts)
