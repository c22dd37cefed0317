"""The results of health checks."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

Grade = Literal["ok", "warn", "bad", "info"]
"""The severity of a finding.

`bad` fails `doctor` and `fleet check`. `warn` fails only `doctor --strict`.
"""


class PageLink(NamedTuple):
    """A button that leads to a page of the dashboard."""

    label: str
    path: str
    query: dict[str, str]


@dataclass(frozen=True, slots=True)
class CheckFinding:
    """One result of a check."""

    check: str
    grade: Grade
    message: str
    """The text for users.

    Do not begin it with a case-sensitive name, because the dashboard capitalizes the first letter.
    """
    facts: dict[str, Any]
    """Extra fields for the JSON output, such as `held` and `expired` for the `claims` check."""
    title: str = ""
    """The finding's heading in the dashboard. If it is empty, the check's name is used."""
    link: PageLink | None = None

    @property
    def needs_attention(self) -> bool:
        """Whether the dashboard shows the finding.

        It shows all `bad` and `warn` findings, and those `info` findings that have a link.
        """
        return self.grade in {"bad", "warn"} or (self.grade == "info" and self.link is not None)

    def with_title(self, title: str) -> CheckFinding:
        """Returns a copy with a heading, by which the dashboard groups findings."""
        return replace(self, title=title)

    def with_link(self, label: str, path: str, /, **query: str) -> CheckFinding:
        """Returns a copy with a button that links to a dashboard page."""
        return replace(self, link=PageLink(label, path, query))

    def to_json(self) -> dict[str, Any]:
        """Returns the fields and facts as plain JSON."""
        return {"check": self.check, "grade": self.grade, "message": self.message, **self.facts}


def finding(check: str, grade: Grade, message: str, **facts: Any) -> CheckFinding:
    """Creates a finding. Extra keyword arguments become its `facts`."""
    return CheckFinding(check, grade, message, facts)


class MemoryPart(NamedTuple):
    """A category of data, and how much of Redis's memory it uses."""

    kind: str
    """The category, such as "backlog", "results" or "messages". Unrecognized data is "other"."""
    name: str
    """The queue or channel that holds the data, or "" if this `kind` is reported as one total."""
    size: int
    """The estimated size in bytes."""
