"""Checks quickly, for each message, whether the topology lets its sender reach its receiver."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import product
from typing import Final

from coordq.base.json_fields import JSONFields
from coordq.fleet.topology.model import Topology, all_links, reporting_lines


@dataclass(frozen=True, slots=True)
class AccessDecision(JSONFields):
    """Whether one agent may send to another. The object is truthy if sending is allowed."""

    ok: bool
    reason: str
    """The reason why sending is denied, or "" if it is allowed."""
    version: int
    """The topology version on which the decision is based."""

    def __bool__(self) -> bool:
        return self.ok


class AccessView:
    """One version of a topology, prepared for fast checks. It never changes.

    Without a topology every agent may send to every other.
    """

    __slots__ = (
        "_allowed",
        "_managers",
        "_members",
        "_peers",
        "_replaced",
        "stand_ins",
        "topology",
        "version",
    )

    def __init__(
        self,
        version: int = 0,
        topology: Topology | None = None,
        stand_ins: Mapping[str, str] | None = None,
    ) -> None:
        self.stand_ins = dict(stand_ins or {})
        """Maps each absent agent to its stand-in. Empty if there is no topology."""
        self._replaced: dict[str, list[str]] = {}
        for absent, stand_in in self.stand_ins.items():
            self._replaced.setdefault(stand_in, []).append(absent)
        self.version = version
        self.topology = topology
        self._allowed: Final = AccessDecision(True, "", version)  # noqa: FBT003 - the decision
        self._members = dict.fromkeys(topology.members if topology else ())
        self._managers: dict[str, str] = dict(reporting_lines(topology)) if topology else {}
        self._peers = _peers(topology) if topology else {}

    def can_send(self, sender: str, receiver: str) -> AccessDecision:
        """Returns whether `sender` may send to `receiver`, with the reason for a denial.

        An empty name means a program that is not an agent, which may always send. An agent that
        stands in for absent agents also has their permissions.
        """
        decision = self._check_link(sender, receiver)
        if decision.ok or not self._replaced:
            return decision
        pairs = product(self.positions(sender), self.positions(receiver))
        return self._allowed if any(self._check_link(*pair) for pair in pairs) else decision

    def positions(self, agent: str) -> tuple[str, ...]:
        """Returns the agent, followed by the absent agents that it stands in for.

        The agent may send and receive messages as any of them.
        """
        return agent, *self._replaced.get(agent, ())

    def _check_link(self, sender: str, receiver: str) -> AccessDecision:
        topology = self.topology
        if topology is None or sender == receiver or not sender or not receiver:
            return self._allowed
        members = self._members
        if sender in members and receiver in members:
            if topology.kind == "mesh" or receiver in self._peers.get(sender, ()):
                return self._allowed
            return AccessDecision(False, self._denial(sender, receiver), self.version)  # noqa: FBT003
        if topology.non_members == "allow":
            return self._allowed
        non_member = receiver if sender in members else sender
        problem = f"{non_member} is not in the topology (version {self.version})"
        return AccessDecision(False, f"{problem}: add it, or set non_members=allow.", self.version)  # noqa: FBT003

    def peers(self, agent: str) -> frozenset[str]:
        """Returns the other members to which an agent may send messages."""
        if self.topology is not None and self.topology.kind == "mesh":
            return frozenset(self._members) - {agent} if agent in self._members else frozenset()
        return frozenset(self._peers.get(agent, ()))

    def receivers(self, agent: str) -> frozenset[str]:
        """Like `peers`, but with each stand-in in the place of the agent that it acts for."""
        peers = {peer for position in self.positions(agent) for peer in self.peers(position)}
        return frozenset(self.stand_ins.get(peer, peer) for peer in peers) - {agent}

    def manager(self, agent: str) -> str:
        """Returns the agent to which an agent reports; "" for none."""
        return self._managers.get(agent, "")

    def reports(self, agent: str) -> tuple[str, ...]:
        """Returns the agents that report to an agent."""
        return tuple(report for report, manager in self._managers.items() if manager == agent)

    def __contains__(self, agent: object) -> bool:
        return agent in self._members

    def _denial(self, sender: str, receiver: str) -> str:
        """Returns the sentence that says why one member may not send to another."""
        topology = self.topology
        assert topology is not None
        start = f"{sender} may not send to {receiver}: "
        version = f" (topology version {self.version})"
        match topology.kind:
            case "star":
                return f"{start}in this star all messages go through {topology.hub}{version}."
            case "ring":
                return f"{start}in this ring each agent sends to its two neighbours{version}."
            case "tree":
                manager = self.manager(sender) or "nobody"
                return (
                    f"{start}in this tree it sends to {manager}, to which it reports, and to its "
                    f"own reports{version}."
                )
            case "groups":
                return (
                    f"{start}they are in different groups, and not both are group leaders{version}."
                )
        if topology.one_way and sender in self._peers.get(receiver, ()):
            return f"{start}their link is one-way, in the other direction{version}."
        return f"{start}they have no link{version}."


def can_deliver(view: AccessView, sender: str, receiver: str, sent_under: int) -> AccessDecision:
    """Returns whether a message that was sent under an older topology may still be delivered.

    With `in_flight="deliver"` it always may. With "return", the current topology must allow it.

    Args:
        sent_under: The topology version when the message was sent, or 0 if there was no topology.
    """
    returns = view.topology is not None and view.topology.in_flight == "return"
    if returns and sent_under < view.version:
        return view.can_send(sender, receiver)
    return AccessDecision(ok=True, reason="", version=view.version)


def _peers(topology: Topology) -> dict[str, set[str]]:
    """Maps each agent to the agents it may send to.

    The result is empty for a mesh, in which all members may send to each other.
    """
    peers: dict[str, set[str]] = {}
    if topology.kind == "mesh":
        return peers
    for source, target in all_links(topology):
        peers.setdefault(source, set()).add(target)
        if not topology.one_way:
            peers.setdefault(target, set()).add(source)
    return peers
