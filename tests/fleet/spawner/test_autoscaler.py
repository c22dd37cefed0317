"""The autoscaler: a group grows when work waits for it, and shrinks when it has room to spare."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.fleet.spawner.autoscaler import Autoscaler, ScalingInput, ScalingRule
from coordq.fleet.spawner.fleet_file import AutoscaleConfig

pytestmark = pytest.mark.integration

RULE = ScalingRule(1, 8, scale_up_age_s=5, utilisation=0.7, cooldown_s=30, slots=10)


def group(size: int, running: int, waiting: int = 0) -> ScalingInput:
    """A group whose workers all serve."""
    return ScalingInput(size, serving=size, load=running + waiting, waiting=waiting)


def size_after(seconds: float, seen: ScalingInput, rule: ScalingRule = RULE) -> int:
    """Returns the decision for a group that has been like this for some time."""
    autoscaler = Autoscaler(rule)
    autoscaler.decide(seen, now_s=0)
    return autoscaler.decide(seen, now_s=seconds)


@pytest.mark.parametrize(
    ("seen", "seconds", "wanted", "why"),
    [
        (group(2, 20, 1), 5, 3, "21 tasks at 7 for each worker"),
        (group(4, 40, 2), 5, 6, "the larger the load, the larger the step"),
        (group(2, 20, 900), 5, 4, "at most twice as many"),
        (group(6, 60, 900), 5, 8, "not beyond the most"),
        (group(2, 20, 900), 4, 2, "they have not waited long enough"),
        (group(2, 20), 5, 2, "busy, but nothing waits"),
        (group(2, 10, 4), 5, 2, "there is room for those that wait"),
        (replace(group(3, 20, 90), serving=2), 5, 3, "one is still on its way"),
        (group(3, 0), 29, 3, "not idle for long enough"),
        (group(3, 0), 30, 2, "one less, not all at once"),
        (group(1, 0), 999, 1, "the least is the least"),
        (group(3, 13), 999, 3, "two would be 65 % busy: too close to 70"),
        (group(3, 12), 999, 2, "two would be 60 % busy: room to spare"),
        (group(3, 0, 13), 999, 3, "what waits needs slots too"),
        (replace(group(3, 0), serving=2), 999, 3, "no shrinking while one is starting"),
        (group(0, 0), 0, 1, "below the least, at once"),
        (group(12, 120), 0, 8, "above the most, at once"),
    ],
)
def test_the_size_follows_the_load(
    seen: ScalingInput, seconds: float, wanted: int, why: str
) -> None:
    """It grows only if work waits; it shrinks late and in small steps."""
    assert size_after(seconds, seen) == wanted, why


def test_a_group_may_scale_to_zero() -> None:
    """With a minimum of 0, one worker starts when work arrives."""
    rule = ScalingRule(0, 4)

    assert size_after(30, group(1, 0), rule) == 0
    assert size_after(30, group(1, 0, 1), rule) == 1, "something waits"
    assert size_after(30, group(1, 1), rule) == 1, "the last worker runs a task"
    assert size_after(30, replace(group(1, 0), has_worked=True), rule) == 1, "short tasks come"
    assert size_after(30, group(0, 0), rule) == 0
    assert size_after(0, group(0, 0, 1), rule) == 1, "at once: nobody else is there"


def test_the_cooldown_begins_again_after_work_and_after_shrinking() -> None:
    """Otherwise one quiet spell long ago would let a group lose all its workers at once."""
    autoscaler = Autoscaler(RULE)
    history = [(0, 3, 0), (20, 3, 30), (40, 3, 0), (70, 3, 0), (71, 2, 0), (101, 2, 0)]

    sizes = [autoscaler.decide(group(size, load), now_s=at) for at, size, load in history]

    assert sizes == [3, 3, 3, 2, 2, 1]


def test_a_rule_has_the_defaults_of_the_fleet_file() -> None:
    """Both name them, and must not drift apart."""
    config = AutoscaleConfig()

    assert ScalingRule(1, 8) == ScalingRule(
        1, 8, config.scale_up_age, config.utilisation, config.cooldown
    )


groups = st.builds(group, st.integers(1, 8), st.integers(0, 100), st.integers(0, 100))


@given(groups)
def test_a_step_stays_in_the_range_and_is_not_reverted(seen: ScalingInput) -> None:
    """Under the same load a group that has shrunk does not grow, and the other way round."""
    wanted = size_after(999, seen)
    wanted_next = size_after(999, replace(seen, size=wanted, serving=wanted))

    assert RULE.min_workers <= wanted <= RULE.max_workers
    assert seen.size - 1 <= wanted <= seen.size * 2
    assert (wanted - seen.size) * (wanted_next - wanted) >= 0
