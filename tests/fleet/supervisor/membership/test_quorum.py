"""Quorum sizes: two halves of a fleet never both decide."""

from __future__ import annotations

from typing import cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.fleet.supervisor.membership.quorum import OnMinority, QuorumStatus, must_stop

pytestmark = pytest.mark.integration

sizes = st.integers(0, 2000)


@pytest.mark.parametrize(
    ("known", "reachable", "needed"),
    [(7, 7, 5), (7, 4, 4), (7, 3, 4), (3, 3, 2), (1, 1, 1), (0, 0, 1), (6, 6, 4), (9, 6, 5)],
)
def test_the_quorum_shrinks_with_the_reachable_workers(
    known: int, reachable: int, needed: int
) -> None:
    """Five of seven when all are reachable, four when four are; never three."""
    assert QuorumStatus(known, reachable).quorum == needed


@given(sizes, sizes)
def test_a_quorum_is_at_least_a_majority(known: int, reachable: int) -> None:
    """However many can be reached."""
    status = QuorumStatus(known, reachable)

    assert status.quorum >= status.majority


@given(st.data(), st.integers(1, 2000))
def test_at_most_one_of_two_sides_goes_on(data: st.DataObject, known: int) -> None:
    """However the fleet is cut in two."""
    here = data.draw(st.integers(0, known))
    sides = (QuorumStatus(known, here, zones=2), QuorumStatus(known, known - here, zones=2))

    assert any(side.minority for side in sides)
    assert [side.reachable >= side.quorum for side in sides].count(True) <= 1


def test_a_fleet_of_one_zone_is_never_a_minority() -> None:
    """Nobody can be cut off from it; its workers have crashed."""
    assert not QuorumStatus(5, 1, zones=1).minority
    assert QuorumStatus(5, 1, zones=2).minority


def test_an_expected_size_counts_in_one_zone_too() -> None:
    """An operator who sets it wants to know when workers are missing."""
    assert QuorumStatus(5, 2, zones=1, expected=True).minority
    assert not QuorumStatus(5, 3, zones=1, expected=True).minority


def test_an_empty_fleet_is_no_minority() -> None:
    """Producers may start before the first worker."""
    assert not QuorumStatus(0, 0).minority


@pytest.mark.parametrize(
    ("on_minority", "replicas_missing", "stops"),
    [
        ("auto", True, True),
        ("auto", False, False),
        ("read-only", False, True),
        ("continue", True, False),
    ],
)
def test_a_minority_stops_where_that_protects_something(
    on_minority: str,
    replicas_missing: bool,  # noqa: FBT001 - a column of the table
    stops: bool,  # noqa: FBT001 - a column of the table
) -> None:
    """Only a replica that is missing can have become a second primary."""
    policy = cast("OnMinority", on_minority)

    assert must_stop(QuorumStatus(5, 2, 2), policy, replicas_missing=replicas_missing) is stops
    assert not must_stop(QuorumStatus(5, 3, 2), policy, replicas_missing=replicas_missing)
