"""Balancers: shares by weight, circuit breakers, slow, failing and new agents."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, replace
from threading import Thread

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coordq.errors import InvalidOption
from coordq.fleet.agents.balancers.model import Balancer, BalancerCandidate
from coordq.fleet.agents.balancers.strategies import (
    KINDS,
    LatencyHistogram,
    make_balancer,
)


@dataclass
class Clock:
    """A clock that only tests move."""

    now: float = 0.0

    def __call__(self) -> float:
        return self.now


def balancer_of(
    kind: str, clock: Clock | None = None, *, warm_up_s: float = 0, seed: int = 1
) -> Balancer:
    """A balancer with a fixed seed."""
    return make_balancer(kind, clock=clock or Clock(), warm_up_s=warm_up_s, rng=random.Random(seed))


def serve(
    balancer: Balancer,
    candidates: list[BalancerCandidate],
    picks: int,
    *,
    ms: dict[str, float] | None = None,
    clock: Clock | None = None,
) -> list[str]:
    """Make calls one after another; returns which agents handled them."""
    done = []
    for _ in range(picks):
        name = balancer.pick(candidates)
        assert name is not None
        took = (ms or {}).get(name, 10.0)
        if clock is not None:
            clock.now += took / 1000
        balancer.record_call(name, ms=took)
        done.append(name)
    return done


every_kind = pytest.mark.parametrize("kind", KINDS)
WEIGHTS = st.lists(st.sampled_from([0.5, 1.0, 2.0, 3.0, 5.0, 8.0]), min_size=1, max_size=12)


@pytest.mark.integration
@given(weights=WEIGHTS, rounds=st.integers(1, 5))
@settings(deadline=None)
def test_turns_are_shared_by_weight(weights: list[float], rounds: int) -> None:
    """After whole rounds each agent has exactly its part."""
    candidates = [BalancerCandidate(f"a{n}", weight) for n, weight in enumerate(weights)]
    picks = round(2 * sum(weights)) * rounds

    seen = Counter(serve(balancer_of("round-robin"), candidates, picks))

    assert [seen[one.name] for one in candidates] == [
        round(2 * one.weight) * rounds for one in candidates
    ]


@pytest.mark.integration
@given(weights=WEIGHTS)
@example(weights=[0.5] * 8 + [1.0, 8.0, 8.0])
@settings(deadline=None)
def test_nobody_waits_for_a_turn_longer_than_its_weight_says(weights: list[float]) -> None:
    """The wait for a turn is bounded by the weight.

    Credits add up to 0, and none falls below minus one sum of shares, so none rises above the rest.
    An agent gains its weight with every turn it waits.
    """
    candidates = [BalancerCandidate(f"a{n}", weight) for n, weight in enumerate(weights)]
    order = serve(balancer_of("round-robin"), candidates, 40 * len(weights))

    for one in candidates:
        places = [-1, *(at for at, name in enumerate(order) if name == one.name)]
        longest = max(b - a for a, b in zip(places, [*places[1:], len(order)], strict=True))
        assert longest <= sum(weights) / one.weight * len(weights)


@pytest.mark.integration
@every_kind
@given(
    states=st.lists(st.sampled_from(["closed", "open", "half-open"]), min_size=1, max_size=6),
    script=st.lists(st.tuples(st.integers(0, 5), st.booleans(), st.booleans()), max_size=60),
)
@settings(deadline=None, max_examples=50)
def test_an_open_breaker_is_never_picked(
    kind: str, states: list[str], script: list[tuple[int, bool, bool]]
) -> None:
    """Whatever happened before; and a half-open one gets one call at a time."""
    balancer, in_flight = balancer_of(kind), Counter[str]()
    candidates = [BalancerCandidate(f"a{n}", breaker=state) for n, state in enumerate(states)]
    for which, finish, ok in script:
        at = which % len(candidates)
        if finish and in_flight[candidates[at].name]:
            in_flight[candidates[at].name] -= 1
            balancer.record_call(candidates[at].name, ms=5, ok=ok)
        else:
            turned = {"closed": "open", "open": "half-open", "half-open": "closed"}
            candidates[at] = replace(candidates[at], breaker=turned[candidates[at].breaker])
        name = balancer.pick(candidates)
        able = [
            one.name
            for one in candidates
            if one.breaker == "closed" or (one.breaker == "half-open" and not in_flight[one.name])
        ]
        assert (name is None) == (not able)
        if name is not None:
            assert name in able
            in_flight[name] += 1


@pytest.mark.integration
@every_kind
def test_every_agent_gets_calls_again(kind: str) -> None:
    """Also a slow one, one that has failed, and one with a small weight."""
    clock = Clock()
    balancer = balancer_of(kind, clock)
    candidates = [
        BalancerCandidate("fast"),
        BalancerCandidate("slow"),
        BalancerCandidate("light", 0.2),
    ]
    candidates += [BalancerCandidate("failed")]
    for _ in range(5):
        balancer.pick([BalancerCandidate("failed")])
        balancer.record_call("failed", ms=1, ok=False)
    times = {"fast": 5.0, "slow": 500.0, "light": 5.0, "failed": 5.0}

    order = serve(balancer, candidates, 20_000, ms=times, clock=clock)

    assert set(order[-5000:]) == set(times)


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["response-time", "two-choices", "least-connections"])
def test_slow_agents_get_fewer_calls(kind: str) -> None:
    """Calls overlap, and one of four agents is ten times slower."""
    clock = Clock()
    balancer = balancer_of(kind, clock)
    candidates = [BalancerCandidate(name) for name in ("a", "b", "c", "slow")]
    running: list[tuple[float, str, float]] = []
    seen = Counter[str]()
    for _ in range(4000):
        clock.now += 0.003
        for one in sorted(one for one in running if one[0] <= clock.now):
            running.remove(one)
            balancer.record_call(one[1], ms=one[2])
        name = balancer.pick(candidates)
        assert name is not None
        seen[name] += 1
        took = 100.0 if name == "slow" else 10.0
        running.append((clock.now + took / 1000, name, took))

    assert seen["slow"] < 0.4 * min(seen[name] for name in "abc")


@pytest.mark.integration
@every_kind
def test_failing_fast_is_not_being_fast(kind: str) -> None:
    """An agent that fails at once would attract all calls."""
    clock = Clock()
    balancer = balancer_of(kind, clock)
    candidates = [BalancerCandidate(name) for name in ("a", "b", "bad")]
    seen = Counter[str]()
    for _ in range(2000):
        name = balancer.pick(candidates)
        assert name is not None
        seen[name] += 1
        clock.now += 0.01
        balancer.record_call(name, ms=0.5 if name == "bad" else 10.0, ok=name != "bad")

    assert seen["bad"] < 0.3 * min(seen["a"], seen["b"])


@every_kind
def test_new_agents_warm_up(kind: str) -> None:
    """Agents from the first pick on have their full share at once."""
    clock = Clock()
    balancer = balancer_of(kind, clock, warm_up_s=10)
    old = [BalancerCandidate("a"), BalancerCandidate("b")]
    held = [balancer.pick(old) for _ in range(20)]
    both = [*old, BalancerCandidate("new")]
    for name in held:
        balancer.record_call(name or "", ms=10)

    cold = Counter[str | None]()
    for _ in range(40):  # nothing ends meanwhile: by time alone it would look the fastest
        cold[balancer.pick(both)] += 1
    clock.now = 10.0
    for name, amount in cold.items():
        for _ in range(amount):
            balancer.record_call(name or "", ms=10)
    warm = Counter(serve(balancer, both, 300, clock=clock))

    assert cold["new"] <= 8
    assert warm["new"] >= 60


@pytest.mark.integration
@every_kind
def test_agents_that_are_gone_are_forgotten(kind: str) -> None:
    """A balancer may live for months."""
    balancer = balancer_of(kind)

    for number in range(3000):
        name = balancer.pick([BalancerCandidate(f"a{number}"), BalancerCandidate("stays")])
        balancer.record_call(name or "", ms=1)

    assert len(balancer._seen) < 200
    kept = getattr(balancer, "_times", None) or getattr(balancer, "_histograms", None) or {}
    assert len(kept) < 200


@pytest.mark.integration
@every_kind
def test_threads_share_a_balancer(kind: str) -> None:
    """Calls in progress are counted right."""
    balancer = balancer_of(kind)
    candidates = [BalancerCandidate(f"a{n}") for n in range(4)]
    threads = [Thread(target=serve, args=(balancer, candidates, 500)) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert sum(seen.in_flight for seen in balancer._seen.values()) == 0
    assert balancer._picks == 2000


@every_kind
def test_without_candidates_nothing_is_picked(kind: str) -> None:
    """The caller knows what to report."""
    assert balancer_of(kind).pick([]) is None
    balancer_of(kind).record_call("nobody", ms=1)


def test_calls_of_other_clients_count() -> None:
    """As far as heartbeats report them."""
    busy = [BalancerCandidate("a", running=9), BalancerCandidate("b", running=1)]

    assert set(serve(balancer_of("least-connections"), busy, 5)) == {"b"}


@pytest.mark.integration
@given(st.lists(st.floats(0.05, 1e6), min_size=1, max_size=300))
@settings(deadline=None)
def test_quantiles_are_right_within_2_5_percent(times: list[float]) -> None:
    """For any durations."""
    histogram = LatencyHistogram(0.0)
    for ms in times:
        histogram.add(ms, 0.0)

    for share in (0.0, 0.5, 0.95, 0.99, 1.0):
        true = sorted(times)[int(share * (len(times) - 1))]
        found = histogram.quantile(share, 0.0)
        assert found is not None
        assert abs(found / true - 1) <= 0.026


def test_old_durations_are_forgotten() -> None:
    """They count for one window more."""
    histogram = LatencyHistogram(0.0, window_s=30)
    histogram.add(1000, 1.0)
    histogram.add(10, 31.0)
    both = histogram.quantile(1.0, 32.0)
    late = histogram.quantile(1.0, 62.0)

    assert both == pytest.approx(1000, rel=0.03)
    assert late == pytest.approx(10, rel=0.03)
    assert histogram.quantile(1.0, 1000.0) is None


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("random", {}),
        ("round-robin", {"warm_up_s": -1}),
        ("round-robin", {"warm_up_s": "long"}),
        ("two-choices", {"warm_up_s": float("nan")}),
        ("response-time", {"quantile": "p42"}),
        ("least-connections", {"quantile": "p95"}),
        ("least-connections", {"colour": "red"}),
    ],
)
def test_invalid_options_are_refused(kind: str, options: dict[str, object]) -> None:
    """The error lists the valid ones."""
    with pytest.raises(InvalidOption):
        make_balancer(kind, **options)


@every_kind
def test_a_half_open_agent_gets_one_call_at_a_time_and_an_open_one_none(kind: str) -> None:
    """A pick that is taken back frees its place."""
    balancer = balancer_of(kind)
    candidates = [
        BalancerCandidate("a", breaker="open"),
        BalancerCandidate("b", breaker="half-open"),
    ]

    assert [balancer.pick(candidates), balancer.pick(candidates)] == ["b", None]
    balancer.cancel_pick("b")
    balancer.cancel_pick("unknown")
    assert balancer.pick(candidates) == "b"


def test_an_agent_with_a_call_in_progress_is_not_forgotten() -> None:
    """It would get a second trial call when it is a candidate again."""
    balancer = balancer_of("round-robin")
    probed = [BalancerCandidate("a", breaker="half-open")]
    balancer.pick(probed)

    for number in range(120):
        serve(balancer, [BalancerCandidate(f"b{number}")], 1)

    assert balancer.pick(probed) is None


def test_a_warm_up_cannot_last_for_ever() -> None:
    """No share could be computed."""
    with pytest.raises(InvalidOption, match="warm_up_s"):
        balancer_of("round-robin", warm_up_s=float("inf"))
