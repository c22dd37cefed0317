"""The context of a run: an optional first parameter of handlers, named `ctx`.

Each run has a context of its own. It works the same on the event loop and in a thread: `progress`
and `log` pass a value to a reporter that never blocks, and `cancelled` is a flag that the handler
checks, because a thread cannot be stopped from outside.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar

from coordq.base import clock
from coordq.base.content_hash import short_hash
from coordq.errors import CoordqError
from coordq.work.handlers.agent_metadata import Persona
from coordq.work.handlers.durable_context import ClaimLike, ContextBackendProtocol, DurableContext
from coordq.work.handlers.identity import running_task
from coordq.work.handlers.messaging_context import MessagingContext
from coordq.work.tasks.progress import Progress, make_progress
from coordq.work.tasks.spec import MAX_ATTEMPTS

if TYPE_CHECKING:
    import typing_extensions

    from coordq.client import AsyncClient

    ClientT = typing_extensions.TypeVar("ClientT", default=AsyncClient)
else:  # a default needs Python 3.13, and only type checkers read it
    ClientT = TypeVar("ClientT")

LINE_MAX: Final = 8_192
_SPENDING: Final = threading.Lock()
_NO_PROGRESS: Final = Progress(0)
_NO_HEADERS: Final[Mapping[str, str]] = {}


class ReporterProtocol(Protocol):
    """Takes progress and log lines from handlers, in any thread, without blocking."""

    def progress(self, claim: Any, progress: Progress, /) -> None: ...

    def log(self, claim: Any, line: str, /) -> None: ...


class NullReporter:
    """A reporter that does nothing: for handlers that are called outside a worker."""

    def progress(self, claim: Any, progress: Progress, /) -> None:
        """Ignore the progress."""

    def log(self, claim: Any, line: str, /) -> None:
        """Ignore the line."""


def no_client(_asynchronous: bool, /) -> Any:  # noqa: FBT001 - as ClientProvider
    """The default provider of clients: raises CoordqError."""
    raise CoordqError("ctx.client is not available here: this run was started without a client.")


ClientProvider = Callable[[bool], Any]
"""Returns an async client for True, and a sync one for False."""


class Context(DurableContext, MessagingContext, Generic[ClientT]):
    """One run of one task, as its handler sees it.

    For type checkers `ctx.client` is an AsyncClient. A sync handler that uses it declares
    `ctx: Context[Client]`.

    `deadline` is the time at which the run is stopped, in seconds of `time.monotonic()`; None: it
    has no time limit.
    """

    __slots__ = (
        "_client",
        "_on_spend",
        "_progress",
        "_provider",
        "_reporter",
        "_tasks",
        "agent",
        "deadline",
        "max_attempts",
        "persona",
        "spent",
    )

    def __init__(
        self,
        claim: ClaimLike,
        *,
        agent: str = "",
        persona: Persona | None = None,
        reporter: ReporterProtocol | None = None,
        client_provider: ClientProvider = no_client,
        deadline: float | None = None,
        backend: ContextBackendProtocol | None = None,
        unavailable_reason: str = "",
        asynchronous: bool = True,
        max_attempts: int = 0,
        main_task: object = None,
        on_spend: Callable[[Any, float], None] | None = None,
    ) -> None:
        self.agent = agent
        self.persona = persona
        """None if the definition of the agent has no persona."""
        self.deadline = deadline
        self.max_attempts: int = max_attempts or claim.spec.max_attempts or MAX_ATTEMPTS
        """After so many failed attempts the task becomes a dead letter."""
        self._claim = claim
        self._reporter = reporter
        self._on_spend = on_spend
        self._provider = client_provider
        self._asynchronous = asynchronous
        self._backend = backend
        self._unavailable = unavailable_reason
        self._await_check = None
        self._waits = None
        self._steps = None
        self._main_task = main_task or running_task()
        self._output = None
        self._client: Any = None
        self._progress = _NO_PROGRESS
        self._tasks = ()
        self._cancelled = False
        self._over = False
        self.spent: float | None = None
        """Units that the run has reported so far; None: it has reported nothing."""

    @property
    def task_id(self) -> str:
        """The task's id. The same in every attempt."""
        return self._claim.id

    @property
    def fence(self) -> int:
        """The fencing token: a number that is larger in every later run of this task.

        Send it with writes to other systems. One that refuses a smaller number than it has seen is
        safe from a worker that was paused and continues too late.
        """
        return self._claim.fence

    @property
    def idempotency_key(self) -> str:
        """A key for other systems that refuse to do the same thing twice.

        It belongs to the task, not to the attempt: a second attempt sends the same key, so what the
        first one did is recognised. Inside a step it belongs to that step. Add a suffix if a run or
        a step does several things.
        """
        step = f":{short_hash(self._step.id.encode(errors='replace'))}" if self._step else ""
        return f"coordq:{self._claim.id}{step}"

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1."""
        return self._claim.attempt

    @property
    def name(self) -> str:
        """The task's name."""
        return self._claim.name

    @property
    def queue(self) -> str:
        """The queue that the task came from."""
        return self._claim.queue

    @property
    def headers(self) -> Mapping[str, str]:
        """What the producer sent besides the arguments, such as a trace context."""
        return getattr(self._claim.spec, "headers", None) or _NO_HEADERS

    @property
    def scheduled_time(self) -> datetime | None:
        """The occurrence of its schedule; None: it has none, or was started by hand."""
        ms = getattr(self._claim.spec, "occurrence_ms", 0)
        return datetime.fromtimestamp(ms / 1000, UTC) if ms else None

    @property
    def tasks(self) -> tuple[Context[ClientT], ...]:
        """The contexts of all tasks of this call, in the order of the arguments.

        There are several in a batch. There, `progress` and `log` report for all of them; those of a
        single context only for its task.
        """
        return self._tasks or (self,)

    @property
    def client(self) -> ClientT:
        """A client of the worker's namespace: async in an async handler, sync in a sync one.

        All runs of the process share it: do not close it.
        """
        if self._client is None:
            self._client = self._provider(self._asynchronous)
        client: ClientT = self._client
        return client

    @property
    def memory(self) -> Any:
        """`ctx.client.memory` as this agent: it is the author, and searches include its own scope.

        `add(..., scope="agent")` keeps an entry to the agent, and `scope="tenant"` to the tenant of
        this task. `past_work` and `assignments` show only the tasks of that tenant.
        """
        client: Any = self.client
        tenant = getattr(self._claim.spec, "tenant", "")
        return client.memory.using(me=self.agent or None, tenant=tenant or None)

    @property
    def cancelled(self) -> bool:
        """Whether this run has to stop: it was cancelled, is out of time, or lost its claim.

        An async handler is interrupted at its next `await`; a sync one has to check.
        """
        return self._cancelled

    def raise_if_cancelled(self) -> None:
        """Raise asyncio.CancelledError if this run has to stop."""
        if self._cancelled:
            from asyncio import CancelledError

            raise CancelledError

    def remaining(self) -> float | None:
        """Seconds until the deadline; 0.0: it has passed; None: there is none."""
        if self.deadline is None:
            return None
        return max(0.0, self.deadline - clock.monotonic())

    def progress(
        self,
        done: float,
        total: float | None = None,
        message: str = "",
        *,
        unit: str = "",
        blockers: Collection[str] = (),
        remaining: float | timedelta | None = None,
    ) -> None:
        """Report progress: `done` of `total`. This is cheap; only the last report is kept.

        Args:
            done: How much is done.
            total: How much there is in all.
            message: What the task is doing.
            unit: What is counted, such as "files".
            blockers: What the task needs from others; `blocked` also returns past solutions.
            remaining: Seconds (or a timedelta) until the end; by default estimated from the speed
                so far.

        Raises:
            InvalidInput: A number is not finite, or a text is not text.
        """
        report = self._progress = make_progress(
            done, total, message, unit=unit, blockers=blockers, remaining=remaining
        )
        if self._reporter is not None and not self._over:
            self._reporter.progress(self._claim, report)

    def blocked(self, *blockers: str) -> Any:
        """Report what the task needs, and return the memory entries that may help, best first.

        Await it in an async handler. The rest of the progress stays; the next `progress` clears the
        blockers. See `client.memory.solutions`. Raises InvalidInput when a blocker is not text.
        """
        last = self._progress
        self.progress(last.done, last.total, last.message, unit=last.unit, blockers=blockers)
        call = self.memory._for_blockers(self._progress.blockers)  # noqa: SLF001
        return self._must_be_awaited("blocked", call)

    def spend(self, units: float) -> None:
        """Report units (tokens, cents) that were spent, for the task's budgets and quotas.

        It does not block. The first report replaces the cost that the task declared. Call it inside
        the step that spent the units: outside a step it counts again in each run. The tasks of a
        batch share the units equally. Raises InvalidInput (invalid-limit) for an invalid amount.
        """
        from coordq.work.limits.model import check_units

        units = check_units("spend", units)
        if self._tasks:
            for task in self._tasks:
                task.spend(units / len(self._tasks))
            return
        with _SPENDING:
            self.spent = check_units("spend", (self.spent or 0.0) + units)
            if step := self._step:
                step.cost += units
            if self._on_spend is not None:
                self._on_spend(self._claim, self.spent)

    def log(self, text: object) -> None:
        """Add a line to the task's log, which keeps the last 1,000, cut to 4,096 characters."""
        if self._reporter is not None and not self._over:
            self._reporter.log(self._claim, str(text)[:LINE_MAX])

    def on_direct_call(self, handler: Any, call: Callable[[], Any]) -> Any:
        """Make the call of a task that gets this context as a plain function. For FakeContext."""
        return call()

    async def check_all_awaited(self) -> None:
        """Raise InvalidInput if the handler has not awaited a call. For the executor."""
        if self._await_check is not None and not self._cancelled and self.stop_reason is None:
            await self._await_check.finish()
        for task in self._tasks:
            await task.check_all_awaited()

    def stop(self) -> None:
        """Tell the handler to stop. For the executor."""
        self._cancelled = True

    def set_batch(self, tasks: tuple[Context[ClientT], ...]) -> None:
        """Make this the context of a batch. For the executor."""
        self._tasks = tasks

    def close(self) -> None:
        """Ignore later reports, since the run is over. For the executor."""
        self._over = True

    def __repr__(self) -> str:
        claim = self._claim
        return f"<Context {claim.name} {claim.id} attempt={claim.attempt} fence={claim.fence}>"
