"""Compares the circuit breaker in Redis with a model, in random histories."""

from __future__ import annotations

from typing import Any, ClassVar

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from coordq.fleet.breakers import calls
from coordq.fleet.breakers.model import Thresholds
from tests.fleet.breakers.breaker_helpers import (
    pass_time,
    read_breaker,
    report_calls,
    report_probe,
    request_call,
    still_window,
)
from tests.fleet.breakers.breaker_model import Model
from tests.forms import by_form
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

FEW = st.integers(0, 4)


class BreakerMachine(RuleBasedStateMachine):
    """Calls, operators and time in random order."""

    shard: ClassVar[ShardClient]

    @initialize(
        failures=st.integers(1, 6),
        failure_rate=st.sampled_from([0, 0.25, 0.5, 1]),
        min_calls=st.integers(1, 8),
        probes=st.integers(1, 3),
        recovery_tenths=st.integers(1, 12),
    )
    def begin(self, *, recovery_tenths: int, **given: Any) -> None:
        window = still_window(self.shard)
        thresholds = Thresholds(
            **given,
            window=window,
            recovery=recovery_tenths * window / 10,
        )
        names = list(self.shard.keys_of_shard())
        self.shard.execute("UNLINK", "-", *names)
        self.shard.run(calls.set_thresholds("api", thresholds))
        self.model = Model(thresholds)
        self.tokens: list[str] = []

    @rule(good=FEW, bad=FEW)
    def report(self, good: int, bad: int) -> None:
        report_calls(self.shard, good, bad)
        if good + bad:
            self.model.report(good, bad)

    @rule()
    def ask(self) -> None:
        allowed = self.model.ask()
        answer = request_call(self.shard)
        assert answer.allowed == allowed
        assert bool(answer.token) == (allowed and self.model.state == "half-open"
                                      and not self.model.forced)  # fmt: skip
        if answer.token:
            self.model.granted(answer.token)
            self.tokens.append(answer.token)

    @precondition(lambda self: self.tokens)
    @rule(data=st.data(), outcome=st.sampled_from([*["good"] * 4, "bad", "none"]))
    def end(self, data: st.DataObject, outcome: str) -> None:
        token = data.draw(st.sampled_from(self.tokens))
        self.tokens.remove(token)
        report_probe(self.shard, token, outcome)
        self.model.end(token, outcome)

    @rule(tenths=st.integers(1, 12))
    def pass_time(self, tenths: int) -> None:
        pass_time(self.shard, round(tenths * self.model.thresholds.window * 100))
        self.model.now += tenths
        # a probe is given up after a minute, and a tenth is longer
        self.model.tokens.clear()

    @precondition(lambda self: self.model.state == "closed" and not self.model.forced)
    @rule()
    def trip(self) -> None:
        """Report enough failures to open the breaker."""
        amount = self.model.thresholds.min_calls + self.model.thresholds.failures
        self.report(0, amount + self.model.window()[0])

    @precondition(lambda self: self.model.state == "open" and not self.model.forced)
    @rule()
    def recover(self) -> None:
        """Let the breaker stay open until probes are due."""
        self.pass_time(self.model.recovery())

    @rule(what=st.sampled_from(["open", "closed", *["reset"] * 4]))
    def force(self, what: str) -> None:
        self.shard.run(calls.override("api", what, by="ada"))
        self.model.force(what)

    @invariant()
    def matches_the_model(self) -> None:
        if not hasattr(self, "model"):
            return
        view, model = read_breaker(self.shard), self.model
        assert (view.state, view.forced) == (model.state, model.forced)
        assert (view.opened, view.probes_succeeded) == (model.opened, model.good)
        assert (view.calls, view.failures) == model.window()
        assert view.probes_running == len(model.tokens)


@pytest.mark.long
@pytest.mark.has_long_form
def test_a_breaker_behaves_like_the_model(shard: ShardClient) -> None:
    """In sixty histories of up to forty steps, on a real server."""
    machine = type("BreakerMachineHere", (BreakerMachine,), {"shard": shard})

    run_state_machine_as_test(
        machine,
        settings=settings(
            max_examples=by_form(short=20, long=60), stateful_step_count=40, deadline=None
        ),
    )
