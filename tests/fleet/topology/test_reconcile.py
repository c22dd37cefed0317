"""Adaptive topologies: their kind by size and load, and members that join and leave."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.fleet.topology.adaptive_rules import (
    STAGES,
    AdaptiveRules,
    PendingKindChange,
    effective_size,
    kind_for,
    next_kind,
)
from coordq.fleet.topology.factory import make_topology
from coordq.fleet.topology.model import Topology
from coordq.fleet.topology.reconcile import (
    ReconcileState,
    rearrange,
    reconcile,
    regroup,
    update_members,
)
from coordq.fleet.topology.validate import find_problems

RULES = AdaptiveRules(settle_s=10)
SECONDS = st.floats(0.5, 30)


@pytest.mark.parametrize(
    ("size", "load", "kind"),
    [
        (1, 0.0, "star"),
        (8, 0.0, "star"),
        (8, 0.5, "star"),
        (8, 0.6, "tree"),
        (9, 0.0, "tree"),
        (40, 0.5, "tree"),
        (40, 1.0, "groups"),
        (41, 0.0, "groups"),
        (5000, 0.0, "groups"),
    ],
)
def test_size_and_load_decide(size: int, load: float, kind: str) -> None:
    """Above half of the slots load counts like size."""
    assert kind_for(RULES, "", effective_size(RULES, size, load)) == kind


@pytest.mark.parametrize(
    ("kind", "size", "then"),
    [
        ("star", 8, "star"),
        ("star", 9, "tree"),
        ("star", 100, "groups"),
        ("tree", 6, "tree"),
        ("tree", 5, "star"),
        ("groups", 30, "groups"),
        ("groups", 29, "tree"),
        ("groups", 2, "star"),
        ("ring", 9, "tree"),
    ],
)
def test_a_fleet_changes_back_below_the_limit(kind: str, size: int, then: str) -> None:
    """By a quarter."""
    assert kind_for(RULES, kind, size) == then


LOADS = st.floats(0, 1)
LOOKS = st.lists(st.tuples(SECONDS, st.integers(1, 200), LOADS), min_size=1, max_size=60)


@pytest.mark.integration
@given(LOOKS, st.sampled_from(STAGES))
def test_changes_have_a_minimum_distance(looks: list[tuple[float, int, float]], kind: str) -> None:
    """A change waits until the fleet has settled."""
    now, pending, changes = 0.0, PendingKindChange(), []
    for pause, size, load in looks:
        now += pause
        then, pending = next_kind(RULES, kind, effective_size(RULES, size, load), pending, now)
        if then != kind:
            changes.append(now)
            kind = then

    apart = [late - soon for soon, late in pairwise(changes)]
    assert all(each >= RULES.settle_s for each in apart)


@pytest.mark.integration
@given(st.integers(0, 1), st.lists(st.tuples(SECONDS, st.floats(0, 1)), max_size=60))
def test_a_fleet_around_a_limit_changes_at_most_once(
    bound: int, looks: list[tuple[float, float]]
) -> None:
    """Within `slack` below the limit it does not change back."""
    high = (RULES.star_max, RULES.tree_max)[bound]
    low = high * (1 - RULES.slack)
    now, pending, kind, changes = 0.0, PendingKindChange(), STAGES[bound], 0
    for pause, share in looks:
        now += pause
        size = low + share * (high * 1.2 - low)
        then, pending = next_kind(RULES, kind, size, pending, now)
        changes += then != kind
        kind = then

    assert changes <= 1


@given(st.floats(0, 300), st.sampled_from([*STAGES, "ring", "mesh"]))
def test_a_stable_fleet_changes_once(size: float, kind: str) -> None:
    """To the kind that it keeps."""
    first, _ = next_kind(RULES, kind, size, PendingKindChange(kind_for(RULES, kind, size), 0), 100)

    assert kind_for(RULES, first, size) == first


def test_a_short_peak_changes_nothing() -> None:
    """It has to last without interruption."""
    kind, pending = next_kind(RULES, "star", 20, PendingKindChange(), 0)
    assert (kind, pending) == ("star", PendingKindChange("tree", 0))

    kind, pending = next_kind(RULES, "star", 5, pending, 9)
    kind, pending = next_kind(RULES, "star", 20, pending, 11)
    assert (kind, pending) == ("star", PendingKindChange("tree", 11))
    assert next_kind(RULES, "star", 20, pending, 21) == ("tree", PendingKindChange())


# -- members ---------------------------------------------------------------------------------------


def auto(*names: str) -> Topology:
    """An adaptive topology."""
    return make_topology("auto", names, adapt=RULES)


def test_new_agents_are_members_at_once() -> None:
    """They have work to do."""
    step = reconcile(auto("a", "b"), {"a", "b", "c"}, 0, ReconcileState(), 0)

    assert step.topology == auto("a", "b", "c")
    assert step.reason == "1 joined"


def test_offline_agents_stay_members_for_a_while() -> None:
    """A worker that restarts returns."""
    first = reconcile(auto("a", "b", "c"), {"a", "b"}, 0, ReconcileState(), 0)
    assert (first.topology, first.state.offline) == (None, {"c": 0})

    back = reconcile(auto("a", "b", "c"), {"a", "b", "c"}, 0, first.state, 9)
    assert (back.topology, back.state.offline) == (None, {})

    late = reconcile(auto("a", "b", "c"), {"a", "b"}, 0, first.state, 10)
    assert late.topology == auto("a", "b")
    assert late.reason == "1 left"


def test_the_last_members_stay() -> None:
    """When no agent is visible, the fault is probably ours."""
    away = ReconcileState(offline={"a": 0.0, "b": 0.0})

    assert reconcile(auto("a", "b"), set(), 0, away, 100).topology is None


def test_a_hub_stays_the_hub() -> None:
    """As long as it is online."""
    now = make_topology("star", ["a", "b", "c"], hub="b", adapt=RULES)

    step = reconcile(now, {"b", "c", "d"}, 0, ReconcileState(offline={"a": 0.0}), 10)

    assert step.topology is not None
    assert (step.topology.hub, step.topology.members) == ("b", ("d", "b", "c"))


def test_a_growing_fleet_is_a_star_then_a_tree_then_groups() -> None:
    """With the reason."""
    now, memory = auto("a0"), ReconcileState()
    kinds: list[str] = []
    for size in (1, 5, 9, 9, 30, 60, 60):
        step = reconcile(now, {f"a{n}" for n in range(size)}, 0, memory, 10.0 * len(kinds))
        now, memory = step.topology or now, step.state
        kinds.append(now.kind)
        assert find_problems(now) == ()

    assert kinds == ["star", "star", "star", "tree", "tree", "tree", "groups"]
    assert "need the kind" in step.reason


def test_members_keep_their_places() -> None:
    """A new one takes the place of one that left, else the last one does."""
    assert update_members("abcde", {"b", "d"}, ["x"]) == ["a", "e", "c", "x"]
    assert update_members("abc", {"c"}, []) == ["a", "b"]
    assert update_members("abc", set(), ["x", "y"]) == ["a", "b", "c", "x", "y"]


@pytest.mark.integration
@given(st.lists(st.frozensets(st.sampled_from("abcdefghijklmnop"), min_size=1), min_size=1))
def test_every_change_gives_a_valid_topology(fleets: list[frozenset[str]]) -> None:
    """Of the agents that are online."""
    rules = AdaptiveRules(star_max=3, tree_max=6, settle_s=0, group_size=3, fanout=2)
    now = make_topology("auto", sorted(fleets[0]), adapt=rules)
    memory = ReconcileState()
    for at, fleet in enumerate(fleets):
        step = reconcile(now, fleet, 0, memory, float(at))
        now, memory = step.topology or now, step.state

        assert set(now.members) == fleet
        assert find_problems(now) == ()
        again = reconcile(now, fleet, 0, memory, float(at))
        assert again.topology is None, "without changes it stays"


def test_groups_change_little() -> None:
    """Members of a group know each other."""
    before = [("a", "b", "c"), ("d", "e", "f")]

    assert regroup(before, "abcdefg", 4) == (("a", "b", "c", "g"), ("d", "e", "f"))
    assert regroup(before, "abcdf", 4) == (("a", "b", "c"), ("d", "f"))
    assert regroup([("a",), ("b",), ("c",)], "abc", 3) == (("a", "b", "c"),)


def test_agents_stay_in_their_groups_when_another_group_is_gone() -> None:
    """No place is kept for that one."""
    current = make_topology("groups", groups=[["a", "d"], ["b", "c"], ["e"]])

    assert rearrange(current, "groups", ["a", "b", "c", "d"]).groups == (("a", "d"), ("b", "c"))
