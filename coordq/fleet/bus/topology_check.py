"""Applies the current topology when an agent sends a message, to decide who may receive it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coordq.engine.codes import CHANNEL
from coordq.errors import Refused
from coordq.fleet.bus.model import EXCEPT, ONLY
from coordq.fleet.topology.access import AccessView


def needs_topology_check(channel: object, envelope: dict[str, Any]) -> bool:
    """Returns whether the topology applies to a message.

    It applies to direct messages and broadcasts that name a sender.
    """
    if not envelope.get("sender") or not isinstance(channel, str):
        return False
    return channel[:1] in {CHANNEL.MAILBOX, CHANNEL.BROADCAST}


def any_needs_check(items: Sequence[Any], envelope: dict[str, Any]) -> bool:
    """Returns whether any item of a `publish_many` call needs a topology check."""
    if not envelope.get("sender") and not any(map(_has_envelope, items)):
        return False
    return any(
        _is_complete(item) and needs_topology_check(item[0], _envelope_of(item, envelope))
        for item in items
    )


def allowed(view: AccessView, channel: str, envelope: dict[str, Any]) -> dict[str, Any]:
    """Checks that the topology allows a message, and returns the envelope to send.

    The topology's version is added to the envelope. For a broadcast, the allowed recipients are
    added too. Raises Refused (topology-denied).
    """
    if not needs_topology_check(channel, envelope):
        return envelope
    sender = envelope["sender"]
    receiver = channel[1:]
    decision = view.can_send(sender, receiver)
    if not decision:
        raise Refused(
            decision.reason,
            code="topology-denied",
            sender=sender,
            receiver=receiver,
            version=decision.version,
        )
    if channel == CHANNEL.BROADCAST and isinstance(sender, str):
        envelope = envelope | {"audience": _audience(view, sender)}
    if not view.version:  # no topology is set
        return envelope
    return envelope | {"topology_version": view.version}


def _audience(view: AccessView, sender: str) -> str:
    """Encodes which agents may receive a sender's broadcast. Raises Refused (topology-denied)."""
    topology = view.topology
    positions = view.positions(sender)
    is_member = [name in view for name in positions]
    if topology is None or (topology.non_members == "allow" and not all(is_member)):
        # Broadcast to every agent except the sender. A sender with a space in its name cannot be an
        # agent, so return "" for it, which excludes nobody.
        return "" if " " in sender else f"{EXCEPT} {sender} "
    if not any(is_member):
        raise Refused(
            view.can_send(sender, topology.members[0]).reason,
            code="topology-denied",
            sender=sender,
            receiver=CHANNEL.BROADCAST,
            version=view.version,
        )
    peers = {peer for name in positions for peer in view.peers(name)}.difference(positions)
    if topology.non_members == "allow":
        return f"{EXCEPT} {' '.join(sorted(set(topology.members) - peers))} "
    return f"{ONLY} {' '.join(sorted(peers))} "


def all_allowed(view: AccessView, items: Sequence[Any], envelope: dict[str, Any]) -> list[Any]:
    """Checks each item of `publish_many` against the topology.

    Returns (channel, body, envelope) for each item, where the envelope is the result of `allowed`.

    Raises:
        Refused: One of the messages is not allowed (`topology-denied`).
    """
    checked = []
    for item in items:
        if _is_complete(item):
            channel, body, *_ = item
            checked.append((channel, body, allowed(view, channel, _envelope_of(item, envelope))))
        else:
            # Pass the malformed item on, for `publishing.new_messages` to reject.
            checked.append(item)
    return checked


def _is_complete(item: Any) -> bool:
    return isinstance(item, tuple | list) and len(item) in {2, 3}


def _has_envelope(item: Any) -> bool:
    return _is_complete(item) and len(item) > 2  # noqa: PLR2004 - it has an envelope of its own


def _envelope_of(item: Any, envelope: dict[str, Any]) -> dict[str, Any]:
    """Returns the shared envelope, overridden by the item's own."""
    return envelope | item[2] if _has_envelope(item) else envelope
