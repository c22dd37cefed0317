"""Creates the children of a handler, each one once.

A child on the parent's shard is created in the same script as its entry in the journal. A child on
another shard can be lost in a failover that the parent's shard knows nothing of, so the run looks
for such children before it waits or finishes, and before a step or checkpoint lets later runs skip
their spawns.
"""

from __future__ import annotations

import copy
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from pydantic_core import from_json

from coordq.base.ids import shard_of
from coordq.errors import CoordqError
from coordq.work.handlers.replay.scope import DurableCall
from coordq.work.handlers.spawn import spawn_digest
from coordq.work.tasks.journal.model import SPAWN, SUCCEEDED, Entry, WriteLabel

if TYPE_CHECKING:
    from coordq.work.handlers.context_protocols import SpawnRequest
    from coordq.work.handlers.replay.run import DurableRun
    from coordq.work.handlers.replay.steps import StepCall


class Spawns:
    """The spawns of one run."""

    def __init__(self, run: DurableRun) -> None:
        self._run = run
        self._shard = shard_of(run.claim.id)
        self.remote: dict[str, tuple[SpawnRequest, Entry]] = {}
        """The children on other shards whose outcome the handler has not had yet, by id."""
        self.attached: set[str] = set()
        """The ids of the children whose records Redis keeps for this task anyway."""

    def spawn(
        self, name: str, child: SpawnRequest, step: StepCall | None
    ) -> Coroutine[Any, Any, str]:
        """Returns a coroutine for the id of a child, which is created unless the journal has it.

        Args:
            name: The child's key without its occurrence.
            child: What to create.
            step: The step inside which the handler has made the call.
        """
        scope = step.inner_scope if step else self._run.scope
        return self._spawn(DurableCall(SPAWN, child.key, scope), name, child)

    async def _spawn(self, call: DurableCall, name: str, child: SpawnRequest) -> str:
        scope = call.scope
        scope.open(call)
        try:
            is_unconfirmed = call.name in self._run.history.unconfirmed_spawns
            # Redis refuses the spawns of a cancelled task, which would cut its replay short.
            is_unconfirmed &= not self._run.cancellation.earlier_reason
            is_changed = self._is_changed(call, child)
            confirm = partial(self._confirm, child) if is_unconfirmed and not is_changed else None
            entry = await scope.replay(call, confirm)
            if entry is not None and is_changed and call.name not in self._run.history.passed_over:
                raise await self._run.order.stop_at_misfit(call, entry)  # noqa: TRY301 - closed below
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
        """Returns whether an earlier run has made this call for another task or other arguments."""
        entry = self._run.history.outcomes.get(call.name)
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
        """Sends a stored spawn again, which revives a child that was cancelled with this task."""
        await self._send_again(replace(child, key=from_json(entry.body)["key"]), entry)
        return entry.body

    async def _create(self, call: DurableCall, child: SpawnRequest) -> str:
        run = self._run
        scope = call.scope
        await scope.start(call, partial(run.backend.check_budget, run.claim, f"Task {child.key!r}"))
        entry = call.entry(SUCCEEDED)
        if run.history.rewinds:
            child = replace(child, key=run.history.after_rewinds(child.key))

        async def send(label: WriteLabel) -> str:
            call.turn = scope.order.reserve(run.writer.next_number())
            return await run.backend.spawn(run.claim, label, child, entry)

        try:
            task_id = await run.writer.write(send)
        except CoordqError as error:
            await scope.refuse(call, error)
            raise
        self._remember(task_id, child, entry)
        await scope.deliver(call, entry)
        return task_id

    def _remember(self, task_id: str, child: SpawnRequest, entry: Entry) -> None:
        if shard_of(task_id) != self._shard:
            with suppress(Exception):  # the handler may change the arguments afterwards
                child = replace(child, args=copy.deepcopy(child.args))
            self.remote[task_id] = child, entry
        elif not child.detached:
            self.attached.add(task_id)

    async def replace_lost_children(self, *, inside: StepCall | None = None) -> None:
        """Spawns the children again that other shards have lost: all, or those of one step."""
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
        await run.writer.write(lambda label: run.backend.spawn(run.claim, label, child, entry))
