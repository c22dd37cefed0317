"""Records which consumer groups each agent's listeners read, even after its workers stop.

Autoscalers use this to find the workers that a waiting message needs when none is running. Workers
use it to find groups that exist only in another release (see `fleet/bus/listeners/retirement.py`).
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from coordq.base.content_hash import short_hash
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import check_shape, none_if_damaged
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import CHANNEL
from coordq.engine.scan import scan_pairs


class FormerGroup(NamedTuple):
    """A consumer group that another release declared, but this release does not."""

    module: str
    siblings: Sequence[str]
    """All consumer groups that the agent had in the release that declared this group."""


class AgentListeners(NamedTuple):
    """The consumer groups that one agent's listeners read.

    An agent has a separate entry for each set of queues that its workers serve.
    """

    agent: str
    queues: Sequence[str]
    groups: Sequence[str]
    modules: Mapping[str, str]
    """Maps each consumer group to the module that defines its listener."""
    former: Mapping[str, FormerGroup]
    """The consumer groups that other releases declared but this release does not."""

    @property
    def field(self) -> str:
        """The field name for this entry in the Redis hash.

        It consists of the agent name and a digest of the queue names. Workers that run the same
        agent on different queues thus do not overwrite each other's entries.
        """
        return f"{self.agent} {short_hash(' '.join(sorted(self.queues)).encode())}"

    def after(self, previous: AgentListeners, gone: Collection[str]) -> AgentListeners:
        """Returns a copy that remembers which consumer groups were dropped since `previous`."""
        known = {group: facts for group, facts in previous.former.items() if group not in gone}
        for group in previous.groups:
            # Never list a mailbox as dropped. It belongs to the agent, so it is still needed after
            # a listener is removed.
            if not group.startswith(CHANNEL.MAILBOX):
                known[group] = FormerGroup(previous.modules.get(group, ""), previous.groups)
        former = {group: facts for group, facts in known.items() if group not in self.groups}
        return self._replace(former=former)


async def store_listener_groups(
    engine: AsyncEngine, entries: Sequence[AgentListeners], gone: Collection[str] = ()
) -> list[AgentListeners]:
    """Stores the consumer groups of these agents, and returns the stored entries.

    In each returned entry, `former` lists the groups that only other releases declared. If workers
    of two releases write at once, one may overwrite the other's groups. Those groups are restored
    the next time that their worker stores them.

    Args:
        gone: Groups of other releases that have been deleted, and so can be left out of `former`.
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


@none_if_damaged
def _read_entry(text: bytes | str) -> AgentListeners:
    shape = {"agent": str, "queues": [str], "groups": [str], "modules": {str: str}}
    stored = check_shape(read_json(text), shape)
    former = {
        group: FormerGroup(check_shape(module, str), check_shape(siblings, [str]))
        for group, (module, siblings) in stored["former"].items()
    }
    return AgentListeners(**{name: stored[name] for name in shape}, former=former)
