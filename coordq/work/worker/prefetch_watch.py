"""Returns a child's prefetched tasks to their queues if they do not start soon.

`child/claiming/prefetch.py` is the child's side. The child may be blocked, so the two agree through
the shared claim table: the parent writes REVOKED_AT and then reads the phases, while the child
writes a claim's phase and then reads REVOKED_AT. So a task is either returned or started.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from coordq.base import clock
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError
from coordq.work.tasks.calls.finish import NO_SLOT, OUTCOMES_MAX, TaskOutcome, finish
from coordq.work.worker.child_process import ChildPhase, ChildProcess
from coordq.work.worker.settings import claimant_names
from coordq.work.worker.shared_claim_table import WATCH_S, ClaimPhase, CounterField

OVERDUE_S: Final = 0.025
"""How long a prefetched claim may wait. With `POLL_S` and two calls, it returns within 50 ms."""
POLL_S: Final = 0.01
CALLS_S: Final = 1.0
"""The timeout for revoking. The child returns the tasks too, as soon as it can."""


async def watch_prefetch(engine: AsyncEngine, child: ChildProcess) -> None:
    """Revokes overdue claims, until the child has not prefetched for `WATCH_S`."""
    table = child.claim_table
    released: set[str] = set()
    while child.phase is not ChildPhase.EXITED:
        waiting_since = table.get(CounterField.PREFETCHED_AT) / 1e9
        revoked_at = table.get(CounterField.REVOKED_AT) / 1e9
        if waiting_since > revoked_at:
            released.clear()
        # Keep revoking while the child does not react, since Redis may answer its last call late.
        if waiting_since and clock.monotonic() - max(waiting_since, revoked_at) > OVERDUE_S:
            shards = range(engine.shards)
            await asyncio.gather(*(_revoke(engine, child, shard, released) for shard in shards))
            if waiting_since > revoked_at:
                child.send({"do": "revoked"})
        elif not waiting_since and clock.monotonic() - child.prefetched_at > WATCH_S:
            return
        await asyncio.sleep(POLL_S)


async def _revoke(engine: AsyncEngine, child: ChildProcess, shard: int, released: set[str]) -> None:
    """Releases the child's claims on a shard that have no slot, and adds them to `released`."""
    root = keys.root(engine.namespace, shard)
    last_grants = [keys.claimant(root, name) for name in claimant_names(child.name)]
    with suppress(CoordqError, TimeoutError), skip_replica_wait():
        async with asyncio.timeout(CALLS_S):
            # The replies to the child's last calls may lie unread in its socket.
            grants = await engine.execute(shard, "MGET", *last_grants)
            members = {one for grant in grants if grant for one in grant.decode().split()[1:]}
            members.update(one.member for one in child.claims() if shard_of(one.member) == shard)
            if child.phase is ChildPhase.EXITED:
                return
            child.claim_table.put(CounterField.REVOKED_AT, int(clock.monotonic() * 1e9))
            members -= {one.member for one in child.claims() if one.phase != ClaimPhase.PREFETCHED}
            # Each task goes to the head of its queue, so the last one that was claimed goes first.
            outcomes = sorted(map(_release, members - released), key=lambda outcome: -outcome.fence)
            for page in chunks(outcomes, OUTCOMES_MAX):
                await engine.run(finish(shard, page, release=child.release))
            released |= members


def _release(member: str) -> TaskOutcome:
    task_id, _, fence = member.partition("|")
    return TaskOutcome("release", task_id, int(fence), NO_SLOT.encode())
