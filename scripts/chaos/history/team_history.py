"""What the members and the user of each job of `workload.teams` recorded."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

LEAD: Final = "lead"
CHILD: Final = "child"
ENQUEUED: Final = "enqueued"
PLAIN: Final = "plain"
DURABLE: Final = "durable"
DEBATES: Final = (PLAIN, DURABLE)
"""A job has two debates. Each is named after the listener that begins it."""
SPEAKERS: Final = len((LEAD, CHILD, ENQUEUED)) + 2 * len(DEBATES)
CLEAN_UP: Final = -1
"""The number of a turn that is a clean-up step."""
CHUNKS_PER_CALL: Final = 2


class TeamTurn(NamedTuple):
    """A paid call that a job needs once."""

    speaker: str
    """A task, or `<listener>/<debate>`."""
    number: int

    def __str__(self) -> str:
        return f"turn {self.number} of {self.speaker}"

    @property
    def is_durable(self) -> bool:
        """Whether it belongs to the durable listener."""
        return self.speaker.startswith(DURABLE)


class TeamMember(NamedTuple):
    """A run of a task or listener, with the job and tenant that it saw."""

    turn: TeamTurn
    id: str
    job: str
    tenant: str


class LedgerCall(NamedTuple):
    """A line of the ledger. Each call costs one unit."""

    turn: TeamTurn
    id: str
    after: str
    """The ID of a stored call that has led to this one, or ""."""
    fence: int
    pid: int
    ms: int


@dataclass(slots=True)
class Team:
    """One job. Times are on the machine's monotonic clock."""

    kind: str = ""
    tenant: str = ""
    budget: int = 0
    began_ms: int = 0
    is_enqueued: bool = False
    members: list[TeamMember] = field(default_factory=list)
    calls: list[LedgerCall] = field(default_factory=list)
    stored: set[str] = field(default_factory=set)
    """The calls whose step has returned."""
    sent: set[TeamTurn] = field(default_factory=set)
    """The turns for which Redis has acknowledged a message."""
    cancelled_ms: int | None = None
    """When `job.cancel()` first returned."""
    read_ms: int | None = None
    """When the user began to read the bill, after the stream."""
    reviewed_ms: int = 0
    refusal: str = ""
    """The code of the error with which the stream ended, if any."""
    items: Sequence[Sequence[Any]] = ()
    """The chunks and drops of the stream, as [kind, task ID, step, index, chunk]."""
    bill: dict[str, float] = field(default_factory=dict)
    """The cost by speaker."""


def read_team_line(teams: dict[str, Team], line: Sequence[str]) -> None:
    """Adds a line whose kind begins with `team-` to the job that it names."""
    kind, job, ms, *fields = line
    team = teams.setdefault(job, Team())
    match kind, fields:
        case "team-planned", [how, tenant, budget]:
            team.kind, team.tenant, team.budget, team.began_ms = how, tenant, int(budget), int(ms)
        case "team-enqueued", []:
            team.is_enqueued = True
        case "team-member", [speaker, number, *seen]:
            team.members.append(TeamMember(TeamTurn(speaker, int(number)), *seen))
        case "team-call", [speaker, number, call_id, after, fence, pid]:
            turn = TeamTurn(speaker, int(number))
            team.calls.append(LedgerCall(turn, call_id, after, int(fence), int(pid), int(ms)))
        case "team-stored", [call_id]:
            team.stored.add(call_id)
        case "team-sent", [speaker, number]:
            team.sent.add(TeamTurn(speaker, int(number)))
        case "team-cancelled", []:
            team.cancelled_ms = min(int(ms), team.cancelled_ms or int(ms))
        case "team-reviewed", [read_ms, refusal, items, bill]:
            team.read_ms, team.reviewed_ms, team.refusal = int(read_ms), int(ms), refusal
            team.items, team.bill = json.loads(items), json.loads(bill)
        case _:
            raise ValueError(f"unknown line: {line}")
