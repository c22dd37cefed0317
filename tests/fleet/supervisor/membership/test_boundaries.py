"""The exact moments and counts at which the view of gossip and a partition change."""

from __future__ import annotations

import pytest

from coordq.coordination.gossip.model import GossipEvent, GossipMember, MemberState
from coordq.fleet.supervisor.membership.gossip_view import (
    CONFIRM_MS,
    DETECTION_MS,
    FORGET_MS,
    GossipView,
    member_name,
)
from coordq.fleet.supervisor.membership.partition import (
    STRAGGLE_MS,
    CounterSnapshot,
    DetectorState,
    Partition,
    read_detector_state,
)

START_MS = 1_000_000


def view_after(passed_ms: int, **states: MemberState) -> GossipView:
    """Returns a view whose members have been in these states for `passed_ms`."""
    view = GossipView()
    events = [
        GossipEvent("member-updated", GossipMember(name, "", state, {}))
        for name, state in states.items()
    ]
    view.update(events, START_MS)
    view.update(events, START_MS + passed_ms)
    return view


@pytest.mark.parametrize(("passed_ms", "confirmed"), [(CONFIRM_MS - 1, False), (CONFIRM_MS, True)])
def test_gossip_is_believed_after_a_while(passed_ms: int, *, confirmed: bool) -> None:
    """A suspect is neither alive nor lost."""
    view = view_after(passed_ms, a="alive", b="dead", c="suspect")

    assert [view.is_alive(name) for name in "abcd"] == [confirmed, False, False, False]
    assert [view.is_lost(name) for name in "abcd"] == [False, confirmed, False, confirmed]
    assert view.is_cut_off("a", DETECTION_MS) is confirmed
    assert not view.is_cut_off("a", DETECTION_MS - 1)
    assert view.evidence("abcd") == "; 2 of them silent in gossip too"


def test_only_dead_members_are_forgotten() -> None:
    """The view must not grow with each restart of a worker."""
    assert view_after(FORGET_MS, a="dead").knows("a")
    assert not view_after(FORGET_MS + 1, a="dead").knows("a")
    assert view_after(FORGET_MS + 1, a="alive").knows("a")


def test_long_names_stay_distinct() -> None:
    """The workers of one host differ only at the end."""
    host = "h" * 64

    assert member_name(host) == host
    assert member_name(host + "1") != member_name(host + "2")
    assert len(member_name(host + "1")) == 64


@pytest.mark.parametrize(("beat_ms", "wait_ms"), [(100, 1000), (2000, 4000)])
def test_a_partition_settles_after_the_last_return(beat_ms: int, wait_ms: int) -> None:
    """The wait is two heartbeats, and at least a second."""
    partition = Partition("east", 0, {"a", "b"}, {})
    partition.mark_returned("a", 1)
    assert not partition.settled(START_MS, beat_ms=beat_ms)

    partition.mark_returned("b", START_MS)
    partition.mark_returned("a", START_MS + 500)

    assert not partition.settled(START_MS + wait_ms - 1, beat_ms=beat_ms)
    assert partition.settled(START_MS + wait_ms, beat_ms=beat_ms)


@pytest.mark.parametrize(("beat_ms", "wait_ms"), [(100, STRAGGLE_MS), (4000, 20_000)])
def test_workers_straggle_once_half_are_back(beat_ms: int, wait_ms: int) -> None:
    """Before that, the network may still be the cause."""
    partition = Partition("east", 0, set("abcd"), {})
    partition.mark_returned("a", 1)
    assert not partition.stragglers(START_MS, beat_ms=beat_ms)

    partition.mark_returned("b", START_MS)

    assert not partition.stragglers(START_MS + wait_ms - 1, beat_ms=beat_ms)
    assert partition.stragglers(START_MS + wait_ms, beat_ms=beat_ms) == {"c", "d"}


def test_the_next_leader_reports_only_what_happened_during_a_partition() -> None:
    """It has nothing but the stored state."""
    partition = Partition("east", 1000, set("abc"), {"a": 2}, counters=CounterSnapshot(10, 20, 30))
    partition.mark_returned("a", 6000)
    partition.set_lost_claims("a", 7)
    partition.mark_crashed("b")
    state = DetectorState({"east": partition}, read_only=True, replicas=(2,), server="first")

    assert read_detector_state(state.dump()) == state
    report = partition.report(START_MS, counters=CounterSnapshot(14, 23, 0), refused=0)
    assert "(a), b did not; meanwhile 4 tasks enqueued, 3 succeeded and 0 reclaimed" in report
    assert "lost 5 claims" in report
