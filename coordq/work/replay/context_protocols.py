"""The interfaces through which a `Context` reaches the runtime that executes its handler.

A worker's executor implements these protocols with Redis, and `coordq.testing.FakeContext`
implements them in memory. A claim is a worker's right to run one task.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from coordq.errors import CoordqError
from coordq.work.tasks.result_refs import ParentOutcome

if TYPE_CHECKING:
    from asyncio import Future

    from coordq.work.journal.model import Entry, WriteLabel
    from coordq.work.journal.output.model import Chunk
    from coordq.work.limits.step_calls import Pause, StepRequest, StepWait
    from coordq.work.tasks.calls.claim import Claim, ClaimLike
    from coordq.work.tasks.calls.enqueue import TaskRequest
    from coordq.work.tasks.enqueue_hooks import HookedCall
    from coordq.work.tasks.progress import Progress


class PermitsProtocol(Protocol):
    """Acquires and releases permits for steps with limits. Only `ask` has to be awaited."""

    async def ask(
        self, claim: Claim, request: StepRequest, on_turn: Callable[[], object], /
    ) -> StepWait | None:
        """Requests a permit, and returns None if it is granted.

        Otherwise it returns the reason and the estimated delay, and later calls `on_turn` when the
        step should ask again.
        """

    def give_back(
        self, claim: Claim, request: StepRequest, spent: Mapping[str, float], pause: Pause, /
    ) -> Future[None]:
        """Releases a permit. `spent` maps limiters to actual usage, which replaces the estimate."""

    def withdraw(self, request: StepRequest, /) -> Future[None]:
        """Withdraws the permit request of a step that will not start."""

    def park(self, requests: Sequence[StepRequest], /) -> Future[None]:
        """Keeps these steps' places in the limiters' wait lists while their task is suspended."""


class ContextBackendProtocol(Protocol):
    """Performs a handler's Redis operations on the worker's event loop.

    The methods that take a `WriteLabel` are writes. If the claim is lost, or Redis has lost an
    earlier write in a failover, they stop the run instead of returning.
    """

    buffers_chunks: bool
    """Whether `ctx.emit` may return before its chunk is stored."""
    start_folder: str
    """The folder in which the worker was started, or "" if all runs share one disk anyway."""

    @property
    def permits(self) -> PermitsProtocol | None:
        """The source of step permits, or None if step limits are not enforced."""

    def extend_timeout(self, claim: Claim, seconds: float, /) -> None:
        """Extends the run's timeout by the time that its steps have waited for limits."""

    def seconds_left(self, claim: Claim, /) -> float:
        """Returns the time until the run's timeout, or infinity if the run has no timeout."""

    async def confirm_claim(self, claim: Claim, /) -> None:
        """Waits for Redis if the task may have been taken over. Stops the run if it was."""

    async def confirm_job(self, claim: Claim, /) -> None:
        """Stops the run if its job is cancelled, even if the cancel has yet to reach the task."""

    async def append(self, claim: Claim, label: WriteLabel, entries: Sequence[Entry], /) -> None:
        """Adds entries to the task's journal."""

    async def checkpoint(
        self, claim: Claim, label: WriteLabel, body: bytes, entries: int | None, /
    ) -> None:
        """Saves a checkpoint that covers the first `entries` journal entries, or all if None."""

    def note_journal_read(self) -> None:
        """Records that the handler of a held task has replayed its whole journal."""

    async def end_hold(self, claim: Claim, /) -> None:
        """Clears a task's held status, because the current code matches its journal."""

    async def store_blob(self, claim: Claim, body: bytes, what: str, /) -> bytes:
        """Returns `body`, or a blob reference if it is too large. `what` names it in errors."""

    async def load_blob(self, text: bytes, /) -> bytes:
        """Returns the original JSON for a value returned by `store_blob`."""

    async def check_budget(self, claim: Claim, what: str, /) -> None:
        """Raises BudgetExceeded if a budget of the task is used up."""

    async def emit(
        self, claim: Claim, label: WriteLabel, page: Sequence[Chunk], agent: str, /
    ) -> None:
        """Stores chunks of output."""

    async def wait_for_chunk_batch(self) -> None:
        """Waits until it is time for this process's runs to send their buffered output chunks."""

    async def check_room_for_chunk(self, claim: Claim, /) -> None:
        """Waits while Redis is known to be out of memory."""

    def stop(self, claim: Claim, reason: str, /) -> None:
        """Stops the run in the same way as cancelling its task would."""

    def may_cache(self, claim: Claim, wait_s: float, /) -> bool:
        """Returns whether the run may stay in memory during a wait of at least `wait_s` seconds."""

    async def wait_in_cache(self, claim: Claim, /) -> bool:
        """Suspends the task but keeps its handler in memory. Returns whether it was resumed."""

    def cancel_branches(self, claim: Claim, /) -> None:
        """Cancels the asyncio tasks of a suspended handler, except the calling task."""

    async def run_in_thread[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Calls a blocking function outside the event loop."""

    async def spawn(
        self, claim: Claim, label: WriteLabel, child: SpawnRequest, entry: Entry, /
    ) -> str:
        """Creates a child task, records it in the journal as `entry`, and returns its ID."""

    async def after_spawn(self, claim: Claim, child: SpawnRequest, task_id: str, /) -> None:
        """Runs the `after_enqueue` hooks for a child task that Redis has stored."""

    async def prepare_spawn(self, claim: Claim, child: SpawnRequest, /) -> SpawnRequest:
        """Builds a child task's enqueue request, and returns `child` with `prepared` set.

        `prepared` stays None for a child that joins a flow or has `after=`.
        """

    async def spawn_many(self, claim: Claim, writes: Sequence[SpawnWrite], /) -> list[str]:
        """Spawns children in one Redis call, stopping at the first rejection. Returns their IDs."""

    async def find_missing(self, ids: Sequence[str], /) -> list[str]:
        """Returns the IDs for which no task exists."""

    def add_tasks(
        self, claim: Claim, nodes: Sequence[Any], edges: Sequence[Any], /
    ) -> Coroutine[Any, Any, None]:
        """Adds compiled nodes and edges to the claim's flow."""

    def keep_tasks(self, claim: Claim, ids: Sequence[str], /) -> Coroutine[Any, Any, None]:
        """Keeps the records of the tasks `ids` from expiring while the claimed task can run again.

        If a task in `ids` has failed and is in the same flow as the claimed task, the call also
        marks that failure as handled.
        """

    def get_outcomes(
        self, ids: Sequence[str], /
    ) -> Coroutine[Any, Any, dict[str, tuple[str, ParentOutcome]]]:
        """Maps each task ID to (ID, outcome) of that task, or of the fallback that replaces it."""

    def run_blocking[T](self, work: Coroutine[Any, Any, T], /) -> T:
        """Runs a coroutine on the event loop, and blocks the calling thread until it finishes."""

    async def run_from_other_loop[T](self, work: Coroutine[Any, Any, T], /) -> T:
        """Runs a coroutine on the event loop, for a caller on another event loop."""


@dataclass(frozen=True, slots=True)
class SpawnRequest:
    """A handler's request to create a child task."""

    task: Any
    """The task name, or a function decorated with @agent.task."""
    args: Mapping[str, Any] | None
    key: str
    """The child task's key, which is unique within its parent and determines the child's ID."""
    has_key: bool
    """Whether the handler passed a key. Otherwise the key is derived from the task name."""
    after: tuple[str, ...]
    """Ids of tasks that must succeed first."""
    options: Mapping[str, Any]
    detached: bool = False
    """Whether the child task is independent of its parent and of the parent's flow."""
    prepared: TaskRequest | None = None
    """The child task's enqueue request, if it has already been built."""
    hooks: HookedCall | None = None
    """The child task's enqueue hooks, set once `before_enqueue` has run."""


class SpawnWrite(NamedTuple):
    """One spawn in a batch that is sent in a single Redis call."""

    label: WriteLabel
    child: SpawnRequest
    entry: Entry


class ReporterProtocol(Protocol):
    """Receives progress and log lines from handlers. Must be thread-safe and must not block."""

    def progress(self, claim: ClaimLike, progress: Progress, /) -> None: ...

    def log(self, claim: ClaimLike, line: str, /) -> None: ...


class NullReporter:
    """A reporter that does nothing: for handlers that are called outside a worker."""

    def progress(self, claim: ClaimLike, progress: Progress, /) -> None:
        """Ignores the progress."""

    def log(self, claim: ClaimLike, line: str, /) -> None:
        """Ignores the line."""


def no_client(_asynchronous: bool, /) -> Any:  # noqa: FBT001 - as ClientProvider
    """Raises CoordqError. This is the `ClientProvider` of a context that has no client."""
    raise CoordqError("ctx.client is not available here: this run was started without a client.")


ClientProvider = Callable[[bool], Any]
"""A function that returns an async client when called with True, and a sync client otherwise."""
