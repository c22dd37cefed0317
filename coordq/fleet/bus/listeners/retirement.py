"""Retires the consumer groups of listeners that the deployed code has renamed or removed.

Such a group has no consumers, so its messages would eventually fill its topics. If the listener was
renamed, the messages move to its new group, the *successor*. If it was removed, the group stays in
case of a rollback, but a full topic may drop the group's messages.

This module runs in workers. Seen from outside, a removed listener looks the same as a listener
whose worker is down. Only a worker that has loaded the new code can tell the difference.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from coordq.base.clock import monotonic
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError, suppress_errors
from coordq.fleet.bus import operations
from coordq.fleet.bus.calls.listener_registry import retire_group
from coordq.work.tasks.catalog.listener_groups import AgentListeners, read_listener_groups

CHECK_S: Final = 2.0
"""How often to check whether the group of a removed or renamed listener is still in use."""
PAGES_MAX: Final = 500
"""The maximum number of `retire_group` calls per group and shard in one check.

Each call moves a batch of messages to a renamed listener's group. The next check moves the rest.
"""

_log = logging.getLogger("coordq.worker")


class GroupRetirement:
    """Retires the consumer groups of removed or renamed listeners. See the module docstring."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._states: dict[str, str] = {}
        """The last state that `retire_group` returned for each group, to log only changes."""

    async def run(self, own: Sequence[AgentListeners], duration_s: float) -> set[str]:
        """Keeps retiring the groups of removed or renamed listeners, for `duration_s` seconds.

        Returns the groups that do not need retiring, because they no longer exist or are still
        declared. Redis errors are ignored and do not end the call early, since the caller reports
        outages.
        """
        end_s = monotonic() + duration_s
        successors = None
        while monotonic() < end_s:
            with suppress(CoordqError):
                if successors is None:
                    successors = await self._find(own)
                for group, successor in successors.items():
                    await self._retire(group, successor)
            await asyncio.sleep(CHECK_S)
        if successors is None:
            return set()
        return {group for entry in own for group in entry.former if group not in successors}

    async def _find(self, own: Sequence[AgentListeners]) -> dict[str, str]:
        """Finds the consumer groups whose listeners were removed or renamed.

        Maps each such group to the listener's new group after a rename, and to "" otherwise.
        """
        fields = {entry.field for entry in own}
        stored = await read_listener_groups(self._engine)
        # Keep any group that another agent still declares, since that agent may only be down for
        # now.
        others = [entry for entry in stored if entry.field not in fields]
        declared = {group for entry in (*own, *others) for group in entry.groups}
        successors: dict[str, str] = {}
        for entry in own:
            if former := [group for group in entry.former if group not in declared]:
                patterns = await self._read_patterns([*entry.groups, *former])
                successors |= {
                    group: _successor(entry, group, patterns)
                    for group in former
                    if group in patterns
                }
        return successors

    async def _read_patterns(self, groups: Sequence[str]) -> dict[str, set[str]]:
        """Returns the patterns of those groups that exist on any shard."""
        patterns = {}
        for name in groups:
            with suppress_errors("group-not-found"):
                patterns[name] = set((await operations.group(self._engine, name)).group.patterns)
        return patterns

    async def _retire(self, group: str, successor: str) -> None:
        """Runs `retire_group` on every shard, and logs the result.

        A renamed listener's messages move to its new group, `successor`. If the listener was
        removed, its group is marked as retired for 30 seconds. During that time, a full channel may
        drop the group's messages to make room.
        """
        states = set()
        for shard in range(self._engine.shards):
            for _ in range(PAGES_MAX):
                state = await self._engine.run(retire_group(shard, group, successor))
                if state != "moving":
                    break
            states.add(state)
        if len(states) > 1 or self._states.get(group) == state:
            return
        self._states[group] = state
        if state == "retired":
            _log.warning(
                "group %s has no listener any more. Its messages wait for a rollback, and the "
                "oldest become dead letters when their topic is full. If the listener will not "
                "return, run `coordq bus delete-group %s`",
                group,
                group,
            )
        elif state == "gone" and successor:
            _log.warning("listener %s is now %s, which gets its messages", group, successor)
            await operations.detach_removed_groups(self._engine)


def _successor(entry: AgentListeners, group: str, patterns: Mapping[str, set[str]]) -> str:
    """Returns the new name of a renamed listener's group, or "" if there is no unique match."""
    module, siblings = entry.former[group]
    alike = [name for name in patterns if name != group and patterns[name] == patterns[group]]
    if any(name in siblings and name in entry.former for name in alike):
        # Two removed listeners had the same topic patterns, so we cannot tell which of them was
        # renamed.
        return ""
    # Assume a rename only if the new listener is in the same module as the removed one. A listener
    # in another module may only look new, because it used to run in different workers.
    added = [name for name in alike if name not in siblings and entry.modules.get(name) == module]
    return added[0] if len(added) == 1 else ""
