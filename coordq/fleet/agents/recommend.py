"""Recommends agents for a task, and explains each agent's score.

The score is the weighted sum of four parts, each from 0 to 1:

- `match` (weight 0.30) is the fraction of the preferred capabilities that the agent has.
- `free` (0.30) is the fraction of the agent's capacity that is free.
- `success` (0.25) is the lower confidence bound of its overall success rate (`wilson_interval`).
- `speed` (0.15) is its speed relative to the fastest candidate, or 0.5 if unknown.

If the agent has run similar tasks, `success` is instead its success rate at those tasks. The
confidence bound above is mixed in as one extra run. With 3 successes in 4 runs and a bound of 0.5,
`success` is (3 + 0.5) / (4 + 1). See `track_record.py`.

Agents with an open circuit breaker are left out. A half-open breaker halves the score.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from heapq import nsmallest
from operator import mul
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from coordq.base.confidence_interval import wilson_interval
from coordq.base.durations import format_duration
from coordq.base.wording import pluralize
from coordq.fleet.agents.directory import AgentView

if TYPE_CHECKING:
    from coordq.fleet.agents.track_record import Experience

UNKNOWN_SPEED: Final = 0.5
HALF_OPEN_FACTOR: Final = 0.5
CLOSED = "closed"
HALF_OPEN = "half-open"
OPEN = "open"

Breakers = Mapping[str, str]
"""The state of the circuit breaker by agent: closed (default), half-open or open."""


class ScoreParts(NamedTuple):
    """The parts of a score, each from 0 to 1."""

    match: float
    free: float
    success: float
    speed: float


WEIGHTS: Final = ScoreParts(match=0.30, free=0.30, success=0.25, speed=0.15)


@dataclass(frozen=True, slots=True)
class Recommendation:
    """An agent with its score and the reasons for it."""

    agent: AgentView
    score: float
    """How well the agent suits the task, from 0 to 1."""
    parts: ScoreParts
    reasons: tuple[str, ...]

    def to_json(self) -> dict[str, Any]:
        """Returns the recommendation as JSON, with rounded scores and only the agent's name."""
        return {
            "agent": self.agent.name,
            "score": round(self.score, 3),
            "parts": {name: round(value, 3) for name, value in self.parts._asdict().items()},
            "reasons": list(self.reasons),
        }


def recommend(
    views: Sequence[AgentView],
    limit: int,
    *,
    preferred: frozenset[str] = frozenset(),
    breakers: Breakers | None = None,
    experience: Mapping[str, Experience] | None = None,
) -> list[Recommendation]:
    """Returns the agents with the highest scores, best first. Ties are broken by name."""
    breakers = breakers or {}
    experience = experience or {}
    available = [view for view in views if breakers.get(view.name) != OPEN]
    fastest_ms = min((_mean_ms(view) for view in available if view.worked_ms), default=0.0)
    ranked = []
    for view in available:
        parts = _parts(view, preferred, fastest_ms, experience.get(view.name))
        score = sum(map(mul, WEIGHTS, parts, strict=True))
        if breakers.get(view.name) == HALF_OPEN:
            score *= HALF_OPEN_FACTOR
        ranked.append((-score, view.name, view, parts))

    recommendations = []
    for negated_score, name, view, parts in nsmallest(limit, ranked):
        reasons = _reasons(view, preferred, fastest_ms, breakers.get(name, CLOSED))
        if name in experience:
            reasons += (experience[name].describe(),)
        recommendations.append(Recommendation(view, -negated_score, parts, reasons))
    return recommendations


def _mean_ms(view: AgentView) -> float:
    """Returns the mean duration of an agent's runs, or 0 if it has had no runs."""
    return view.worked_ms / ((view.succeeded + view.failed) or 1)


def _parts(
    view: AgentView, preferred: frozenset[str], fastest_ms: float, similar: Experience | None
) -> ScoreParts:
    """Returns the four parts of an agent's score, as the top of this module describes them."""
    lowest_rate, _ = wilson_interval(view.succeeded, view.succeeded + view.failed)
    mean_ms = _mean_ms(view)
    return ScoreParts(
        match=len(preferred & view.capabilities) / len(preferred) if preferred else 1.0,
        free=1.0 - view.load,
        success=similar.adjust(lowest_rate) if similar else lowest_rate,
        speed=fastest_ms / mean_ms if mean_ms else UNKNOWN_SPEED,
    )


def _reasons(
    view: AgentView, preferred: frozenset[str], fastest_ms: float, breaker: str
) -> tuple[str, ...]:
    reasons = [_match(view, preferred)] if preferred else []
    reasons.append(_capacity(view))
    reasons.append(_success(view))
    mean_ms = _mean_ms(view)
    if mean_ms:
        beside = (
            "the fastest" if mean_ms <= fastest_ms else f"the fastest {format_duration(fastest_ms)}"
        )
        reasons.append(f"takes {format_duration(mean_ms)} on average, {beside}")
    if breaker == HALF_OPEN:
        reasons.append("its circuit breaker is half-open, which halves its score")
    return tuple(reasons)


def _match(view: AgentView, preferred: frozenset[str]) -> str:
    has = sorted(preferred & view.capabilities)
    lacks = sorted(preferred - view.capabilities)
    parts = []
    if has:
        parts.append(f"has {', '.join(has)}")
    if lacks:
        parts.append(f"lacks {', '.join(lacks)}")
    return " and ".join(parts)


def _capacity(view: AgentView) -> str:
    if not view.slots:
        return f"{view.load:.0%} busy, as it reports"
    where = "its worker" if len(view.workers) == 1 else f"its {len(view.workers)} workers"
    runs = pluralize(view.running, "task")
    return f"{view.load:.0%} busy: it runs {runs}, {where} can run {view.slots}"


def _success(view: AgentView) -> str:
    runs = view.succeeded + view.failed
    if not runs:
        # Say "not known yet" instead of "has never run". Run counts are reported only at intervals,
        # so the agent may have had runs that are not counted yet.
        return "its overall success rate is not known yet"
    least, _ = wilson_interval(view.succeeded, runs)
    return f"{view.succeeded} of {pluralize(runs, 'run')} succeeded: a rate of at least {least:.0%}"
