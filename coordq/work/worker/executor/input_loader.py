"""Loads what a claimed task needs before it runs: results of its parents, and its saved state.

Most tasks need nothing, which two quick checks find out. For the others Redis is asked once for all
that were claimed in the same iteration of the event loop, because a task that joins a thousand
parents rarely comes alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import replace

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.ids import shard_of
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import InvalidArguments, UnrecognizedData
from coordq.work.flows.resolve_inputs import Plan, resolve
from coordq.work.handlers.wait_state import read_saved_state
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.blobs.model import MARK
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.queries import by_shard
from coordq.work.tasks.calls.task_data import get_checkpoints
from coordq.work.tasks.result_refs import INPUTS_PREFIX

Waiting = tuple[Claim, asyncio.Future[Claim]]


def needs_inputs(claim: Claim) -> bool:
    """Whether inputs or saved state must be loaded before a claim can run."""
    return claim.has_checkpoint or claim.args.startswith((INPUTS_PREFIX, MARK))


class InputLoader:
    """Completes claims, all those of one iteration of the event loop together."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._waiting: list[Waiting] = []
        self._tasks = BackgroundTasks()

    async def load(self, claim: Claim) -> Claim:
        """The claim with its inputs among the arguments, and with the task's saved state.

        Raises InvalidArguments if an input cannot be loaded, and the errors of the engine and of
        `blobs.load`.
        """
        if claim.args.startswith(MARK):
            claim = replace(claim, args=await blobs.load(self._engine, claim.args, patient=False))
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._start)
        answer: asyncio.Future[Claim] = loop.create_future()
        self._waiting.append((claim, answer))
        return await answer

    def _start(self) -> None:
        batch, self._waiting = self._waiting, []
        self._tasks.start(self._load_all(batch))

    async def _load_all(self, batch: list[Waiting]) -> None:
        try:
            batch = await self._add_states(batch)
            await self._resolve_inputs(batch)
        except Exception as error:  # noqa: BLE001 - raised where the claims are awaited
            for _, answer in batch:
                if not answer.done():
                    answer.set_exception(error)

    async def _add_states(self, batch: list[Waiting]) -> list[Waiting]:
        """The same claims, with the saved states of their tasks."""
        kept: dict[str, dict[str, bytes]] = {}
        for group in by_shard([claim.id for claim, _ in batch if claim.has_checkpoint]):
            cursors = dict.fromkeys(group, b"0")
            while ids := list(cursors):
                call = get_checkpoints(shard_of(ids[0]), ids, cursors[ids[0]])
                found = dict(zip(ids, await self._engine.run(call), strict=True))
                cursors = {one: found[one].pop("cursor") for one in ids if "cursor" in found[one]}
                kept |= {one: kept.get(one, {}) | found[one] for one in ids}
        return [one if one[0].id not in kept else _with_state(one, kept) for one in batch]

    async def _resolve_inputs(self, batch: list[Waiting]) -> None:
        """Advance the plans of all claims together, until each has its arguments."""
        open_: list[tuple[Waiting, Plan, Collection[str]]] = []
        for one in batch:
            plan = resolve(one[0].args)
            _advance(one, plan, None, open_)
        while open_:
            found = await blobs.read_records(
                self._engine, {task for *_, ids in open_ for task in ids}
            )
            large = {task for task, record in found.items() if record and MARK in record}
            step, open_ = open_, []
            for one, plan, ids in step:
                if large.isdisjoint(ids):
                    _advance(one, plan, found, open_)
                else:
                    self._tasks.start(self._resolve_alone(one, plan, ids))

    async def _resolve_alone(self, one: Waiting, plan: Plan, ids: Collection[str]) -> None:
        """Finish a plan that needs the blob store, whose delays and errors concern only it."""
        open_ = [(one, plan, ids)]
        try:
            while open_:
                found = await blobs.read_with_results(self._engine, open_.pop()[2], patient=False)
                _advance(one, plan, found, open_)
        except Exception as error:  # noqa: BLE001 - raised where the claim is awaited
            if not one[1].done():
                one[1].set_exception(error)


def _with_state(one: Waiting, kept: dict[str, dict[str, bytes]]) -> Waiting:
    claim, answer = one
    try:
        return replace(claim, saved_state=read_saved_state(kept[claim.id])), answer
    except READ_ERRORS as error:
        if not answer.done():
            answer.set_exception(UnrecognizedData(f"its saved state: {error!r:.200}", id=claim.id))
        return one


def _advance(
    one: Waiting,
    plan: Plan,
    found: dict[str, bytes | None] | None,
    open_: list[tuple[Waiting, Plan, Collection[str]]],
) -> None:
    """Advance a plan to its next question, or to its end."""
    claim, answer = one
    if answer.done():
        return  # its run was cancelled
    try:
        ids = next(plan) if found is None else plan.send(found)
        open_.append((one, plan, ids))
    except StopIteration as end:
        answer.set_result(replace(claim, args=end.value))
    except InvalidArguments as error:
        answer.set_exception(error)
    except Exception as error:  # noqa: BLE001 - it must not harm the others of the batch
        answer.set_exception(UnrecognizedData(f"its arguments: {error!r:.200}", id=claim.id))
