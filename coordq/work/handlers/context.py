"""The context of a run: an optional first parameter of handlers, named `ctx`.

A run is one call of a handler, and has a context of its own. Methods that use Redis are awaited in
an async handler and block in a sync one. `progress`, `log` and `spend` never block.

If a handler waits for something that has not happened yet, its run ends. The task holds no slot
meanwhile, and then runs again from its start, on any worker. Steps, spawns and messages of the
earlier run are recognised, and not repeated.

The type parameter of `Context` is the type of `ctx.client`. It also selects between the two
overloads of each method that uses Redis: one returns a coroutine, and the other the result.
"""

from __future__ import annotations

import asyncio
import logging
import re
import threading
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from types import CoroutineType
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Generic,
    ParamSpec,
    Protocol,
    TypeVar,
    Unpack,
    overload,
)

from coordq.base import clock, tracing
from coordq.base.blocking_waits import current_claims
from coordq.base.content_hash import NonceOwner, digest, short_hash
from coordq.base.ids import is_id
from coordq.base.json_fields import read_json
from coordq.base.names import KEY_MAX, check_key, check_name
from coordq.base.number_validation import whole
from coordq.base.wording import closest
from coordq.errors import CoordqError, InvalidArguments, InvalidInput, InvalidOption, Refused
from coordq.work.handlers.agent_metadata import Persona
from coordq.work.handlers.await_check import AwaitCheck, not_awaited
from coordq.work.handlers.context_protocols import ClaimLike, ContextBackendProtocol, SpawnRequest
from coordq.work.handlers.hop_limit import MAX_HOPS, MAX_HOPS_RANGE, next_hop
from coordq.work.handlers.identity import running_task
from coordq.work.handlers.spawn import value_digest
from coordq.work.handlers.wait_state import Waits, dump_checkpoint, task_error
from coordq.work.tasks.control_exceptions import Suspended
from coordq.work.tasks.options import INSTEAD_OF, NAMES
from coordq.work.tasks.progress import Progress, make_progress
from coordq.work.tasks.result_refs import ParentOutcome
from coordq.work.tasks.spec import MAX_ATTEMPTS

if TYPE_CHECKING:
    import typing_extensions

    from coordq._sync.client import Client
    from coordq.client import AsyncClient
    from coordq.fleet.bus.publishing import PublishResult
    from coordq.work.handlers.output import OutputWriter
    from coordq.work.handlers.steps import StepCall, Steps
    from coordq.work.handlers.task_function import TaskFunction
    from coordq.work.handlers.wait_state import Approval
    from coordq.work.tasks.typed_options import HasTaskId, TaskOptionsDict

    ClientT = typing_extensions.TypeVar("ClientT", default=AsyncClient)
else:  # a default needs Python 3.13, and only type checkers read it
    ClientT = TypeVar("ClientT")

LINE_MAX: Final = 8_192
_SPENDING: Final = threading.Lock()
_NO_PROGRESS: Final = Progress(0)
_NO_HEADERS: Final[Mapping[str, str]] = {}
T = TypeVar("T")
P = ParamSpec("P")
PROPOSAL_MAX: Final = 256 * 1024
"""Bytes of JSON."""
WAITED_MAX: Final = 10_000
"""How many tasks one `ctx.wait_for` takes."""
Work = Coroutine[Any, Any, Any]
_WAIT_KINDS: Final = {
    "wait_for": "tasks",
    "wait_approval": "approval",
    "wait_signal": "signal",
    "sleep": "time",
}
_log: Final = logging.getLogger("coordq.worker")
_ENDED: Final = ("succeeded", "failed", "cancelled")
_RESERVED: Final = ("sender", "causation_id", "id", "once", "hops", "via")
"""Options that follow from the agent and from what it handles, so a handler cannot set them."""
ASK_S: Final = 30.0


def sending_method(topic: object) -> str:
    """Returns the name of the method that sends to a topic, for error messages."""
    return "send" if str(topic).startswith("@") else "publish"


class ReporterProtocol(Protocol):
    """Takes progress and log lines from handlers, in any thread, without blocking."""

    def progress(self, claim: Any, progress: Progress, /) -> None: ...

    def log(self, claim: Any, line: str, /) -> None: ...


class NullReporter:
    """A reporter that does nothing: for handlers that are called outside a worker."""

    def progress(self, claim: Any, progress: Progress, /) -> None:
        """Ignores the progress."""

    def log(self, claim: Any, line: str, /) -> None:
        """Ignores the line."""


def no_client(_asynchronous: bool, /) -> Any:  # noqa: FBT001 - as ClientProvider
    """The default provider of clients: raises CoordqError."""
    raise CoordqError("ctx.client is not available here: this run was started without a client.")


ClientProvider = Callable[[bool], Any]
"""Returns an async client for True, and a sync one for False."""


class Context(Generic[ClientT]):
    """One run of one task, as its handler sees it.

    An async handler declares `ctx: Context`, and awaits the methods that use Redis. A sync handler
    declares `ctx: SyncContext`, whose methods are the same but block. Only type checkers see a
    difference: at run time, the context follows the kind of the handler.

    `deadline` is the time at which the run is stopped, in seconds of `time.monotonic()`; None: it
    has no time limit.
    """

    __slots__ = (
        "_asynchronous",
        "_await_check",
        "_backend",
        "_cancelled",
        "_claim",
        "_client",
        "_main_task",
        "_on_spend",
        "_output",
        "_over",
        "_progress",
        "_provider",
        "_reporter",
        "_steps",
        "_tasks",
        "_unavailable",
        "_waits",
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
        self._await_check: AwaitCheck | None = None
        self._waits: Waits | None = None
        self._steps: Steps | None = None
        self._main_task: object = main_task or running_task()
        self._output: OutputWriter | None = None
        self._client: Any = None
        self._progress = _NO_PROGRESS
        self._tasks: tuple[Context[ClientT], ...] = ()
        self._cancelled = False
        self._over = False
        self.spent: float | None = None
        """Units that the run has reported so far; None: it has reported nothing."""

    def __repr__(self) -> str:
        claim = self._claim
        return f"<Context {claim.name} {claim.id} attempt={claim.attempt} fence={claim.fence}>"

    # -- the task and its run --------------------------------------------------------------------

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
        """Raises asyncio.CancelledError if this run has to stop."""
        if self._cancelled:
            from asyncio import CancelledError

            raise CancelledError

    def remaining(self) -> float | None:
        """Returns seconds until the deadline; 0.0: it has passed; None: there is none."""
        if self.deadline is None:
            return None
        return max(0.0, self.deadline - clock.monotonic())

    # -- reports ---------------------------------------------------------------------------------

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
        """Reports progress: `done` of `total`. This is cheap; only the last report is kept.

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

    @overload
    def blocked(self: Context[AsyncClient], *blockers: str) -> Coroutine[Any, Any, Any]: ...
    @overload
    def blocked(self: Context[Client], *blockers: str) -> Any: ...
    def blocked(self, *blockers: str) -> Any:
        """Reports what the task needs, and returns the memory entries that may help, best first.

        Await it in an async handler. The rest of the progress stays; the next `progress` clears the
        blockers. See `client.memory.solutions`. Raises InvalidInput when a blocker is not text.
        """
        last = self._progress
        self.progress(last.done, last.total, last.message, unit=last.unit, blockers=blockers)
        call = self.memory._for_blockers(self._progress.blockers)  # noqa: SLF001
        return self._must_be_awaited("blocked", call)

    def spend(self, units: float) -> None:
        """Reports units (tokens, cents) that were spent, for the task's budgets and quotas.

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
        """Adds a line to the task's log, which keeps the last 1,000, cut to 4,096 characters."""
        if self._reporter is not None and not self._over:
            self._reporter.log(self._claim, str(text)[:LINE_MAX])

    # -- steps, spawns and waits -----------------------------------------------------------------

    @property
    def flow_id(self) -> str | None:
        """The flow of the task, or None."""
        return self._claim.spec.flow or None

    @property
    def state(self) -> Any:
        """The last `checkpoint`, of this run or an earlier one, as JSON; None: there is none."""
        waits = self._waits_of_run()
        waits.state_was_read = True
        return waits.state

    @overload
    def step(
        self: Context[AsyncClient],
        key: str,
        fn: Callable[P, Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def step(
        self: Context[AsyncClient],
        key: str,
        fn: Callable[P, T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def step(
        self: Context[Client], key: str, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    def step(self, key: str, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Calls `fn(*args, **kwargs)` once, and returns its stored result in all later runs.

        A step that raises stores nothing. It runs again, as does a step that was running when its
        worker died. Inside a step, `ctx.idempotency_key` is a key for that step.

        Args:
            key: The name of the step. Steps in different asyncio tasks or threads need different
                keys.
            fn: Its result is JSON, or has the type of its return annotation, such as a pydantic
                model. In an async handler it may be async; a plain function runs in a thread.
            *args: Passed to `fn`; they are not stored.
            **kwargs: Likewise.

        Raises:
            Exception: Whatever `fn` raises.
            InvalidInput: Parallel steps use the same key (`ambiguous-key`), or the result cannot be
                stored (`result-not-json`).
            PayloadTooLarge: The value is too large.
            BudgetExceeded: A budget of the task is used up.
        """
        if not isinstance(key, str) or not key or not callable(fn):
            raise InvalidInput(
                'ctx.step takes a key, a function and its arguments: write ctx.step("plan", plan, '
                "topic), not plan(topic)."
            )
        if len(key) > KEY_MAX:  # as with a URL or a question in it
            key = f"{key[: KEY_MAX - 25]}…{value_digest(key)}"
        backend = self._usable_backend("step")
        if self._steps is None:
            from coordq.work.handlers.steps import Steps

            self._steps = Steps(self._claim, backend, self._waits_of_run(), self._writer)
        call = self._steps.identify(key, fn, args, kwargs)
        if self._is_awaited():
            return self._must_be_awaited("step", self._steps.run(call))
        return self._steps.run_blocking(call)

    @overload
    def emit(self: Context[AsyncClient], chunk: Any) -> Coroutine[Any, Any, None]: ...
    @overload
    def emit(self: Context[Client], chunk: Any) -> None: ...
    def emit(self, chunk: Any) -> Any:
        """Adds a chunk (JSON or a model, up to 64 KiB) to the output that `handle.stream()` reads.

        Returns when Redis has it. If a step runs again, readers are told to drop its earlier
        chunks. Outside steps, a chunk that an earlier run has emitted is not sent again.

        Raises:
            InvalidInput: A value is not valid.
            PayloadTooLarge: The value is too large.
            RedisFull: Redis has no memory left.
        """
        from coordq.work.tasks.output.model import CHUNK_MAX
        from coordq.work.tasks.type_codec import dump_json

        body = dump_json("A chunk of output", chunk, CHUNK_MAX, exact=False)
        step = self._step.id if self._step else ""
        return self._run_on_backend("emit", lambda _: self._writer().write(step, body))

    @overload
    def checkpoint(self: Context[AsyncClient], state: Any) -> Coroutine[Any, Any, None]: ...
    @overload
    def checkpoint(self: Context[Client], state: Any) -> None: ...
    def checkpoint(self, state: Any) -> Any:
        """Saves `state` (any JSON, up to 1 MiB), so that a later run can continue from here.

        It replaces the checkpoint before it, and is deleted when the task has succeeded. Returns
        when Redis has it. If the claim is lost, the run is stopped here, before it does anything
        twice.

        Raises:
            InvalidInput: A value is not valid.
            PayloadTooLarge: The value is too large.
            RedisFull: Redis has no memory left.
        """
        body = dump_checkpoint(self._claim.spec.name, state)
        self._refuse_inside_step("checkpoint")

        async def save(backend: ContextBackendProtocol) -> None:
            await backend.checkpoint(self._claim, self._waits_of_run().with_completed(body))
            self._waits_of_run().set_state(read_json(body))  # as a later run will find it

        return self._run_on_backend("checkpoint", save)

    @overload
    def spawn(
        self: Context[AsyncClient],
        task: str | TaskFunction[..., Any],
        args: Mapping[str, Any] | None = None,
        /,
        *,
        key: str = "",
        after: Iterable[str | HasTaskId] = (),
        detached: bool = False,
        **options: Unpack[TaskOptionsDict],
    ) -> Coroutine[Any, Any, str]: ...
    @overload
    def spawn(
        self: Context[Client],
        task: str | TaskFunction[..., Any],
        args: Mapping[str, Any] | None = None,
        /,
        *,
        key: str = "",
        after: Iterable[str | HasTaskId] = (),
        detached: bool = False,
        **options: Unpack[TaskOptionsDict],
    ) -> str: ...
    def spawn(
        self,
        task: str | TaskFunction[..., Any],
        args: Mapping[str, Any] | None = None,
        /,
        *,
        key: str = "",
        after: Iterable[str | HasTaskId] = (),
        detached: bool = False,
        **options: Unpack[TaskOptionsDict],
    ) -> Any:
        """Makes a task, by its name or function, and returns its id.

        It is made once, however often and however late this task runs again. Its
        result is kept while this task can run again, and at least for a day (option result_ttl).
        It is cancelled with this task. In a flow it becomes a part of the flow, which ends only
        after it. Make all tasks that belong together before you wait for them. It inherits the
        tenant and the budgets of this task, and is refused with BudgetExceeded if one is used up.

        Args:
            task: Its name, or its function.
            args: Its arguments.
            key: Its name among the tasks of this one, and in a flow its name there; by default the
                name of the task. Spawns in different asyncio tasks or threads need different keys.
            after: Ids of tasks that must succeed first.
            detached: It goes on when this task or its flow is cancelled, is no part of the flow,
                and its result is kept beyond result_ttl only once it has been waited for.
            **options: As in coordq.TaskOptions.

        Raises:
            InvalidInput: A value is not valid, an earlier run made this call with other arguments
                (`spawn-key-reused`), or parallel calls use the same key (`ambiguous-key`).
            Refused: The flow has ended (`flow-ended`), or `after` makes a cycle
                (`dependency-cycle`).
            RedisFull: Redis has no memory left.
        """
        check_key(key)
        _check_spawn(task, args, options)
        parents = (after,) if isinstance(after, str) else after
        after_ids = tuple(_id_of(parent) for parent in parents)
        waits = self._waits_of_run()
        step = self._step
        task_name = task if isinstance(task, str) else task.name
        name = key or task_name
        # The child's id follows from its key, so each run has to arrive at the same key.
        occurrence = waits.count(f"spawn {name}", "spawn", key, inside=step)
        child_key = name if occurrence == 1 else f"{name}#{occurrence}"
        if step:
            child_key = f"{step.id}/{child_key}"
        child_key = waits.key_for_flow_end(child_key)
        child = SpawnRequest(task, args, child_key, bool(key), after_ids, options, detached)

        async def spawn(backend: ContextBackendProtocol) -> str:
            task_id = await backend.spawn(self._claim, child)
            if step is None:
                waits.completed(f"spawn {name}")
            return task_id

        return self._run_on_backend("spawn", spawn)

    @overload
    def wait_for(
        self: Context[AsyncClient],
        tasks: str | HasTaskId | Iterable[str | HasTaskId],
        *,
        timeout: float | timedelta | None = None,
        key: str = "",
        return_errors: bool = False,
    ) -> Coroutine[Any, Any, Any]: ...
    @overload
    def wait_for(
        self: Context[Client],
        tasks: str | HasTaskId | Iterable[str | HasTaskId],
        *,
        timeout: float | timedelta | None = None,
        key: str = "",
        return_errors: bool = False,
    ) -> Any: ...
    def wait_for(
        self,
        tasks: str | HasTaskId | Iterable[str | HasTaskId],
        *,
        timeout: float | timedelta | None = None,
        key: str = "",
        return_errors: bool = False,
    ) -> Any:
        """Waits until tasks have ended, without holding a slot; returns their results, in order.

        If tasks would wait for each other, one of them becomes a dead letter (`dependency-cycle`).

        Args:
            tasks: Up to 10,000 ids or handles; for a single one the result is a single one. If the
                fallback of a failed task runs, its result counts.
            timeout: Seconds, or a timedelta.
            key: Tells this wait from others for the same tasks.
            return_errors: Return TaskFailed and TaskCancelled among the results, instead of raising
                the first.

        Raises:
            TaskFailed: One of the tasks has used up its attempts. This task is not retried for it.
            TaskCancelled: One of the tasks was cancelled. This task is not retried for it.
            WaitExpired: The timeout has passed. The task is not retried for it.
            TaskNotFound: There is no such task, or it has expired.
        """
        if isinstance(tasks, str) or hasattr(tasks, "id") or not isinstance(tasks, Iterable):
            single = True
            ids = [_id_of(tasks)]
        else:
            single = False
            ids = [_id_of(task) for task in tasks]
        if len(ids) > WAITED_MAX:
            raise InvalidInput(f"ctx.wait_for takes up to {WAITED_MAX:,} tasks: wait in parts.")
        wait = self._wait("wait_for", key, timeout=timeout, about=value_digest(sorted(ids)))

        async def results(backend: ContextBackendProtocol) -> Any:
            if self._waits_of_run().has_result(wait.id):
                self._waits_of_run().get_result(wait)
            else:
                await backend.keep_tasks(self._claim, ids)
            outcomes = await backend.get_outcomes(ids) if ids else {}
            # If a fallback runs in place of a task, its state is listed under the fallback's id.
            states = [(task_id, outcome.state) for task_id, outcome in outcomes.values()]
            unfinished = [task_id for task_id, state in states if state not in _ENDED]
            if unfinished:
                wait.ids = tuple(dict.fromkeys(unfinished))
                raise await self._suspend(backend, wait)
            failed = [task_id for task_id, state in states if state != "succeeded"]
            if failed and self.flow_id:  # they may have ended since the call above
                await backend.keep_tasks(self._claim, failed)
            values = []
            for task_id in ids:
                _, outcome = outcomes[task_id]
                values.append(_result(task_id, outcome, return_errors))
            return values[0] if single else values

        return self._run_on_backend("wait_for", results)

    @overload
    def wait_approval(
        self: Context[AsyncClient],
        key: str = "",
        *,
        proposal: Any = None,
        timeout: float | timedelta | None = None,
    ) -> Coroutine[Any, Any, Approval]: ...
    @overload
    def wait_approval(
        self: Context[Client],
        key: str = "",
        *,
        proposal: Any = None,
        timeout: float | timedelta | None = None,
    ) -> Approval: ...
    def wait_approval(
        self, key: str = "", *, proposal: Any = None, timeout: float | timedelta | None = None
    ) -> Any:
        """Waits until a person approves. Returns a `coordq.Approval` with `by`, `note` and `value`.

        Each call needs an approval of its own, also with the same key.

        Args:
            key: The name of the approval; it is required.
            proposal: What the person is asked to approve: JSON or a model, up to 256 KiB. If a
                later run has another proposal, it asks again, so compute it in a step.
            timeout: Seconds, or a timedelta.

        Raises:
            ApprovalRejected: The person said no. The task is not retried for it.
            WaitExpired: The timeout has passed. The task is not retried for it.
            InvalidInput: Parallel calls use the same key (`ambiguous-key`).
            PayloadTooLarge: The value is too large.
        """
        from coordq.work.tasks.type_codec import dump_json

        if key == "":
            raise InvalidInput(
                'ctx.wait_approval needs a key that says what for: ctx.wait_approval("publish").',
                code="ambiguous-key",
            )
        text = dump_json(f"The proposal of {key!r}", proposal, PROPOSAL_MAX, exact=False)
        # Only the JSON has what a model's serializers write, but its sets come in any order.
        json_words = re.findall(r"[^][{},:]+", text.decode())
        about = digest(value_digest(proposal), sorted(json_words))
        wait = self._wait("wait_approval", key, timeout=timeout, about=about)
        wait.proposal = text.decode()
        return self._wait_until(wait)

    @overload
    def wait_signal(
        self: Context[AsyncClient],
        name: str,
        *,
        timeout: float | timedelta | None = None,
        key: str = "",
    ) -> Coroutine[Any, Any, Any]: ...
    @overload
    def wait_signal(
        self: Context[Client], name: str, *, timeout: float | timedelta | None = None, key: str = ""
    ) -> Any: ...
    def wait_signal(
        self, name: str, *, timeout: float | timedelta | None = None, key: str = ""
    ) -> Any:
        """Waits for `client.tasks.signal(name, value)`. Returns the value.

        Of the signals that were sent with a `ttl`, it is the oldest that this task has not had.

        Raises:
            WaitExpired: The timeout has passed. The task is not retried for it.
        """
        return self._wait_until(
            self._wait("wait_signal", key, timeout=timeout, about=check_name("signal", name))
        )

    @overload
    def sleep(
        self: Context[AsyncClient], seconds: float | timedelta, *, key: str = ""
    ) -> Coroutine[Any, Any, None]: ...
    @overload
    def sleep(self: Context[Client], seconds: float | timedelta, *, key: str = "") -> None: ...
    def sleep(self, seconds: float | timedelta, *, key: str = "") -> Any:
        """Waits for `seconds` (or a timedelta), however long, without holding a slot."""
        return self._wait_until(self._wait("sleep", key, timeout=seconds))

    # -- messages --------------------------------------------------------------------------------

    @property
    def message(self) -> Any:
        """The message that is handled, a `coordq.fleet.bus.model.Message`; None in a task."""
        return getattr(self._claim, "message", None)

    @property
    def session(self) -> Any:
        """The session of the message: `ctx.session.say(...)` and more.

        A run that is repeated says nothing twice: its turns are recognised as in `publish`. Raises
        CoordqError outside a session.
        """
        speaker = getattr(self._claim, "session_speaker", None)
        if speaker is None:
            raise CoordqError(
                "The message belongs to no session; use client.sessions.get(id, agent=...)."
            )
        return self._any_client.sessions.for_handler(speaker)

    @overload
    def reply(
        self: Context[AsyncClient], body: Any, *, last: bool = True
    ) -> Coroutine[Any, Any, Any]: ...
    @overload
    def reply(self: Context[Client], body: Any, *, last: bool = True) -> Any: ...
    def reply(self, body: Any, *, last: bool = True) -> Any:
        """Replies to the message that is handled, with any JSON value.

        Args:
            body: The reply, or a part of it.
            last: False for a part of the reply; more parts follow. Without a call of this method,
                the reply is what the handler returns.

        Raises:
            InvalidInput: Nobody waits for a reply (`invalid-message`).
            PayloadTooLarge: The value is too large.
        """
        if self.message is None:
            raise CoordqError("ctx.reply works only in a listener: a task returns its result.")
        claim: Any = self._claim
        how = "last" if last else "part"
        if not self._asynchronous:
            return self._any_client.engine.run(claim.reply(body, how))

        async def send_reply() -> Any:
            # The message counts as answered from here on, so this must not precede the await.
            return await self._any_client.engine.run(claim.reply(body, how))

        return self._must_be_awaited("reply", send_reply())

    @overload
    def publish(
        self: Context[AsyncClient], topic: str, body: Any, /, *, key: str = "", **options: Any
    ) -> Coroutine[Any, Any, PublishResult]: ...
    @overload
    def publish(
        self: Context[Client], topic: str, body: Any, /, *, key: str = "", **options: Any
    ) -> PublishResult: ...
    def publish(self, topic: str, body: Any, /, *, key: str = "", **options: Any) -> Any:
        """Publishes to a topic as the agent, or to all with "*". Returns a `PublishResult`.

        The envelope names the agent (`sender`) and the message or task that is handled
        (`causation_id`), and continues its correlation and trace; if it has no correlation, the id
        of the flow, message or task is used.

        A run that is repeated publishes nothing twice. A message is a repeat if it has the
        same body, kind and schema, after the same messages to that topic. From the first difference
        on, all are new. That holds for a task however late it runs again, and for a listener within
        a week; but a dead message requeued after five minutes publishes again, with the same ids.
        In a batch, `ctx.tasks[n].publish` belongs to one task; the context of the batch publishes
        every time.

        Args:
            key: Publishes only the first message with this key, whatever its body and its position.
            **options: Those of `client.bus.publish`, except the fields named above.

        Keyword Args:
            max_hops (int): How many messages in a row may have led to this one. Defaults to 100.

        Raises:
            CoordqError: `max_hops` is reached (`hop-limit-exceeded`), which is not retried. Also
                any error of `client.bus.publish`.
        """
        envelope = self._envelope(topic, options)
        check_key(key)
        if not self._tasks:
            content = body, options.get("kind"), options.get("schema")
            message_id = self._message_id(topic, key, content)
            claim: Any = self._claim
            owner = claim.id if self.message is None else claim.note_published(message_id)
            envelope |= {"id": message_id, "once": NonceOwner(owner)}
        call = self._any_client.bus.publish(topic, body, **envelope)
        return self._must_be_awaited(sending_method(topic), call)

    @overload
    def send(
        self: Context[AsyncClient], agent: str, body: Any, /, *, key: str = "", **options: Any
    ) -> Coroutine[Any, Any, PublishResult]: ...
    @overload
    def send(
        self: Context[Client], agent: str, body: Any, /, *, key: str = "", **options: Any
    ) -> PublishResult: ...
    def send(self: Context[Any], agent: str, body: Any, /, *, key: str = "", **options: Any) -> Any:
        """Sends to an agent's mailbox, like `publish`. Raises also AgentNotFound."""
        return self.publish(f"@{check_name('agent', agent)}", body, key=key, **options)

    @overload
    def ask(
        self: Context[AsyncClient], to: str, body: Any, /, *, timeout: float = ASK_S, **options: Any
    ) -> Coroutine[Any, Any, Any]: ...
    @overload
    def ask(
        self: Context[Client], to: str, body: Any, /, *, timeout: float = ASK_S, **options: Any
    ) -> Any: ...
    def ask(self, to: str, body: Any, /, *, timeout: float = ASK_S, **options: Any) -> Any:
        """Asks an agent, or the consumers of a topic, and wait `timeout` seconds for the reply.

        The envelope is that of `publish`. A run that is repeated asks again; `ctx.session.ask` does
        so only after an error. The handler holds no slot while it waits. Raises AskFailed
        (question-cycle) and CoordqError (hop-limit-exceeded), which are not retried, and as
        `client.bus.ask`.
        """
        call = self._any_client.bus.ask(to, body, timeout=timeout, **self._envelope(to, options))
        return self._must_be_awaited("ask", call)

    def _envelope(self, to: str, options: dict[str, Any]) -> dict[str, Any]:
        """Returns the options of the caller, and those that follow from the run.

        Raises InvalidOption.
        """
        max_hops = whole("max_hops", options.pop("max_hops", MAX_HOPS), *MAX_HOPS_RANGE)
        for option in _RESERVED:
            if option in options:
                raise InvalidOption(
                    f"A handler cannot set {option}=: it follows from its agent and its message or "
                    "task. `ctx.client.bus` takes it.",
                    option=option,
                )
        if self._step is None:
            self._waits_of_run().check()
        envelope = {"sender": self.agent}
        if not self._tasks:
            envelope |= self._origin()
        if self.message is not None:
            envelope |= next_hop(self.message, to, max_hops)
        return {option: value for option, value in envelope.items() if value} | options

    def _origin(self) -> dict[str, str]:
        """Cause, correlation and trace of what the handler sends."""
        claim: Any = self._claim
        message = self.message
        correlation = claim.spec.flow if message is None else message.correlation_id
        # The bus takes the current span. That of a batch belongs to another task.
        in_own_span = tracing.tracer is not None and current_claims.get() == (claim,)
        trace = "" if in_own_span else tracing.context_of(claim).get("traceparent", "")
        return {"causation_id": claim.id, "correlation_id": correlation or claim.id, "trace": trace}

    def _message_id(self, topic: str, key: str, content: object) -> str:
        """Returns a message id that is the same in each run, but differs between listeners."""
        waits = self._waits_of_run()
        position = f"={key}" if key else waits.next_message(str(topic), content, self._step)
        listener = waits.key_for_flow_end(getattr(self._claim, "handled_by", ""))
        message_id: str = self._any_client.bus.derive_id(
            topic, self._claim.id, f"{listener}\0{position}"
        )
        return message_id

    # -- shared by the methods above -------------------------------------------------------------

    @property
    def _any_client(self) -> Any:
        """The client without a type, for code that serves both sync and async handlers."""
        return self.client

    def _on_direct_call(self, handler: Any, call: Callable[[], Any]) -> Any:
        """Makes the direct call of a task that gets this context. FakeContext overrides it."""
        return call()

    async def _finish_steps(self, *, reopen: bool = False) -> None:
        """Lets the running steps end, and refuses new ones unless `reopen` is set."""
        # An error or a wait has interrupted the handler, so it could not await its other calls.
        self._await_check = None
        if self._steps is not None:
            await self._steps.close(reopen=reopen)

    @property
    def _step(self) -> StepCall | None:
        """The step inside which the caller runs."""
        return self._steps.current if self._steps else None

    def _writer(self) -> OutputWriter:
        if self._output is None:
            from coordq.work.handlers.output import OutputWriter

            self._output = OutputWriter(
                self._claim, self._usable_backend("emit"), self._waits_of_run()
            )
        return self._output

    def _refuse_inside_step(self, method: str) -> None:
        if step := self._step:
            raise InvalidInput(
                f"ctx.{method} cannot be called inside the step {step.key!r}, which must run from "
                "its start to its end. Call it in the handler, before or after the step.",
                code="inside-step",
                key=step.key,
            )

    def _waits_of_run(self) -> Waits:
        if self._waits is None:
            self._waits = Waits(getattr(self._claim, "saved_state", None))
        if self._asynchronous:
            # Remember the asyncio tasks that the handler has started, so that a wait cancels them.
            task = running_task()
            if task not in (None, self._main_task):
                self._waits.branches.add(task)
        return self._waits

    def _wait(
        self, method: str, key: str, *, timeout: float | timedelta | None, about: str = ""
    ) -> Suspended:
        """Gives a wait its identity.

        Args:
            about: The signal, or a digest of the tasks or the proposal.
        """
        check_key(key)
        self._refuse_inside_step(method)
        kind = _WAIT_KINDS[method]
        name = about if kind == "signal" else ""
        subject = f"{kind} {about} {key}"
        if kind == "tasks" and timeout is None:
            number = 0  # the tasks alone decide its result, so all such waits are the same
        else:
            number = self._waits_of_run().count(subject, method, key)
        key = key or f"{name or kind}.{number or 1}"
        return Suspended(kind, key, name=name, timeout=timeout, subject=subject, occurrence=number)

    def _wait_until(self, wait: Suspended) -> Any:
        async def value(backend: ContextBackendProtocol) -> Any:
            waits = self._waits_of_run()
            if waits.has_result(wait.id):
                return waits.get_result(wait)
            if wait.kind == "time" and not wait.timeout_s:
                return None
            if wait.kind == "approval" and waits.has_unused_answer(wait.key):
                _log.warning(
                    "task %s asks for the approval %r again, because its proposal differs from "
                    "the one that was answered. Compute the proposal in ctx.step.",
                    self._claim.id,
                    wait.key,
                )
            raise await self._suspend(backend, wait)

        method = "sleep" if wait.kind == "time" else f"wait_{wait.kind}"
        return self._run_on_backend(method, value)

    async def _suspend(self, backend: ContextBackendProtocol, wait: Suspended) -> Suspended:
        """Stores the running steps, stop the rest of the handler, and returns the wait to raise."""
        await asyncio.sleep(0)  # steps that were started together with the wait may begin
        first = self._waits_of_run().suspend(wait)
        await self._finish_steps()
        if self._asynchronous:
            backend.cancel_branches(self._claim)
            for task in self._waits_of_run().branches:
                if task is not running_task():
                    task.cancel()
        return first

    def _is_awaited(self) -> bool:
        """Returns whether the caller awaits. An async handler does, except in a step's thread."""
        return self._asynchronous and (self._step is None or running_task() is not None)

    def _usable_backend(self, method: str) -> ContextBackendProtocol:
        """Returns the backend, unless the run has none, or is over."""
        if self._backend is None:
            reason = self._unavailable or "the task is not running in a worker"
            raise Refused(
                f"ctx.{method} is not available here: {reason}.",
                code="no-durable-context",
                what=method,
            )
        if self._steps is None or not self._steps.any_running:
            self._waits_of_run().check()
        if self._cancelled or self._over:
            raise asyncio.CancelledError
        return self._backend

    def _run_on_backend(self, method: str, work: Callable[[ContextBackendProtocol], Work]) -> Any:
        """Runs something on the backend; returns a coroutine in an async handler."""
        backend = self._usable_backend(method)
        if self._is_awaited():
            return self._must_be_awaited(method, work(backend))
        return backend.run_blocking(work(backend))

    def _must_be_awaited(self, method: str, call: Any) -> Any:
        """Watches that a call is awaited. Raises InvalidInput if an earlier one was dropped."""
        if not isinstance(call, CoroutineType):
            return call  # the result of a sync client
        if self._await_check is None:
            self._await_check = AwaitCheck()
        # A step that has begun may finish, so that what it has paid for is stored.
        if self._await_check.dropped and self._step is None:
            call.close()
            raise not_awaited(self._await_check.dropped)
        return self._await_check.watch(method, call)


if TYPE_CHECKING:
    SyncContext = Context[Client]
    """The type of `ctx` in a sync handler. It has the methods of `Context`, without `await`."""
else:  # the client imports this module, so this module cannot import the client
    SyncContext = Context


def _check_spawn(task: object, args: object, options: Mapping[str, Any]) -> None:
    usage = 'write ctx.spawn(task, {"parameter": value})'
    if not isinstance(task, str) and not hasattr(task, "flow_item"):
        raise InvalidInput(
            f"ctx.spawn: {task!r:.80} is neither the name of a task nor a function made with "
            f"@agent.task: {usage}."
        )
    if args is not None and not isinstance(args, Mapping):
        raise InvalidArguments(f"ctx.spawn: the arguments {args!r:.80} are no mapping: {usage}.")
    for name in options:
        if name not in NAMES:
            similar = closest(name, (*NAMES, "key", "after", "detached"), cutoff=0.75)
            advice = f"use {similar!r}" if similar else f"for arguments {usage}"
            advice = INSTEAD_OF.get(name, advice)
            raise InvalidOption(f"ctx.spawn has no option {name!r}: {advice}.", option=name)


def _id_of(task: Any) -> str:
    if isinstance(task, Coroutine):
        raise InvalidInput("A coroutine is not a task: write `await ctx.spawn(...)` for its id.")
    task_id = task if isinstance(task, str) else getattr(task, "id", None)
    if not isinstance(task_id, str) or not is_id(task_id):
        raise InvalidInput(f"{task!r:.80} is not a task: use its id or its handle.")
    return task_id


def _result(task_id: str, outcome: ParentOutcome, return_errors: bool) -> Any:  # noqa: FBT001
    if outcome.state == "succeeded":
        return outcome.result
    error = task_error(task_id, outcome)
    if return_errors:
        return error
    raise error
