"""Cumulative run statistics for each agent, stored in Redis so that they outlive workers."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from coordq.engine.call import Call, as_dict

AGENTS_PER_CALL: Final = 100
_TEXT: Final = re.compile(r"(\d{1,16}) (\d{1,16}) (\d{1,16})")


class AgentTotals(NamedTuple):
    """The number of an agent's succeeded and failed runs, and their total duration."""

    succeeded: int = 0
    failed: int = 0
    worked_ms: int = 0

    def text(self) -> str:
        """Encodes the totals as they are stored in Redis."""
        return f"{self.succeeded} {self.failed} {self.worked_ms}"


NO_RUNS: Final = AgentTotals()


def add_agent_totals(
    source: str,
    counts: Mapping[str, AgentTotals],
    saved: Mapping[str, AgentTotals],
    *,
    keep_ms: int,
) -> Call[bool]:
    """Adds to each agent's totals the runs that `source` has counted since its last call.

    `source` identifies a worker process or an outside agent's claim. See lua/agents/add_totals.lua.
    """
    args: list[str] = []
    for name, totals in counts.items():
        args += name, totals.text(), saved.get(name, NO_RUNS).text()
    return Call("agents/add_totals", 0, (source, keep_ms, *args), bool)


def read_totals(flat: Sequence[str]) -> dict[str, AgentTotals]:
    """Parses HASH agent-totals; unreadable entries are left out."""
    return {
        name: AgentTotals(*map(int, match.groups()))
        for name, text in as_dict(flat).items()
        if (match := _TEXT.fullmatch(text))
    }


def most_runs(stored: AgentTotals, live: AgentTotals) -> AgentTotals:
    """Returns whichever totals count more runs: those in Redis, or those from heartbeats."""
    return max(stored, live, key=lambda totals: totals.succeeded + totals.failed)
