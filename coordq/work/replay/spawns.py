"""Creates a handler's child tasks, without duplicating them in a replay.

A child on the parent's shard is created in the same script as its entry in the journal. A child on
another shard can be lost in a failover of that shard. The run therefore recreates missing children
before it waits or finishes. It also does so before storing a checkpoint or an enclosing step, since
later runs may then skip the spawn.

Parallel spawns are queued. The first spawn in the queue sends the following spawns in the same
Redis call where possible. Special cases, such as a full queue or an error, fall back to a separate
call for that child.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Coroutine
from contextlib import AbstractContextManager, suppress
from contextvars import Context
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any

from pydantic_core import from_json

from coordq.base import tracing
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.ids import shard_of
from coordq.errors import CoordqError
from coordq.work.journal.model import SPAWN, SUCCEEDED, Entry, WriteLabel
from coordq.work.replay.context_protocols import SpawnRequest, SpawnWrite
from coordq.work.replay.scope import DurableCall
from coordq.work.replay.spawn_calls import SPAWNS_PER_CALL, may_share_call, spawn_digest

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.steps.steps import StepCall


@dataclass(slots=True)
class _NewSpawn:
    call: DurableCall
    child: SpawnRequest
    entry: Entry
    may_share_call: bool
    task_id: str = ""
    """The child's ID, set if a batched Redis call has created the child."""


class Spawns:
    """Manages the tasks that a handler spawns during one run."""

    def __init__(self, run: DurableRun) -> None:
        self._run = run
        self._shard = shard_of(run.claim.id)
        self.remote: dict[str, tuple[SpawnRequest, Entry]] = {}
        """The child tasks on other shards whose outcome the handler has not received, by ID."""
        self.attached: set[str] = set()
        """The IDs of the child tasks whose records Redis automatically keeps for this parent.

        Any other awaited task needs a `keep_tasks` call, or its result could expire.
        """
        self._waiting: dict[DurableCall, _NewSpawn] = {}
        """The spawns that are waiting to be sent, in order."""
        self._preparing = asyncio.Lock()
        """Preserves the spawn order while some spawns wait for a catalog lookup."""
        self._sending = asyncio.Lock()
        self._shared_call = BackgroundTasks()

    def spawn(
        self, name: str, child: SpawnRequest, step: StepCall | None
    ) -> Coroutine[Any, Any, str]:
        """Returns a coroutine that creates or replays a child task and returns its ID.

        Args:
            name: The child's key without the `#<n>` suffix that a repeated key gets.
            child: The task to create.
            step: The step inside which the handler has made the call.
        """
        scope = step.inner_scope if step else self._run.scope
        return self._spawn(DurableCall(SPAWN, child.key, scope), name, child)

    async def _spawn(self, call: DurableCall, name: str, child: SpawnRequest) -> str:
        scope = call.scope
        scope.open(call)
        try:
            is_unconfirmed = call.name in self._run.journal.unconfirmed_spawns
            # Do not resend the spawn if this run only cleans up after a cancellation. Redis rejects
            # a cancelled task's spawns, which would end the replay early.
            is_unconfirmed &= not self._run.cancellation.earlier_reason
            is_changed = self._is_changed(call, child)
            confirm = partial(self._confirm, child) if is_unconfirmed and not is_changed else None
            entry = await scope.replay(call, confirm)
            if entry is not None and is_changed and call.name not in self._run.journal.passed_over:
                raise await self._run.order.stop_at_changed_call(call, entry)  # noqa: TRY301 - closed below
            if entry is None:
                task_id = await self._create(call, child)
            else:
                task_id = self._replay(child, entry)
        except BaseException as error:
            scope.close(call, error)
            raise
        finally:
            if not scope.step_id:
                self._run.checkpoints.completed(f"spawn {name}")
        scope.close(call)
        if self._run.dry_replay is not None:
            await self._run.dry_replay.after_outcome()
        return task_id

    def _is_changed(self, call: DurableCall, child: SpawnRequest) -> bool:
        """Returns whether the stored spawn has a different task name or different arguments."""
        entry = self._run.journal.outcomes.get(call.name)
        if entry is None or entry.status != SUCCEEDED:
            return False
        return bool(from_json(entry.body)["digest"] != spawn_digest(child))

    def _replay(self, child: SpawnRequest, entry: Entry) -> str:
        stored = from_json(entry.body)
        task_id: str = stored["id"]
        if stored["key"] != child.key:
            child = replace(child, key=stored["key"])
        self._remember(task_id, child, entry)
        return task_id

    async def _confirm(self, child: SpawnRequest, entry: Entry) -> bytes:
        """Repeats a spawn that is already in the journal.

        If the child was cancelled together with this task, repeating the spawn revives the child.
        """
        await self._send_again(replace(child, key=from_json(entry.body)["key"]), entry)
        return entry.body

    async def _create(self, call: DurableCall, child: SpawnRequest) -> str:
        run = self._run
        scope = call.scope
        await scope.start(call, partial(run.backend.check_budget, run.claim, f"Task {child.key!r}"))
        entry = call.entry(SUCCEEDED)
        if run.journal.rewinds:
            child = replace(child, key=run.journal.after_rewinds(child.key))
        try:
            with _span(child) as note:
                async with self._preparing:
                    prepared = await run.backend.prepare_spawn(run.claim, child)
                spawn = _NewSpawn(call, prepared, entry, may_share_call(prepared, run.claim.id))
                task_id = await self._send(spawn)
                note([task_id])
        except CoordqError as error:
            await scope.refuse(call, error)
            raise
        self._remember(task_id, child, entry)
        if prepared.hooks:
            await run.backend.after_spawn(run.claim, prepared, task_id)
        await scope.deliver(call, entry)
        return task_id

    async def _send(self, spawn: _NewSpawn) -> str:
        writer = self._run.writer
        self._waiting[spawn.call] = spawn
        try:
            async with self._sending:
                # Wait for any batch that is still being sent. A batch continues even if the spawn
                # that started it is cancelled.
                await self._shared_call.wait()
                if len(self._next_batch()) > 1:
                    # Send the batch from a separate asyncio task. The other spawns in the batch
                    # need the reply even if this spawn is cancelled.
                    write = writer.write_many(SPAWNS_PER_CALL, self._send_batch)
                    Context().run(self._shared_call.start, write)
                    await self._shared_call.wait()
                return spawn.task_id or await writer.write(partial(self._send_alone, spawn))
        finally:
            del self._waiting[spawn.call]

    def _next_batch(self) -> list[_NewSpawn]:
        first = islice(self._waiting.values(), SPAWNS_PER_CALL)
        return list(takewhile(lambda spawn: spawn.may_share_call, first))

    async def _send_batch(self, labels: list[WriteLabel]) -> int:
        """Sends the next spawns in one call, and returns how many of them are stored."""
        run = self._run
        batch = self._next_batch()
        writes = []
        for spawn, label in zip(batch, labels, strict=False):
            spawn.may_share_call = False
            self._reserve_turn(spawn.call)
            writes.append(SpawnWrite(label, spawn.child, spawn.entry))
        last_number = run.writer.last_number
        ids: list[str] = []
        # If the batch fails, each spawn is sent again separately, and so gets its own error.
        with suppress(CoordqError):
            ids = await run.backend.spawn_many(run.claim, writes)
        for spawn, task_id in zip(batch, ids, strict=False):
            spawn.task_id = task_id
        left_over = batch[len(ids) :]
        for spawn in left_over:
            spawn.call.scope.release_turn(spawn.call)
        if run.writer.last_number == last_number:
            # Take back the entry numbers of the spawns that were not stored. They would otherwise
            # count towards the journal's maximum length.
            run.writer.last_number -= len(left_over)
        return len(ids)

    async def _send_alone(self, spawn: _NewSpawn, label: WriteLabel) -> str:
        self._reserve_turn(spawn.call)
        return await self._run.backend.spawn(self._run.claim, label, spawn.child, spawn.entry)

    def _reserve_turn(self, call: DurableCall) -> None:
        call.turn = call.scope.order.reserve(self._run.writer.next_number())

    def _remember(self, task_id: str, child: SpawnRequest, entry: Entry) -> None:
        if shard_of(task_id) != self._shard:
            # Copy the arguments, since the handler may modify them. The original values are needed
            # to recreate the child if its shard loses it in a failover.
            with suppress(Exception):
                child = replace(child, args=copy.deepcopy(child.args))
            self.remote[task_id] = child, entry
        elif not child.detached:
            self.attached.add(task_id)

    async def replace_lost_children(self, *, inside: StepCall | None = None) -> None:
        """Recreates the child tasks that other shards have lost in a failover.

        With `inside`, only the children spawned in that step are checked.
        """
        if inside is not None and not inside.has_inner_calls:
            return
        prefix = f"{inside.id}/" if inside else ""
        children = {
            task_id: (child, entry)
            for task_id, (child, entry) in self.remote.items()
            if entry.id.startswith(prefix)
        }
        if not children:
            return
        for task_id in await self._run.backend.find_missing(list(children)):
            await self._send_again(*children[task_id])

    async def _send_again(self, child: SpawnRequest, entry: Entry) -> None:
        run = self._run
        with _span(child) as note:
            spawn = run.backend.spawn
            note([await run.writer.write(lambda label: spawn(run.claim, label, child, entry))])


def _span(child: SpawnRequest) -> AbstractContextManager[tracing.NoteResult]:
    """Returns a spawn's tracing span.

    If the child is given as a task function without a `queue` option, the span names no queue.
    """
    queue = child.options.get("queue", "default" if isinstance(child.task, str) else None)
    return tracing.sending("spawn", queue, getattr(child.task, "name", child.task))
