"""Lost-reply cases for the scripts of circuit breakers; see lost_reply_cases.py."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.fleet.breakers import calls
from coordq.fleet.breakers.calls import CallReport
from coordq.fleet.breakers.model import Thresholds
from tests.fleet.breakers.breaker_helpers import pass_time, read_breaker
from tests.fleet.consistency.lost_reply_topology import case
from tests.work.consistency.lost_reply_cases import Check
from tests.work.shard_client import ShardClient

FIVE = CallReport(calls=5, failures=5)


@case
def record_failures(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Five failures count once, and open the breaker once."""

    def check(answer: Any) -> None:
        view = read_breaker(shard, "api")
        assert (answer.state, view.opened, view.total_failures) == ("open", 1, 5)
        assert [event.kind for event in shard.events()] == ["breaker-opened"]

    return calls.record_calls("api", FIVE), check


@case
def request_probe(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The repetition gets the same probe."""
    shard.run(calls.record_calls("api", FIVE))
    pass_time(shard, 30_000)

    def check(answer: Any) -> None:
        assert answer.allowed
        assert answer.token
        assert read_breaker(shard, "api").probes_running == 1

    return calls.record_calls("api", ask=True), check


@case
def record_probe(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The probe counts once, and does not close the breaker alone."""
    shard.run(calls.record_calls("api", FIVE))
    pass_time(shard, 30_000)
    token = shard.run(calls.record_calls("api", ask=True)).token

    def check(_: Any) -> None:
        view = read_breaker(shard, "api")
        assert (view.state, view.probes_succeeded, view.probes_running) == ("half-open", 1, 0)

    return calls.record_calls("api", CallReport(calls=1, token=token, outcome="good")), check


@case
def override_breaker(shard: ShardClient) -> tuple[Call[Any], Check]:
    """There is one event."""

    def check(_: Any) -> None:
        assert read_breaker(shard, "api").forced == "open"
        assert [event.kind for event in shard.events()] == ["breaker-opened"]

    return calls.override("api", "open", by="ada"), check


@case
def set_thresholds(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The thresholds are stored."""

    def check(_: Any) -> None:
        assert read_breaker(shard, "api").thresholds == Thresholds(failures=2)

    return calls.set_thresholds("api", Thresholds(failures=2)), check


@case
def get_breakers(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    shard.run(calls.record_calls("api", FIVE))

    def check(found: Any) -> None:
        assert [view.subject for view in found] == ["api"]

    return calls.get_breakers(), check
