"""Caches a read-only copy of a plan between a server's calls.

All callers share the copy. It holds nothing that belongs to a caller, so the server must check
permissions on each call, as it would after `client.plans.get`.
"""

# This module has a sync twin: run scripts/generate after a change.
# ruff: noqa: SLF001 - this module is a part of `client.plans`

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from coordq.coordination.plans.plan_copy import AsyncPlanCopy, read_copy
from coordq.engine.async_concurrency import Lock, lock_scope
from coordq.errors import CoordqError

if TYPE_CHECKING:
    from coordq.client import AsyncClient


class _CopySlot:
    def __init__(self) -> None:
        self.lock = Lock()
        self.copy: AsyncPlanCopy | None = None


@asynccontextmanager
async def cached_copy(client: AsyncClient, name: str) -> AsyncIterator[AsyncPlanCopy]:
    """Yields what `client.plans.get` would return, but reads only what has changed.

    The copy does not change inside the block, and other callers wait for the block to end.
    """
    cache = client.plans._open_plans.get().cache
    key = "copy", lock_scope(), name
    slot = cache.get(key, _CopySlot)
    async with slot.lock:
        # Empty the slot meanwhile, so that a copy is dropped if its update is interrupted.
        copy, slot.copy = slot.copy, None
        try:
            if copy is None or not await copy._catch_up():
                copy = await read_copy(client.engine, name)
        except CoordqError:
            cache.discard(key)
            raise
        slot.copy = copy
        yield copy
