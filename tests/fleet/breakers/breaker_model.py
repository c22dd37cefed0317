"""A model of a circuit breaker, which the one in Redis is compared with."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from coordq.fleet.breakers.model import Thresholds


@dataclass
class Model:
    """One breaker. Its clock counts tenths of the window."""

    thresholds: Thresholds
    now: int = 0
    """In tenths of the window."""
    state: str = "closed"
    forced: str = ""
    opened: int = 0
    reopens: int = 0
    good: int = 0
    tokens: set[str] = field(default_factory=set)
    ended: deque[tuple[int, int, int]] = field(default_factory=deque)
    """(when, calls, failures)."""

    def recovery(self) -> int:
        """How long it stays open, in tenths of the window."""
        return round(self.thresholds.recovery * 10 / self.thresholds.window)

    def window(self) -> tuple[int, int]:
        """Calls and failures of the last ten tenths."""
        young = [each for each in self.ended if each[0] > self.now - 10]
        return (sum(each[1] for each in young), sum(each[2] for each in young))

    def become(self, state: str) -> None:
        """Change the state, and reset the counts."""
        self.state, self.good = state, 0
        self.tokens.clear()
        self.ended.clear()
        if state == "open":
            self.opened += 1
            self.reopens = self.now + self.recovery()

    def report(self, good: int, bad: int) -> None:
        """Count calls that have ended."""
        self.ended.append((self.now, good + bad, bad))
        if bad:
            self.judge()

    def judge(self) -> None:
        """Open the breaker if a threshold is reached."""
        calls, failures = self.window()
        at = self.thresholds
        if self.forced or self.state != "closed" or calls < at.min_calls:
            return
        if failures >= at.failures and failures >= at.failure_rate * calls:
            self.become("open")

    def ask(self) -> bool:
        """Whether a call is allowed; a probe is then added by `granted`."""
        if self.forced:
            return self.forced == "closed"
        if self.state == "open" and self.now >= self.reopens:
            self.become("half-open")
        if self.state == "half-open":
            return len(self.tokens) + self.good < self.thresholds.probes
        return self.state == "closed"

    def granted(self, token: str) -> None:
        """Add a probe."""
        self.tokens.add(token)

    def end(self, token: str, outcome: str) -> None:
        """End a probe."""
        if outcome != "none":
            self.ended.append((self.now, 1, int(outcome == "bad")))
        known = token in self.tokens
        self.tokens.discard(token)
        if known and self.state == "half-open" and not self.forced:
            if outcome == "bad":
                self.become("open")
            elif outcome == "good":
                self.good += 1
                if self.good >= self.thresholds.probes:
                    self.become("closed")
        if outcome == "bad":
            self.judge()

    def force(self, what: str) -> None:
        """Set or reset the state as an operator."""
        if what == "reset":
            changed = self.forced or self.state != "closed" or self.window()[0]
            self.forced = ""
            if changed:
                self.become("closed")
        elif self.forced != what:
            self.forced = what
            self.become(what)
