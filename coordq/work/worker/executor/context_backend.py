"""Executes in Redis what handlers ask of their context: steps, checkpoints, spawns and waits.

All runs of a child share one backend, which uses the worker's engine on the event loop. Handlers in
threads hand their calls over, and block.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
import os
import threading
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar

from coordq.base import tracing
from coordq.base.blocking_waits import blocking_call_hook
from coordq.base.ids import child_id, shard_of
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import SMALL_PAGE, Call, chunks
from coordq.errors import (
    BlobStoreUnavailable,
    BudgetExceeded,
    CoordqError,
    RedisUnreachable,
    StaleClaim,
    TaskCancelled,
)
from coordq.work.flows.resolve_inputs import resolve_outcomes
from coordq.work.handlers.context_protocols import SpawnRequest
from coordq.work.handlers.spawn import announce_spawn, as_spawn, keep_tasks
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.handlers.wait_state import dump_pending_result
from coordq.work.tasks import operations
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.calls import task_data
from coordq.work.tasks.calls.enqueue import EnqueueResult, TaskRequest, enqueue
from coordq.work.tasks.calls.steps import StoredStep
from coordq.work.tasks.options import to_seconds
from coordq.work.tasks.result_refs import ParentOutcome
from coordq.work.tasks.shards.api import flush_outbox
from coordq.work.tasks.shards.placement import check_shards_exist
from coordq.work.tasks.task_builder import TaskBuilder
from coordq.work.worker.executor.execution import SUSPENDED
from coordq.work.worker.executor.run_threads import RunThreads
from coordq.work.worker.executor.spending import SpendingRecorder

if TYPE_CHECKING:
    from coordq.work.flows.model import CompiledNode, Edge

T = TypeVar("T")
GrownEdge = tuple[str, "Edge"]
"""(id of the task that waits, what it waits for)."""
SPAWNED_TTL_S: Final = 86_400
"""How long the result of a spawned task without a flow is kept at least, by default."""
BLOCKED_S: Final = 0.1
"""A thread that waits longer, as for room in a queue, lets another one start."""
OUTAGE_PAUSE_S: Final = 0.5
STOPPED_S: Final = 5.0
"""How long a run that is being stopped is kept from going on."""


class ContextBackend:
    """See `ContextBackendProtocol`. stop: called with a claim's member and the reason."""

    def __init__(
        self,
        engine: Callable[[], AsyncEngine],
        threads: RunThreads,
        *,
        stop: Callable[[str, str], Any],
    ) -> None:
        self._get = engine
        self._stop = stop
        self.run_in_thread = threads.call
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._pid = os.getpid()
        self.spending = SpendingRecorder(lambda: self._engine)
        self.book_spending, self.check_budget = self.spending.try_to_book, self.spending.check

    @cached_property
    def _engine(self) -> AsyncEngine:
        return self._get()

    @cached_property
    def _task_builder(self) -> TaskBuilder:
        return TaskBuilder(self._engine.shards)

    async def checkpoint(self, claim: Any, body: bytes, /, *, forget_steps: bool = False) -> None:
        """Save a state. If the claim is lost, the run is stopped instead."""
        call = task_data.checkpoint(claim.key, body, forget_steps=forget_steps)
        if not await self._engine.run(call):
            await self._lost(claim)

    async def save_pending_result(self, claim: Any, body: bytes, /) -> None:
        """Save a result that has yet to be validated. It replaces the handler's checkpoint."""
        stored = await blobs.store(
            self._engine, claim.id, body, f"The result of task {claim.name!r}"
        )
        await self.checkpoint(claim, dump_pending_result(stored))

    async def load_blob(self, text: bytes, /) -> bytes:
        """Return a stored value, which is read from the blob store if it is large."""
        return await blobs.load(self._engine, text)

    async def load_steps(self, claim: Any, /) -> Sequence[StoredStep]:
        """The steps that earlier runs have stored."""
        return await operations.get_steps(self._engine, claim.id)

    async def store_step(self, claim: Any, step: StoredStep, /) -> None:
        """Store a step, after an outage if need be. If the claim is lost, stop the run."""
        what = f"The result of step {step.key!r}"
        body = await _outlast_outage(blobs.store, self._engine, claim.id, step.body, what)
        if not await _outlast_outage(self.spending.book, claim, step._replace(body=body)):
            await self._lost(claim)

    async def emit(self, claim: Any, serial: int, step: str, index: int, chunk: bytes, /) -> None:
        """Store a chunk, after an outage if need be. If the claim is lost, stop the run."""
        from coordq.work.tasks.output.calls import emit

        if not await _outlast_outage(self._engine.run, emit(claim.key, serial, step, index, chunk)):
            await self._lost(claim)

    def cancel_branches(self, claim: Any, /) -> None:
        """Cancel what a suspended handler still awaits beside the caller."""
        self._stop(claim.key, SUSPENDED)

    async def spawn(self, claim: Any, child: SpawnRequest, /) -> str:
        """Create a task; returns its id, which follows from parent and key."""
        try:
            await self.check_budget(claim, f"Task {child.key!r}")
        except BudgetExceeded:
            shard = shard_of(claim.id)
            spawned = keys.spawned(keys.root(self._engine.namespace, shard), claim.id)
            if not await self._engine.execute(shard, "HEXISTS", spawned, f"k:{child.key}"):
                raise
        if remote := [one for one in child.after if shard_of(one) != shard_of(claim.id)]:
            await self.keep_tasks(claim, remote)
            await self.get_outcomes(remote)  # raises TaskNotFound, which the script cannot
        try:
            with tracing.sending("spawn", _queue_of(child)) as note:
                task_id = await self._spawn(claim, child, child_id(claim.id, child.key))
                note([task_id])
                return task_id
        except StaleClaim:
            await self._lost(claim)
        except TaskCancelled:
            await self._lost(claim, "cancelled")

    async def _spawn(self, claim: Any, child: SpawnRequest, task_id: str) -> str:
        if claim.spec.flow and not child.detached:
            from coordq.work.worker.executor.flow_calls import add_node

            call = await add_node(self._engine, claim, child, task_id)
            await self._engine.run(as_spawn(call, claim.key, child, task_id))
            return task_id
        name, args, options = _task_without_flow(child)
        options = {"result_ttl": SPAWNED_TTL_S, **options, "id": None}
        delay_s = to_seconds("delay", options.pop("delay", 0)) if child.after else 0
        order = self._task_builder.build(name, args, options, near=claim.id)
        if not child.after:
            task_id = child_id(claim.id, child.key, shard_of(order.id))
        template = order.template.for_child_of(claim.id, claim.spec)
        order = await blobs.store_args(self._engine, order._replace(id=task_id, template=template))
        if child.after:
            from coordq.work.worker.executor.flow_calls import add_waiting_task

            call = add_waiting_task(order, child, delay_ms=math.ceil(delay_s * 1000))
            await self._engine.run(as_spawn(call, claim.key, child, task_id))
            return task_id
        if shard_of(task_id) != shard_of(claim.id):
            if first := await self._engine.run(announce_spawn(claim.key, child, task_id)):
                return first
            await self._flush_outbox(claim.id, [task_id])

        def make_call(request: TaskRequest, on_full: str | None = None) -> Call[EnqueueResult]:
            plain = enqueue(request, on_full=on_full)
            strict = request.template.reject_duplicate
            return as_spawn(plain, claim.key, child, task_id, strict=strict)

        receipt = await operations.enqueue(self._engine, order, make_call)
        if shard_of(task_id) != shard_of(claim.id):
            # its budgets must learn that it needs them before this task can release them
            await self._flush_outbox(task_id, order.template.spec.inherited_budgets)
        return receipt.id

    async def keep_tasks(self, claim: Any, ids: Sequence[str], /) -> None:
        """Keep tasks while the claim's task can run again. If the claim is lost, stop the run."""
        check_shards_exist(ids, self._engine.shards)
        for page in chunks(ids, SMALL_PAGE):
            if not await self._engine.run(keep_tasks(claim.key, page)):
                await self._lost(claim)
        await self._flush_outbox(claim.id, ids)

    async def _flush_outbox(self, sender: str, ids: Sequence[str]) -> None:
        """Pass on the outbox from the shard of one task to those of others now."""
        for shard in set(map(shard_of, ids)) - {shard_of(sender)}:
            await flush_outbox(self._engine, shard_of(sender), shard)

    async def add_tasks(
        self, claim: Any, nodes: Sequence[CompiledNode], edges: Sequence[GrownEdge], /
    ) -> None:
        """Add compiled nodes and edges to the claim's flow. If the claim is lost, stop the run."""
        from coordq.work.flows.calls import add_tasks

        nodes = await blobs.store_flow_args(self._engine, nodes)
        try:
            for call in add_tasks(claim.spec.flow, nodes, edges, added_by=claim.key):
                await self._engine.run(call)
        except StaleClaim:
            await self._lost(claim)

    async def get_outcomes(self, ids: Sequence[str], /) -> dict[str, tuple[str, ParentOutcome]]:
        """For each task, which one replaces it and how that one ended. Raises TaskNotFound."""
        stands: dict[str, str] = {}
        plan = resolve_outcomes(ids, replaced_by=stands)
        try:
            wanted = next(plan)
            while True:
                wanted = plan.send(await blobs.read_with_results(self._engine, wanted))
        except StopIteration as end:
            found: dict[str, ParentOutcome] = end.value
        return {one: (stands.get(one, one), outcome) for one, outcome in found.items()}

    def run_blocking(self, work: Coroutine[Any, Any, T], /) -> T:
        """Run a coroutine on the event loop, and wait for it in the calling thread."""
        if os.getpid() != self._pid:
            work.close()
            raise CoordqError(
                "A forked process cannot checkpoint, spawn or wait: make the call in the handler."
            )
        if threading.get_ident() == self._thread:
            work.close()
            raise CoordqError(
                "The context of a sync handler was asked for a blocking call on the event loop,"
                " where hooks run: make the call in the handler."
            )
        try:
            future = asyncio.run_coroutine_threadsafe(work, self._loop)
            if concurrent.futures.wait([future], BLOCKED_S).done:
                return future.result()
            with blocking_call_hook.get()():
                return future.result()
        except concurrent.futures.CancelledError:
            raise asyncio.CancelledError from None

    async def _lost(self, claim: Any, reason: str = "lost") -> NoReturn:
        """Stop the run from outside, as every other stop does."""
        self._loop.call_soon(self._stop, claim.key, reason)
        await asyncio.sleep(STOPPED_S)
        raise asyncio.CancelledError


async def _outlast_outage(send: Callable[..., Coroutine[Any, Any, T]], *args: Any) -> T:
    """Repeat a call until it is answered. An error would make the step run, and be paid, again."""
    while True:
        with suppress(RedisUnreachable, BlobStoreUnavailable):
            return await send(*args)
        await asyncio.sleep(OUTAGE_PAUSE_S)


def _queue_of(child: SpawnRequest) -> object:
    """The queue that a child goes to, for the name of a span; None if its definition decides."""
    return child.options.get("queue", "default" if isinstance(child.task, str) else None)


def _task_without_flow(child: SpawnRequest) -> tuple[str, Any, dict[str, Any]]:
    """Name, arguments and options of a task without a flow. Raises the InvalidInput errors."""
    task = child.task
    if not isinstance(task, TaskFunction):
        return task, child.args, dict(child.options)
    return (task.options(**child.options) if child.options else task).item(**(child.args or {}))
