"""Limits compared with a small model, for any order of events.

Redis's clock cannot be moved, but the times with which it is compared can: `pass_time` moves all of
them into the past. The model does not compute how much a rate has regained. It checks what must
always be true: no more permits are used than were free, no more tasks start than were paid for, and
no task waits that nothing would release. At the end, every task has ended.
"""

from __future__ import annotations

import secrets
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from coordq.engine.sync_engine import open_engine
from coordq.work.limits import calls
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.model import TaskState
from tests.forms import by_form
from tests.work.limits.limit_helpers import get_limit, pass_time
from tests.work.limits.limit_helpers import set_limit as allow
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import run_audit

pytestmark = pytest.mark.integration

NAMES = ("a", "b:k", "b")
HOUR_MS = 3_600_000
FATES = ("succeeded", "failed", "retry", "snooze", "release", "rate-limited", "crash", "reclaim")
any_of = st.integers(0, 10_000)


class LimitsMachine(RuleBasedStateMachine):
    """A shard with limits, and checks after every step."""

    url = ""

    def __init__(self) -> None:
        super().__init__()
        self.engine = open_engine(self.url, namespace=f"l-{secrets.token_hex(6)}")
        self.shard = ShardClient(self.engine)
        self.most: dict[str, int] = {}
        self.ids: list[str] = []
        self.held: list[Claim] = []

    def teardown(self) -> None:
        self.drain()
        names = list(self.shard.keys_of_shard())
        if names:
            self.shard.execute("UNLINK", *names)
        self.engine.close()

    # -- operations ----------------------------------------------------------------------------

    @rule(
        name=st.sampled_from(NAMES),
        most=st.integers(0, 3),
        rate=st.sampled_from((None, "2/hour", "5/min")),
        window=st.sampled_from(("bucket", "sliding")),
        quota=st.sampled_from((None, "3/day")),
    )
    def set_limit(
        self, name: str, most: int, rate: str | None, window: str, quota: str | None
    ) -> None:
        """Set or change a limit."""
        if not (most or rate or quota):
            return
        window = window if rate else "bucket"
        allow(self.shard, name, concurrency=most, rate=rate, window=window, quota=quota)
        self.most[name] = most

    @rule(name=st.sampled_from(NAMES))
    def take_limit_away(self, name: str) -> None:
        """Delete a limit; its tasks wait until it is set again."""
        self.shard.run(calls.delete_limit(0, name))
        self.shard.run(calls.release_waiting(0, name))
        self.most.pop(name, None)

    @rule(name=st.sampled_from(NAMES), on=st.booleans())
    def pause(self, name: str, *, on: bool) -> None:
        """Pause or resume a limit."""
        self.shard.run(calls.pause_limit(0, name, HOUR_MS if on else 0))
        self.shard.run(calls.release_waiting(0, name))

    @rule(
        limits=st.sets(st.sampled_from(("a", "b:k", "b:other")), max_size=3),
        priority=st.sampled_from(("critical", "normal", "low")),
        cost=st.integers(0, 4),
        amount=st.integers(1, 3),
    )
    def enqueue(self, limits: set[str], amount: int, **options: Any) -> None:
        """Enqueue some tasks that count against limits."""
        for _ in range(amount):
            self.ids.append(self.shard.enqueue(limits=tuple(sorted(limits)), **options))

    @rule(want=st.integers(1, 5))
    def claim(self, want: int) -> None:
        """Claim tasks, and check that their permits were free."""
        before = self.running()
        claims = self.shard.claim(want).claims
        self.held += claims
        now = self.running()
        for limiter, amount in now.items():
            most = self.most_of(limiter)
            assert not most or amount <= max(most, before.get(limiter, 0)), limiter

    @rule(number=any_of, fate=st.sampled_from(FATES), units=st.sampled_from((None, 0.0, 2.5)))
    def end(self, number: int, fate: str, units: float | None) -> None:
        """End a run, in any way."""
        if not self.held:
            return
        claim = self.held.pop(number % len(self.held))
        if fate == "crash":
            self.shard.release(claim, reason="crash")
        elif fate == "reclaim":
            self.shard.expire_leases(claim)
            self.shard.reclaim_expired()
        else:
            body = b"a" if fate == "rate-limited" else b"{}"
            self.shard.finish(TaskOutcome(fate, claim.id, claim.fence, body, 1_000, units=units))

    @rule(number=any_of)
    def cancel(self, number: int) -> None:
        """Cancel a task in any state."""
        if self.ids:
            self.shard.cancel(self.ids[number % len(self.ids)])

    @rule(ms=st.sampled_from((10, 1_001, 60_000, HOUR_MS, 24 * HOUR_MS)))
    def time_passes(self, ms: int) -> None:
        """Let time pass, and process what is due."""
        pass_time(self.shard, ms)
        self.shard.promote()

    @rule()
    def audit(self) -> None:
        """An audit finds nothing."""
        assert run_audit(self.shard, dry_run=True).findings == []

    # -- checks --------------------------------------------------------------------------------

    def most_of(self, limiter: str) -> int:
        """How many may run under a limit; 0: any number."""
        return self.most.get(limiter, self.most.get(limiter.partition(":")[0], 0))

    def running(self) -> dict[str, int]:
        """How many tasks hold permits of each limit."""
        return {
            limiter: get_limit(self.shard, limiter).running for limiter in ("a", "b:k", "b:other")
        }

    @invariant()
    def indexes_are_right(self) -> None:
        """The shard passes the audit."""
        self.shard.audit()

    @invariant()
    def nobody_waits_for_nothing(self) -> None:
        """A running task holds what the waiting ones need, or time will release them."""
        limiters = self.shard.run(calls.list_limiters(0))
        for view in self.shard.run(calls.get_limits(0, *limiters)) if limiters else ():
            if view.waiting and view.next_start_ms is not None:
                due = self.shard.execute("ZSCORE", self.shard.key("due"), f"l{view.limiter}")
                assert due is not None, view

    def drain(self) -> None:
        """Let time pass and run tasks until all have ended."""
        for name in {"a", "b"} - self.most.keys():  # Tasks wait for a limit that is not set.
            allow(self.shard, name, unlimited=True)
        for _ in range(400):
            for claim in self.held:
                self.shard.finish_one(claim)
            self.held = list(self.shard.claim(50).claims)
            if not self.held and not self.shard.stats().due:
                break
            pass_time(self.shard, 24 * HOUR_MS)
        states = {task_id: self.shard.task(task_id).state for task_id in self.ids}
        assert all(state.ended for state in states.values()), states
        assert TaskState.READY not in states.values()


@pytest.mark.long
@pytest.mark.has_long_form
def test_limits_hold_in_any_order_of_events(redis_url: str) -> None:
    """Hypothesis generates the events, and finds the shortest sequence that fails."""

    class Here(LimitsMachine):
        url = redis_url

    run_state_machine_as_test(
        Here,
        settings=settings(
            max_examples=by_form(short=15, long=40),
            stateful_step_count=30,
            deadline=None,
            suppress_health_check=list(HealthCheck),
        ),
    )
