"""The autoscaler: a group grows when tasks wait for busy workers, and shrinks when it is idle."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.fleet.spawner.autoscaler import ScalingInput, ScalingRule, decide, too_large
from coordq.fleet.spawner.fleet_file import AutoscaleConfig

RULE = ScalingRule(1, 8, scale_up_age_s=5, utilisation=0.7, cooldown_s=30)


def load(
    size: int, age_s: float | None, used: float, *, idle_s: float = 0, serving: int | None = None
) -> ScalingInput:
    """A group; all its workers are ready unless `serving` is given."""
    return ScalingInput(size, age_s, used, size if serving is None else serving, idle_s)


@pytest.mark.parametrize(
    ("seen", "wanted", "why"),
    [
        (load(2, 9, 1.0), 3, "tasks wait, everybody is busy: 2 x 1.0 / 0.7 makes 3"),
        (load(4, 9, 1.0), 6, "the larger the group, the larger the step"),
        (load(6, 9, 1.0), 8, "not beyond the most"),
        (load(1, 9, 0.7), 2, "at least one"),
        (load(8, 9, 1.0), 8, "the most is the most"),
        (load(2, 4, 1.0), 2, "they have not waited long enough"),
        (load(2, None, 1.0), 2, "busy, but nothing waits"),
        (load(2, 900, 0.2), 2, "they wait, but not for workers: nobody is busy"),
        (load(3, 9, 1.0, serving=2), 3, "one is still on its way"),
        (load(3, None, 0.0, idle_s=29), 3, "not idle for long enough"),
        (load(3, None, 0.0, idle_s=30), 2, "one less, not all at once"),
        (load(1, None, 0.0, idle_s=999), 1, "the least is the least"),
        (load(3, None, 0.45, idle_s=999), 3, "two would have 0.68 to do: too close to 0.7"),
        (load(3, None, 0.40, idle_s=999), 2, "two would have 0.60 to do: room to spare"),
        (load(3, 60, 0.0, idle_s=999), 3, "something waits, for whatever reason"),
        (load(2, 5, 1.0), 3, "they have waited exactly long enough"),
        (load(3, 5, 0.0, idle_s=999), 3, "a wait that could grow it keeps it from shrinking"),
        (load(3, 4, 0.0, idle_s=999), 2, "a shorter wait does not"),
        (load(3, None, 0.0, idle_s=999, serving=2), 3, "no shrinking while one is starting"),
        (load(2, None, 0.1, idle_s=999), 1, "the other one can take over"),
        (load(4, 9, 0.7), 5, "at its target it grows by exactly one"),
        (load(0, None, 0.0), 1, "below the least, at once"),
        (load(12, None, 1.0), 8, "above the most, at once"),
    ],
)
def test_the_size_follows_the_load(seen: ScalingInput, wanted: int, why: str) -> None:
    """It grows only if tasks wait and workers are busy; it shrinks late and in small steps."""
    assert decide(seen, RULE) == wanted, why


def test_a_group_may_scale_to_zero() -> None:
    """With a minimum of 0, one worker starts when a task arrives."""
    rule = ScalingRule(0, 4)

    assert decide(load(1, None, 0.0, idle_s=30), rule) == 0
    assert decide(load(1, 0.1, 0.0, idle_s=30), rule) == 1, "something is ready"
    assert decide(load(1, None, 0.01, idle_s=30), rule) == 1, "the last worker runs a task"
    assert decide(load(0, None, 0.0), rule) == 0
    assert decide(load(0, 0.0, 0.0), rule) == 1, "at once: nobody else is there"


def test_a_rule_has_the_defaults_of_the_fleet_file() -> None:
    """Both name them, and must not drift apart."""
    config = AutoscaleConfig()

    assert ScalingRule(1, 8) == ScalingRule(
        1, 8, config.scale_up_age, config.utilisation, config.cooldown
    )


def test_a_group_at_most_doubles() -> None:
    """A low target would otherwise ask for ten times as many workers at once."""
    assert decide(load(2, 9, 1.0), ScalingRule(1, 100, utilisation=0.1)) == 4


loads = st.builds(
    ScalingInput,
    size=st.integers(0, 12),
    backlog_age_s=st.none() | st.floats(0, 1000),
    utilisation=st.floats(0, 1),
    serving=st.integers(0, 12),
    idle_s=st.floats(0, 1000),
)


@given(loads)
def test_the_size_stays_in_its_range(seen: ScalingInput) -> None:
    """It shrinks by one at most, and doubles at most."""
    wanted = decide(seen, RULE)

    assert RULE.min_workers <= wanted <= RULE.max_workers
    if RULE.min_workers <= seen.size <= RULE.max_workers:
        assert seen.size - 1 <= wanted <= seen.size * 2


@given(loads)
def test_a_step_is_not_reverted(seen: ScalingInput) -> None:
    """Under the same load a group that has shrunk does not grow, and the other way round."""
    wanted = decide(seen, RULE)
    if wanted == 0 or not RULE.min_workers <= seen.size <= RULE.max_workers or wanted == seen.size:
        return
    after = ScalingInput(
        wanted,
        seen.backlog_age_s,
        min(1.0, seen.utilisation * seen.size / wanted),
        wanted,
        RULE.cooldown_s,
    )

    if wanted > seen.size:
        assert not too_large(after, RULE)
    else:
        assert decide(after, RULE) <= wanted
