"""Track records: how the latest runs of each agent ended, by task name.

Tasks are similar if their names share words: `deploy_api` and `deploy_web`. The runs of a similar
task count with the Jaccard index of these words, those of the same task count fully.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from coordq.base.confidence_interval import wilson_interval
from coordq.base.json_fields import JSONFields
from coordq.base.tokenizer import words

SIMILARITY_MIN: Final = 0.25
RUNS_KEPT: Final = 32
"""Older runs no longer count, so that an agent that was repaired recovers."""
RUNS_MIN: Final = 3
"""An agent with fewer runs is a newcomer, and nobody is preferred to it."""
RETRY_AFTER_MS: Final = 600_000
"""Nobody is preferred to an agent whose last run is older: it may have become better."""


@dataclass(frozen=True, slots=True)
class TrackRecord(JSONFields):
    """The latest runs, at most 32, of one agent at the tasks of one name."""

    agent: str
    task: str
    outcomes: str
    """A letter for each run, oldest first: s succeeded, f failed."""
    last_ms: int
    """When the last one ended, in milliseconds since 1970."""


@dataclass(frozen=True, slots=True)
class Experience:
    """The runs of one agent at a task and at similar ones."""

    records: tuple[TrackRecord, ...]
    succeeded: float
    """Weighted by similarity, like `runs`."""
    runs: float

    def adjust(self, prior: float) -> float:
        """Returns the success rate at these tasks; `prior` counts like one more run."""
        return (self.succeeded + prior) / (self.runs + 1)

    def describe(self) -> str:
        """Returns the reason that a recommendation gives."""
        outcomes = "".join(record.outcomes for record in self.records)
        names = ", ".join(record.task for record in self.records[:3])
        more = ", ..." if self.records[3:] else ""
        return (
            f"at similar tasks ({names}{more}) it succeeded in {outcomes.count('s')} of its last "
            f"{len(outcomes)}"
        )


@lru_cache(maxsize=4096)
def _name_words(name: str) -> frozenset[str]:
    return frozenset(words(name)) or frozenset((name,))


def experience_by_agent(records: Iterable[TrackRecord], task: str) -> dict[str, Experience]:
    """Returns the experience of each agent that has run this task or a similar one."""
    wanted = _name_words(task)
    similar: dict[str, list[tuple[float, TrackRecord]]] = {}
    for record in records:
        own = _name_words(record.task)
        shared = len(own & wanted)
        if shared and (weight := shared / len(own | wanted)) >= SIMILARITY_MIN:
            similar.setdefault(record.agent, []).append((weight, record))
    return {
        agent: Experience(
            tuple(record for _, record in sorted(found, key=lambda one: (-one[0], one[1].task))),
            sum(weight * record.outcomes.count("s") for weight, record in found),
            sum(weight * len(record.outcomes) for weight, record in found),
        )
        for agent, found in similar.items()
    }


def better_agents(
    experience: Mapping[str, Experience], *, now_ms: int, limit: int
) -> dict[str, list[str]]:
    """Returns for each agent up to `limit` that are preferred to it, best first.

    One is preferred if even the lower bound of its success rate is above the other's rate, so that
    chance seldom decides, and no two agents wait for each other.
    """
    known = {agent: one for agent, one in experience.items() if one.runs >= RUNS_MIN}
    bounds = {
        agent: wilson_interval(int(one.succeeded), round(one.runs))[0]
        for agent, one in known.items()
    }
    best = sorted(bounds, key=lambda agent: (-bounds[agent], agent))[:limit]
    return {
        agent: better
        for agent, one in known.items()
        if now_ms - max(record.last_ms for record in one.records) < RETRY_AFTER_MS
        and (better := [other for other in best if bounds[other] > one.succeeded / one.runs + 1e-9])
    }
