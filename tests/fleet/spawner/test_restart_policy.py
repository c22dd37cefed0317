"""Restarts wait longer and longer, and stop when there were too many."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.fleet.spawner.fleet_file import JITTER, RestartConfig

pytestmark = pytest.mark.integration

POLICY = RestartConfig(max_restarts=4, window=60, initial_delay=0.5, max_delay=3)


def delays(policy: RestartConfig, *, chance: float = 0) -> list[float | None]:
    """The delays after crashes that all happen in the same second."""
    crashes: list[float] = []
    found = []
    for _ in range(policy.max_restarts + 1):
        crashes.append(100.0)
        found.append(policy.wait_s(crashes, now=100.0, chance=chance))
    return found


def test_each_delay_is_twice_the_one_before() -> None:
    """Up to the maximum; after the last restart there is no delay."""
    assert delays(POLICY) == [0.5, 1, 2, 3, None]


def test_jitter_shortens_a_delay() -> None:
    """Workers that crashed together do not start together."""
    assert delays(POLICY, chance=1)[:2] == [0.5 * (1 - JITTER), 1 - JITTER]


def test_old_crashes_are_forgotten() -> None:
    """A worker that crashes once an hour is always restarted, without a long delay."""
    crashes = [100.0, 101.0, 102.0, 103.0, 104.0]

    assert POLICY.wait_s(crashes, now=105, chance=0) is None
    assert POLICY.wait_s([*crashes, 170.0], now=170, chance=0) == 0.5


def test_without_restarts_a_crash_is_final() -> None:
    """Somebody may want to look at the first one."""
    assert RestartConfig(max_restarts=0).wait_s([1.0], now=1, chance=0) is None


@given(
    st.lists(st.floats(0, 1000), max_size=20),
    st.floats(0, 1000),
    st.floats(0, 1),
)
def test_a_delay_is_within_its_bounds(crashes: list[float], now: float, chance: float) -> None:
    """Whatever the history."""
    past = [moment for moment in crashes if moment <= now]
    wait_s = POLICY.wait_s(past, now=now, chance=chance)

    assert (wait_s is None) == (len(POLICY.recent(past, now=now)) > POLICY.max_restarts)
    assert wait_s is None or 0 <= wait_s <= POLICY.max_delay


@pytest.mark.parametrize("count", range(1, 6))
def test_only_recent_crashes_count(count: int) -> None:
    """One more than allowed is too many."""
    crashes = [50.0 + n for n in range(count)]

    assert (POLICY.wait_s(crashes, now=60, chance=0) is None) == (count == 5)
