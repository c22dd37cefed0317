"""The background work of an open plan: it sends and receives edits, and wakes watchers.

All coroutines run on the client's plan thread, see `open_plans.py`.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans.model import PlanChange
from coordq.coordination.plans.replication.replica_sync import ReplicaSync
from coordq.coordination.plans.tasks.follower import TaskFollower
from coordq.coordination.plans.tasks.item_tasks import ItemTasks
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import BLOCK_S
from coordq.errors import (
    ClientClosed,
    CoordqError,
    ReadOnly,
    RedisAccessDenied,
    RedisFull,
    RedisUnreachable,
)

BATCH_PAUSE_MAX_S: Final = 0.05
SEALED_PAUSE_S: Final = 0.02
RETRY_S: Final = 0.5
CLOSE_TRIM_S: Final = 10.0
"""How long `close` waits for a running trim, which could hang if Redis is unreachable."""
DIGEST_SHARE: Final = 0.02
"""The maximum fraction of time spent checking that all replicas have the same content.

The check is limited because it reads the whole plan.
"""
WATCHED_MAX: Final = 10_000
_log = logging.getLogger("coordq.plans")


class ChangeBuffer:
    """Buffers a plan's changes until a watcher reads them. If full, it drops the oldest changes."""

    def __init__(self) -> None:
        self.changes: deque[PlanChange] = deque(maxlen=WATCHED_MAX)


class Replicator:
    """Keeps one replica and Redis up to date with each other."""

    def __init__(self, engine: AsyncEngine, exchange: ReplicaSync) -> None:
        self.engine = engine
        self.exchange = exchange
        self.replica = exchange.replica
        self.name = exchange.cursor.name
        self.is_online = True
        self.is_closed = False
        self._is_started = False
        self._loop = asyncio.get_running_loop()
        self._tasks = BackgroundTasks()
        self._exchange_lock = asyncio.Lock()
        self._edited = asyncio.Event()
        """Wakes the background task that sends edits."""
        self._changed = asyncio.Event()
        """Wakes the watchers."""
        self._is_wake_pending = False
        self._buffers: weakref.WeakSet[ChangeBuffer] = weakref.WeakSet()
        self._compared = ""
        """The position in the stream at which the digest was last compared."""
        self._compare_after = 0.0
        self._followed: ChangeBuffer | None = None
        tasks = ItemTasks(engine, self.name, exchange.cursor.shard)
        self.follower = TaskFollower(self, tasks)
        self.replica.on_edit = self._on_edit

    # -- Replicator methods that any thread may call -----------------------------------------------

    def check_open(self) -> None:
        """Raises ClientClosed or NotFound (plan-not-found) if edits can no longer be sent."""
        self.replica.check_process()
        if self.is_closed:
            raise ClientClosed(f"Plan {self.name!r} is closed. Open it again.")
        if self.exchange.is_deleted:
            raise self.exchange.deleted_error()

    def new_buffer(self) -> ChangeBuffer:
        """Returns a buffer that receives all future changes until it is garbage collected."""
        self.check_open()
        with self.replica.lock:
            self._fill_buffers()
            self._buffers.add(buffer := ChangeBuffer())
        return buffer

    def recent_changes(self) -> list[PlanChange] | None:
        """Returns the plan's changes since the last call, for `TaskFollower`.

        Returns None on the first call, and if there were too many changes to buffer.
        """
        with self.replica.lock:
            old = self._followed
            self._followed = self.new_buffer()
            return list(old.changes) if old and len(old.changes) < WATCHED_MAX else None

    def _fill_buffers(self) -> None:
        with self.replica.lock:
            changes = self.replica.take_changes()
            for buffer in self._buffers:
                buffer.changes.extend(changes)

    def _on_edit(self) -> None:
        if not self._is_wake_pending:
            self._is_wake_pending = True
            self._loop.call_soon_threadsafe(self._wake)

    # -- Replication operations that callers wait for ----------------------------------------------

    def check_online(self) -> None:
        """Like `check_open`, but also raises RedisUnreachable while the plan is offline."""
        self.check_open()
        if not self.is_online:
            raise RedisUnreachable(f"Plan {self.name!r} is offline. Call `go_online()` first.")

    async def start(self) -> None:
        """Starts the background tasks, unless they are already running."""
        if not self._is_started:
            self.is_online = self._is_started = True
            self._edited.set()
            self._tasks.keep_running(lambda: self._repeat(self._send_when_edited))
            self._tasks.keep_running(lambda: self._repeat(self._receive_when_written))
            self._tasks.keep_running(lambda: self._repeat(self.follower.follow_periodically))

    async def stop(self) -> None:
        """Stops syncing in the background. Unsent edits remain only in the local replica."""
        self.is_online = self._is_started = False
        await self._tasks.close()

    async def catch_up(self) -> None:
        """Receives the edits that Redis has, and sends nothing."""
        await self._run_locked(self.exchange.receive)

    async def resume(self) -> bool:
        """Receives the edits that Redis has, unless the plan has to be loaded again (False)."""
        return await self._run_locked(self.exchange.resume)

    async def sync(self) -> None:
        """Sends all local edits made so far, and receives all edits that Redis has."""
        last = self.replica.last_number
        await self._run_locked(self.exchange.receive)
        while not self.replica.is_acknowledged(last):
            await self._send()
        with suppress(RedisFull):
            await self._run_locked(self.exchange.report)

    async def report_all(self) -> None:
        """Syncs, and stores every conflict that this replica has found."""
        try:
            await self.sync()
            await self._run_locked(self.exchange.report_all)
        # Ignore rejected writes, so that conflicts can still be listed. Raise only if an agent's
        # edits remain unsent. Unsent edits that merely copy task state do not matter, because any
        # replica can recreate them.
        except ReadOnly, RedisFull, RedisAccessDenied:
            if self.replica.unsent and not self.replica.only_follows_tasks:
                raise

    async def trim(self) -> None:
        """Compacts the plan's edits into a snapshot, or waits until another replica has done so."""
        await self.sync()
        base = self.exchange.cursor.snapshot_id
        while self.exchange.cursor.snapshot_id == base:
            await self._run_locked(self.exchange.trim)
            if self.exchange.cursor.snapshot_id == base:
                await asyncio.sleep(SEALED_PAUSE_S)
                await self._run_locked(self.exchange.receive)

    async def wait_for_changes(self, buffer: ChangeBuffer, timeout_s: float | None) -> None:
        """Waits until the buffer has a change, the time is over, or the plan is closed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                self._fill_buffers()
                while not (buffer.changes or self.is_closed):
                    self.check_open()
                    self._changed.clear()
                    await self._changed.wait()
                    self._fill_buffers()

    async def close(self) -> None:
        """Sends the unsent edits, and stops the background tasks even if sending fails."""
        with self.replica.lock:
            self.replica.read_only = "it is closed; open it again"
        try:
            await self._wait_for_own_trim()
            await self._tasks.close()
            if self.exchange.has_unsent and not self.is_closed:
                self.is_online = True
                await self.sync()
        except CoordqError:
            if not self.replica.only_follows_tasks:
                raise
        finally:
            self.is_closed = True
            self.is_online = False
            if self._buffers:
                self._fill_buffers()
            self._changed.set()

    async def _wait_for_own_trim(self) -> None:
        """Waits briefly for this replica to finish compacting the plan.

        No replica can write during a compaction. If this replica abandoned the compaction, all
        writers would stay blocked until its lease expired.
        """
        if self.exchange.cursor.is_sealed:
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TRIM_S), self._exchange_lock:
                    await self._tasks.close()

    # -- Background replication --------------------------------------------------------------------

    def _wake(self) -> None:
        self._is_wake_pending = False
        self._edited.set()
        self._changed.set()

    async def _run_locked[R](self, operation: Callable[[], Awaitable[R]]) -> R:
        """Runs `operation` while holding the lock that protects `self.exchange`.

        Afterwards, wakes the callers that wait for changes to the plan. Also wakes the background
        task that sends edits, if that task has work to do.
        """
        async with self._exchange_lock:
            try:
                self.check_online()
                return await operation()
            finally:
                self._changed.set()
                if self.exchange.has_unsent or self.replica.is_indexing:
                    self._edited.set()

    async def _send(self) -> None:
        await self._run_locked(self.exchange.send)
        if self.exchange.cursor.is_sealed:
            await asyncio.sleep(SEALED_PAUSE_S)

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        logged = ""
        while not self.exchange.is_deleted:
            try:
                await work()
                logged = ""
            except CoordqError as error:
                if logged != error.code:
                    _log.warning("plan %s is not in sync: %s", self.name, error)
                logged = error.code
                await asyncio.sleep(RETRY_S)

    async def _send_when_edited(self) -> None:
        await self._edited.wait()
        self._edited.clear()
        if self.exchange.has_unsent or self.replica.is_indexing:
            began = clock.monotonic()
            if self.exchange.has_unsent:
                await self._send()
            await self._run_locked(self.exchange.report)
            await _pause_after(began)

    async def _receive_when_written(self) -> None:
        cursor = self.exchange.cursor
        key = plan_keys.plan_deltas(keys.root(self.engine.namespace, cursor.shard), cursor.name)
        words = ("XREAD", "COUNT", 1, "BLOCK", int(BLOCK_S * 1000), "STREAMS", key, cursor.position)
        # Use XREAD only to wait, and ignore the entries that it returns. The script plans/exchange
        # fetches them afterwards. Unlike XREAD, that script also detects a new snapshot, and edits
        # that Redis has lost.
        is_quiet = not await self.engine.execute(cursor.shard, *words, timeout_s=BLOCK_S)
        began = clock.monotonic()
        async with self._exchange_lock:
            if self.exchange.cursor.position != cursor.position:
                return  # A concurrent send has already read the new deltas.
        await self._run_locked(self.exchange.receive)
        await self._run_locked(lambda: self.exchange.report(of_others=is_quiet))
        if is_quiet:
            await self._compare_digest()
        else:
            await _pause_after(began)

    async def _compare_digest(self) -> None:
        began = clock.monotonic()
        position = self.exchange.cursor.position
        is_due = position != self._compared and began >= self._compare_after
        if is_due and await self._run_locked(self.exchange.compare_digest):
            self._compared = position
            self._compare_after = began + min((clock.monotonic() - began) / DIGEST_SHARE, 30)


async def _pause_after(began: float) -> None:
    """Sleeps for as long as the operation that started at `began` took, up to BATCH_PAUSE_MAX_S.

    Under load, operations take longer, so more edits accumulate for the next batch.
    """
    await asyncio.sleep(min(clock.monotonic() - began, BATCH_PAUSE_MAX_S))
