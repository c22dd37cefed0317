"""The schedule of faults follows from its seed alone."""

from __future__ import annotations

import pytest

import chaos
from chaos.fault_schedule import KINDS, LONG_PAUSE, UNCONFIRMED_MAX_S, FaultKind, Targets, schedule
from chaos.settings import ChaosSettings
from coordq.errors import InvalidOption

pytestmark = pytest.mark.integration


def test_the_same_seed_plans_the_same_faults() -> None:
    """A run that found something can be repeated, fault by fault."""
    first, second, other = (
        schedule(seed, 80, duration_s=100, targets=Targets()) for seed in (7, 7, 8)
    )

    assert first == second
    assert first != other


@pytest.mark.parametrize("engine", ["single", "sentinel", "cluster"])
def test_every_kind_comes_before_any_comes_twice(engine: str) -> None:
    """So even a short run has every kind of fault."""
    targets = Targets(engine=engine)
    kinds = {kind.name for kind in targets.kinds()}

    plan = schedule(3, len(kinds), duration_s=60, targets=targets)

    assert {fault.kind for fault in plan} == kinds
    assert len(kinds) >= 12


def test_no_target_has_two_faults_at_a_time() -> None:
    """A fault is undone before the next one of the same target begins."""
    for seed in range(20):
        free_at: dict[str, float] = {}
        for fault in schedule(seed, 100, duration_s=120, targets=Targets()):
            assert fault.at_s >= free_at.get(fault.target, 0.0), fault
            free_at[fault.target] = fault.at_s + fault.hold_s


def test_faults_are_spread_over_the_whole_run() -> None:
    """Each quarter gets about as many, so that no part of a long run is quiet."""
    plan = schedule(5, 400, duration_s=800, targets=Targets())

    quarters = [sum(at <= fault.at_s < at + 200 for fault in plan) for at in range(0, 800, 200)]
    assert min(quarters) > 80


def test_without_supervisors_none_of_their_faults_is_planned() -> None:
    """A process that does not exist cannot be broken."""
    plan = schedule(1, 200, duration_s=200, targets=Targets(supervisors=0))

    assert not [fault for fault in plan if "supervisor" in fault.target or "leader" in fault.kind]


def test_each_long_pause_comes_once_and_makes_the_run_longer() -> None:
    settings = ChaosSettings(pauses_s=(5, 20, 90), duration_s=100)

    pauses = [fault for fault in settings.schedule() if fault.kind == LONG_PAUSE]

    assert sorted(fault.amount for fault in pauses) == [5, 20, 90]
    assert settings.total_s == 215


def test_replicas_are_not_cut_off_for_longer_than_calls_wait_for_them() -> None:
    """The default cannot survive that, so a run would report a loss that is no bug."""
    targets = Targets(engine="sentinel", lease_s=60, only=("lag-failover", "cut-failover"))

    plan = schedule(1, 20, duration_s=200, targets=targets)

    assert max(fault.hold_s for fault in plan) <= UNCONFIRMED_MAX_S


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: str(kind.name))
def test_every_kind_is_documented(kind: FaultKind) -> None:
    """The header of the package explains the short names."""
    assert f"`{kind.name}`" in str(chaos.__doc__)
    assert kind.effect


@pytest.mark.parametrize(
    "wrong",
    [
        {"tasks": 0},
        {"faults": -1},
        {"engine": "other"},
        {"workers": 0},
        {"lease_s": 0.1},
        {"only": ("kill-everything",)},
        {"bug": "no-such"},
        {"duration_s": -1},
        {"pauses_s": (0,)},
        {"flows": 1.0},
        {"messages": -1},
    ],
)
def test_impossible_settings_are_rejected(wrong: dict[str, object]) -> None:
    """Before anything is started."""
    with pytest.raises(InvalidOption):
        ChaosSettings(**wrong).check()  # type: ignore[arg-type]


def test_impossible_kinds_are_rejected() -> None:
    """A failover needs a replica; a run without any fault would prove nothing."""
    with pytest.raises(InvalidOption):
        ChaosSettings(only=("redis-failover",)).schedule()
