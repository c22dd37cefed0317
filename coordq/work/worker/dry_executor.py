"""An executor for dry replays: it runs handlers as a worker does, but stores and reports nothing.

This module discards the writes that a handler makes through its context. `engine/dry_run.py` stops
all other writes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, NoReturn

from coordq.engine import dry_run
from coordq.work.handlers.handler import HandlerTable
from coordq.work.worker.child.backend.context_backend import ContextBackend
from coordq.work.worker.child.backend.spending import SpendingRecorder
from coordq.work.worker.child.running import outcomes
from coordq.work.worker.child.running.endings import RunEndings
from coordq.work.worker.child.running.executor import Executor

if TYPE_CHECKING:
    from coordq.work.handlers.agent import Agent
    from coordq.work.journal.model import Entry, WriteLabel
    from coordq.work.journal.output.model import Chunk
    from coordq.work.replay.context_protocols import ClientProvider, SpawnRequest
    from coordq.work.tasks.calls.claim import Claim
    from coordq.work.tasks.calls.finish import TaskOutcome
    from coordq.work.worker.child.running.execution import Execution

THREADS: Final = 10_000
"""The thread pool size.

It is very large so that hung handlers cannot exhaust the pool; the caller limits concurrency.
"""


class _DryEndings(RunEndings):
    """Logs nothing, and calls no outcome hooks."""

    async def _suspended(self, run: Execution, error: BaseException | None) -> TaskOutcome:
        run.mark_ended()
        return outcomes.released(run.claim)

    async def report_failure(
        self, run: Execution, outcome: TaskOutcome, cause: BaseException | None
    ) -> TaskOutcome:
        if cause is not None and self._executor.on_failure is not None:
            self._executor.on_failure(run.claim, outcome, cause)
        return outcome


class DryExecutor(Executor):
    """Runs claims that have a `dry_replay`.

    Dependencies are opened, and the worker and run hooks are called. Outcome hooks such as
    `on_suspend` and `on_error` are not called, because a dry replay has no outcome.
    """

    _is_traced = False
    _endings_type = _DryEndings
    backend: _DryBackend

    def __init__(self, agents: Iterable[Agent], provider: ClientProvider) -> None:
        handlers = [handler for agent in agents for handler in agent.handlers.values()]
        table = HandlerTable(handler.in_this_process() for handler in handlers)
        super().__init__(table, provider=provider, threads=THREADS)
        self.backend = _DryBackend(self)


def _no_engine() -> NoReturn:
    raise dry_run.refusal("This call of the context")


class _NoSpending(SpendingRecorder):
    def report(self, *_: object) -> None:
        """Ignores what a handler has spent."""


class _DryBackend(ContextBackend):
    """The backend for dry replays, which discards all writes.

    Nothing is lost, because a dry replay only repeats what is already in the journal. It ends
    before any new step, spawn or wait.
    """

    buffers_chunks = False

    def __init__(self, executor: Executor) -> None:
        super().__init__(_no_engine, executor)
        self.spending = _NoSpending(_no_engine, executor.is_running)

    async def append(self, claim: Claim, label: WriteLabel, entries: Sequence[Entry], /) -> None:
        pass

    async def checkpoint(
        self, claim: Claim, label: WriteLabel, body: bytes, entries: int | None, /
    ) -> None:
        pass

    async def check_room_for_chunk(self, claim: Claim, /) -> None:
        pass

    async def emit(
        self, claim: Claim, label: WriteLabel, page: Sequence[Chunk], agent: str, /
    ) -> None:
        pass

    async def spawn(
        self, claim: Claim, label: WriteLabel, child: SpawnRequest, entry: Entry, /
    ) -> str:
        return ""  # A dry replay only repeats stored spawns, whose IDs are already in the journal.

    async def find_missing(self, ids: Sequence[str], /) -> list[str]:
        return []

    async def store_blob(self, claim: Claim, body: bytes, what: str, /) -> bytes:
        return body

    async def load_blob(self, text: bytes, /) -> bytes:
        return text  # An exported journal contains no blob references.
