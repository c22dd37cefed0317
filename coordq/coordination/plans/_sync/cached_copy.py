# Generated from ../cached_copy.py by scripts/generate: do not edit.
"""Caches a read-only copy of a plan between a server's calls.

All callers share the copy. It holds nothing that belongs to a caller, so the server must check
permissions on each call, as it would after `client.plans.get`.
"""

# ruff: noqa: SLF001 - this module is a part of `client.plans`

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from coordq.coordination.plans._sync.plan_copy import PlanCopy, read_copy
from coordq.engine.sync_concurrency import Lock, lock_scope
from coordq.errors import CoordqError

if TYPE_CHECKING:
    from coordq._sync.client import Client


class _CopySlot:
    def __init__(self) -> None:
        self.lock = Lock()
        self.copy: PlanCopy | None = None


@contextmanager
def cached_copy(client: Client, name: str) -> Iterator[PlanCopy]:
    """Yields what `client.plans.get` would return, but reads only what has changed.

    The copy does not change inside the block, and other callers wait for the block to end.
    """
    cache = client.plans._open_plans.get().cache
    key = "copy", lock_scope(), name
    slot = cache.get(key, _CopySlot)
    with slot.lock:
        # Empty the slot meanwhile, so that a copy is dropped if its update is interrupted.
        copy, slot.copy = slot.copy, None
        try:
            if copy is None or not copy._catch_up():
                copy = read_copy(client.engine, name)
        except CoordqError:
            cache.discard(key)
            raise
        slot.copy = copy
        yield copy
