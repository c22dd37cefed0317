"""Performs the Redis operations behind a handler's context: steps, checkpoints, spawns and waits.

All runs in a child process share one backend, which uses the worker's engine on the event loop.
Sync handlers submit their calls to the loop and block. The callers are in
`coordq/work/replay`. In this module, a parameter named `child` is a spawned task.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import math
import os
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

from pydantic_core import to_json

from coordq.base.ids import child_id, shard_of
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import SMALL_PAGE, Call, chunks
from coordq.engine.codes import JOBS
from coordq.engine.durability import skip_replica_wait
from coordq.errors import (
    BlobStoreUnavailable,
    CoordqError,
    FlowNotFound,
    InvalidInput,
    InvalidOption,
    RedisUnreachable,
    Refused,
    StaleClaim,
    TaskCancelled,
    TaskNotFound,
)
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.jobs.cancellations import JobCancellations
from coordq.work.jobs.keys import call_holder
from coordq.work.journal import calls as journal
from coordq.work.journal.model import Entry, WriteLabel, WritesLost
from coordq.work.journal.output.calls import ChunkWrite, author_of
from coordq.work.journal.output.model import Chunk
from coordq.work.journal.output.sender import ChunkSender
from coordq.work.replay.context_protocols import SpawnRequest, SpawnWrite
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.replay.spawn_calls import (
    announce_spawn,
    as_spawn,
    keep_tasks,
    spawn_digest,
    spawn_many,
)
from coordq.work.tasks import operations
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.calls import held
from coordq.work.tasks.calls.enqueue import EnqueueResult, MakeCall, TaskRequest, enqueue
from coordq.work.tasks.calls.queries import by_shard
from coordq.work.tasks.catalog.cache import AsyncCatalogCache
from coordq.work.tasks.options.builtin_names import DJANGO_TASK
from coordq.work.tasks.options.model import without_shedding
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.origin import Origin, with_tenant
from coordq.work.tasks.resolve_inputs import resolve_outcomes
from coordq.work.tasks.result_refs import ParentOutcome
from coordq.work.tasks.shards.api import flush_outbox
from coordq.work.tasks.shards.placement import check_shards_exist
from coordq.work.tasks.task_builder import TaskBuilder
from coordq.work.worker.child.backend.spending import SpendingRecorder
from coordq.work.worker.child.containment.working_directory import working_directory
from coordq.work.worker.child.running.stop_reasons import LOST, SUSPENDED, WRITES_LOST

if TYPE_CHECKING:
    from coordq.work.flows.model import CompiledNode, Edge
    from coordq.work.tasks.calls.claim import Claim, ClaimLike
    from coordq.work.worker.child.backend.step_permits import StepPermits
    from coordq.work.worker.child.running.executor import Executor

GrownEdge = tuple[str, "Edge"]
"""A dependency added to a running flow: the waiting task's ID, and the edge to its parent."""
SPAWNED_TTL_S: Final = 86_400
"""The default `result_ttl` of a task that is spawned outside a flow."""
OUTAGE_PAUSE_S: Final = 0.5
STOPPED_S: Final = 0.5
"""How long a `ctx` call that finds its claim lost sleeps before raising CancelledError.

The sleep gives the executor time to stop the run. A sync handler's thread always blocks for the
full time, so keep this well below `STUCK_AFTER_S`, after which the thread counts as stuck.
"""

_log: Final = logging.getLogger("coordq.worker")


class ContextBackend:
    """Implements `ContextBackendProtocol`.

    Calls are retried for as long as Redis is unreachable. If they raised an error, a handler could
    mistake the outage for a failed step and run a fallback.

    Args:
        engine: Returns the engine, when the first call needs it.
        executor: The executor whose runs use this backend.
    """

    buffers_chunks = True

    def __init__(self, engine: Callable[[], AsyncEngine], executor: Executor) -> None:
        self.note_journal_read: Callable[[], None] = lambda: executor.on_journal_read()  # noqa: PLW0108 - it is set later
        self.extend_timeout = executor.timeouts.extend
        self.seconds_left = executor.timeouts.seconds_left
        self.is_running = executor.is_running
        self.may_cache = executor.may_cache
        self.wait_in_cache = executor.wait_in_cache
        self.run_in_thread = executor.threads.call
        self._wait_in_thread = executor.threads.wait_in_thread
        self._get_engine = engine
        self._executor = executor
        self._hooks = executor.spawn_hooks
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        self.start_folder = working_directory.at_start()
        self.spending = SpendingRecorder(lambda: self._engine, executor.is_running)

    @cached_property
    def _engine(self) -> AsyncEngine:
        return self._get_engine()

    @cached_property
    def _task_builder(self) -> TaskBuilder:
        return TaskBuilder(self._engine.shards)

    @cached_property
    def _jobs(self) -> JobCancellations:
        return JobCancellations(self._engine)

    @cached_property
    def _chunk_sender(self) -> ChunkSender:
        return ChunkSender(self._engine)

    @cached_property
    def permits(self) -> StepPermits:
        """The object that acquires and releases permits for steps with limits."""
        from coordq.work.worker.child.backend.step_permits import StepPermits

        return StepPermits(self._send, self.spending.record, self._executor.count_exclusive_step)

    def _send[T](self, call: Call[T]) -> Coroutine[Any, Any, T]:
        return _retry_outages(self._engine.run, call)

    async def close(self, timeout_s: float) -> None:
        """Waits until all spending is recorded in Redis and all step permits are released."""
        await self.spending.close(timeout_s)
        if "permits" in vars(self):
            await self.permits.close(timeout_s)

    async def confirm_claim(self, claim: Claim, /) -> None:
        """Waits for Redis if the task may have been taken over. Stops the run if it was."""
        if not self._executor.may_have_lost(claim):
            return
        shard = shard_of(claim.id)
        key = keys.lease(keys.root(self._engine.namespace, shard))
        with skip_replica_wait():
            score = await _retry_outages(self._engine.execute, shard, "ZSCORE", key, claim.key)
        if score is None:
            await self._lost(claim)

    async def confirm_job(self, claim: Claim, /) -> None:
        """Stops the run if its job is cancelled, even if the cancel has yet to reach the task."""
        shard = shard_of(claim.id)
        if await _retry_outages(self._jobs.is_cancelled, claim.spec.job, shard):
            # Let the cancel reach this task first, so that Redis grants its clean-up.
            await _retry_outages(operations.continue_cancellation, self._engine, shard)
            await self._lost(claim, "cancelled")

    # -- Writing journal entries, checkpoints and output -------------------------------------------

    async def append(self, claim: Claim, label: WriteLabel, entries: Sequence[Entry], /) -> None:
        """Adds entries to the task's journal."""
        make_call = partial(journal.append, claim.key, entries=entries)
        budgets = await self._write(claim, label, make_call)
        if budgets is None:
            await self._lost(claim)
        self.spending.cache_budgets(claim, budgets)

    async def checkpoint(
        self, claim: Claim, label: WriteLabel, body: bytes, entries: int | None, /
    ) -> None:
        """Saves the task's checkpoint. Stops the run if its claim is lost."""
        make_call = partial(journal.checkpoint, claim.key, body, entries=entries)
        if not await self._write(claim, label, make_call):
            await self._lost(claim)

    async def end_hold(self, claim: Claim, /) -> None:
        """Clears a task's held state, because the code now matches its journal."""
        await self._send(held.end_hold(claim.key))

    async def emit(
        self, claim: Claim, label: WriteLabel, page: Sequence[Chunk], agent: str, /
    ) -> None:
        """Stores chunks of streamed output, batched with the chunks of other runs."""

        async def send(label_with_spending: WriteLabel) -> bool:
            write = ChunkWrite(claim.key, label_with_spending, page, author_of(claim, agent))
            return journal.was_written(await self._chunk_sender.send(write))

        if not await self._send_write(claim, label, send):
            await self._lost(claim)

    async def wait_for_chunk_batch(self) -> None:
        """Waits until this process's runs should send their buffered streaming output."""
        await self._chunk_sender.wait_for_batch()

    async def check_room_for_chunk(self, claim: Claim, /) -> None:
        """Waits while Redis is known to have no room for more output chunks."""
        await self._chunk_sender.check_room(claim.id)

    async def _write[T](
        self, claim: Claim, label: WriteLabel, make_call: Callable[[WriteLabel], Call[T]]
    ) -> T:
        async def send(label_with_spending: WriteLabel) -> T:
            return await self._engine.run(make_call(label_with_spending))

        return await self._send_write(claim, label, send)

    async def _send_write[T](
        self, claim: Claim, label: WriteLabel, send: Callable[[WriteLabel], Awaitable[T]]
    ) -> T:
        try:
            return await _retry_outages(self.spending.with_write, claim, label, send)
        except WritesLost:
            await self._start_again(claim)

    async def prepare_spawn(self, claim: Claim, child: SpawnRequest, /) -> SpawnRequest:
        """Runs a spawn's `before_enqueue` hooks, and builds the child task.

        Returns the request with that task in its `prepared` field. The field is not set if the task
        joins a flow or has `after=`, because the Lua scripts for flows must create such a task.
        """
        child = await self._hooks.before(claim, child)
        if child.after or (claim.spec.flow and not child.detached):
            return child
        request, _ = await _retry_outages(self._build_child, claim, child)
        return replace(child, prepared=request)

    async def after_spawn(self, claim: Claim, child: SpawnRequest, task_id: str, /) -> None:
        """Runs `after_enqueue` once a child task from `prepare_spawn` has been stored."""
        await self._hooks.after(claim, child, task_id)

    async def spawn_many(self, claim: Claim, writes: Sequence[SpawnWrite], /) -> list[str]:
        """Spawns child tasks in one call, stopping at the first rejection. Returns their IDs."""
        await _retry_outages(self.spending.record, claim)
        return await self._send(spawn_many(claim.key, writes))

    async def spawn(
        self, claim: Claim, label: WriteLabel, child: SpawnRequest, entry: Entry, /
    ) -> str:
        """Creates a child task and returns its ID, which derives from the parent ID and key."""
        # `prepare_spawn` has normally run the hooks already, but not for a spawn that is being
        # resent.
        child = await self._hooks.before(claim, child)
        await _retry_outages(self.spending.record, claim)
        remote = [task_id for task_id in child.after if shard_of(task_id) != shard_of(claim.id)]
        succeeded = []
        if remote:
            await self.keep_tasks(claim, remote)
            # Look up the dependencies on other shards here, because the spawn script cannot see
            # them. This raises TaskNotFound if any is missing.
            outcomes = await self.get_outcomes(remote)
            succeeded = [one for one, (_, end) in outcomes.items() if end.state == "succeeded"]
        try:
            return await _retry_outages(self._spawn, claim, label, child, entry, succeeded)
        except WritesLost:
            await self._start_again(claim)
        except StaleClaim:
            await self._lost(claim)
        except TaskCancelled:
            await self._lost(claim, "cancelled")

    async def _spawn(
        self,
        claim: Claim,
        label: WriteLabel,
        child: SpawnRequest,
        entry: Entry,
        succeeded: list[str],
    ) -> str:
        """Creates a child task. `succeeded` lists its finished dependencies on other shards."""
        task_id = child_id(claim.id, child.key)
        journaled: dict[str, Any] = {"label": label, "entry": entry}
        if claim.spec.flow and not child.detached:
            from coordq.work.worker.child.backend.flow_calls import add_node

            call = await add_node(self._engine, claim, child, task_id)
            if await self._try_joorigin(as_spawn(call, claim.key, child, task_id, **journaled)):
                return task_id
        request, delay_s = await self._build_child(claim, child)
        request = await blobs.store_args(self._engine, request)
        if child.after:
            from coordq.work.flows.calls import dependent_task_call

            make_call = dependent_task_call(child.after, math.ceil(delay_s * 1000), succeeded)
            return await self._enqueue_child(claim, child, request, make_call, **journaled)
        if shard_of(request.id) == shard_of(claim.id):
            return await self._enqueue_child(claim, child, request, **journaled)
        task_id = await self._spawn_on_other_shard(claim, label, child, request)
        body = to_json({"id": task_id, "key": child.key, "digest": spawn_digest(child)})
        await self.append(claim, label, [replace(entry, body=body)])
        return task_id

    async def _build_child(self, claim: Claim, child: SpawnRequest) -> tuple[TaskRequest, float]:
        """Builds a child task that does not join a flow.

        Returns the task, and the seconds by which to delay it once its `after=` tasks have
        finished.
        """
        if child.prepared is not None:
            return child.prepared, 0.0
        name, args, options = _task_without_flow(child)
        resolved = await AsyncCatalogCache(self._engine).resolve(name, options)
        resolved = with_tenant(resolved, claim.spec.tenant)
        options = {"result_ttl": SPAWNED_TTL_S, **resolved, "id": None}
        if child.after and options.get("unique") is not None:
            raise InvalidOption(
                "unique= cannot be combined with after=: a task that waits holds no unique key. "
                "Call ctx.wait_for first, and then spawn.",
                option="unique",
            )
        delay_s = 0.0
        if child.after:
            delay_s = to_seconds("delay", options.pop("delay", 0))
            options = dict(without_shedding(options))
        # Place the child task on its parent's shard, unless it has limits. A limit may require its
        # tasks to run in order, which works only on the shard that stores the limits.
        near = "" if options.get("limits") else claim.id
        request = self._task_builder.build(name, args, options, near=near)
        shard = None if child.after else shard_of(request.id)
        task_id = child_id(claim.id, child.key, shard)
        origin = Origin.of(claim).without_job() if child.detached else Origin.of(claim)
        template = request.template.for_child_of(
            claim.id, claim.spec, origin, nested=not child.detached
        )
        return request._replace(id=task_id, template=template), delay_s

    async def _try_joorigin(self, add_child: Call[Any]) -> bool:
        """Adds a child task to its parent's flow.

        Returns False if the flow has already succeeded or failed, which happens when a flow's
        callback is retried.
        """
        try:
            await self._engine.run(add_child)
        except Refused as error:
            if error.code == "flow-ended" and error.facts["state"] in {"succeeded", "failed"}:
                return False
            raise
        return True

    async def _spawn_on_other_shard(
        self, claim: Claim, label: WriteLabel, child: SpawnRequest, request: TaskRequest
    ) -> str:
        if request.template.spec.name == claim.name:
            await self._reject_if_signals_read(claim)
        earlier_id = await self._engine.run(announce_spawn(claim.key, child, request.id, label))
        if earlier_id is not None:
            return earlier_id
        await self._flush_outbox(claim.id, [request.id])
        task_id = await self._enqueue_child(claim, child, request)
        # Register the child task with its inherited budgets now, before the parent task can end and
        # release those budgets.
        await self._flush_outbox(request.id, request.template.spec.inherited_budgets)
        return task_id

    async def _reject_if_signals_read(self, claim: Claim) -> None:
        """Raises InvalidInput if the task has read signals, according to its checkpoint.

        Call this before a task spawns itself on another shard. The new task would inherit the
        position up to which signals were read. That position is valid only on the original shard,
        so the new task would receive the same signals again.
        """
        shard = shard_of(claim.id)
        key = keys.checkpoint(keys.root(self._engine.namespace, shard), claim.id)
        if await self._engine.execute(shard, "HEXISTS", key, "signals"):
            error = InvalidInput(
                f"Task {claim.name!r} cannot spawn itself: the child's unique key or limits put "
                "it on another shard, where it would get this task's signals a second time. Use "
                "ctx.continue_as_new."
            )
            raise mark_final(error)

    async def _enqueue_child(
        self,
        claim: Claim,
        child: SpawnRequest,
        request: TaskRequest,
        make_plain_call: MakeCall = enqueue,
        **journaled: Any,
    ) -> str:
        task_id = request.id

        def make_call(request: TaskRequest, on_full: str | None = None) -> Call[EnqueueResult]:
            plain = make_plain_call(request, on_full=on_full)
            strict = request.template.reject_duplicate
            return as_spawn(plain, claim.key, child, task_id, strict=strict, **journaled)

        return (await operations.enqueue(self._engine, request, make_call)).id

    # -- Blobs, budgets and run control ------------------------------------------------------------

    async def store_blob(self, claim: Claim, body: bytes, what: str, /) -> bytes:
        """Moves a large `body` to the blob store and returns a reference.

        A small `body` is returned unchanged.
        """
        return await _retry_outages(blobs.store, self._engine, claim.id, body, what)

    async def load_blob(self, text: bytes, /) -> bytes:
        """Returns the original JSON for a value returned by `store_blob`."""
        return await _retry_outages(blobs.load, self._engine, text)

    async def check_budget(self, claim: ClaimLike, what: str, /) -> None:
        """Raises BudgetExceeded if a budget of the task or message is used up."""
        await _retry_outages(self.spending.check, claim, what)

    async def renew_holder(self, holder: str, /) -> None:
        """Tells Redis that a listener's model call still needs its permit or its place in line."""
        key = call_holder(keys.root(self._engine.namespace, shard_of(holder)), holder)
        await self._engine.execute(shard_of(holder), "PEXPIRE", key, JOBS.CALL_HOLDER_MS)

    def stop(self, claim: Claim, reason: str, /) -> None:
        """Stops the claim's run in the same way as a cancellation."""
        self._executor.cancel(claim.key, reason)

    def cancel_branches(self, claim: Claim, /) -> None:
        """Cancels everything else that a suspended handler is still awaiting concurrently."""
        self._executor.cancel(claim.key, SUSPENDED)

    async def has_steps(self, claim: Claim, /) -> bool:
        """Returns whether the task has stored steps.

        This must agree with the check in lua/tasks/lib/clean_up_run.lua.
        """
        if claim.handler_name == DJANGO_TASK:
            return False
        shard = shard_of(claim.id)
        key = keys.journal(keys.root(self._engine.namespace, shard), claim.id)
        return bool(await _retry_outages(self._engine.execute, shard, "HEXISTS", key, "has_steps"))

    async def find_missing(self, ids: Sequence[str], /) -> list[str]:
        """Returns the IDs for which no task exists."""
        missing: list[str] = []
        for page in by_shard(ids):
            shard = shard_of(page[0])
            root = keys.root(self._engine.namespace, shard)
            names = [keys.task(root, task_id) for task_id in page]
            if await _retry_outages(self._engine.execute, shard, "EXISTS", *names) < len(page):
                records = await _retry_outages(self._engine.execute, shard, "MGET", *names)
                pairs = zip(page, records, strict=True)
                missing += [task_id for task_id, record in pairs if not record]
        return missing

    async def keep_tasks(self, claim: Claim, ids: Sequence[str], /) -> None:
        """Keeps the given tasks from expiring for as long as the claimed task may run again.

        Stops the run if its claim is lost.
        """
        check_shards_exist(ids, self._engine.shards)
        for page in chunks(ids, SMALL_PAGE):
            if not await self._send(keep_tasks(claim.key, page)):
                await self._lost(claim)
        await self._flush_outbox(claim.id, ids)

    async def _flush_outbox(self, sender: str, ids: Sequence[str]) -> None:
        """Delivers the pending updates from the shard of task `sender` to the shards of `ids`."""
        for shard in set(map(shard_of, ids)) - {shard_of(sender)}:
            await _retry_outages(flush_outbox, self._engine, shard_of(sender), shard)

    async def add_tasks(
        self, claim: Claim, nodes: Sequence[CompiledNode], edges: Sequence[GrownEdge], /
    ) -> None:
        """Adds nodes and edges to the claimed task's flow. Stops the run if its claim is lost."""
        from coordq.work.flows.calls import add_tasks
        from coordq.work.flows.declared_options import prepare_nodes

        # The nodes of a flow that is a job by itself need not name the job, and so cost less.
        origin = Origin.of(claim) if claim.spec.job else Origin.of(claim).without_job()
        prepared = list(await prepare_nodes(self._engine, nodes, origin._replace(budgets=())))
        if claim.spec.inherited_budgets:
            for index, node in enumerate(prepared):
                template = node.template.for_child_of(claim.id, claim.spec, origin, nested=False)
                prepared[index] = replace(node, template=template)
        try:
            for call in add_tasks(claim.spec.flow, prepared, edges, added_by=claim.key):
                await self._engine.run(call)
        except StaleClaim:
            await self._lost(claim)
        await self._hooks.after_map(nodes)

    async def get_outcomes(self, ids: Sequence[str], /) -> dict[str, tuple[str, ParentOutcome]]:
        """Maps each task ID to a pair of ID and outcome.

        If a fallback has replaced a task, the pair describes the fallback. Raises TaskNotFound.
        """
        fallbacks: dict[str, str] = {}

        async def read() -> dict[str, ParentOutcome]:
            fallbacks.clear()
            resolver = resolve_outcomes(ids, replaced_by=fallbacks)
            return await blobs.run_resolver(self._engine, resolver)

        try:
            outcomes = await _retry_outages(read)
        except TaskNotFound as error:
            raise await self._explain_missing(error) from None
        return {
            task_id: (fallbacks.get(task_id, task_id), outcomes[task_id]) for task_id in outcomes
        }

    async def _explain_missing(self, error: TaskNotFound) -> CoordqError:
        """Returns the error for a missing task, mentioning any data loss that may explain it.

        First asks Redis whether it has lost data. A child process may not know yet, because only
        the parent checks regularly.
        """
        task_id = error.facts["id"]
        shard = shard_of(task_id)
        if shard < self._engine.shards:
            await self._reject_flow_id(task_id)
            with suppress(CoordqError):
                await self._engine.check_data_loss(shard)
        return self._engine.loss_detector.explain(error)

    async def _reject_flow_id(self, missing_id: str) -> None:
        """Raises InvalidInput if the ID of a missing task is actually a flow ID."""
        from coordq.work.flows.status.calls import get_flow

        with suppress(FlowNotFound):
            flow = await self._send(get_flow(missing_id))
            error = InvalidInput(
                f"{missing_id} is the flow {flow.name!r}, and a task can only wait for tasks. "
                "Spawn them as children, or send a signal from the flow's on_success and "
                "on_failure.",
                id=missing_id,
            )
            raise mark_final(error)

    def run_blocking[T](self, work: Coroutine[Any, Any, T], /) -> T:
        """Runs a coroutine on the event loop, and blocks the calling thread until it is done."""
        self._refuse_in_fork(work)
        if asyncio._get_running_loop() is self._loop:  # noqa: SLF001 - it does not raise
            work.close()
            raise CoordqError(
                "A sync handler's context cannot make a blocking call on the event loop,"
                " where hooks run: make the call in the handler."
            )
        try:
            return self._wait_in_thread(asyncio.run_coroutine_threadsafe(work, self._loop))
        except concurrent.futures.CancelledError:
            raise asyncio.CancelledError from None

    async def run_from_other_loop[T](self, work: Coroutine[Any, Any, T], /) -> T:
        """Runs a coroutine on the event loop, for a caller on another event loop."""
        self._refuse_in_fork(work)
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    def _refuse_in_fork(self, work: Coroutine[Any, Any, Any]) -> None:
        if os.getpid() != self._pid:
            work.close()
            raise CoordqError(
                "A forked process cannot checkpoint, spawn or wait: make the call in the handler."
            )

    async def _start_again(self, claim: Claim) -> NoReturn:
        _log.warning(
            "task %s (%s): Redis has lost writes of this run, as in a failover. The task runs "
            "again from what is stored",
            claim.id,
            claim.name,
        )
        await self._lost(claim, WRITES_LOST)

    async def _lost(self, claim: Claim, reason: str = LOST) -> NoReturn:
        """Asks the executor to stop the run, and raises CancelledError in the caller."""
        self._loop.call_soon(self._executor.cancel, claim.key, reason)
        if self._executor.is_running(claim.key):
            await asyncio.sleep(STOPPED_S)
        raise asyncio.CancelledError


async def _retry_outages[T](send: Callable[..., Coroutine[Any, Any, T]], *args: Any) -> T:
    """Retries a call for as long as Redis or the blob store is unreachable."""
    while True:
        try:
            return await send(*args)
        except RedisUnreachable, BlobStoreUnavailable:
            await asyncio.sleep(OUTAGE_PAUSE_S)


def _task_without_flow(child: SpawnRequest) -> tuple[str, Any, dict[str, Any]]:
    """Returns the name, arguments and options of a spawn outside a flow. Raises InvalidInput."""
    if child.hooks:
        return child.hooks.before()
    task = child.task
    if not isinstance(task, TaskFunction):
        return task, child.args, dict(child.options)
    return (task.options(**child.options) if child.options else task).item(**(child.args or {}))
