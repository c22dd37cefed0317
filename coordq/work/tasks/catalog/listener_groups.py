"""The consumer groups that the listeners of each agent read. They stay when its workers stop.

So an autoscaler can tell which workers a waiting message needs, even if none of them runs.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from coordq.base.content_hash import short_hash
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import READ_ERRORS, check_shape
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.scan import scan_pairs


class AgentListeners(NamedTuple):
    """The listeners of an agent in the workers of some queues."""

    agent: str
    queues: Sequence[str]
    groups: Sequence[str]

    @property
    def field(self) -> str:
        """Its field in the HASH. The same agent may run in workers with different queues."""
        return f"{self.agent} {short_hash(' '.join(sorted(self.queues)).encode())}"


async def store_listener_groups(engine: AsyncEngine, entries: Sequence[AgentListeners]) -> None:
    """Replaces what was stored for these agents."""
    key = keys.catalog_listeners(keys.root(engine.namespace, 0))
    if without_listeners := [entry.field for entry in entries if not entry.groups]:
        await engine.execute(0, "HDEL", key, *without_listeners)
    for entry in entries:
        if entry.groups:
            await engine.execute(0, "HSET", key, entry.field, json.dumps(entry._asdict()))


async def read_listener_groups(engine: AsyncEngine) -> list[AgentListeners]:
    """Returns the entries of all agents that have listeners. Damaged ones are left out."""
    key = keys.catalog_listeners(keys.root(engine.namespace, 0))
    entries = []
    for text in (await scan_pairs(engine, 0, "HSCAN", key)).values():
        with suppress(*READ_ERRORS):
            stored = check_shape(read_json(text), {"agent": str, "queues": [str], "groups": [str]})
            entries.append(AgentListeners(stored["agent"], stored["queues"], stored["groups"]))
    return entries
