"""Tests of the outcome that is reported for a handler's exception."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

import coordq
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.control_exceptions import RateLimited, Reject, Retry, Snooze, Suspended
from coordq.work.tasks.stored_error import TotalTimeoutExceeded
from coordq.work.worker.child.running import outcomes
from tests.work.worker.child.test_slots import a_claim


def outcome_of(error: BaseException, *, attempt: int = 1, max_attempts: int = 0) -> TaskOutcome:
    """Returns the outcome for a task that is defined with three attempts."""
    agent = coordq.Agent("tester")

    @agent.task(max_attempts=3)
    def echo() -> None:
        pass

    (handler,) = agent.handlers.values()
    claim = a_claim()
    claim = replace(claim, attempt=attempt, spec=replace(claim.spec, max_attempts=max_attempts))
    return outcomes.of_error(claim, handler, error, chance=lambda: 0.5)


@pytest.mark.parametrize(("after", "delay_ms"), [(0, 0), (2.5, 2500)])
def test_delay_of_retry_replaces_the_backoff(after: float, delay_ms: int) -> None:
    """Zero means at once, not that no delay was given."""
    outcome = outcome_of(Retry(after=after))

    assert (outcome.kind, outcome.delay_ms) == ("retry", delay_ms)


def test_retry_without_a_delay_gets_the_growing_backoff() -> None:
    """A service that is down must not be called in a loop."""
    assert 0 < outcome_of(Retry()).delay_ms < outcome_of(Retry(), attempt=2).delay_ms


@pytest.mark.parametrize(
    ("attempt", "max_attempts", "kind"),
    [(2, 0, "retry"), (3, 0, "failed"), (4, 0, "failed"), (3, 4, "retry"), (1, 1, "failed")],
)
def test_last_attempt_fails_the_task(attempt: int, max_attempts: int, kind: str) -> None:
    """The number that was given at the enqueue overrides that of the definition."""
    for error in (ValueError(), Retry(1)):
        assert outcome_of(error, attempt=attempt, max_attempts=max_attempts).kind == kind


@pytest.mark.parametrize("error", [Snooze(2), RateLimited(2)])
def test_last_attempt_can_be_postponed(error: BaseException) -> None:
    """Waiting costs no attempt."""
    outcome = outcome_of(error, attempt=3)

    assert (outcome.kind, outcome.delay_ms) == ("snooze", 2000)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (Reject("spam"), "rejected: spam"),
        (outcomes.BatchResultCountMismatch(), "result-count"),
        (BaseExceptionGroup("", [ValueError(), Reject("")]), "rejected"),
        (BaseExceptionGroup("", [Reject("first"), Reject("second")]), "rejected: first"),
        (BaseExceptionGroup("", [Snooze(1), TotalTimeoutExceeded("late")]), "deadline"),
    ],
)
def test_final_error_is_not_retried(error: BaseException, reason: str) -> None:
    """That also holds when a TaskGroup has wrapped it."""
    outcome = outcome_of(error)

    assert (outcome.kind, json.loads(outcome.body)["reason"]) == ("failed", reason)


@pytest.mark.parametrize(("timeout", "limit_ms"), [(None, 0), (0, 1), (2.5, 2500)])
def test_only_a_wait_without_a_timeout_is_endless(timeout: float | None, limit_ms: int) -> None:
    """Redis reads 0 as no limit, so a timeout of zero must not be sent as that."""
    wait = Suspended("signal", "go", timeout=timeout)

    assert outcomes.suspended(a_claim(), wait).delay_ms == limit_ms


@pytest.mark.parametrize(
    ("code", "reason", "text"),
    [(0, "exit code 0", "exited with code 0"), (-1, "signal 1", "killed by signal 1")],
)
def test_crash_tells_an_exit_from_a_signal(code: int, reason: str, text: str) -> None:
    """Users look for the cause in different places."""
    crash = outcomes.Crashed(code)

    assert crash.reason == f"crashed: {reason}"
    assert text in str(crash)
