"""Records on each shard how the fleet's leader is elected.

By default the fleet is in *lease mode*: the supervisor that holds a lease in Redis leads.
Alternatively, a *consensus store* such as etcd elects the leader. The store's servers are called
*voters*.

The first leader that a store elects *binds* the shards to that store. A bound shard rejects leaders
that the store did not elect. It also rejects changes to the fleet's settings that bypass the store.
Only an operator can unbind the shards. See lua/supervisor/lib/election_mode.lua.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Final

from coordq.engine.call import Call, NamedArguments, named_call, read_into
from coordq.errors import Refused
from coordq.fleet.supervisor.calls import LeaderCandidate
from coordq.work.tasks.calls.read_only import TTL_MS

MAJORITY_VALID_MS: Final = 2000
"""How long a shard trusts a report that the consensus store has a majority.

Processes other than the leader send these reports. See `report_majority`.
"""
GRACE_MS: Final = 3000
"""How long a shard stays writable after the consensus store has lost its majority.

This leaves time for etcd to elect its own new leader.
"""


@dataclass(frozen=True, slots=True)
class StoreBinding:
    """A shard's record of which consensus store, such as etcd, elects the fleet's leader."""

    store_id: str
    """The ID of the consensus store, or "" if the fleet does not use one."""
    url: str
    """The URL of the consensus store, without its password."""
    has_majority: bool
    """Whether a majority of the consensus store's servers was recently reachable.

    Any process that uses this shard can report that it has reached them.
    """
    unbound_us: int
    """When an operator last called `use_lease_mode` to stop using a consensus store.

    The time is in microseconds since 1970, and 0 means never.
    """
    copying: int
    """The version of the fleet settings that is being copied to Redis, or was copied last."""
    copied: int
    """The latest version of the fleet settings that was completely copied to Redis."""
    now_ms: int


@dataclass(frozen=True, slots=True)
class ShardEpoch:
    """The shard state that a candidate reads before it can be confirmed as the leader."""

    epoch: int
    """The highest epoch that the shard has seen. A new leader needs a higher epoch."""
    server: str
    """An identifier of the Redis server, which changes with each restart and failover."""
    store_id: str
    url: str


def get_binding(shard: int = 0) -> Call[StoreBinding]:
    """Reads which consensus store a shard is bound to."""
    return Call("supervisor/get_election_mode", shard, (), read_into(StoreBinding))


def register_candidate(shard: int, candidate: LeaderCandidate) -> Call[ShardEpoch]:
    """Reads a shard's epoch. On shard 0, also adds the candidate to the list of supervisors."""
    args = (candidate.name, candidate.lease_ms, "" if shard else json.dumps(candidate.info))
    return Call("supervisor/register_candidate", shard, args, read_into(ShardEpoch))


def confirm_leader(
    shard: int, leader: LeaderCandidate, *, epoch: int, server: str, store_id: str, url: str
) -> Call[bool]:
    """Tells a shard which supervisor the consensus store has elected.

    Raises StaleEpoch, WrongConsensusStore.

    Args:
        server: The Redis server identifier that `register_candidate` returned. After getting it,
            the caller must verify that it still holds the leader lease.
    """
    on_minority = leader.settings.get("on_minority", "auto")
    settings = "" if shard else json.dumps(leader.settings)
    args: NamedArguments = {
        "epoch": epoch,
        "server": server,
        "id": store_id,
        "url": url,
        "lease_ms": leader.lease_ms,
        "name": leader.name,
        "on_minority": on_minority,
        "settings": settings,
    }
    return named_call("supervisor/confirm_leader", shard, args, bool)


def report_majority(shard: int, store_id: str, *, reached: bool, by: str) -> Call[bool]:
    """Tells a shard whether a majority of the consensus store's servers is reachable.

    Returns True if the shard is now read-only.
    """
    args: NamedArguments = {
        "id": store_id,
        "reached": int(reached),
        "valid_ms": MAJORITY_VALID_MS if reached else TTL_MS,
        "grace_ms": GRACE_MS,
        "who": by,
    }
    return named_call("supervisor/report_majority", shard, args, lambda reply: reply == 1)


def unbind(shard: int) -> Call[bool]:
    """Switches a shard from a consensus store back to electing the leader by a Redis lease.

    Returns whether the shard was using a store. Raises Refused while a leader elected by the store
    is still active.
    """

    def read(reply: Any) -> bool:
        changed, leader = reply
        if leader:
            raise still_leads(leader)
        return bool(changed)

    return Call("supervisor/use_lease_mode", shard, (), read)


def still_leads(leader: str) -> Refused:
    """Returns the error for an attempt to stop using a consensus store that still has a leader."""
    return Refused(
        f"Supervisor {leader} leads through the consensus store, and would bind the "
        "fleet to it again. Stop all supervisors that use the store first.",
        leader=leader,
    )
