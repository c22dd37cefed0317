# Generated from ../snapshots.py by scripts/generate: do not edit.
"""Finds out whether coordq can ask a server for snapshots, and rejects one that would lose tasks.

`coordq/work/process/snapshot_keeper.py` takes the snapshots.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from coordq.engine.call import Call
from coordq.engine.durability import skip_replica_wait
from coordq.engine.schema import how_to_set, read_info
from coordq.errors import UnsafeServer

if TYPE_CHECKING:
    from coordq.engine._sync.protocol import AbstractEngine


def read_policy(
    engine: AbstractEngine, shard: int
) -> Literal["allowed", "off", "confined", "denied"]:
    """Returns whether this Redis user can ask the server of a shard for snapshots.

    "off" means that the operator has set `save ""`. "confined" means that snapshots are denied to a
    user that is limited to its namespace, as those of `coordq acl` are.
    """
    # Ask for the permissions first, so that no denial appears in ACL LOG.
    rights = Call("engine/check_snapshot_rights", shard, (), tuple[int, ...])
    with skip_replica_wait():
        may_read, may_save, is_confined = engine.run(rights)
    rules = read_setting(engine, shard, "save") if may_read else None
    if rules == b"":
        return "off"
    if rules and may_save:
        return "allowed"
    return "confined" if is_confined else "denied"


def read_setting(engine: AbstractEngine, shard: int, name: str) -> bytes | None:
    """Returns the value of a Redis setting, or None if the server does not report it."""
    with skip_replica_wait():
        reply = engine.execute_if_allowed(shard, "CONFIG", "GET", name)
    return bytes(reply[1]) if reply else None


def check_new_namespace(engine: AbstractEngine, info: bytes | None) -> None:
    """Raises UnsafeServer (no-persistence) if a crash of Redis could lose all of a new namespace.

    A server that does not report its persistence is accepted. So is a confined user, since whoever
    made that user administers the server, and cannot be expected to give it CONFIG.

    Args:
        info: The INFO of the server of shard 0.
    """
    address = engine.address
    fields = read_info(info)
    is_at_risk = fields.get("aof_enabled") == "0" and fields.get("connected_slaves") == "0"
    # A replica has a better error, and `durability=replicas` accepts no work without a replica.
    is_exempt = fields.get("role") == "slave" or address.wants_durability or address.accepts_loss
    if is_at_risk and not is_exempt and read_policy(engine, 0) == "denied":
        raise UnsafeServer(
            f"The Redis at {address.shown} has neither an append-only file nor a replica, and does "
            "not allow BGSAVE and CONFIG, so a crash of Redis would lose tasks. Turn on "
            "persistence or a replica in the settings of your Redis service. On your own server, "
            f"{how_to_set('appendonly', 'yes', fields)}. To accept the risk, add "
            "durability=optional to the URL's parameters.",
            code="no-persistence",
        )
