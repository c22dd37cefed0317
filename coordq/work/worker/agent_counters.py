"""Counts each agent's successful and failed runs, and their total duration.

A child writes the counters to the shared claim table, one row per agent. The first row is for
coordq's built-in agent, the following rows are for the loaded agents in loading order, and the last
row is shared by all remaining agents. The parent uses the same order to map rows to agents.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields
from operator import add
from typing import Final

from coordq.work.tasks.queues.worker_info import AgentCounts
from coordq.work.worker.shared_claim_table import AGENT_ROWS, SharedClaimTable

BUILTIN_ROW: Final = 0
OTHERS_ROW: Final = AGENT_ROWS - 1
"""The row shared by all agents that do not have their own row."""
BUILTIN: Final = "coordq"
"""The name of the built-in agent, which every child runs in addition to the user's agents."""
OTHERS: Final = "*"
"""The name under which agents without their own row are counted. It is not a valid agent name."""
FIELDS: Final = tuple(field.name for field in fields(AgentCounts))
"""The counters kept for each agent. `worked_ms` is the total duration of its finished runs.

To add a counter, also increase `shared_claim_table.ROW_WORDS`.
"""

AgentSums = dict[str, list[int]]
"""Maps each agent name to its counters, in the order of `FIELDS`."""


@dataclass(slots=True)
class AgentCounters:
    """The counters of one agent in one child.

    Every task updates them, so they are kept in plain attributes for speed.
    """

    row: int
    succeeded: int = 0
    failed: int = 0
    worked_s: float = 0.0
    running: int = 0


class AgentCounterTable(dict[str, AgentCounters]):
    """Maps each task name to the counters of its agent.

    Args:
        agents: The name and the task names of each agent, in the order of loading.
    """

    def __init__(self, agents: Sequence[tuple[str, Iterable[str]]]) -> None:
        super().__init__()
        rows = agents_by_row([name for name, _ in agents])
        self._by_row = {row: AgentCounters(row) for row in rows}
        for row, (_name, tasks) in enumerate(agents, start=BUILTIN_ROW + 1):
            counters = self._by_row[min(row, OTHERS_ROW)]
            self.update(dict.fromkeys(tasks, counters))

    def __missing__(self, task: str) -> AgentCounters:
        """Returns the counters for a built-in task, or for a task with an unknown name."""
        is_builtin = task.startswith(f"{BUILTIN}.")
        return self._by_row[BUILTIN_ROW if is_builtin else OTHERS_ROW]

    def write(self, claim_table: SharedClaimTable, running: Iterable[str]) -> None:
        """Writes all counters into the claim table.

        Args:
            running: The task name of each claim that the child holds.
        """
        for counters in self._by_row.values():
            counters.running = 0
        for task in running:
            self[task].running += 1
        for counters in self._by_row.values():
            worked_ms = int(counters.worked_s * 1000)
            counts = [counters.succeeded, counters.failed, worked_ms, counters.running]
            claim_table.put_agent_row(counters.row, counts)


def agents_by_row(agents: Sequence[str]) -> dict[int, str]:
    """Returns the name of the agent that each row counts."""
    with_own_row = [BUILTIN, *agents][:OTHERS_ROW]
    names = dict(enumerate(with_own_row))
    names[OTHERS_ROW] = OTHERS
    return names


def read(
    claim_table: SharedClaimTable,
    agents: Sequence[str],
    *,
    exited: bool = False,
    plus: AgentSums | None = None,
) -> AgentSums:
    """Returns the counters in a child's claim table. Agents of the same name count together.

    Args:
        agents: The names of the child's agents, in the order of loading.
        exited: Whether the child has exited, and so runs nothing.
        plus: Counters to add to the result.
    """
    sums = dict(plus or {})
    for row, name in agents_by_row(agents).items():
        counts = claim_table.agent_row(row)
        if exited:
            counts[FIELDS.index("running")] = 0
        if name in sums:
            counts = list(map(add, sums[name], counts, strict=True))
        sums[name] = counts
    return sums


def to_counts(sums: AgentSums) -> dict[str, AgentCounts]:
    """Returns the counters by name, without agents that have done nothing."""
    return {name: AgentCounts(*counts) for name, counts in sums.items() if any(counts)}
