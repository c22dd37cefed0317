"""The Redis keys of the memory, on shard 0; see `engine/keys.py` and lua/memory/lib/memory.lua."""

from __future__ import annotations


def memory_known(root: str) -> str:
    """The HASH that maps the ID of every memory entry, in any tier, to the entry's metadata."""
    return f"{root}memory:known"


def memory_forgotten(root: str) -> str:
    """The ZSET of tombstones for deleted memory entries, scored by the last deleted version."""
    return f"{root}memory:forgotten"


def memory_counts(root: str) -> str:
    """The HASH that counts memory entries, in fields named `<namespace> <scope> <type> <tier>`."""
    return f"{root}memory:counts"


def memory_totals(root: str) -> str:
    """The HASH that holds the totals of the agents' memory.

    `bytes` is the size of the hot and warm entries, and `size` covers all tiers. `dropped` counts
    the cold entries that were deleted because there is no cold store. `embedder` names the embedder
    that clients use.
    """
    return f"{root}memory:totals"


def memory_store(root: str) -> str:
    """The HASH that records which cold store the fleet uses.

    Its fields are `identity` (the store's ID), `shown` (its display name) and `restore_after` (the
    cursor of a restore).
    """
    return f"{root}memory:store"


def memory_review(root: str) -> str:
    """The capped ZSET of cold entries that the leader should review.

    These entries have been used or superseded since they were written to the cold store.
    """
    return f"{root}memory:review"


def memory_moving(root: str) -> str:
    """The expiring STRING that a client holds as a lock while moving entries to the cold tier."""
    return f"{root}memory:moving"
