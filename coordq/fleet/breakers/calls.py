"""Operations on circuit breakers, on shard 0. lua/breakers/lib/breaker.lua decides their state."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from itertools import starmap
from typing import Any, Final

from coordq.base.ids import new_id
from coordq.base.names import check_choice, check_is_text
from coordq.base.number_validation import is_whole
from coordq.base.untrusted_data import count_or_zero
from coordq.base.wording import one_line
from coordq.engine.call import Call, NamedArguments, named_call, paged, read_into
from coordq.fleet.breakers.model import Thresholds, check_subject, invalid_breaker, read_thresholds

OVERRIDES: Final = ("open", "closed", "reset")
PROBE_TIMEOUT_MS: Final = 60_000
"""How long a half-open breaker waits for a trial call's result before it allows another."""
AMOUNT_MAX: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class CallReport:
    """Counts of the calls since the last report."""

    calls: int = 0
    failures: int = 0
    rejected: int = 0
    """The number of calls that the breaker rejected."""
    token: str = ""
    """The token of a half-open breaker's trial call, if the report includes such a call."""
    outcome: str = "none"
    """The outcome of the trial call: "good", "bad", or "none" if it should not count."""


@dataclass(frozen=True, slots=True)
class BreakerReply:
    """The breaker state that Redis returns in reply to a `CallReport`."""

    state: str
    forced: str
    """The state that an operator has forced (open or closed), or an empty string."""
    wait_ms: int
    """How long until the breaker should be checked again."""
    allowed: bool
    """Whether the requested call is allowed."""
    token: str
    """Identifies a half-open breaker's trial call. It must be reported with the call's result."""

    @property
    def closed(self) -> bool:
        """Whether all calls are allowed."""
        return self.allowed and not self.token


@dataclass(frozen=True, slots=True)
class BreakerView:
    """The state of a breaker."""

    subject: str
    known: bool
    """Whether the breaker exists in Redis. An unknown breaker counts as closed."""
    state: str
    """One of closed (calls are allowed), open (rejected) or half-open (trial calls only)."""
    forced: str
    """The state that an operator has forced (open or closed), or an empty string."""
    wait_ms: int
    """The time until an open breaker allows trial calls."""
    since_ms: int
    """When the state last changed, in milliseconds since 1970, or 0 if it never has."""
    opened: int
    """How many times the breaker has opened."""
    calls: int
    """The number of calls in the current sliding window."""
    failures: int
    total_calls: int
    """The number of calls since the breaker was created."""
    total_failures: int
    rejected: int
    probes_succeeded: int
    """The number of trial calls that have succeeded while the breaker is half-open."""
    probes_running: int
    """The number of trial calls in progress while the breaker is half-open."""
    has_own_thresholds: bool
    """Whether the breaker has custom thresholds instead of the defaults."""
    thresholds: Thresholds
    set_by: str
    """The operator who set the breaker's state."""
    reason: str
    """The reason for the breaker's current state."""

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as JSON, with the counters grouped under "window" and "total"."""
        return {
            "subject": self.subject,
            "state": self.state,
            "forced": self.forced,
            "wait_ms": self.wait_ms,
            "since_ms": self.since_ms,
            "opened": self.opened,
            "window": {"calls": self.calls, "failures": self.failures},
            "total": {
                "calls": self.total_calls,
                "failures": self.total_failures,
                "rejected": self.rejected,
            },
            "probes_succeeded": self.probes_succeeded,
            "probes_running": self.probes_running,
            "has_own_thresholds": self.has_own_thresholds,
            "thresholds": self.thresholds.to_json(),
            "set_by": self.set_by,
            "reason": self.reason,
        }


def record_calls(
    subject: str,
    report: CallReport | None = None,
    *,
    ask: bool = False,
) -> Call[BreakerReply]:
    """Adds call counts to a breaker. With `ask`, also asks whether the next call is allowed.

    The request is safe to resend after a lost reply. Its counts are added only once. If a half-open
    breaker granted it a trial call, the new reply grants the same trial call.
    """
    counts = report or CallReport()
    for field in ("calls", "failures", "rejected"):
        amount = getattr(counts, field)
        if not is_whole(amount, 0, AMOUNT_MAX):
            raise invalid_breaker(field, f"{field}={amount!r}: give a whole number.")
    args: NamedArguments = {
        "subject": check_subject(subject),
        "nonce": new_id(),
        "calls": counts.calls,
        "failures": counts.failures,
        "refused": counts.rejected,
        "token": counts.token,
        "outcome": counts.outcome,
        "ask": int(ask),
        "trial_ms": PROBE_TIMEOUT_MS,
    }
    return named_call("breakers/record_calls", 0, args, read_into(BreakerReply))


def override(subject: str, state: str, *, by: str, reason: str = "") -> Call[bool]:
    """Opens or closes a breaker until it is reset. Returns whether that changed anything.

    Raises InvalidOption, InvalidInput (invalid-name).
    """
    check_choice("state", state, OVERRIDES)
    by = check_is_text("by", by)
    reason = check_is_text("reason", reason)
    args = (check_subject(subject), state, one_line(by) or "-", one_line(reason))
    return Call("breakers/override", 0, args, lambda reply: reply == 1)


def set_thresholds(
    subject: str, thresholds: Thresholds | None, *, only: Collection[str] | None = None
) -> Call[bool]:
    """Sets a breaker's thresholds. `thresholds=None` restores the defaults.

    If `only` is given, the thresholds that it does not name stay unchanged.
    """
    text = "" if thresholds is None else thresholds.to_text(only)
    return Call("breakers/set", 0, (check_subject(subject), text), lambda reply: reply == 1)


def get_breakers(*subjects: str) -> Call[tuple[BreakerView, ...]]:
    """Reads the named breakers, or the 1,000 most recently used if no name is given."""
    for subject in subjects:
        check_subject(subject)

    return paged("breakers/get", 0, subjects, lambda reply: tuple(starmap(_view, reply[1])))


def _view(subject: str, known: int, state: str, forced: str, *rest: Any) -> BreakerView:
    wait_ms, since, opened, window, totals, good, tried, own, thresholds, set_by, reason = rest
    calls, failures = (count_or_zero(count) for count in window)
    all_calls, all_failures, refused = (count_or_zero(count) for count in totals)
    return BreakerView(
        subject=subject,
        known=known == 1,
        state=state,
        forced=forced,
        wait_ms=wait_ms,
        since_ms=count_or_zero(since),
        opened=count_or_zero(opened),
        calls=calls,
        failures=failures,
        total_calls=all_calls,
        total_failures=all_failures,
        rejected=refused,
        probes_succeeded=count_or_zero(good),
        probes_running=tried,
        has_own_thresholds=own == 1,
        thresholds=read_thresholds(thresholds),
        set_by=set_by,
        reason=reason,
    )


def breaker_subject(agent: str) -> str:
    """Returns the name of an agent's circuit breaker."""
    return f"agent:{agent}"
