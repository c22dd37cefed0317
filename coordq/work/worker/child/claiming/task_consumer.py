"""Claims the tasks of one shard for a child process, and commits their outcomes.

A consumer runs three loops:

- The *claim loop* claims tasks while slots are free. If no task is ready, it blocks on a dedicated
  connection until Redis announces new tasks on a *wake-up key*.
- Two *commit loops* store outcomes in Redis. In the same round trip, they claim one new task for
  each outcome. With two loops, the child can run new tasks while Redis processes the other batch.

Each loop identifies itself to Redis by its own *claimant* name. The claim loop's name is
`<worker>/<child>.<generation>:a`, and the commit loops' names end in `:b` and `:c`.

Outcomes accumulate while a commit is in flight, and the next commit sends them together. Commits
are therefore immediate when the child is quiet, and batched under load, without a timer.

When a busy child claims additional tasks, Redis leaves a fair share for the idle children of all
workers; see lua/tasks/lib/idle_peers.lua.

In a backlog of short tasks, a commit claims more tasks than it has slots for; see `prefetch.py`.

`consumer_rules.py` decides the size of batches and claims, and when to claim a delayed task.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine, DedicatedConnection, SharedConnection
from coordq.engine.call import PAGE
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError, InvalidArguments, PayloadTooLarge, is_error
from coordq.work.process.redis_outages import RefusalBackoff
from coordq.work.tasks.calls.claim import ClaimRequest, ClaimResult, claim, read_route, sharing_with
from coordq.work.tasks.calls.finish import FinishResult, TaskOutcome, finish
from coordq.work.tasks.control_exceptions import WAIT_MIN_MS
from coordq.work.tasks.shards.calls import claim_permitted, grant_permits, refuse_all
from coordq.work.tasks.stored_error import error_body
from coordq.work.worker.child.claiming import consumer_rules
from coordq.work.worker.child.claiming.claim_filter import ClaimFilter
from coordq.work.worker.child.claiming.consumer_rules import EndedRun
from coordq.work.worker.child.claiming.queue_window import QueueWindow
from coordq.work.worker.child.claiming.slots import ActiveClaim, Slots
from coordq.work.worker.child.reporting.task_log import TaskLog
from coordq.work.worker.child.running.task_runner import TaskRunner
from coordq.work.worker.recycling import RecyclingLimits
from coordq.work.worker.settings import CLAIMANTS
from coordq.work.worker.shared_claim_table import SharedClaimTable

BLOCK_S: Final = 6.0
"""How often an idle worker polls for tasks, in case a wake-up from Redis was lost.

This is the interval for the whole worker. With three children, for example, each child polls every
`3 * BLOCK_S` seconds. A child's interval is capped at `BLOCK_MAX_S`.
"""
BLOCK_MAX_S: Final = 24.0
"""The longest that a child blocks on Redis. A dead connection goes unnoticed for this long."""
LAST_CLAIM_S: Final = 2.0
"""How long a draining child waits for the reply to its last claim."""
PERMITS_S: Final = 2.0
"""The timeout for fetching permits from shard 0, which stores all limits.

Without a timeout, an outage of shard 0 would also block tasks that have no limits.
"""
TURN_S: Final = 0.05
"""How long one shard's consumer may keep reusing its slots while other shards wait for a slot."""
CHECK_S: Final = 0.2
"""How soon to check again whether claiming is allowed."""
IDLE_AFTER_S: Final = 0.1
"""How long a child waits after its last task before it tells Redis that it is idle.

It tells Redis by sending one more claim call.
"""
COULD_NOT_CLAIM: Final = -1
"""The result of a probe for ready tasks if the consumer was unable to send a claim."""

_log = logging.getLogger("coordq.worker")


@dataclass(slots=True)
class TaskConsumerContext:
    """The state and settings shared by all task consumers of one child."""

    engine: AsyncEngine
    claim_table: SharedClaimTable
    slots: Slots
    runner: TaskRunner
    limits: RecyclingLimits
    claimant: str
    """The child's name in claims: `<worker>/<child>.<generation>`."""
    release: str
    task_log: TaskLog | None
    """Logs each finished task. None if only failures are logged."""
    lease_ms: int
    chunk: int
    """The maximum number of tasks that the claim loop requests in one Redis call.

    It is a fraction of the child's slots, so that several children share a burst of tasks.
    """
    children: int
    """How many children the worker has."""
    has_batches: bool
    """Whether the child has a batch handler.

    Such a child does not leave a share of the ready tasks to idle children, because it needs the
    tasks to fill its batches.
    """
    on_start: Callable[[], None]
    """Called after tasks were started."""
    on_failure: Callable[[BaseException], None]
    """Called when a consumer loop crashes.

    The loop cannot be restarted, because it may have held claims or outcomes.
    """
    options_applied: Sequence[asyncio.Event]
    """One event per shard, which must be set before the child claims from that shard.

    The child first tries to apply the options from `@agent.task(...)` to tasks that were enqueued
    without them. See `late_options.py`.
    """
    waiting_shards: set[int] = field(default_factory=set)
    """The shards whose claim loops wait for a free slot."""
    next_in_line: asyncio.Lock = field(default_factory=asyncio.Lock)
    """A lock held by the claim loop that has waited longest for a free slot."""


class TaskConsumer:
    """Claims tasks and commits outcomes on one shard. Call `start`, `drain` and `close` in turn."""

    def __init__(
        self, shard: int, *, context: TaskConsumerContext, claim_filter: ClaimFilter
    ) -> None:
        self.shard = shard
        self._context = context
        self._slots = context.slots
        self._prefetch = context.runner.prefetch
        self._claim_filter = claim_filter
        self._root = keys.root(context.engine.namespace, shard)
        self._served_routes: list[bytes] = []
        """The members of `keys.routes` whose requirements this child meets."""
        self._window = QueueWindow(self._root, claim_filter)
        self._open = True
        """False once the consumer drains."""
        self._is_claiming = False
        """Whether a claim call is in flight.

        If so, the claim loop must not be cancelled, or the reply with the claimed tasks would be
        lost.
        """
        self._blocked = False
        """Whether the claim loop has found no task, and is blocked on all of its wake-up keys."""
        self._unused_wakeup: bytes | None = None
        """The Redis key from which the claim loop has popped a wake-up that it has not used yet."""
        self._refusals = RefusalBackoff(_log)
        self._nonce = 0
        self._asked_at: dict[str, float] = {}
        """When each loop made its last claim request, by the suffix of its claimant name."""
        self._outcomes: list[EndedRun] = []
        self._idle: list[asyncio.Future[None]] = []
        """One future per idle commit loop. Setting its result wakes the loop."""
        self._woken = False
        """Whether a commit loop has been woken, but has not yet taken the pending outcomes."""
        self._claim_requested = False
        self._probes: list[asyncio.Future[int]] = []
        self._due_timer: asyncio.Handle | None = None
        """The timer that fires when the next delayed task is due.

        The type is not TimerHandle, because uvloop returns a plain Handle for a time in the past.
        """
        self._due_at: float | None = None
        """When `_due_timer` fires."""
        self._idle_timer: asyncio.Handle | None = None
        self._idle_claim = asyncio.Lock()
        self._turn_ends = 0.0
        self._connection: DedicatedConnection | None = None
        self._tasks = BackgroundTasks(context.on_failure)
        self._claim_task: asyncio.Task[None] | None = None

    # -- Starting and stopping the task consumer ---------------------------------------------------

    async def start(self) -> None:
        """Starts the claim loop and the commit loops."""
        engine = self._context.engine
        self._connection = await engine.dedicated(self.shard)
        self._claim_task = self._tasks.start(self._claim_loop(self._connection))
        for suffix in CLAIMANTS[1:]:
            self._tasks.start(self._commit_loop(engine.shared(self.shard), suffix))

    def drain(self) -> None:
        """Stops claiming. A claim call in flight may finish, so that its tasks are not lost."""
        self._open = False
        if self._due_timer is not None:
            self._due_timer.cancel()
        if self._claim_task is not None and not self._is_claiming:
            self._claim_task.cancel()

    async def wait_until_drained(self) -> bool:
        """Waits until no claim call is in flight. Call `drain` first.

        Returns False if Redis did not reply in time, in which case it may still have granted
        claims.
        """
        assert self._claim_task is not None
        _, late = await asyncio.wait([self._claim_task], timeout=LAST_CLAIM_S)
        for task in late:
            task.cancel()
        return not late

    async def close(self) -> None:
        """Stops all loops and closes the connection. Held claims stay in the claim table."""
        self.drain()
        await self._tasks.close()
        if self._connection is not None:
            await self._connection.close()

    # -- Claiming tasks ----------------------------------------------------------------------------

    def _claim_request(
        self, suffix: str, want: int, *, refill: int = 0, prefetch: int = 0
    ) -> ClaimRequest:
        # Give each request a new nonce. If a reply is lost, the request is resent with the same
        # nonce, and Redis returns the same tasks.
        self._nonce += 1
        self._asked_at[suffix] = clock.monotonic()
        name = f"{self._context.claimant}:{suffix}"
        claim_filter = self._claim_filter
        saturated = self._slots.saturated_names()
        served = claim_filter.routes_without(saturated)
        if want + prefetch > refill and self._shares_tasks and not saturated:
            is_idle = self._slots.in_use == 0
            served = sharing_with(claim_filter.peers, served, is_idle=is_idle, refill=refill)
        queues = "" if claim_filter.is_large else claim_filter.queue_order
        lease_ms = self._context.lease_ms
        return ClaimRequest(name, str(self._nonce), want, queues, served, lease_ms, prefetch)

    @property
    def _shares_tasks(self) -> bool:
        """Whether this child leaves a share of the ready tasks to other, idle children.

        False if the child has batch handlers, because it needs the tasks to fill its batches.

        Also False if the worker serves very many queues or routes. Its children then do not block
        on the Redis keys that announce ready tasks, so they could not be woken to take their share.
        """
        return not self._context.has_batches and not self._claim_filter.is_large

    def _lock_if_idle(self) -> AbstractAsyncContextManager[None]:
        """Returns a lock that serializes claim calls if the child is idle, and otherwise a no-op.

        Redis gives each claim call from an idle child a fair share of the ready tasks. Without the
        lock, a child that made two calls at once would get two shares.
        """
        is_idle = self._slots.in_use == 0 and not self._outcomes
        return self._idle_claim if is_idle else nullcontext()

    def _may_claim(self) -> bool:
        """Returns whether tasks may be claimed from the shard now.

        Claiming is not allowed while the child is starting or draining, or if the shard has not
        answered a heartbeat for half a lease.
        """
        if not self._context.options_applied[self.shard].is_set():
            return False
        return self._open and consumer_rules.is_lease_fresh(
            unconfirmed_s=self._context.claim_table.unconfirmed_s(self.shard),
            lease_ms=self._context.lease_ms,
        )

    async def _claim_loop(self, connection: DedicatedConnection) -> None:
        await self._context.options_applied[self.shard].wait()
        while self._open:
            if self._slots.free <= 0:
                await self._pass_on_wakeup(connection)
            self._context.waiting_shards.add(self.shard)
            # The lock is fair, so the shards get a free slot in the order in which they asked.
            async with self._context.next_in_line:
                await self._slots.wait_for_room()
            self._context.waiting_shards.discard(self.shard)
            wanted = self._within_max_tasks(self._context.chunk)
            if wanted <= 0 or not self._may_claim():
                await self._pass_on_wakeup(connection)
                await asyncio.sleep(CHECK_S)
                continue
            try:
                async with self._lock_if_idle():
                    has_more = await self._claim(connection, wanted)
                if not has_more:
                    await self._block(connection)
                self._refusals.reset()
            except CoordqError as error:
                await self._refusals.pause("claiming", error)

    async def _claim(self, connection: DedicatedConnection, wanted: int) -> bool:
        """Claims up to `wanted` tasks. Returns whether to claim again immediately."""
        reserved = self._slots.reserve(wanted)
        if not reserved:
            return True
        self._unused_wakeup = None
        self._is_claiming = True
        try:
            request = await self._window.select(connection, self._claim_request("a", reserved))
            claimed = await connection.run(claim(self.shard, request))
        finally:
            self._is_claiming = False
            self._slots.release(reserved)
        self._start_claimed("a", claimed)
        if claimed.permit_requests:
            self._is_claiming = True
            try:
                await self._claim_with_permits(connection, "a", claimed)
            finally:
                self._is_claiming = False
        return await self._has_more_to_try(request, claimed) or claimed.more

    async def _has_more_to_try(self, request: ClaimRequest, claimed: ClaimResult) -> bool:
        """Returns whether there are new routes or non-empty queues that the request left out."""
        if claimed.routes_version == self._claim_filter.routes_version:
            return self._claim_filter.is_large and self._window.record_claim(request, claimed)
        await self._read_routes(claimed.routes_version)
        return True

    async def _read_routes(self, version: int) -> None:
        """Reads a page of the routes that were added since the last read, and drops removed ones.

        If there are more pages, the next claim finds the version changed, and so reads the next.
        """
        execute = partial(self._context.engine.execute, self.shard)
        key = keys.routes(self._root)
        known, known_version = self._served_routes, self._claim_filter.routes_version
        # The version goes back only if Redis has lost writes. Read everything again then.
        after = known_version if known_version < version else 0
        span = (f"({after}", version, "WITHSCORES", "LIMIT", 0, PAGE)
        page = await execute("ZRANGEBYSCORE", key, *span)
        added = {member for member in page[::2] if self._claim_filter.can_serve(read_route(member))}
        # Children share their load only with children that know the same routes. So an old child
        # has to forget the routes that a new one never sees.
        scores = await execute("ZMSCORE", key, *known) if known else ()
        self._served_routes = list(added.union(compress(known, scores)))
        if len(page) == 2 * PAGE:
            version = int(float(page[-1]))
        self._claim_filter.update_routes(map(read_route, self._served_routes), version=version)

    async def _claim_with_permits(
        self, connection: SharedConnection, suffix: str, first: ClaimResult
    ) -> None:
        """Requests permits from shard 0 for tasks with limits, and starts the permitted tasks.

        If a permit request is not completed, any worker repeats it after a few seconds.
        """
        requests = first.permit_requests
        reserved = self._slots.reserve(len(requests))
        try:
            decisions = await self._get_permits(requests[:reserved])
            request = self._claim_request(suffix, reserved)
            claimed = await connection.run(claim_permitted(self.shard, request, decisions))
        except CoordqError as error:
            await self._refusals.pause("claiming", error)
            return
        finally:
            self._slots.release(reserved)
        self._start_claimed(suffix, claimed)
        if first.more and self._open and self._slots.free:
            self.request_claim()

    async def _get_permits(self, requests: Sequence[bytes]) -> list[bytes]:
        try:
            async with asyncio.timeout(PERMITS_S):
                return await self._context.engine.run(grant_permits(requests))
        except (CoordqError, TimeoutError) as error:
            _log.warning("limited tasks wait for shard 0: %s", str(error) or "it does not answer")
            return refuse_all(requests)

    async def _block(self, connection: DedicatedConnection) -> None:
        """Blocks until Redis signals that a task may be ready, or until it is time to poll.

        The wake-up may be stale. That is harmless, because the next claim call simply finds
        nothing.
        """
        saturated = self._slots.saturated_names()
        longest_s = min(BLOCK_MAX_S, BLOCK_S * self._context.children)
        # `saturated` lists task names that the child has stopped claiming, because too many of
        # their handlers are blocked. If there are any, poll often, because no wake-up arrives when
        # those handlers continue. If there are none, wait longer, with jitter so that the children
        # do not all poll at once.
        timeout_s = CHECK_S if saturated else longest_s * random.uniform(0.9, 1.0)
        if self._open and self._claim_filter.is_large:
            await self._window.wait(connection, timeout_s)
        elif self._open:
            own_key = keys.process_marker(self._root, self._context.claimant)
            wakeup_keys = [*self._claim_filter.wakeup_keys(self._root, saturated), own_key]
            self._blocked = not saturated
            try:
                popped = await connection.block("BZPOPMIN", *wakeup_keys, timeout_s=timeout_s)
            finally:
                self._blocked = False
            if popped and popped[0] != own_key.encode():
                self._unused_wakeup = popped[0]

    async def _pass_on_wakeup(self, connection: DedicatedConnection) -> None:
        """Puts an unused wake-up back into Redis, so that an idle worker gets it.

        Redis announces a ready task with a wake-up, which only one blocked child receives. This
        child cannot use the wake-up if its other loops have filled all slots in the meantime.
        """
        key, self._unused_wakeup = self._unused_wakeup, None
        if key is not None:
            # Pass the wake-up on to another child. An error here only delays the task, because
            # children also poll for tasks periodically.
            with suppress(CoordqError), skip_replica_wait():
                await connection.execute("ZADD", key, 0, 1)

    # -- Timers for delayed tasks and checks for ready tasks ---------------------------------------

    def _schedule_claim(self, next_due_ms: int | None) -> None:
        """Schedules a claim for when the next delayed task is due, as Redis sends no wake-up."""
        if next_due_ms is None or not self._open:
            return
        loop = asyncio.get_running_loop()
        due_at = consumer_rules.new_timer_time(
            now=loop.time(), due_in_ms=next_due_ms, timer_at=self._due_at
        )
        if due_at is None:
            return
        if self._due_timer is not None:
            self._due_timer.cancel()
        self._due_at = due_at
        self._due_timer = loop.call_at(due_at, self._on_due)

    def _on_due(self) -> None:
        self._due_timer = None
        self._due_at = None
        self.request_claim()

    def _restart_idle_timer(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = asyncio.get_running_loop().call_later(IDLE_AFTER_S, self._on_idle)

    def _on_idle(self) -> None:
        if self._open and self._slots.in_use == 0:
            self.request_claim()

    def request_claim(self) -> None:
        """Makes the consumer claim soon, without waiting for a wake-up from Redis."""
        self._claim_requested = True
        self._wake_committer()

    async def probe(self) -> int:
        """Claims immediately, to find out whether any task is ready.

        Returns 0 if none is, a positive number if some are, or `COULD_NOT_CLAIM`.
        """
        answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._probes.append(answer)
        self._wake_committer()
        return await answer

    # -- Committing task outcomes ------------------------------------------------------------------

    def commit(self, active: ActiveClaim, outcome: TaskOutcome) -> None:
        """Adds an outcome to the next commit."""
        self._outcomes.append((active, outcome))
        if not self._woken:
            self._wake_committer()

    def _wake_committer(self) -> None:
        """Wakes an idle commit loop, which sends the pending outcomes to Redis.

        There are two such loops. If the first cannot take all outcomes, it wakes the second.
        """
        while self._idle:
            idle = self._idle.pop()
            if not idle.done():  # Closing the consumer cancels the future.
                self._woken = True
                idle.set_result(None)
                return

    async def _commit_loop(self, connection: SharedConnection, suffix: str) -> None:
        loop = asyncio.get_running_loop()
        while True:
            while self._outcomes or self._claim_requested or self._probes:
                async with self._lock_if_idle():
                    await self._exchange(connection, suffix)
            idle = loop.create_future()
            self._idle.append(idle)
            await idle

    def _next_batch(self) -> list[EndedRun]:
        """Removes and returns the pending outcomes that fit into one commit.

        If outcomes remain, wakes the consumer's second commit loop to send them.
        """
        batch = consumer_rules.next_batch(self._outcomes, claims_held=len(self._slots.active))
        del self._outcomes[: len(batch)]
        self._woken = False
        if self._outcomes:
            self._wake_committer()
        return batch

    async def _exchange(self, connection: SharedConnection, suffix: str) -> None:
        """Commits a batch of outcomes, and claims tasks for the freed slots in the same call."""
        batch = self._next_batch()
        probes = self._probes
        self._probes = []
        batch_fills_call = consumer_rules.fills_call(batch)

        # Normally a commit claims tasks only for the slots that it frees. After a call of `probe`
        # or `request_claim`, it also fills slots that were already free.
        reserved = 0
        if probes or (self._claim_requested and not batch_fills_call):
            self._claim_requested = False
            reserved = self._slots.reserve(self._context.chunk)

        is_sharded = self._context.engine.shards > 1
        expects_no_tasks = consumer_rules.expects_no_tasks(
            batch, is_blocked=self._blocked, free_slots=self._slots.free
        )
        refill = 0 if expects_no_tasks or batch_fills_call else len(batch)
        if refill and is_sharded and self._is_turn_over():
            # Another shard is waiting for slots, so leave the slots that this commit frees to that
            # shard. For the next `TURN_S` seconds, later commits may refill their slots again.
            refill = 0
            self._turn_ends = clock.monotonic() + TURN_S
        wanted = self._claims_wanted(refill, reserved)
        prefetch = self._prefetch_wanted(batch, wanted) if refill and not reserved else 0

        request = None
        finished = None
        tasks_seen = COULD_NOT_CLAIM
        with ExitStack() as prefetching:
            try:
                if wanted or prefetch:
                    request = self._claim_request(suffix, wanted, refill=refill, prefetch=prefetch)
                    request = await self._window.select(connection, request)
                if prefetch:
                    growth = max(0, wanted + prefetch - refill)
                    call = self._prefetch.call(self._asked_at[suffix], growth=growth)
                    prefetching.enter_context(call)
                if batch or wanted:
                    finished = await self._commit(connection, batch, request)
            finally:
                self._slots.release(reserved)
            # Free the slots only after the commit. The parent releases a claim that is not in the
            # claim table, and the claim must stay valid until Redis has the outcome.
            self._free_slots(batch, finished)
            if finished is not None and request is not None:
                tasks_seen = self._start_claimed(suffix, finished.claimed)
                self._prefetch.note_reply(is_full=tasks_seen == wanted + prefetch)
        if finished is not None and request is not None:
            tasks_seen += await self._follow_up(connection, suffix, request, finished.claimed)
        self._slots.update_waiters()
        for probe in probes:
            if not probe.done():  # The caller may have been cancelled.
                probe.set_result(tasks_seen)
        if batch and self._slots.in_use == 0 and self._shares_tasks:
            self._restart_idle_timer()

        may_have_left_tasks = request is None and not expects_no_tasks
        if may_have_left_tasks and (is_sharded or batch_fills_call):
            await self._wake_claim_loop(connection)

    async def _follow_up(
        self,
        connection: SharedConnection,
        suffix: str,
        request: ClaimRequest,
        claimed: ClaimResult,
    ) -> int:
        """Looks for the tasks that the claim in a commit could not take.

        Returns a positive number if such tasks may be ready, and 0 otherwise.
        """
        tasks_seen = len(claimed.permit_requests)
        if claimed.permit_requests:
            await self._claim_with_permits(connection, suffix, claimed)
        has_more = await self._has_more_to_try(request, claimed) or claimed.more
        if has_more and self._slots.free > 0:
            self.request_claim()
        # A run may suspend for the shortest possible time, only to register its waits in Redis. A
        # `--burst` worker that exited at that moment would leave the task half done.
        is_due_soon = claimed.next_due_ms is not None and claimed.next_due_ms <= WAIT_MIN_MS
        if has_more or is_due_soon:
            tasks_seen += 1
        return tasks_seen

    def _is_turn_over(self) -> bool:
        """Returns whether this shard should leave the next free slots to another shard.

        It should if it has been refilling its slots for `TURN_S`, and another shard is waiting.
        """
        if clock.monotonic() < self._turn_ends:
            return False
        other_waiting_shards = self._context.waiting_shards - {self.shard}
        return bool(other_waiting_shards)

    async def _wake_claim_loop(self, connection: SharedConnection) -> None:
        """Wakes the blocked claim loop through Redis, so that it fills the free slots.

        A commit normally claims new tasks for the slots that it frees. Call this after a commit
        that did not, or those slots could stay empty.
        """
        if self._open and self.shard not in self._context.waiting_shards:
            # Ignore errors, because the claim loop also polls periodically without being woken.
            with suppress(CoordqError):
                for key in self._claim_filter.wakeup_keys(self._root)[:1]:
                    await connection.execute("ZADD", key, 0, 1)

    def _claims_wanted(self, refill: int, reserved: int) -> int:
        """Returns how many tasks to claim, limited by the available slots and by `max_tasks`."""
        amount = consumer_rules.claim_amount(
            refill=refill, reserved=reserved, free_slots=self._slots.free
        )
        if not amount or not self._may_claim():
            return 0
        return self._within_max_tasks(amount)

    def _prefetch_wanted(self, batch: list[EndedRun], wanted: int) -> int:
        """Returns how many tasks a commit claims beyond the `wanted` ones, which have a slot."""
        if not self._prefetch.is_in_backlog or not self._shares_tasks or not self._may_claim():
            return 0
        amount = consumer_rules.amount_with_prefetch(batch, room=self._prefetch.room)
        return max(0, self._within_max_tasks(amount) - wanted)

    def _within_max_tasks(self, amount: int) -> int:
        """Caps a number of tasks, so that starting them does not exceed the child's `max_tasks`."""
        return self._context.limits.remaining(amount, started=self._context.runner.tasks_started)

    async def _commit(
        self, connection: SharedConnection, batch: list[EndedRun], request: ClaimRequest | None
    ) -> FinishResult | None:
        """Commits a batch of outcomes.

        If the call fails, commits the outcomes one by one and returns None.
        """
        try:
            return await self._finish(connection, batch, request)
        except CoordqError as error:
            await self._refusals.pause("finishing", error)
        # Commit the outcomes one by one. A single bad outcome fails a whole call, and must not
        # block the others.
        for active, outcome in batch:
            await self._commit_alone(connection, active, outcome)
        self._refusals.reset()
        return None

    async def _finish(
        self, connection: SharedConnection, batch: list[EndedRun], request: ClaimRequest | None
    ) -> FinishResult:
        outcomes = [outcome for _, outcome in batch]
        call = finish(self.shard, outcomes, request, release=self._context.release)
        finished = await connection.run(call)
        if self._context.task_log is not None:
            self._context.task_log.write(batch, finished.statuses)
        return finished

    async def _commit_alone(
        self, connection: SharedConnection, active: ActiveClaim, outcome: TaskOutcome
    ) -> None:
        """Commits one outcome, with retries. If Redis can never accept it, fails the task."""
        while True:
            try:
                await self._finish(connection, [(active, outcome)], request=None)
            except CoordqError as error:
                if not is_error(error, "script-error", InvalidArguments, PayloadTooLarge):
                    await self._refusals.pause("finishing", error)
                    continue
                if outcome.kind == "failed":
                    _log.exception("the outcome of task %s cannot be reported", outcome.id)
                    return
                body = error_body(error, "unreportable")
                outcome = TaskOutcome("failed", outcome.id, outcome.fence, body)
            else:
                return

    def _free_slots(self, batch: list[EndedRun], finished: FinishResult | None) -> None:
        for active, _ in batch:
            self._slots.remove(active)
        if finished is None or "stale" not in finished.statuses:
            return
        for (active, outcome), status in zip(batch, finished.statuses, strict=True):
            has_started = outcome.kind != "release" or outcome.is_interrupted
            if status == "stale" and has_started:
                _log.warning(
                    "task %s (%s): its outcome was rejected because the claim was lost",
                    active.claim.id,
                    active.claim.name,
                )

    def _start_claimed(self, suffix: str, claimed: ClaimResult) -> int:
        """Starts the claimed tasks, and returns their count."""
        runner = self._context.runner
        # Start only as many tasks as `max_tasks` still allows, and release the rest. Concurrent
        # claim calls can together return too many.
        allowed = self._within_max_tasks(len(claimed.claims)) if self._open else 0
        # The parent takes a reply for lost after a lease, and may have released these claims.
        asked_at = self._asked_at[suffix]
        if clock.monotonic() - asked_at >= self._context.lease_ms / 1000:
            allowed = 0
        for granted in claimed.claims[:allowed]:
            # While heartbeats go unanswered, `ExclusiveRuns` would stop such a run at once.
            if granted.is_exclusive and not self._may_claim():
                runner.release_immediately(granted, self.commit)
            else:
                runner.start(granted, self.commit, asked_at)
        if self._prefetch.waiting:
            runner.start_prefetched()
        for granted in claimed.claims[allowed:]:
            runner.release_immediately(granted, self.commit)
        self._schedule_claim(claimed.next_due_ms)
        amount = len(claimed.claims)
        if amount:
            self._claim_filter.end_turn(claimed.claims)
            runner.count_waits(claimed)
            self._slots.update_waiters()
            self._context.on_start()
            if claimed.more and self._open and self._slots.free > 0:
                self.request_claim()
        return amount
