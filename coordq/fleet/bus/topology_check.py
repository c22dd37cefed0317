"""Checks whether the topology lets an agent send a message."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coordq.engine.codes import CHANNEL
from coordq.errors import Refused
from coordq.fleet.topology.access import AccessView


def needs_topology_check(channel: object, envelope: dict[str, Any]) -> bool:
    """Returns whether the topology matters: an agent sends to a mailbox, or to all of them."""
    if not envelope.get("sender") or not isinstance(channel, str):
        return False
    return channel[:1] in {CHANNEL.MAILBOX, CHANNEL.BROADCAST}


def any_needs_check(items: Sequence[Any], envelope: dict[str, Any]) -> bool:
    """Returns whether it matters for one of `(channel, body)` or `(channel, body, envelope)`."""
    if not envelope.get("sender") and not any(map(_has_envelope, items)):
        return False
    return any(
        _is_complete(item) and needs_topology_check(item[0], _envelope_of(item, envelope))
        for item in items
    )


def allowed(view: AccessView, channel: str, envelope: dict[str, Any]) -> dict[str, Any]:
    """Returns the envelope with the version of the topology that allows it.

    For a broadcast, each receiver checks again whether the sender may send to it.
    Raises Refused (topology-denied).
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
    if not view.version:  # no topology is set
        return envelope
    return envelope | {"topology_version": view.version}


def all_allowed(view: AccessView, items: Sequence[Any], envelope: dict[str, Any]) -> list[Any]:
    """Returns the items of `publish_many`, each with the envelope from `allowed`.

    Raises:
        Refused: One of the messages is not allowed (`topology-denied`).
    """
    checked = []
    for item in items:
        if _is_complete(item):
            channel, body, *_ = item
            checked.append((channel, body, allowed(view, channel, _envelope_of(item, envelope))))
        else:
            checked.append(item)  # `publishing.new_messages` raises the error for it
    return checked


def _is_complete(item: Any) -> bool:
    return isinstance(item, tuple | list) and len(item) in {2, 3}


def _has_envelope(item: Any) -> bool:
    return _is_complete(item) and len(item) > 2  # noqa: PLR2004 - it has an envelope of its own


def _envelope_of(item: Any, envelope: dict[str, Any]) -> dict[str, Any]:
    """Returns the shared envelope, overridden by the item's own."""
    return envelope | item[2] if _has_envelope(item) else envelope
