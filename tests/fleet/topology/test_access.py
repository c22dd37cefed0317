"""Access checks of a topology, and the difference between two topologies."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.fleet.topology.access import AccessView, can_deliver
from coordq.fleet.topology.factory import make_topology
from coordq.fleet.topology.model import Topology, all_links

FIVE = ("a", "b", "c", "d", "e")
ALL: dict[str, Topology] = {
    "mesh": make_topology("mesh", FIVE),
    "star": make_topology("star", FIVE),
    "ring": make_topology("ring", FIVE),
    "tree": make_topology("tree", FIVE, fanout=2),
    "groups": make_topology("groups", groups=[["a", "b", "c"], ["d", "e"]]),
    "graph": make_topology("graph", links=[("a", "b"), ("b", "c"), ("c", "d"), ("d", "e")]),
}


@pytest.mark.parametrize(
    ("kind", "sender", "receiver", "reason"),
    [
        ("mesh", "a", "e", ""),
        ("star", "b", "a", ""),
        ("star", "b", "c", "go through a"),
        ("ring", "a", "e", ""),
        ("ring", "a", "c", "two neighbours"),
        ("tree", "d", "b", ""),
        ("tree", "d", "c", "sends to b, to which it reports"),
        ("tree", "a", "d", "sends to nobody, to which it reports"),
        ("groups", "b", "c", ""),
        ("groups", "a", "d", ""),
        ("groups", "b", "d", "different groups"),
        ("graph", "a", "b", ""),
        ("graph", "a", "c", "they have no link"),
        ("star", "b", "z", "z is not in the topology"),
        ("mesh", "z", "a", "z is not in the topology"),
        ("star", "", "b", ""),
        ("star", "b", "b", ""),
    ],
)
def test_checks_explain_themselves(kind: str, sender: str, receiver: str, reason: str) -> None:
    """With the reason and the version."""
    decision = AccessView(7, ALL[kind]).can_send(sender, receiver)

    assert bool(decision) == (not reason)
    assert reason in decision.reason
    assert decision.version == 7
    assert reason == "" or "version 7" in decision.reason


def test_one_way_links_work_in_one_direction() -> None:
    """As in a pipeline."""
    view = AccessView(1, make_topology("graph", links=[("a", "b")], one_way=True))

    assert view.can_send("a", "b")
    assert "other direction" in view.can_send("b", "a").reason


def test_without_a_topology_every_agent_may_send() -> None:
    """None has to be set."""
    assert AccessView().can_send("a", "b")


def test_non_members_can_be_allowed() -> None:
    """For a fleet whose agents change often."""
    view = AccessView(1, make_topology("star", FIVE, non_members="allow"))

    assert view.can_send("z", "b")
    assert not view.can_send("b", "c")


def test_reporting_lines_can_be_read() -> None:
    """From both sides."""
    tree, ring = AccessView(1, ALL["tree"]), AccessView(1, ALL["ring"])

    assert (tree.manager("d"), tree.manager("a"), tree.reports("b")) == ("b", "", ("d", "e"))
    assert (ring.manager("b"), ring.reports("b")) == ("", ())
    assert AccessView(1, ALL["groups"]).manager("e") == "d"
    assert "a" in tree
    assert "z" not in tree


@pytest.mark.parametrize("kind", ALL)
def test_checks_agree_with_the_links(kind: str) -> None:
    """For every pair of agents."""
    topology = ALL[kind]
    linked = {frozenset(pair) for pair in all_links(topology)}
    view = AccessView(1, topology)

    for one in FIVE:
        assert view.peers(one) == {two for two in FIVE if frozenset((one, two)) in linked} - {one}
        for two in FIVE:
            assert bool(view.can_send(one, two)) == (one == two or frozenset((one, two)) in linked)


@pytest.mark.parametrize(
    ("in_flight", "sent_under", "delivered"),
    [("deliver", 6, True), ("deliver", 7, True), ("return", 6, False), ("return", 7, True)],
)
def test_messages_in_flight_are_delivered_or_returned(
    in_flight: str, sent_under: int, *, delivered: bool
) -> None:
    """By the version under which they were sent, or by the present one."""
    view = AccessView(7, make_topology("star", FIVE, in_flight=in_flight))

    decision = can_deliver(view, "b", "c", sent_under)

    assert bool(decision) == delivered
    assert delivered or "go through a" in decision.reason
    assert can_deliver(view, "b", "a", 7)


# -- differences -----------------------------------------------------------------------------------


def test_descriptions_are_short() -> None:
    """For events and lists."""
    descriptions: dict[str, Any] = {kind: one.describe() for kind, one in ALL.items()}

    assert descriptions["star"] == "star of 5, around a"
    assert descriptions["groups"] == "mesh of 5 in 2 groups"
    assert descriptions["graph"] == "graph of 5, 4 links"
    assert make_topology("auto", FIVE).describe() == "star of 5, around a, adaptive"


def test_only_members_of_a_topology_have_peers() -> None:
    """A broadcast, which has no receiver yet, may be sent by anybody."""
    assert AccessView(1, ALL["mesh"]).peers("z") == AccessView().peers("a") == frozenset()
    assert AccessView(1, ALL["star"]).can_send("z", "")


def test_agents_without_a_link_are_not_told_that_it_is_one_way() -> None:
    """That advice is only for the wrong direction of a link."""
    view = AccessView(1, make_topology("graph", links=[("a", "b"), ("b", "c")], one_way=True))

    assert "they have no link" in view.can_send("c", "a").reason
