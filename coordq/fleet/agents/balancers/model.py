"""The base of all load balancers.

A balancer gets candidates, picks one, and learns how the call went. It lives in one process and
knows what it has seen itself; `BalancerCandidate` carries what the fleet knows. All of them follow
these rules:

- an agent with an open circuit breaker is never picked, one with a half-open one has one call at a
  time;
- a new agent gets a tenth of its share at first, and all of it after `warm_up_s`;
- a failure halves an agent's trust, down to a tenth, and a success restores a tenth of it: its
  share is weight x warm-up x trust.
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
"""The part of its share that a new agent gets at first."""
TRUST_MIN: Final = 0.1
FAILED_MS: Final = 5_000.0
"""A failure counts as this duration if it was shorter: failing fast is not being fast."""
WEIGHT_MIN: Final = 1e-6
SPARE: Final = 100
"""How many agents that are no candidates any more are remembered."""


@dataclass(frozen=True, slots=True)
class BalancerCandidate:
    """An agent that can be picked."""

    name: str
    weight: float = 1.0
    running: int = 0
    """Tasks and messages that it handles now, from all callers."""
    breaker: str = "closed"
    """closed, half-open or open."""


@dataclass(slots=True)
class AgentObservation:
    """What a balancer has seen of an agent."""

    since_s: float
    in_flight: int = 0
    trust: float = 1.0
    picked: int = 0
    """The number of its last pick."""


class Balancer:
    """Picks one of several agents; a subclass decides how. Thread-safe.

    Args:
        warm_up_s: How long new agents get a smaller share; 0: not at all.
        clock: Monotonic seconds.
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
                f"warm_up_s={warm_up_s!r}: give seconds from 0.", option="warm_up_s"
            )
        self._warm_up_s = warm_up_s
        self._clock = clock
        self._rng = rng or random.SystemRandom()  # forks of a seeded one would choose alike
        self._lock = ProcessLock()
        self._seen: dict[str, AgentObservation] = {}
        self._picks = 0
        self._begin()

    def _begin(self) -> None:
        """Initializes the state of the subclass."""

    def pick(self, candidates: Sequence[BalancerCandidate]) -> str | None:
        """Picks a candidate, which counts as busy until `record_call`; None without one."""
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
        """Takes a pick back, for which no call was made; nothing is learnt from it."""
        with self._lock:
            observation = self._seen.get(name)
            if observation is not None:
                observation.in_flight = max(0, observation.in_flight - 1)

    def record_call(self, name: str, *, ms: float, ok: bool = True) -> None:
        """Reports the end of a call. Agents that are not remembered are ignored."""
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
        """Deletes the state of an agent that is no candidate any more."""

    def _is_available(self, candidate: BalancerCandidate) -> bool:
        """Returns whether the circuit breaker allows a call."""
        if candidate.breaker == "closed":
            return True
        return candidate.breaker == "half-open" and not self._seen[candidate.name].in_flight

    def _share(self, candidate: BalancerCandidate, now: float) -> float:
        """Returns a candidate's present share: weight x warm-up x trust."""
        observation = self._seen[candidate.name]
        warmth = 1.0
        age_s = now - observation.since_s
        if age_s < self._warm_up_s:
            warmth = COLD + (1 - COLD) * age_s / self._warm_up_s
        return max(WEIGHT_MIN, candidate.weight * warmth * observation.trust)

    def _busy(self, candidate: BalancerCandidate) -> int:
        """Returns a candidate's calls in progress: as it reports, or ours if they are more."""
        return max(candidate.running, self._seen[candidate.name].in_flight)

    def _track_candidates(self, candidates: Sequence[BalancerCandidate], now: float) -> None:
        """Adds new candidates, and deletes some that are gone."""
        is_first_pick = not self._seen
        for candidate in candidates:
            if candidate.name not in self._seen:
                # candidates of the first pick are new to us, but warmed up
                self._seen[candidate.name] = AgentObservation(
                    now - self._warm_up_s if is_first_pick else now
                )
        if len(self._seen) > 2 * len(candidates) + SPARE:
            present = {candidate.name for candidate in candidates}
            for name, observation in list(self._seen.items()):
                if name not in present and not observation.in_flight:
                    del self._seen[name]
                    self._forget(name)
