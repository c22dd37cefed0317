"""The base class of all load balancers.

A balancer picks one of the agents that it is given, and records the outcome of the call. These
records are local to one process. Fleet-wide data is passed in with each `BalancerCandidate`.

An agent with an open circuit breaker is never picked. A half-open breaker allows one call at a
time.

An agent's *share* of the calls is its configured weight, multiplied by two factors:

- *Warm-up* starts at 0.1 for a new agent, and reaches 1 after `warm_up_s`.
- *Trust* is halved by each failure, down to 0.1. Each success adds 0.1, up to 1.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final

from coordq.base import clock
from coordq.base.durations import as_seconds
from coordq.base.number_validation import is_number
from coordq.base.process_local import ProcessLock
from coordq.errors import InvalidOption

WARM_UP_S: Final = 10.0
COLD: Final = 0.1
"""The fraction of its normal share of calls that a new agent gets at the start of its warm-up."""
TRUST_MIN: Final = 0.1
FAILED_MS: Final = 5_000.0
"""The minimum duration that is recorded for a failed call.

Without it, an agent that fails instantly would look fast, and would get more calls.
"""
WEIGHT_MIN: Final = 1e-6
SPARE: Final = 100
"""Limits the statistics that a balancer keeps about agents that are no longer candidates.

These statistics are dropped once the balancer tracks more than `2 * len(candidates) + SPARE`
agents.
"""


@dataclass(frozen=True, slots=True)
class BalancerCandidate:
    """An agent that can be picked."""

    name: str
    weight: float = 1.0
    running: int = 0
    """The number of tasks and messages that the agent is handling for all callers."""
    breaker: str = "closed"
    """The state of the agent's circuit breaker: closed, half-open or open."""


@dataclass(slots=True)
class AgentObservation:
    """A balancer's local statistics about one agent."""

    since_s: float
    in_flight: int = 0
    trust: float = 1.0
    picked: int = 0
    """The value of the balancer's pick counter when this agent was last picked."""


class Balancer:
    """Picks one of several agents; a subclass decides how. Thread-safe.

    Args:
        warm_up_s: How long new agents get a smaller share of the calls. 0 disables the warm-up.
        clock: A function that returns monotonic time in seconds.
        rng: The source of random choices.
    """

    name: ClassVar[str]

    def __init__(
        self,
        *,
        warm_up_s: float = WARM_UP_S,
        clock: Callable[[], float] = clock.monotonic,
        rng: random.Random | None = None,
    ) -> None:
        warm_up_s = as_seconds(warm_up_s)
        if not is_number(warm_up_s, 0) or warm_up_s == float("inf"):
            raise InvalidOption(
                f"warm_up_s={warm_up_s!r}: give 0 or more seconds.", option="warm_up_s"
            )
        self._warm_up_s = warm_up_s
        self._clock = clock
        # Default to SystemRandom. With a seeded generator, forked processes would all make the same
        # choices.
        self._rng = rng or random.SystemRandom()
        self._lock = ProcessLock()
        self._seen: dict[str, AgentObservation] = {}
        self._picks = 0
        self._begin()

    def _begin(self) -> None:
        """Initializes the state of the subclass."""

    def pick(self, candidates: Sequence[BalancerCandidate]) -> str | None:
        """Picks an agent to call, or returns None.

        The agent counts as having one more call in flight until `record_call` is called.
        """
        with self._lock:
            now = self._clock()
            self._track_candidates(candidates, now)
            chosen = self._choose(candidates, now)
            if chosen is None:
                return None
            self._picks += 1
            observation = self._seen[chosen.name]
            observation.in_flight += 1
            observation.picked = self._picks
            return chosen.name

    def cancel_pick(self, name: str) -> None:
        """Undoes a pick for which no call was made, without recording an outcome."""
        with self._lock:
            observation = self._seen.get(name)
            if observation is not None:
                observation.in_flight = max(0, observation.in_flight - 1)

    def record_call(self, name: str, *, ms: float, ok: bool = True) -> None:
        """Records the duration and outcome of a call. Unknown agents are ignored."""
        with self._lock:
            observation = self._seen.get(name)
            if observation is None:
                return
            observation.in_flight = max(0, observation.in_flight - 1)
            if ok:
                observation.trust = min(1.0, observation.trust + 0.1)
                counted_ms = max(0.0, ms)
            else:
                observation.trust = max(TRUST_MIN, observation.trust / 2)
                counted_ms = max(ms, FAILED_MS)
            self._learn(name, counted_ms, self._clock())

    def _choose(
        self, candidates: Sequence[BalancerCandidate], now: float
    ) -> BalancerCandidate | None:
        """Chooses one of the candidates that are available."""
        raise NotImplementedError

    def _learn(self, name: str, ms: float, now: float) -> None:
        """Learns from the duration of a call. A failure counts as at least FAILED_MS."""

    def _forget(self, name: str) -> None:
        """Deletes the state of an agent that is no longer a candidate."""

    def _available(self, candidates: Sequence[BalancerCandidate]) -> list[BalancerCandidate]:
        return [candidate for candidate in candidates if self._is_available(candidate)]

    def _is_available(self, candidate: BalancerCandidate) -> bool:
        """Returns whether the circuit breaker allows a call."""
        if candidate.breaker == "closed":
            return True
        return candidate.breaker == "half-open" and not self._seen[candidate.name].in_flight

    def _share(self, candidate: BalancerCandidate, now: float) -> float:
        """Returns a candidate's weight, reduced if the agent is new or has recently failed."""
        observation = self._seen[candidate.name]
        warmth = 1.0
        age_s = now - observation.since_s
        if age_s < self._warm_up_s:
            warmth = COLD + (1 - COLD) * age_s / self._warm_up_s
        return max(WEIGHT_MIN, candidate.weight * warmth * observation.trust)

    def _busy(self, candidate: BalancerCandidate) -> int:
        """Returns the number of calls that a candidate is handling.

        This is the higher of the fleet-wide count and this balancer's own count.
        """
        return max(candidate.running, self._seen[candidate.name].in_flight)

    def _track_candidates(self, candidates: Sequence[BalancerCandidate], now: float) -> None:
        """Starts tracking new candidates, and drops former candidates once there are too many."""
        is_first_pick = not self._seen
        for candidate in candidates:
            if candidate.name not in self._seen:
                # The initial candidates were already running, so they skip the warm-up.
                self._seen[candidate.name] = AgentObservation(
                    now - self._warm_up_s if is_first_pick else now
                )
        if len(self._seen) > 2 * len(candidates) + SPARE:
            present = {candidate.name for candidate in candidates}
            for name, observation in list(self._seen.items()):
                if name not in present and not observation.in_flight:
                    del self._seen[name]
                    self._forget(name)
