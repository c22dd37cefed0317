"""Asks a Redis for snapshots if it has neither an append-only file nor a replica.

lua/engine/take_snapshot_turn.lua decides when, and which process asks.

When BGSAVE fails, Redis by default rejects the writes of all its clients. Only a successful
snapshot or a change of its settings ends that, and no check beforehand can rule out a failure. SAVE
has no such effect, but blocks Redis. So the setting `stop-writes-on-bgsave-error` is *lifted*, that
is turned off, before each request, and is turned on again once a snapshot has succeeded.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Final, NamedTuple

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.clock import monotonic
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call, read_into
from coordq.engine.durability import skip_replica_wait
from coordq.engine.schema import how_to_set, read_info
from coordq.engine.snapshots import read_policy, read_setting
from coordq.errors import CoordqError

STOP_WRITES: Final = "stop-writes-on-bgsave-error"
LOOK_AGAIN_S: Final = 10.0
"""How often a server that needs no snapshots is checked, since it may lose its replicas."""
POLL_S: Final = 0.1
EXIT_WAIT_S: Final = 1.0

_log = logging.getLogger("coordq")


class SnapshotTurn(NamedTuple):
    """The reply of lua/engine/take_snapshot_turn.lua, which explains the fields."""

    action: str
    run_id: str
    is_first: bool
    is_lifted: bool


def take_turn(shard: int, skipped: set[str]) -> Call[SnapshotTurn]:
    """Returns the call that decides what to do, unless the server's run ID is in `skipped`."""
    return Call("engine/take_snapshot_turn", shard, tuple(skipped), read_into(SnapshotTurn))


def note_lifted(shard: int, run_id: str) -> Call[int]:
    """Returns the call that records that STOP_WRITES is lifted, or with "" that it is not."""
    return Call("engine/note_lifted_stop", shard, (run_id,), int)


class SnapshotKeeper:
    """Keeps the snapshots of a namespace's servers recent, for one worker or supervisor."""

    def __init__(self, engine: AsyncEngine, tasks: BackgroundTasks) -> None:
        self._engine = engine
        self._tasks = tasks
        # Only a Cluster has several servers. The embedded and the fake server need no snapshots.
        shards = {"cluster": engine.shards, "embedded": 0, "fake": 0}.get(engine.address.kind, 1)
        self._next_look = dict.fromkeys(range(shards), 0.0)
        """When to look at each shard next. A shard is left out while it is being looked at."""
        self._run_ids: dict[int, str] = {}
        self._declined: set[str] = set()
        """The run IDs of the servers that have `save ""`, or deny snapshots to this process."""
        self._failing: set[str] = set()

    def look(self, shard: int) -> None:
        """Starts a snapshot of the shard's server in the background, if one is due.

        Call it just before another periodic request, so that `TickEngine` sends both as one.
        """
        if shard in self._next_look and self._next_look[shard] <= monotonic():
            del self._next_look[shard]
            self._tasks.start(self._look(shard))

    async def _look(self, shard: int) -> None:
        pause_s = 0.0
        try:
            with skip_replica_wait():
                turn = await self._take_turn(shard)
                if turn.action == "save":
                    await self._save(shard, turn)
                elif turn.action == "restore":
                    await self._restore(shard)
                elif turn.action == "none":
                    pause_s = LOOK_AGAIN_S
        # Log at debug level only, because the heartbeat already reports Redis outages.
        except CoordqError as error:
            _log.debug("cannot take a snapshot of shard %d, will retry: %s", shard, error)
        finally:
            self._next_look[shard] = monotonic() + pause_s

    async def _take_turn(self, shard: int) -> SnapshotTurn:
        # A node of a Cluster is looked after through the lowest of its shards. So first wait until
        # the servers of all lower shards are known, or cannot be reached.
        lower = [self._run_ids.get(other) for other in range(shard)]
        if None in lower:
            return SnapshotTurn("wait", "", is_first=False, is_lifted=False)
        skipped = self._declined | {run_id for run_id in lower if run_id}
        try:
            turn = await self._engine.run(take_turn(shard, skipped))
        except CoordqError:
            self._run_ids[shard] = ""
            raise
        self._run_ids[shard] = turn.run_id
        return turn

    async def _save(self, shard: int, turn: SnapshotTurn) -> None:
        engine = self._engine
        policy = await read_policy(engine, shard)
        if turn.is_first and policy != "off":
            await self._explain(shard, is_allowed=policy == "allowed")
        if policy != "allowed":
            self._declined.add(turn.run_id)
            return
        is_stopping_writes = await read_setting(engine, shard, STOP_WRITES) != b"no"
        if is_stopping_writes:
            await engine.run(note_lifted(shard, turn.run_id))
            turn = turn._replace(is_lifted=True)
        try:
            if is_stopping_writes and not await self._set_stop_writes(shard, "no"):
                await engine.run(note_lifted(shard, ""))
                self._declined.add(turn.run_id)
                return
            # This may be rejected because a snapshot has just begun. The next turn makes up for it.
            await engine.execute_if_allowed(shard, "BGSAVE")
            await self._finish(shard, turn)
        except asyncio.CancelledError:
            # This may be the last process of the fleet, so try to restore the setting now.
            with suppress(CoordqError, TimeoutError):
                async with asyncio.timeout(EXIT_WAIT_S):
                    await self._finish(shard, turn)
            raise

    async def _finish(self, shard: int, turn: SnapshotTurn) -> None:
        """Waits for the running snapshot. Restores STOP_WRITES if the snapshot succeeds."""
        info = await self._read_info(shard)
        while info.get("rdb_bgsave_in_progress") == "1":
            await asyncio.sleep(POLL_S)
            info = await self._read_info(shard)
        if info.get("rdb_last_bgsave_status") == "ok":
            self._failing.discard(turn.run_id)
            if turn.is_lifted:
                await self._restore(shard)
            return
        # Another namespace may have restored the setting in the meantime.
        await self._set_stop_writes(shard, "no")
        if turn.run_id not in self._failing:
            self._failing.add(turn.run_id)
            _log.error(
                "the Redis of shard %d cannot write a snapshot, so a crash would lose tasks. Check "
                "its log, its disk and its folder. Until a snapshot succeeds, %s stays off, so "
                "that Redis accepts writes.",
                shard,
                STOP_WRITES,
            )

    async def _restore(self, shard: int) -> None:
        if await self._set_stop_writes(shard, "yes"):
            await self._engine.run(note_lifted(shard, ""))

    async def _set_stop_writes(self, shard: int, value: str) -> bool:
        reply = await self._engine.execute_if_allowed(shard, "CONFIG", "SET", STOP_WRITES, value)
        return reply is not None

    async def _read_info(self, shard: int) -> dict[str, str]:
        reply = await self._engine.execute_if_allowed(shard, "INFO", "server", "persistence")
        return read_info(reply)

    async def _explain(self, shard: int, *, is_allowed: bool) -> None:
        consequence = (
            "so coordq asks it for a snapshot after changes, and a crash loses the later ones"
            if is_allowed
            else "and this user may not run BGSAVE and CONFIG, so a crash would lose tasks"
        )
        _log.warning(
            "the Redis of shard %d has neither an append-only file nor a replica, %s. To turn on "
            "its append-only file, %s.",
            shard,
            consequence,
            how_to_set("appendonly", "yes", await self._read_info(shard)),
        )
