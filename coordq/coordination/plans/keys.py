"""The Redis keys of shared plans; see `engine/keys.py`. A plan lives on one shard."""

from __future__ import annotations


def plan(root: str, name: str) -> str:
    """The HASH that holds a plan's record. lua/plans/lib/plan.lua describes its fields."""
    return f"{root}plan:{name}"


def plan_deltas(root: str, name: str) -> str:
    """The STREAM of a plan's edits since its last snapshot. Each compaction starts a new stream."""
    return f"{root}plan-deltas:{name}"


def plan_snapshot(root: str, snapshot_id: str) -> str:
    """The HASH that holds a plan's snapshot in chunks.

    The key expires unless the snapshot becomes the plan's current snapshot.
    """
    return f"{root}plan-snapshot:{snapshot_id}"


def plan_conflicts(root: str, name: str) -> str:
    """The capped LIST of a plan's newest conflicts, each stored as JSON."""
    return f"{root}plan-conflicts:{name}"


def plan_item_tasks(root: str, name: str) -> str:
    """The HASH that holds the task and outcome of each plan item. See plan_tasks/lib/item_tasks."""
    return f"{root}plan-item-tasks:{name}"


def plan_origins(root: str, name: str) -> str:
    """The HASH of the tenant and job that added each item. See lua/plans/note_origins.lua."""
    return f"{root}plan-origins:{name}"


def plan_starts(root: str, name: str) -> str:
    """The ZSET of a plan's started items, in the order in which they were started."""
    return f"{root}plan-starts:{name}"


def plan_events(root: str, name: str) -> str:
    """The capped STREAM of what has happened to a plan's items. See plan_tasks/lib/item_events."""
    return f"{root}plan-events:{name}"


def plan_refreshed(root: str, name: str) -> str:
    """The expiring STRING that lets only one replica at a time copy task states to plan items."""
    return f"{root}plan-refreshed:{name}"


def plan_edit_lock(root: str, name: str) -> str:
    """The expiring STRING that a coordq server holds as a lock while it applies a plan edit."""
    return f"{root}plan-edit-lock:{name}"
