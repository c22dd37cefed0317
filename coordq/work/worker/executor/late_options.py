"""Gives their declared options to the tasks that were enqueued before any worker knew them.

Before a child claims from a shard, it stores its declarations there, and sweeps the shard if one of
them is new. From then on the scripts apply them by themselves; see `lua/catalog/declare.lua`.

Only if Redis loses the declarations can the child still claim a task without its options. It then
stores them again and gives the task back, which costs no attempt.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.call import SMALL_PAGE, chunks
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError
from coordq.work.handlers.catalog_entry import published_options
from coordq.work.tasks.catalog.late_declarations import (
    ShardDeclaration,
    declare,
    make_declaration,
    sweep,
)
from coordq.work.worker.executor import outcomes

if TYPE_CHECKING:
    from coordq.engine.async_engine import AsyncEngine
    from coordq.work.handlers.agent import Agent
    from coordq.work.tasks.calls.claim import Claim
    from coordq.work.tasks.calls.finish import TaskOutcome

CHECK_S: Final = 60.0
"""How often a child checks that a shard still has its declarations."""
WAITING_PAGES_MAX: Final = 100
"""For how many pages of tasks that cannot start yet the first claim waits."""
RETRY_S: Final = 5.0
GIVEN_BACK_MAX: Final = 1000
"""How many of the tasks that it has given back a child remembers."""

_log: Final = logging.getLogger("coordq.worker")


def declarations_of(agents: Iterable[Agent]) -> list[ShardDeclaration]:
    """Returns what the tasks of these agents declare."""
    return [
        make_declaration(
            name,
            published_options(handler),
            agent=agent.name,
            role=agent.role or "",
            capabilities=agent.capabilities,
        )
        for agent in agents
        for name, handler in agent.handlers.items()
    ]


class LateOptions:
    """Keeps the declarations of one child on all shards."""

    def __init__(self, engine: AsyncEngine, declarations: list[ShardDeclaration]) -> None:
        self._engine = engine
        self._declarations = declarations
        self.names = frozenset(one.name for one in self._declarations if one.has_options)
        """The names of the tasks that declare any option."""
        self.applied = [asyncio.Event() for _ in range(engine.shards)]
        """For each shard: set once the child may claim from it."""
        self._given_back: deque[str] = deque(maxlen=GIVEN_BACK_MAX)

    async def maintain(self, shard: int) -> None:
        """Applies the declarations on a shard, and again whenever the shard has lost them."""
        is_complete = False
        while True:
            try:
                if not is_complete or await self._has_work(shard):
                    await self.apply(shard)
                is_complete = True
            except CoordqError as error:
                if is_complete or not self.applied[shard].is_set():  # once for each outage
                    _log.warning("cannot apply declared options on shard %d: %s", shard, error)
                is_complete = False
            self.applied[shard].set()  # also after an error: `give_back` protects the tasks
            await asyncio.sleep(CHECK_S if is_complete else RETRY_S)

    async def _has_work(self, shard: int) -> bool:
        """Returns whether the shard has lost a declaration, or the end of a sweep."""
        if not self.names:
            return False
        root = keys.root(self._engine.namespace, shard)
        for page in chunks(keys.declaration(root, name) for name in self.names):
            if await self._engine.execute(shard, "EXISTS", *page) < len(page):
                return True
        return bool(await self._engine.execute(shard, "EXISTS", keys.names_to_sweep(root)))

    async def apply(self, shard: int) -> None:
        """Stores the declarations on a shard, and sweeps it if one of them is new."""
        pages = chunks(self._declarations, SMALL_PAGE, lambda one: len(one.options_json))
        with skip_replica_wait():  # what a failover loses is done again
            needs_sweep = [await self._engine.run(declare(shard, page)) for page in pages]
            if any(needs_sweep):
                await self._sweep(shard)

    async def _sweep(self, shard: int) -> None:
        waiting_pages = 0
        while (left := await self._engine.run(sweep(shard))) != "done":
            if left == "waiting":
                waiting_pages += 1
            if waiting_pages == WAITING_PAGES_MAX:
                self.applied[shard].set()

    def are_missing(self, claim: Claim) -> bool:
        """Returns whether a task lacks its declared options, and has not begun without them."""
        if claim.name not in self.names or claim.spec.given_options is None:
            return False
        return not claim.has_journal and not claim.stop_reason

    async def give_back(self, claim: Claim) -> TaskOutcome:
        """Returns an outcome by which a task gets its declared options instead of running."""
        reason = "it did not have its declared options yet"
        shard = shard_of(claim.id)
        try:
            await self.apply(shard)
        except CoordqError as error:
            return outcomes.snoozed(claim, RETRY_S, because=f"{reason}: {error}")
        if claim.id in self._given_back:  # first in its queue again, it would hold up the others
            key = keys.declaration(keys.root(self._engine.namespace, shard), claim.name)
            reason = f"its declared options cannot be applied; if this lasts, delete the key {key}"
            return outcomes.snoozed(claim, RETRY_S, because=reason)
        self._given_back.append(claim.id)
        return outcomes.released(claim, because=reason)
