"""Caches circuit breaker state in each process, so that most calls need no round trip.

A breaker's state is cached for a second, so every process sees a change within that time. Failures
are reported immediately. Successes are batched for half a second, and then reported with the next
call. An open breaker is also checked every second, because an operator may have closed it.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from threading import Lock
from typing import Final

from coordq.base.durations import format_duration
from coordq.errors import BreakerOpen
from coordq.fleet.breakers.calls import AMOUNT_MAX, BreakerReply, CallReport
from coordq.fleet.supervisor import cache_invalidation

TRUST_S: Final = 1.0
"""How long a breaker's state is cached."""
RETRY_REDIS_S: Final = 5.0
"""How long to wait before retrying an unreachable Redis."""
BATCH_S: Final = 0.5
"""How long successful calls are batched before they are reported."""
BATCH_MAX: Final = 100


@dataclass(slots=True)
class LocalBreakerState:
    """One breaker's cached state, and the call counts not yet sent to Redis."""

    subject: str
    reply: BreakerReply | None = None
    updated_s: float = float("-inf")
    asked_s: float = float("inf")
    """The start time of the last successful request to Redis."""
    check_again_s: float = float("-inf")
    """When a breaker that is not closed should be checked again."""
    redis_retry_s: float = float("-inf")
    pending: CallReport = field(default_factory=CallReport)
    pending_since_s: float = float("inf")
    lock: Lock = field(default_factory=Lock, compare=False)
    """Callers must hold this lock while they use the state, but not during calls to Redis."""

    def should_ask_redis(self, now_s: float) -> bool:
        """Checks the cached breaker state before a call.

        - Returns True if the cache is outdated, so the caller must ask Redis. Meanwhile, other
          callers keep using the cached state.
        - Returns False if the cached state allows the call.
        - Raises BreakerOpen if the cached state forbids the call.
        """
        if self.is_stale(now_s):
            return True
        if self.reply is None or self.reply.closed:
            return False
        raise self.reject(self.check_again_s - now_s)

    def is_stale(self, now_s: float) -> bool:
        """Returns whether the cached breaker state is outdated, so the caller must ask Redis.

        When the cache expires, only the first caller gets True, so that only one caller refreshes
        it. But if this process has itself changed a breaker, all callers get True until the state
        has been read again.
        """
        reply = self.reply
        is_old = now_s - self.updated_s >= TRUST_S
        was_changed = cache_invalidation.BREAKERS.changed_since(self.asked_s)
        stale = (is_old or was_changed) and now_s >= self.redis_retry_s
        if reply is not None and not reply.closed:
            # The breaker is open or half-open. Ask Redis again once it is time for the next check.
            # Also ask if the cached reply allowed a trial call (`token`), because that permission
            # was for one call only.
            stale = stale or bool(reply.token) or now_s >= self.check_again_s
        if stale:
            self.updated_s = now_s
        return stale

    def reject(self, wait_s: float) -> BreakerOpen:
        """Counts a call that is not allowed, and returns the error to raise."""
        self.pending = replace(self.pending, rejected=min(self.pending.rejected + 1, AMOUNT_MAX))
        reply = self.reply
        state = reply.state if reply is not None else "open"
        who = ", opened by an operator" if reply is not None and reply.forced else ""
        left_s = max(0.0, wait_s)
        return BreakerOpen(
            f"{self.subject} is not called: its circuit breaker is {state}{who}. Try again in "
            f"{format_duration(left_s * 1000)}, or see `coordq fleet breaker show {self.subject}`.",
            subject=self.subject,
            state=state,
            retry_after=round(left_s, 3),
        )

    def update(self, reply: BreakerReply, now_s: float) -> None:
        """Caches the breaker state that Redis returned."""
        self.reply = reply
        self.updated_s = now_s
        self.check_again_s = now_s + reply.wait_ms / 1000

    def admit(self, reply: BreakerReply, now_s: float) -> str:
        """Caches Redis's answer to whether a call is allowed. Raises BreakerOpen if it is not.

        Returns a token if the call is a trial call of a half-open breaker, and otherwise "".
        """
        self.update(reply, now_s)
        if not reply.allowed:
            raise self.reject(reply.wait_ms / 1000)
        return reply.token

    def mark_redis_unreachable(self, report: CallReport, now_s: float) -> None:
        """Records that Redis is unreachable, and keeps the report's counts to send later."""
        pending = self.pending
        self.pending = CallReport(
            min(pending.calls + report.calls, AMOUNT_MAX),
            min(pending.failures + report.failures, AMOUNT_MAX),
            min(pending.rejected + report.rejected, AMOUNT_MAX),
        )
        self.redis_retry_s = now_s + RETRY_REDIS_S

    def admit_without_redis(self, now_s: float) -> None:
        """Decides whether a call is allowed while Redis is unreachable.

        If the breaker was last seen open or half-open, raises BreakerOpen until `check_again_s`.
        All other calls are allowed, so that a Redis outage does not stop the guarded calls.
        """
        if self.reply is None or self.reply.closed:
            return
        if now_s < self.check_again_s:
            raise self.reject(self.check_again_s - now_s)
        self.reply = None

    def count_call(self, *, failed: bool, now_s: float) -> bool:
        """Counts a finished call. Returns whether the counts should be sent to Redis now."""
        pending = self.pending
        self.pending = replace(
            pending,
            calls=min(pending.calls + 1, AMOUNT_MAX),
            failures=min(pending.failures + int(failed), AMOUNT_MAX),
        )
        self.pending_since_s = min(self.pending_since_s, now_s)
        if now_s < self.redis_retry_s:
            return False
        late = now_s - self.pending_since_s >= BATCH_S or self.pending.calls >= BATCH_MAX
        return failed or late

    def take_report(self, token: str = "", outcome: str = "none") -> CallReport:
        """Returns the pending counts as a report, and resets them."""
        report = replace(self.pending, token=token, outcome=outcome)
        self.pending = CallReport()
        self.pending_since_s = float("inf")
        return report
