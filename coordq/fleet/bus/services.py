"""Cleans up the message bus: unused groups, dead consumers, empty keys and expired sessions."""

from __future__ import annotations

import logging
from typing import ClassVar, Final

from coordq.fleet.bus.calls.consumer_group import cleanup
from coordq.fleet.bus.sessions.calls import cleanup_sessions
from coordq.fleet.supervisor.leader_service import LeadershipTerm, ShardService

LIMIT: Final = 200
PAGE_PAUSE_S: Final = 0.05
"""Pause between two pages, so that Redis can serve others."""
WALK_EVERY_S: Final = 10.0

_log = logging.getLogger("coordq.supervisor")


class BusJanitor(ShardService):
    """Cleans up a page at a time, also after consumers that have died."""

    name: ClassVar[str] = "bus-janitor"

    def __init__(self) -> None:
        super().__init__()
        self._cursors: dict[int, str] = {}

    def reset(self, term: LeadershipTerm) -> None:
        """Start from the first page."""
        self._cursors.clear()

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Clean up one page, and close expired sessions."""
        cursor = self._cursors.get(shard, "")
        swept = await term.run(cleanup(shard, cursor, limit=LIMIT, epoch=term.epoch))
        self._cursors[shard] = swept.cursor
        for what in ("released_messages", "removed_consumers", "removed_channels"):
            if amount := getattr(swept, what):
                self.counts[what] += amount
        for gone in swept.removed_groups:
            self.counts["groups"] += 1
            level = logging.WARNING if gone.messages else logging.INFO
            text = "group %s %s: %d messages dropped"
            _log.log(level, text, gone.group, gone.reason, gone.messages)
        more = await self._close_sessions(term, shard)
        return PAGE_PAUSE_S if swept.cursor or more else WALK_EVERY_S

    async def _close_sessions(self, term: LeadershipTerm, shard: int) -> bool:
        """Close expired sessions; true if there may be more of them."""
        cleaned = await term.run(cleanup_sessions(shard, limit=LIMIT, epoch=term.epoch))
        for what in ("closed", "deleted"):
            if amount := getattr(cleaned, what):
                self.counts[f"sessions_{what}"] += amount
        return cleaned.more
