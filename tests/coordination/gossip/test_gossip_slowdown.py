"""COORDQ_GOSSIP_SLOWDOWN stretches the times of members and of the failure detector alike."""

from __future__ import annotations

import pytest

from coordq.coordination.gossip.model import GossipEvent, GossipMember
from coordq.errors import InvalidSetting
from coordq.fleet.supervisor.membership.gossip_view import CONFIRM_MS, DETECTION_MS, GossipView
from tests.coordination.gossip.conftest import NewMember, wait_for_event

pytestmark = pytest.mark.integration


def test_members_with_different_factors_hear_each_other(
    new_member: NewMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A fleet has both while the setting is rolled out."""
    fast = new_member("fast")
    events = fast.node.subscribe()
    monkeypatch.setenv("COORDQ_GOSSIP_SLOWDOWN", "2")

    slow = new_member("slow", fast)

    wait_for_event(events, "member-joined", "slow")
    assert [one.node._cluster.config.probe_interval for one in (fast, slow)] == [0.5, 1]


@pytest.mark.parametrize("value", ["0.5", "101", "nan", "slow"])
def test_a_wrong_factor_is_refused(
    new_member: NewMember, monkeypatch: pytest.MonkeyPatch, value: str
) -> None:
    """The member does not start."""
    monkeypatch.setenv("COORDQ_GOSSIP_SLOWDOWN", value)

    with pytest.raises(InvalidSetting, match="from 1 to 100"):
        new_member("a")


def test_the_detector_waits_for_slow_gossip(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a crashed worker would count as cut off until gossip has missed it."""
    monkeypatch.setenv("COORDQ_GOSSIP_SLOWDOWN", "4")
    view = GossipView()
    view.update([GossipEvent("member-joined", GossipMember("a", "a:1", "alive", {}))], 0)
    view.update([], 4 * CONFIRM_MS - 1)
    assert not view.is_alive("a")

    view.update([], 4 * CONFIRM_MS)

    assert not view.is_cut_off("a", 4 * DETECTION_MS - 1)
    assert view.is_cut_off("a", 4 * DETECTION_MS)
