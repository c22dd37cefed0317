"""Keeps the state of a plan as an entry, which outlives the plan and its trimmed history."""

from __future__ import annotations

from typing import Final

from coordq.base.names import check_name

NAMESPACE: Final = "plan-snapshots"
"""Of the memory, so that snapshots do not crowd other searches."""


def tag_of(plan: str) -> str:
    """Returns the tag of a plan's snapshots. Raises InvalidInput (invalid-name)."""
    return f"plan:{check_name('plan', plan)}"
