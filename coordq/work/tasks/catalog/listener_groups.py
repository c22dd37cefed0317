"""The consumer groups that the listeners of each agent read. They stay when its workers stop.

So an autoscaler can tell which workers a waiting message needs, even if none of them runs. And a
worker can tell which groups only another release has, see `fleet/bus/listeners/retirement.py`.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from coordq.base.content_hash import short_hash
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import READ_ERRORS, check_shape
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import CHANNEL
from coordq.engine.scan import scan_pairs


class FormerGroup(NamedTuple):
    """A group as the last release that had it declared it."""

    module: str
    siblings: Sequence[str]
    """All groups of the agent in that release."""


class AgentListeners(NamedTuple):
    """The listeners of an agent in the workers of some queues."""

    agent: str
    queues: Sequence[str]
    groups: Sequence[str]
    modules: Mapping[str, str]
    """By group: the module of its listener."""
    former: Mapping[str, FormerGroup]
    """The groups that other releases have had, and this one lacks."""

    @property
    def field(self) -> str:
        """Its field in the HASH. The same agent may run in workers with different queues."""
        return f"{self.agent} {short_hash(' '.join(sorted(self.queues)).encode())}"

    def after(self, previous: AgentListeners, gone: Collection[str]) -> AgentListeners:
        """Returns this entry with the former groups that follow from the one that it replaces."""
        known = {group: facts for group, facts in previous.former.items() if group not in gone}
        for group in previous.groups:
            if not group.startswith(CHANNEL.MAILBOX):  # a mailbox belongs to the agent
                known[group] = FormerGroup(previous.modules.get(group, ""), previous.groups)
        former = {group: facts for group, facts in known.items() if group not in self.groups}
        return self._replace(former=former)


async def store_listener_groups(
    engine: AsyncEngine, entries: Sequence[AgentListeners], gone: Collection[str] = ()
) -> list[AgentListeners]:
    """Replaces what was stored for these agents. Returns the entries with their former groups.

    If two releases write at once, the next renewal restores the groups of the one that has lost.

    Args:
        gone: Former groups that have been removed, and can be forgotten.
    """
    if not entries:
        return []
    key = keys.catalog_listeners(keys.root(engine.namespace, 0))
    texts = await engine.execute(0, "HMGET", key, *(entry.field for entry in entries))
    stored = []
    for declared, text in zip(entries, texts, strict=True):
        previous = _read_entry(text) if text else None
        entry = declared.after(previous, gone) if previous else declared
        if entry.groups or entry.former:
            await engine.execute(0, "HSET", key, entry.field, json.dumps(entry._asdict()))
        elif text:
            await engine.execute(0, "HDEL", key, entry.field)
        stored.append(entry)
    return stored


async def read_listener_groups(engine: AsyncEngine) -> list[AgentListeners]:
    """Returns the entries of all agents that have or had listeners. Damaged ones are left out."""
    key = keys.catalog_listeners(keys.root(engine.namespace, 0))
    texts = (await scan_pairs(engine, 0, "HSCAN", key)).values()
    return [entry for entry in map(_read_entry, texts) if entry]


def _read_entry(text: bytes) -> AgentListeners | None:
    with suppress(*READ_ERRORS):
        stored = check_shape(read_json(text), {"agent": str, "queues": [str], "groups": [str]})
        modules = check_shape(stored["modules"], {str: str})
        former = {
            group: FormerGroup(check_shape(module, str), check_shape(siblings, [str]))
            for group, (module, siblings) in check_shape(stored["former"], dict).items()
        }
        return AgentListeners(stored["agent"], stored["queues"], stored["groups"], modules, former)
    return None
