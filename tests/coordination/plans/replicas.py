"""Replicas that exchange deltas without a server."""

from __future__ import annotations

from itertools import count
from typing import Any

from coordq.coordination.plans.crdt.replica import Replica

NOW_MS = 1_800_000_000_000


def new_replica(me: str, **options: Any) -> Replica:
    """A replica whose id follows from its name, and whose clock ticks once for each edit."""
    peer = int.from_bytes(me.encode().ljust(8))
    return Replica(me=me, peer=peer, **{"now_ms": count(NOW_MS).__next__, **options})


def send(replica: Replica) -> list[bytes]:
    """All that a replica has to send, acknowledged."""
    deltas = []
    while batch := replica.outgoing():
        deltas.append(batch.data)
        replica.acknowledge(batch.upto)
    return deltas


def exchange(*replicas: Replica) -> list[bytes]:
    """Everybody sends and receives, and then has the same values."""
    deltas = [delta for replica in replicas for delta in send(replica)]
    assert not any(replica.merge(deltas) for replica in replicas)
    assert len({replica.digest() for replica in replicas}) == 1
    return deltas


def trim(*replicas: Replica) -> bytes:
    """The first replica makes a snapshot, and all continue from it."""
    snapshot = replicas[0].snapshot()
    for replica in replicas:
        replica.rebase(snapshot)
    return snapshot


def pair(**options: Any) -> tuple[Replica, Replica]:
    """The replicas ada and bob, which both have the item `docs`."""
    ada, bob = new_replica("ada", **options), new_replica("bob", **options)
    ada.plan.add("docs", title="Write the guide", description="one two three", labels=["old"])
    exchange(ada, bob)
    return ada, bob
