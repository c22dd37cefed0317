"""Keeps the fleet's work in memory: events by rule, task summaries, and track records.

While a fleet uses no memory it reads no events, and only asks every few seconds whether it does.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, ClassVar, Final

from coordq.client.memory.at_work.claim_preference import preferences, set_preference
from coordq.client.memory.at_work.recorder_settings import get_settings
from coordq.client.memory.at_work.track_records import read_stored
from coordq.client.operations.agent_directory import update_directory
from coordq.fleet.agents.directory import Directory
from coordq.runtime.supervisor.leader_service import ShardService, Work
from coordq.runtime.supervisor.term import LeadershipTerm

if TYPE_CHECKING:
    from coordq.client.memory.at_work.event_recorder import EventRecorder

EVENTS_EVERY_S: Final = 0.2
SETTINGS_EVERY_S: Final = 2.0


class WorkRecorder(ShardService):
    """Records the events of each shard, and tells the shards which agents are preferred."""

    name: ClassVar[str] = "work-recorder"

    def reset(self, term: LeadershipTerm) -> None:
        """Forget the cursors of an earlier term."""
        self._active = False
        self._directory = Directory()
        self._recorders: dict[int, EventRecorder] = {}

    def loops(self, term: LeadershipTerm) -> list[Work]:
        """One loop for the settings, and one for each shard."""
        return [partial(self.run_once, term), *super().loops(term)]

    async def run_once(self, term: LeadershipTerm) -> float:
        """Read the settings, and renew the preference at claims if they ask for one."""
        settings = await term.run(get_settings())
        self._active = settings.active
        if settings.head_start_ms:
            records = await read_stored(term.engine)
            await update_directory(term.engine, self._directory)
            fields = await asyncio.to_thread(preferences, records, self._directory, settings.now_ms)
            for shard in range(term.shards):
                await term.run(set_preference(term.epoch, shard, settings.head_start_ms, fields))
        return SETTINGS_EVERY_S

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Record the next events of a shard."""
        if not self._active:
            return SETTINGS_EVERY_S / 2
        if shard not in self._recorders:
            from coordq.client.memory.at_work.event_recorder import EventRecorder

            self._recorders[shard] = EventRecorder(
                term.engine, shard, term.epoch, self._directory, self.counts
            )
        has_more = await self._recorders[shard].record_page()
        return 0 if has_more else EVENTS_EVERY_S
