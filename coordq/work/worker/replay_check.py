"""Checks whether the loaded code matches the journals of tasks, without changing anything.

Each task gets a dry replay (`replay/order/dry_replay.py`) on a real executor. This module builds
the claim for that replay, and interprets its result.
"""

# ruff: noqa: SLF001 - users need only the file of a SavedJournal, and this is its other reader

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import TYPE_CHECKING, Final, Literal
from weakref import WeakSet

from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.base.durations import format_duration
from coordq.base.masking import mask_texts
from coordq.engine import dry_run
from coordq.engine.codes import FLAG
from coordq.errors import CoordqError, RedisAccessDenied, RedisUnreachable, TaskNotFound
from coordq.work.handlers import default_client
from coordq.work.handlers.context import Context
from coordq.work.journal.export import export_journal
from coordq.work.journal.model import STOPPED, Entry, describe_call
from coordq.work.journal.parsed import ParsedJournal
from coordq.work.journal.saved_journal import SavedJournal, dump_value
from coordq.work.replay.checkpoints import Checkpoints
from coordq.work.replay.order.dry_replay import DryReplay
from coordq.work.replay.run import DurableRun
from coordq.work.tasks.blobs.api import read_records
from coordq.work.tasks.calls.claim import Claim, ClaimLike, can_serve
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.claim_secrets import secrets_of
from coordq.work.tasks.listing.model import select
from coordq.work.tasks.listing.search import AsyncTaskSearch
from coordq.work.tasks.listing.sources import ScanRow
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.options.builtin_names import DJANGO_TASK, RESERVED
from coordq.work.tasks.record import StatusField, status_field, status_fields
from coordq.work.tasks.stored_error import message_of
from coordq.work.worker.child.backend.context_clients import ContextClients
from coordq.work.worker.child.running.result_validation import is_validation
from coordq.work.worker.child.running.stop_reasons import LOST
from coordq.work.worker.dry_executor import DryExecutor

if TYPE_CHECKING:
    from coordq.engine.async_engine import AsyncEngine
    from coordq.work.handlers.agent import Agent

ReplayStatus = Literal["fits", "held", "wait-changed", "invalid-arguments", "unchecked", "unknown"]
STOP_S: Final = 1.0
"""How long the replay check waits for a cancelled handler to exit."""
ERROR_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """The result of checking one task's journal against the loaded code."""

    id: str
    name: str
    status: ReplayStatus
    problem: str = ""
    """An explanation of the status, without a final full stop.

    If the status is "fits" (the code matches the journal), this is only informational.
    """


class ReplayChecker:
    """Replays journals against the agents' handlers. Create it with `open_checker`."""

    def __init__(
        self, agents: Sequence[Agent], clients: ContextClients, *, timeout_s: float, has_redis: bool
    ) -> None:
        self._agents = agents
        self._timeout_s = timeout_s
        self._has_redis = has_redis
        self.executor = DryExecutor(agents, clients.get)
        self.executor.on_failure = self._record_error
        self._errors: dict[str, BaseException] = {}
        self._working_directory = asyncio.Lock()
        """Held by a task that has its own process in a worker, and so may change the directory."""
        self.runs = BackgroundTasks()
        self.has_timed_out = False
        """Whether a handler took too long. Its threads and asyncio tasks may never end."""

    async def check(self, journal: SavedJournal) -> ReplayResult:
        """Replays one journal."""
        return ReplayResult(journal.id, journal.name, *await self._check(journal))

    async def _check(self, journal: SavedJournal) -> tuple[ReplayStatus, str]:
        route = journal._spec.route
        if journal._spec.role == DJANGO_TASK:
            # The journal of a Django task contains only metadata, which is never replayed.
            return "fits", ""
        if not any(
            can_serve(route, a.handlers, a.role, a.capabilities, agent=a.name) for a in self._agents
        ):
            return "unknown", "The code has no handler for it"
        claim = _make_claim(journal, has_redis=self._has_redis)
        handlers = self.executor.handlers
        handler = handlers[handlers.key_of(claim)]
        if handler.batch:
            return "unchecked", "Its handler takes batches, which have no journal"
        async with self._working_directory if handler.declares_isolation else nullcontext():
            status, problem = await self._replay(claim)
        return status, mask_texts(problem, secrets_of(claim))

    async def _replay(self, claim: Claim) -> tuple[ReplayStatus, str]:
        replay = claim.dry_replay
        assert isinstance(replay, DryReplay)
        # Create a placeholder `DurableRun`, whose constructor sets `replay.run`. The handler's
        # context creates the real one later, but the task may fail before then, and `replay.run`
        # must always be set.
        before_start = DurableRun(
            claim,
            self.executor.backend,
            Checkpoints(claim.saved_state),
            main_task=None,
            main_thread=None,
            branches=WeakSet(),
            context_type=Context,
        )
        if before_start.order.first_unread() is None:
            return "fits", ""  # There is nothing to replay, so the handler need not run.
        with dry_run.in_context(replay):
            run = self.runs.start(self.executor.run(claim))
        await asyncio.wait([run], timeout=self._timeout_s)
        if not run.done():
            self.has_timed_out = True
            result = _conclude(replay, f"ran for {format_duration(self._timeout_s * 1000)}")
            self.executor.cancel(claim.key, LOST)
            await asyncio.wait([run], timeout=STOP_S)
            return result
        error = self._errors.pop(claim.key, None)
        run.result()  # This raises only if the executor itself has failed.
        if error is None:
            return _conclude(replay, "")
        text = mask_texts(message_of(error), secrets_of(claim))[:ERROR_MAX].rstrip(".")
        if replay.run is before_start and getattr(error, "code", "") == "invalid-arguments":
            return "invalid-arguments", text
        return _conclude(replay, f"raised {type(error).__name__} ({text})")

    def _record_error(self, claim: ClaimLike, _outcome: TaskOutcome, error: BaseException) -> None:
        self._errors[claim.key] = error


def _conclude(replay: DryReplay, interruption: str) -> tuple[ReplayStatus, str]:
    """Returns the status and explanation for a finished dry replay.

    `interruption` describes the handler's error or timeout, such as "ran for 10 s", or is empty.
    """
    if replay.obstacle:
        return "unchecked", replay.obstacle
    if replay.mismatch:
        return "wait-changed" if replay.misses_open_wait else "held", replay.mismatch
    if interruption and not replay.is_complete:
        unread = replay.run.order.first_unread()
        goal = describe_call(unread.call) if unread else "the end of its journal"
        return "unchecked", f"The handler {interruption} before it came to {goal}"
    if replay.unfinished_step:
        step = replay.unfinished_step
        return "unchecked", f"The calls inside {step} cannot be replayed until that step has ended"
    if replay.new_proposal:
        return "fits", f"It would ask for {replay.new_proposal} again, with another proposal"
    return "fits", ""


def _make_claim(journal: SavedJournal, *, has_redis: bool) -> Claim:
    """Returns the claim that the task's next run would have."""

    def is_of_handler(entry: Entry) -> bool:
        is_accepted_result = journal.state is TaskState.SUCCEEDED and is_validation(entry)
        return entry.kind != STOPPED and not is_accepted_result

    entries = journal._entries
    started_over_at = ParsedJournal(entries).started_over_at
    # Drop the entries of clean-up steps and result validation, which a dry replay never reaches.
    entries = [*entries[:started_over_at], *takewhile(is_of_handler, entries[started_over_at:])]
    open_waits = [replace(wait, number=len(entries) + 1) for wait in journal._open_waits]
    has_begun_attempt = journal.state is TaskState.RUNNING or journal.state.ended
    return Claim(
        id=journal.id,
        fence=0,
        version=0,
        attempt=journal._attempt if has_begun_attempt else journal._attempt + 1,
        crashes=0,
        spec=journal._spec,
        args=dump_value(journal._args),
        key=f"{journal.id}|0",
        saved_state=journal._checkpoint,
        journal=ParsedJournal(entries),
        dry_replay=DryReplay(open_waits, has_redis=has_redis),
    )


@asynccontextmanager
async def open_checker(
    agents: Sequence[Agent], clients: ContextClients, *, timeout_s: float, has_redis: bool = True
) -> AsyncIterator[ReplayChecker]:
    """Boots the agents as a worker does. Nothing in the block can write to Redis.

    Args:
        clients: The clients behind `ctx.client`, which are closed when the block exits.
        timeout_s: How long one replay may take.
        has_redis: Whether handlers may read from Redis.
    """
    checker = ReplayChecker(agents, clients, timeout_s=timeout_s, has_redis=has_redis)
    token = default_client.worker_clients.set(clients.get)
    with dry_run.in_context(dry_run.DryRun(has_redis=has_redis)):
        try:
            await checker.executor.boot()
            yield checker
        finally:
            checker.executor.threads.stop_waiting()
            await checker.runs.wait(STOP_S)
            await checker.executor.close()
            await clients.close()
            default_client.worker_clients.reset(token)


async def check_namespace(
    engine: AsyncEngine, checker: ReplayChecker, *, names: Collection[str] = (), concurrency: int
) -> list[ReplayResult]:
    """Checks all unfinished tasks that have a journal or an open wait.

    If `names` is given, checks only tasks with these names.
    """
    results: list[ReplayResult] = []
    pending: asyncio.Queue[ScanRow | None] = asyncio.Queue(concurrency)

    async def find() -> None:
        async for row in _find_begun_tasks(engine, names):
            await pending.put(row)
        for _ in range(concurrency):
            await pending.put(None)

    async def check() -> None:
        while row := await pending.get():
            if result := await _check_task(engine, checker, row):
                results.append(result)

    jobs = [find(), *(check() for _ in range(concurrency))]
    running = [BackgroundTasks.start_awaited(job) for job in jobs]
    try:
        await asyncio.gather(*running)
    finally:
        await cancel_and_wait(*running)
    return sorted(results, key=lambda result: result.id)


async def _find_begun_tasks(engine: AsyncEngine, names: Collection[str]) -> AsyncIterator[ScanRow]:
    """Yields each unfinished task that has a journal or a checkpoint."""
    seen: set[str] = set()
    for name in names or [""]:
        search = AsyncTaskSearch(engine, select(name=name), ended=False)
        while not search.is_exhausted:
            rows = {row.id: row for row in await search.next_rows()}
            for task_id, record in (await read_records(engine, rows.keys() - seen)).items():
                flags = status_field(status_fields(record or b""), StatusField.FLAGS)
                has_stored = FLAG.HAS_JOURNAL in flags or FLAG.HAS_CHECKPOINT in flags
                if has_stored and not rows[task_id].name.startswith(RESERVED):
                    seen.add(task_id)
                    yield rows[task_id]


async def _check_task(
    engine: AsyncEngine, checker: ReplayChecker, row: ScanRow
) -> ReplayResult | None:
    """Checks one task. Returns None if it has ended in the meantime or has nothing to replay."""
    try:
        journal = await export_journal(engine, row.id)
    except RedisUnreachable, RedisAccessDenied:
        raise
    except CoordqError as error:
        if isinstance(error, TaskNotFound) and error.facts.get("id") == row.id:
            return None
        problem = f"Its journal cannot be read: {error.message.rstrip('.')}"
        return ReplayResult(row.id, row.name, "unchecked", problem)
    has_calls = journal._entries or journal._checkpoint.has_open_waits
    if journal.state.ended or not has_calls:
        return None
    return await checker.check(journal)
