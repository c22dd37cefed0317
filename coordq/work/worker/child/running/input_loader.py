"""Loads what a claimed task needs before it runs: results of its parents, and its saved state.

Most tasks need nothing, which `needs_inputs` detects cheaply. The other tasks share their Redis
calls if they were claimed in the same event loop iteration, because tasks with many parents tend to
become ready together.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import dataclass, replace

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.ids import shard_of
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import InvalidArguments, UnrecognizedData
from coordq.work.journal.api import get_journal
from coordq.work.journal.saved_state import read_saved_state
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.queries import by_shard
from coordq.work.tasks.calls.task_data import get_checkpoints
from coordq.work.tasks.resolve_inputs import InputResolver, Records, resolve
from coordq.work.tasks.result_refs import INPUTS_PREFIX
from coordq.work.tasks.shards.api import flush_outboxes
from coordq.work.values.blob_reference import MARK


@dataclass(slots=True)
class _PendingClaim:
    """A claim whose inputs are being loaded, with the future that `InputLoader.load` awaits."""

    claim: Claim
    completed: asyncio.Future[Claim]
    resolver: InputResolver
    needed_ids: Collection[str] = ()
    """The IDs of the tasks whose records the resolver needs next."""

    def fail(self, error: Exception) -> None:
        if not self.completed.done():
            self.completed.set_exception(error)

    def add_saved_state(self, fields: dict[str, bytes]) -> None:
        try:
            self.claim = replace(self.claim, saved_state=read_saved_state(fields))
        except READ_ERRORS as error:
            self.fail(UnrecognizedData(f"its saved state: {error!r:.200}", id=self.claim.id))

    def advance(self, records: Records | None = None) -> None:
        """Advances the generator that resolves the inputs, passing it the requested records.

        Sets `needed_ids` if the generator needs more task records, or resolves `completed` if it
        has finished.
        """
        if self.completed.done():
            return  # Loading has failed, or the run was cancelled.
        try:
            if records is None:
                self.needed_ids = next(self.resolver)
            else:
                self.needed_ids = self.resolver.send(records)
        except StopIteration as end:
            self.completed.set_result(replace(self.claim, args=end.value))
        except InvalidArguments as error:
            self.fail(error)
        except Exception as error:  # noqa: BLE001 - it must not harm the others of the batch
            self.fail(UnrecognizedData(f"its arguments: {error!r:.200}", id=self.claim.id))


def needs_inputs(claim: Claim) -> bool:
    """Returns whether inputs or saved state must be loaded before a claim can run."""
    return claim.has_journal or claim.has_checkpoint or claim.args.startswith((INPUTS_PREFIX, MARK))


class InputLoader:
    """Loads the inputs of claims, batching all claims from one event loop iteration."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._waiting: list[_PendingClaim] = []
        self._tasks = BackgroundTasks()

    async def load(self, claim: Claim) -> Claim:
        """Returns the claim with other tasks' results and its own saved state filled in.

        Raises:
            InvalidArguments: If an input is missing or invalid.
            UnrecognizedData: If the arguments or the saved state are damaged.
            CoordqError: If Redis or the blob store fails.
        """
        if claim.has_journal:
            claim = replace(claim, journal=await get_journal(self._engine, claim.id))
        journal = claim.journal
        if journal and journal.round and journal.length == 1 and self._engine.shards > 1:
            # This is the first run after `ctx.continue_as_new`. Deliver this shard's pending
            # updates (its outbox) now. Other shards then drop the task's old state before they
            # receive anything from this run.
            await flush_outboxes(self._engine, shard_of(claim.id))
        if claim.args.startswith(MARK):  # the arguments are in the blob store
            claim = replace(claim, args=await blobs.load(self._engine, claim.args, patient=False))
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._start)
        pending = _PendingClaim(claim, loop.create_future(), resolve(claim.args))
        self._waiting.append(pending)
        return await pending.completed

    def _start(self) -> None:
        batch = self._waiting
        self._waiting = []
        self._tasks.start(self._load_all(batch))

    async def _load_all(self, batch: list[_PendingClaim]) -> None:
        try:
            await self._add_saved_states(batch)
            await self._resolve_inputs(batch)
        except Exception as error:  # noqa: BLE001 - raised where the claims are awaited
            for pending in batch:
                pending.fail(error)

    async def _add_saved_states(self, batch: list[_PendingClaim]) -> None:
        task_ids = [pending.claim.id for pending in batch if pending.claim.has_checkpoint]
        states: dict[str, dict[str, bytes]] = {}
        for ids_on_shard in by_shard(task_ids):
            states |= await self._read_saved_states(ids_on_shard)
        for pending in batch:
            if pending.claim.id in states:
                pending.add_saved_state(states[pending.claim.id])

    async def _read_saved_states(self, task_ids: Collection[str]) -> dict[str, dict[str, bytes]]:
        """Returns the checkpoint fields of tasks on one shard, by task ID, reading in pages."""
        states: dict[str, dict[str, bytes]] = {task_id: {} for task_id in task_ids}
        cursors = dict.fromkeys(task_ids, b"0")
        while cursors:
            unread_ids = list(cursors)
            first_id = unread_ids[0]
            call = get_checkpoints(shard_of(first_id), unread_ids, cursors[first_id])
            page = await self._engine.run(call)
            cursors = {}
            for task_id, fields in zip(unread_ids, page, strict=True):
                if "cursor" in fields:  # The task's state continues on the next page.
                    cursors[task_id] = fields.pop("cursor")
                states[task_id] |= fields
        return states

    async def _resolve_inputs(self, batch: list[_PendingClaim]) -> None:
        """Resolves arguments that refer to the results of other tasks, batching the reads."""
        for pending in batch:
            pending.advance()
        while unresolved := [pending for pending in batch if not pending.completed.done()]:
            needed_ids = {task_id for pending in unresolved for task_id in pending.needed_ids}
            records = await blobs.read_records(self._engine, needed_ids)
            with_blobs = {task_id for task_id, text in records.items() if text and MARK in text}
            batch = []
            for pending in unresolved:
                if with_blobs.isdisjoint(pending.needed_ids):
                    pending.advance(records)
                    batch.append(pending)
                else:
                    self._tasks.start(self._resolve_alone(pending))

    async def _resolve_alone(self, pending: _PendingClaim) -> None:
        """Loads inputs from the blob store separately, so a slow store delays no other claim."""
        try:
            while not pending.completed.done():
                records = await blobs.read_with_results(
                    self._engine, pending.needed_ids, patient=False
                )
                pending.advance(records)
        except Exception as error:  # noqa: BLE001 - raised where the claim is awaited
            pending.fail(error)
