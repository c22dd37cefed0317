"""Why the leader could not observe the fleet: an outage of Redis, or of the leader."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.fleet.supervisor.membership.leader_pause import NO_GAP, ObservationGap, classify_gap

NOW = 1_000_000
BEAT = 2000


def classify(
    gap_ms: int, *ages_ms: int, ours: bool = True, grace: bool = False, other: bool = False
) -> ObservationGap:
    """Classify a gap, given how long ago each worker sent its last heartbeat."""
    beats = [(NOW - age_ms, BEAT) for age_ms in ages_ms]
    return classify_gap(NOW, NOW - gap_ms, beats, ours=ours, grace=grace, other_server=other)


def test_between_two_rounds_there_is_no_gap() -> None:
    """A round takes half a second."""
    assert classify(500, 100, 1900) == NO_GAP


def test_the_first_round_has_no_gap() -> None:
    """There is no earlier one."""
    found = classify_gap(NOW, 0, [(1, BEAT)], ours=False, grace=False, other_server=False)

    assert found == NO_GAP


def test_no_heartbeat_means_an_outage() -> None:
    """All last heartbeats are from before the gap, or from its first moment."""
    gap = classify(8000, 8300, 7500, 9000)

    assert (gap.kind, gap.resets_silence, gap.heard) == ("outage", True, 0)


def test_workers_that_recover_first_do_not_make_it_a_cut_off() -> None:
    """One of them reports that Redis had been away."""
    gap = classify(8000, 300, 100, 9000, grace=True)

    assert (gap.kind, gap.resets_silence) == ("outage", True)


def test_heartbeats_during_the_gap_mean_that_the_leader_was_cut_off() -> None:
    """Redis was available to the workers."""
    gap = classify(8000, 300, 1700, 1900)

    assert (gap.kind, gap.resets_silence, gap.heard) == ("cut-off", True, 3)


@pytest.mark.parametrize(
    ("gap_ms", "ours", "kind"),
    [(6499, True, "pause"), (6500, True, "cut-off"), (8000, False, "pause")],
)
def test_only_a_long_gap_of_its_own_means_that_the_leader_was_cut_off(
    gap_ms: int, kind: str, *, ours: bool
) -> None:
    """After the look of another supervisor, there may just have been no leader."""
    assert classify(gap_ms, 300, 1700, 1900, ours=ours).kind == kind


def test_another_server_means_an_outage() -> None:
    """After a failover all heartbeats are those of the new server."""
    for gap_ms in (8000, 1200, 500):
        gap = classify(gap_ms, 300, 1700, other=True)
        assert (gap.kind, gap.moved, gap.resets_silence) == ("outage", True, True)


def test_a_change_of_leader_is_not_reported() -> None:
    """The heartbeats in between count."""
    gap = classify(3500, 1700, 300, 4000, ours=False)

    assert (gap.kind, gap.resets_silence, gap.doubtful) == ("pause", False, True)


def test_in_doubt_silences_start_again() -> None:
    """Only recent heartbeats: the end of an outage looks the same."""
    gap = classify(3500, 900, 300, 4000, ours=False)

    assert (gap.kind, gap.resets_silence) == ("pause", True)


@pytest.mark.parametrize("gap_ms", [1600, 2500, 3900])
def test_a_short_pause_is_not_reported(gap_ms: int) -> None:
    """A leader without CPU must not report an outage."""
    gap = classify(gap_ms, gap_ms + 300, gap_ms + 900)

    assert (gap.kind, gap.resets_silence) == ("pause", True)


@pytest.mark.integration
@given(
    st.integers(0, 60_000),
    st.lists(st.integers(0, 120_000), max_size=20),
    st.booleans(),
    st.booleans(),
)
def test_a_reported_gap_excuses_all_workers(
    gap_ms: int,
    ages_ms: list[int],
    ours: bool,  # noqa: FBT001 - drawn
    grace: bool,  # noqa: FBT001 - drawn
) -> None:
    """Nobody is judged by silence that the event explains."""
    gap = classify(gap_ms, *ages_ms, ours=ours, grace=grace)

    assert gap.resets_silence or gap.kind in {"none", "pause"}
