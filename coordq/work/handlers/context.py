"""The context of a run: an optional first parameter of handlers, named `ctx`.

A run is one call of a handler, and has a context of its own. Methods that use Redis are awaited in
an async handler and block in a sync one. Steps, spawns, waits and `emit` also block in the threads
of an async handler. `progress`, `log` and `spend` never block.

If a handler waits for something that has not happened yet, its task gives up its slot. After a
short wait the run may continue in memory. Otherwise the handler runs again from its start, on any
worker. Steps, spawns and messages of the earlier run are recognized and not repeated.

The type parameter of `Context` is the type of `ctx.client`. It also selects between the two
overloads of each method that uses Redis: one returns a coroutine, and the other the result.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final, NoReturn, Unpack, overload
from uuid import UUID
from weakref import WeakSet

from coordq.base import clock, features, inline
from coordq.base.content_hash import NonceOwner, digest, short_hash
from coordq.base.durations import Duration
from coordq.base.ids import Id, id_to_uuid
from coordq.base.masking import mask_texts
from coordq.base.names import KEY_MAX, check_key, check_name
from coordq.base.process_local import ProcessLock
from coordq.base.wording import warn_once
from coordq.errors import CoordqError, InvalidInput, InvalidOption, Refused, invalid_time
from coordq.work.handlers import context_arguments
from coordq.work.handlers.agent_metadata import Persona
from coordq.work.handlers.await_check import AwaitCheck, not_awaited
from coordq.work.handlers.hop_limit import next_hop, pop_max_hops
from coordq.work.handlers.message_body import plain_body
from coordq.work.handlers.message_origin import origin_of, reject_reserved, sending_method
from coordq.work.handlers.sending import is_in_transaction
from coordq.work.jobs.spending import MODEL_NAME_MAX, Amount, OnSpend, RunSpending
from coordq.work.replay.checkpoints import Checkpoints, dump_checkpoint
from coordq.work.replay.context_protocols import (
    ClientProvider,
    ContextBackendProtocol,
    ReporterProtocol,
    SpawnRequest,
    no_client,
)
from coordq.work.replay.errors.final_errors import mark_final, mark_replayed
from coordq.work.replay.identity import (
    ambiguous_key,
    blocks_other_steps,
    caller_awaits,
    running_task,
)
from coordq.work.replay.spawn_calls import value_digest
from coordq.work.replay.steps.step_caller import StepCaller
from coordq.work.replay.steps.step_options import StepOptions
from coordq.work.tasks import end_notices
from coordq.work.tasks.calls.claim import Claim, ClaimLike
from coordq.work.tasks.claim_secrets import current_secrets
from coordq.work.tasks.control_exceptions import ContinuedAsNew, Suspended
from coordq.work.tasks.options.backoff import Backoff
from coordq.work.tasks.options.builtin_names import PLAN
from coordq.work.tasks.options.spec import MAX_ATTEMPTS, MessageChain
from coordq.work.tasks.options.values import to_unix_ms
from coordq.work.tasks.origin import job_of
from coordq.work.tasks.progress import Progress, make_progress

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.client import AsyncClient
    from coordq.fleet.bus.publishing import PublishResult
    from coordq.work.handlers.drain import Drain
    from coordq.work.handlers.handler import Handler
    from coordq.work.handlers.task_function import TaskFunction
    from coordq.work.replay.files.block import WorkspaceBlock
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.sections import Section
    from coordq.work.replay.steps.steps import StepCall
    from coordq.work.replay.waits.waits import Approval, Winner
    from coordq.work.tasks.options.typed import HasTaskId, TaskOptionsDict


LINE_MAX: Final = 8_192
_SPENDING: Final = ProcessLock()
_CREATING: Final = ProcessLock(reentrant=True)
"""Guards lazy initialization, since a sync handler's threads may use the context concurrently."""
_NO_PROGRESS: Final = Progress(0)
_NO_HEADERS: Final[Mapping[str, str]] = {}
WAITED_MAX: Final = 10_000
"""The maximum number of tasks in one `ctx.wait_for` call."""
Work = Coroutine[Any, Any, Any]
_WAIT_KINDS: Final = {
    "wait_for": "tasks",
    "wait_approval": "approval",
    "wait_signal": "signal",
    "wait_first": "first",
    "sleep": "time",
    "sleep_until": "time",
}
ASK_S: Final = 30.0
_log: Final = logging.getLogger("coordq.worker")


def waiting_method(wait: Suspended) -> str:
    """Returns the name of the `ctx` method that creates this sleep, signal or approval wait."""
    if wait.kind != "time":
        return f"wait_{wait.kind}"
    return "sleep" if wait.ends_at is None else "sleep_until"


class Context[ClientT = AsyncClient]:
    """One run of one task, as its handler sees it.

    An async handler declares `ctx: Context`, and awaits the methods that use Redis. A sync handler
    declares `ctx: SyncContext`, whose methods are the same but block. Only type checkers see a
    difference: at run time both are the same class, which adapts to whether the handler is async.

    `deadline` is the time at which the run is stopped, as a `time.monotonic()` value, or None if
    the run has no time limit.

    If an async handler forgets `await` before a method such as `wait_approval` or `spawn`, the task
    fails with `not-awaited` at its next step or when it returns. You may keep a call in a variable
    and await it later. But a wait must have been awaited, or given to an asyncio task, before the
    next step, spawn or message. If you no longer need a call, call its `close()`.
    """

    __slots__ = (
        "__weakref__",
        "_asynchronous",
        "_await_check",
        "_backend",
        "_branches",
        "_cancelled",
        "_claim",
        "_client",
        "_delivery",
        "_draining",
        "_handler",
        "_listener_backend",
        "_main_task",
        "_main_thread",
        "_max_attempts",
        "_on_spend",
        "_over",
        "_progress",
        "_provider",
        "_reporter",
        "_run",
        "_saved",
        "_spending",
        "_tasks",
        "_tokens",
        "_unavailable",
        "agent",
        "deadline",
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
        handler: Handler | None = None,
        main_task: object = None,
        on_spend: OnSpend | None = None,
        listener_backend: ContextBackendProtocol | None = None,
        draining: Drain | None = None,
    ) -> None:
        self.agent = agent
        self.persona = persona
        """The agent's persona, or None if it has none."""
        self.deadline = deadline
        self._max_attempts: int = max_attempts or claim.spec.max_attempts or MAX_ATTEMPTS
        self._handler = handler
        self._claim = claim
        self._reporter = reporter
        self._on_spend = on_spend
        self._listener_backend = listener_backend
        """For a listener, which has no steps, the backend of its paid calls."""
        self._draining = draining
        self._provider = client_provider
        self._asynchronous = asynchronous
        self._backend = backend
        self._unavailable = unavailable_reason
        self._await_check: AwaitCheck | None = None
        self._saved: Checkpoints | None = None
        self._run: DurableRun | None = None
        self._main_thread: threading.Thread | None = None
        self._main_task: object = main_task or running_task()
        self._branches: WeakSet[asyncio.Task[Any]]
        self._client: Any = None
        self._delivery: Any = None
        self._progress = _NO_PROGRESS
        self._tasks: tuple[Context[ClientT], ...] = ()
        self._cancelled = False
        self._over = False
        self.spent: float | None = None
        """The total that this run has reported with `spend`, or None if it reported nothing."""
        self._tokens = 0.0
        self._spending: RunSpending | None = None

    def __repr__(self) -> str:
        claim = self._claim
        return f"<Context {claim.name} {claim.id} attempt={claim.attempt} fence={claim.fence}>"

    # -- Properties of the task and its current run ------------------------------------------------

    @property
    def task_id(self) -> str:
        """The task ID, which is the same in every attempt."""
        return self._claim.id

    @property
    def uuid(self) -> UUID:
        """The task ID as a UUID, which is accepted wherever a task ID is."""
        return id_to_uuid(self.task_id)

    @property
    def fence(self) -> int:
        """The fencing token: a number that is larger in every later run of this task.

        Send it with writes to other systems. A system that rejects tokens lower than the highest it
        has seen is safe from a worker that was paused and continues too late.
        """
        return self._claim.fence

    @property
    def idempotency_key(self) -> str:
        """A key that lets other systems deduplicate this task's requests.

        The key is the same in every attempt, so a repeated request is recognized. Inside a step,
        the key is specific to that step. Add a suffix if a run or a step makes several requests.

        If a retry loop of your own repeats a failed step with the same key, function and arguments,
        the step keeps its idempotency key. A step that a rewind has dropped gets a new one.
        """
        outer = self._enclosing
        suffix = f":{short_hash(outer.effect_id.encode())}" if outer else ""
        return self._in_this_round(f"coordq:{self._claim.id}{suffix}")

    @property
    def attempt(self) -> int:
        """The task's attempt number, starting at 1. Inside a step, the step's attempt number."""
        step = self._step
        return step.attempt if step else self._claim.attempt

    @property
    def max_attempts(self) -> int:
        """The maximum number of attempts of the task or, inside a step, of that step."""
        step = self._step
        return step.options.max_attempts if step else self._max_attempts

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
        """The headers that the producer sent with the task, such as a trace context."""
        headers = self._claim.spec.headers or _NO_HEADERS
        if end_notices.HEADER not in headers:
            return headers
        # Hide the internal header for this task's `on_end` hooks. A handler may copy `ctx.headers`
        # to a task of another agent, to which those hooks do not apply.
        return end_notices.without_header(headers)

    @property
    def scheduled_time(self) -> datetime | None:
        """The time for which a schedule created this task, or None if it was started manually."""
        ms = self._claim.spec.occurrence_ms
        return datetime.fromtimestamp(ms / 1000, UTC) if ms else None

    @property
    def tasks(self) -> tuple[Context[ClientT], ...]:
        """The contexts of all tasks of this call, in the order of the arguments.

        Only a batch has more than one task. In a batch, `ctx.progress` and `ctx.log` report for
        every task. Use `ctx.tasks[i].progress` or `ctx.tasks[i].log` to report for a single task.
        """
        return self._tasks or (self,)

    @property
    def client(self) -> ClientT:
        """A client of the worker's namespace: async in an async handler, sync in a sync one.

        In middleware it is always async. All runs of the process share it: do not close it.

        `delay`, `enqueue`, `enqueue_many`, `publish` and `send` need no step. They are stored when
        the next step, spawn or wait begins, up to 100,000 calls between two steps. A replay then
        sends nothing and returns the earlier handle or result, although that task may have expired
        during a long wait. A session is likewise opened, closed and spoken in once.

        A call is recognized by its task or topic, its arguments, and the steps and waits before it.
        Arguments that differ only by the current time count as the same. An additional call after
        all earlier ones is sent. Any other difference, such as a new `uuid4()`, today's date, a set
        in another order or a loop over rows that have changed, holds the task until `coordq resume`
        sends the call. Inside a step, a node or a parallel branch, such a call is sent and logged
        instead. A task with an `id` and a message with a `key` are identified by those alone, so an
        `id` must come from a step or from your database.

        A replay repeats `flows.run`, `bus.ask`, `bus.route` and a publish with `causal=`, so put
        those into a step.
        """
        if self._is_around_sync_handler():
            async_client: ClientT = self._provider(True)  # noqa: FBT003 - as ClientProvider
            return async_client
        if self._client is None:
            self._client = self._provider(self._asynchronous)
        client: ClientT = self._client
        return client

    @property
    def memory(self) -> Any:
        """A view of `ctx.client.memory` that writes as this agent and sees its private entries.

        `add(..., scope="agent")` makes an entry private to the agent. The view is bound to this
        task's tenant, even in a thread that the handler starts.
        """
        client: Any = self.client
        # Pass "" if the task has no tenant. For a batch whose tasks have no common tenant, pass
        # None instead, so that the memory API raises an error if their tenants differ.
        tenant = self.tenant or (None if self._tasks else "")
        return client.memory.using(me=self.agent or None, tenant=tenant)

    @property
    def tenant(self) -> str | None:
        """The tenant of this task, which its children inherit. None if it has no tenant.

        In a listener it is the tenant of the handler that sent the message. In a batch it is None
        unless all tasks have the same tenant. `client.tenants` describes the places where there is
        no current tenant.
        """
        tenants = {task._claim.spec.tenant for task in self.tasks}  # noqa: SLF001
        return (tenants.pop() or None) if len(tenants) == 1 else None

    @property
    def cancelled(self) -> bool:
        """Whether this run has to stop: it was cancelled, is out of time, or lost its claim.

        An async handler is interrupted at its next `await`; a sync one has to check. Inside a step
        it is also true when that step has timed out or was cancelled. Inside a clean-up step after
        a cancel, it is false until the time for the clean-up is over.

        A timeout and the shutdown of a worker count too. To distinguish a cancellation from them,
        read `cancel_requested` from `ctx.client.tasks.get(ctx.task_id)`.
        """
        step = self._step
        if step is not None and step.is_after_stop:
            return step.is_abandoned or not step.scope.run.cancellation.is_open
        return self._cancelled or (step is not None and step.is_abandoned)

    @property
    def draining(self) -> bool:
        """Whether the worker takes no more work and is going to exit, as in a deploy.

        A handler with steps is handed over to another worker automatically. Any other handler may
        continue until the drain timeout. If it needs longer, it can save a checkpoint and raise
        `Snooze(0)`. The value stays false when the worker only replaces a child process.

        Do not use `draining` to decide which steps to call, because a replay may see another value.
        """
        return self._draining is not None and self._draining.is_set()

    def raise_if_cancelled(self) -> None:
        """Raises asyncio.CancelledError if this run has to stop.

        `except Exception` does not catch it, so clean up in `finally`.
        """
        if self.cancelled:
            raise asyncio.CancelledError

    def remaining(self) -> float | None:
        """Returns the seconds until the deadline, 0.0 if it has passed, or None without one."""
        step = self._step
        if step is not None and step.is_after_stop:
            return step.scope.run.cancellation.seconds_left()
        if self.deadline is None:
            return None
        return max(0.0, self.deadline - clock.monotonic())

    # -- Reporting progress and spending -----------------------------------------------------------

    def progress(
        self,
        done: float,
        total: float | None = None,
        message: str = "",
        *,
        unit: str = "",
        blockers: Collection[str] = (),
        remaining: Duration | None = None,
    ) -> None:
        """Reports progress: `done` of `total`. This is cheap; only the last report is kept.

        The call does not block, and is not awaited. Without `total`, the report's `fraction` is
        None. The forecasts of flows and plans use the time that is left. The reports of all tasks
        are also published to the topic `task.progress`.

        Args:
            done: The amount of work completed.
            total: The total amount of work.
            message: What the task is doing.
            unit: What is counted, such as "files".
            blockers: What the task needs from others. To also look up how such blockers were solved
                before, call `ctx.blocked` instead.
            remaining: The time left. By default it is estimated from the speed so far.

        Raises:
            InvalidInput: A number is not finite, or a text argument is not a string.
        """
        secrets = current_secrets(self._claim)
        report = make_progress(
            done, total, message, unit=unit, blockers=blockers, remaining=remaining, secrets=secrets
        )
        self._report_progress(report)

    def _report_progress(self, report: Progress) -> None:
        self._progress = report
        if self._reporter is not None and not self._over:
            self._reporter.progress(self._claim, report)

    @overload
    def blocked(self: Context[AsyncClient], *blockers: str) -> Coroutine[Any, Any, Any]: ...
    @overload
    def blocked(self: Context[Client], *blockers: str) -> Any: ...
    def blocked(self, *blockers: str) -> Any:
        """Reports what blocks the task, and returns memory entries that may help, best first.

        Await it in an async handler. The rest of the progress report is kept, and the next
        `progress` clears the blockers. See `client.memory.solutions`. Raises InvalidInput when a
        blocker is not a string.
        """
        last = self._progress
        self.progress(last.done, last.total, last.message, unit=last.unit, blockers=blockers)
        call = self.memory._for_blockers(self._progress.blockers)  # noqa: SLF001
        return self._must_be_awaited("blocked", call)

    def spend(self, units: float, *, tokens: float | None = None, model: str = "") -> None:
        """Reports units (tokens, cents) that were spent, for budgets, quotas and the job's bill.

        The call does not block. When the task or step ends, the reported total replaces its
        declared `cost`. The tasks of a batch share the units equally.

        Call `spend` inside the step that spent the units. Code outside steps runs again in each
        replay, so the units would be counted again.

        **What counts.** Spending counts even if the step fails afterwards, and a replayed step
        spends nothing. Without a budget, the cost of each step is still recorded. The dashboard and
        the history show it. If a worker is killed, spending since the task's last step, spawn,
        checkpoint or stored chunk may not be counted.

        **When a budget is used up.** Only steps and spawns are checked, and the worker logs a
        warning if a task keeps spending outside steps. Clean-up steps, and the steps inside them,
        may still start for 30 seconds. These are the steps in an `except` block, and those with
        `cleanup=True`. Once one of them has spent something, further steps are rejected, so that a
        fallback to another model cannot escape from the budget. A higher budget does not let the
        run continue with a resource that its clean-up has deleted. Add `--from STEP` to
        `coordq retry`, naming the step that created the resource.

        **Children.** To give a sub-agent its own budget and timeout, write `ctx.spawn(research,
        args, budget=20_000, total_timeout=300)`. If it runs out of either, `wait_for` raises
        TaskFailed, which the parent can catch. The tasks and flows that a handler enqueues count
        against its budget too, unless they have their own. A new cap from
        `coordq retry ID --budget UNITS` continues all tasks that have stopped at the old one. The
        task of a question or a turn continues when the task that waits for it does.

        **Listeners.** A message carries the budgets of its sender. The listener's model calls, its
        `spend` and the tasks that it enqueues count against them. Once a budget is used up:

        - A model call through an adapter or `durable_models` is not sent, and raises
          BudgetExceeded.
        - A listener that reports a call of its own with `spend` gets BudgetExceeded from its next
          `publish`, `send`, `ask` or `say`.
        - A listener that spends nothing runs as usual.

        After BudgetExceeded, the message becomes a dead letter without another delivery, and the
        sender's `ask` raises that error too. `coordq retry ID --budget UNITS` delivers such
        messages again, even if the task itself has succeeded. The task that owns the budget is kept
        for a day after the last message, whatever its `result_ttl`. After that, model calls raise
        TaskNotFound.

        **Quotas.** A quota counts a model's tokens even if the budget is in money. For a quota in
        money, give the adapter your price function as both `cost` and `tokens`. The task's other
        limits then count money too.

        Args:
            units: The amount that budgets are charged, and that is shown as the cost.
            tokens: The amount that the quotas of limits are charged. Defaults to `units`. Pass it
                if `units` is a price. Pass 0 for a price that no limit should count, such as the
                fee of a search API.
            model: The model or service that was paid, for `job.cost(by=["model"])`.

        Raises:
            InvalidInput: An amount or the model's name is not valid (`invalid-limit`).
        """
        if not isinstance(model, str) or len(model) > MODEL_NAME_MAX or not model.isprintable():
            message = f"model={model!r:.80}: give a name of up to {MODEL_NAME_MAX} characters."
            raise InvalidInput(message, code="invalid-limit", field="model")
        tokens = units if tokens is None else tokens
        self._spend(units, tokens, model, tokens)

    def _spend(self, units: float, tokens: float, model: str | None, billed_tokens: float) -> None:
        """Charges `units` to budgets and `tokens` to limits. With no `model`, skips the bill."""
        from coordq.work.limits.model import check_units

        units = check_units("spend", units)
        tokens = check_units("tokens", tokens)
        if count := len(self._tasks):
            for task in self._tasks:
                task._spend(units / count, tokens / count, model, billed_tokens / count)  # noqa: SLF001
            return
        with _SPENDING:
            self.spent = check_units("spend", (self.spent or 0.0) + units)
            self._tokens = check_units("tokens", self._tokens + tokens)
            if step := self._step:
                step.scope.run.steps.note_spending(step, units, tokens)
            self._spending = self._spending or RunSpending.of(self._claim, self.agent)
            if model is not None:
                self._spending.add(model, Amount(units, billed_tokens))
            if self._on_spend is not None:
                self._on_spend(self._claim, self.spent, self._tokens, self._spending)
        budget = self._claim.spec.budget
        if budget is not None and self._step is None and self.spent - units >= budget:
            warn_once(
                _log,
                f"task {self.name} keeps spending although its budget is used up. A budget stops "
                "only steps and spawns, so put the calls that cost something into ctx.step",
            )

    def log(self, text: object) -> None:
        """Adds a line to the task's log, which keeps the last 1,000 lines.

        The call does not block, and is not awaited. Lines are truncated to 4,096 characters, and
        are kept for a day.
        """
        if self._reporter is not None and not self._over:
            line = mask_texts(str(text), current_secrets(self._claim))
            self._reporter.log(self._claim, line[:LINE_MAX])

    # -- Durable steps, spawns and waits -----------------------------------------------------------

    @property
    def job_id(self) -> str | None:
        """The ID of the job that this task or message belongs to.

        It is None in a listener whose message was sent from outside a job, and in a batch.
        """
        return None if self._tasks else job_of(self._claim) or None

    @property
    def job(self) -> Any:
        """The `Job` with the ID `job_id`, or None. In an async handler it is an `AsyncJob`."""
        job_id = self.job_id
        return job_id and self._any_client.jobs._handle(job_id)  # noqa: SLF001 - internal API

    @property
    def flow_id(self) -> str | None:
        """The ID of the task's flow, or None if the task is not part of a flow."""
        return self._claim.spec.flow or None

    @property
    def state(self) -> Any:
        """The JSON value last saved with `checkpoint` in any run, or None if there is none."""
        checkpoints = self._checkpoints()
        checkpoints.state_was_read = True
        is_dry_replay = isinstance(self._claim, Claim) and self._claim.dry_replay
        if is_dry_replay and (replay := self._create_run().dry_replay):
            replay.after_checkpoint_was_read()
        return checkpoints.state

    @property
    def step(self) -> StepCaller[ClientT]:
        """Runs a function once, and stores its outcome: `await ctx.step("draft", write, topic)`.

        `ctx.step.options(...)` changes how it is retried and limited. See `coordq.StepCaller`.

        **Results.** A result must be JSON, or have the type of the function's return annotation.
        That includes the responses of a provider's SDK, even with a value that the SDK does not
        know yet. `client.tasks.steps` returns the results, even while the task runs. A task's
        journal holds 100,000 entries, about one for each attempt of a step, each spawn and each
        wait. A longer run calls `continue_as_new`. To vary the model or the tools by user, pass
        their names as arguments of the task.

        A result has the same limits as the result of a task, and goes to the blob store when it is
        over 1 MiB. A replay loads the results again, so return the path or URL of a large file
        instead of its content. The arguments of a step are not stored, so passing it a growing
        message history takes no space.

        **Parallel steps.** If one of them fails, those that are running still finish and are
        stored, but an `asyncio.TaskGroup` cancels them when it gets the error of the last attempt.
        A key that is not safe raises an error with the code `ambiguous-key`. The task then fails
        even if your code catches that error, and only steps that clean up, such as those in the
        `except` block, still start.

        **Retries.** Between two attempts the task holds no worker, and `coordq why` names the step
        and its error. Leave the retries to coordq, since each round of a loop of your own, or of
        tenacity, gets all the attempts again. A step that raises `coordq.RateLimited` is repeated
        later without using an attempt.

        Some errors would be the same in every attempt, so they fail the task at once. These are a
        rejected approval, an expired wait, a budget that is used up, a result that is too large,
        and mistakes such as `ambiguous-key`. Remove the cause and run `coordq retry`, which does
        not repeat the completed steps.

        **After the last attempt.** The handler gets a copy of the error. It has the same class,
        message and cause, and the attributes that hold plain data, but no dataclasses or models.
        The `response` of an error from httpx, requests or an SDK built on them keeps its status,
        its headers and the first 16 KiB of its body. If you need anything else, catch the error
        inside the step and return it in the result. Once the handler has continued after the error,
        every run gets that error, unless you rewind the task.

        **Sagas.** These rules apply to compensations, the steps in an `except` block that undo
        others:

        - A wait, the retry of a step and a deploy do not start a compensation, because the task
          continues afterwards. Only steps are prevented from running in these cases, so do not undo
          anything outside a step.
        - A cancellation reaches only a `try` block that the handler has not left. If its last
          approval is given just before the cancellation, the task succeeds, and nothing is undone.
        - A waiting task without stored steps is usually cancelled without a replay. So if child
          tasks make the bookings, begin the saga with a step, such as one that chooses their
          reference.
        - Run branches that compensate for themselves in a `TaskGroup`. When one of them fails,
          `asyncio.gather` neither cancels the others nor waits for them, so the task ends without
          their compensations.
        - A step that has failed or was cancelled may have had its effect. A compensation for such a
          step has to accept a booking that does not exist.
        - After the `timeout` of a step, a plain function continues in its thread, and may book
          after the compensation has run. Use an async function, or the timeout of your HTTP client.
        - `coordq show` lists a failed compensation with its errors. If the task has failed because
          of a step, `coordq retry` continues with that compensation. It never continues the saga
          with a booking that was released.
        - Once the budget is used up, the first compensation that calls `spend` is the last one to
          run, and none starts after 30 seconds. The task then fails with `budget-exceeded`,
          although some bookings stand. So leave cancellation fees out of the budget, or run the
          free compensations first. `coordq retry ID --budget UNITS` runs the remaining ones. Do
          that before a rewind, which would make those bookings a second time.

        **Effects outside steps.** If a replay is about to repeat a write outside a step, the task
        is held first (`effect-repeated`). This applies to a POST, PUT, PATCH or DELETE request, a
        mail, an SQL `INSERT`, and an `UPDATE` such as `n = n + 1`. These calls pass:

        - A request with an `Idempotency-Key` header. A bare UUID does not count, since Stripe's SDK
          and others make one up for each call, so give them `ctx.idempotency_key`. A worker cannot
          tell whether any other key is the same in each run.
        - Model calls. The task's log warns of each line that pays for a call again.
        - Searches, GraphQL queries, requests for a token, upserts and other SQL.
        - Logging, telemetry, imports, the hooks of middleware, and coordq's own traffic.
        - Commands, appends to files, and SQLite files that are temporary, in a workspace, or a
          library's.

        A call counts as a repeat if a stored step, spawn or wait follows it. After a crash, a
        timeout or a shutdown, a call that follows the last stored step is held too. A retry after
        the handler's own error may repeat what follows its last stored step, and a task without a
        journal is never held.

        A worker misses the clients that a rehearsal cannot see. It also misses a call that directly
        follows a wait, if the run crashed before it began another step, or if the wait ended in
        memory and the next step has not finished.

        After `coordq resume`, the task may repeat that call in all its later replays, but another
        line holds it again. If you move the call into a step under `ctx.patched`, a held task skips
        the new step if it has stored a later call, and otherwise runs it.
        """
        handler = self._handler
        options = StepOptions(
            self._max_attempts,
            self._claim.spec.backoff or (handler.backoff if handler else Backoff()),
            handler.retry_on if handler else (Exception,),
            handler.no_retry_on if handler else (),
        )
        return StepCaller(self._run_step, options)

    def _run_step(self, options: StepOptions, key: object, fn: Any, args: Any, kwargs: Any) -> Any:
        if not isinstance(key, str) or not key or not callable(fn):
            raise InvalidInput(
                'ctx.step takes a key, a function and its arguments: write ctx.step("plan", plan, '
                "topic), not plan(topic)."
            )
        # Escape surrogates, which are not valid UTF-8. A key built from a file name may contain
        # them.
        key = key.encode(errors="backslashreplace").decode()
        # Shorten a long key, such as a URL or a prompt. The appended hash keeps the key unique.
        if len(key) > KEY_MAX:
            key = f"{key[: KEY_MAX - 25]}…{value_digest(key)}"
        is_awaited = self._is_awaited()
        run = self._durable_run("step", is_clean_up=options.cleanup)
        self._refuse_inside_transaction("step")
        steps = run.steps
        call = steps.identify(key, partial(fn, *args, **kwargs), options)
        run.cancellation.note_step(call)
        if is_awaited:
            return self._must_be_awaited("step", steps.run(call))
        return steps.run_blocking(call, self._refuse_uncommitted_step)

    def workspace(self, *, exclude: Sequence[str] = ()) -> WorkspaceBlock:
        """Gives the task a private folder that survives crashes, retries and waits.

        Write `with ctx.workspace() as folder`, or `async with` in an async task. The folder is a
        `Path`, which is the same on every worker. It is empty when the block is entered, and is
        removed when the block is left.

        What the handler puts there before the block's first step is not stored, since a replay
        creates it again. Every later change is stored with the outcome of a step, and a replay
        restores it with that outcome. `client.tasks.save_files` reads the stored files.

        **The starting point** is what the folder holds before the first step. coordq does not
        compare its files between runs, but a replay is held if stored changes write into a folder
        that it lacks. So if a folder's name could change between runs, create it before the first
        step, where coordq notices that. Run a build tool that compares modification times, such as
        `make`, in a step, because in a replay the starting point is newer than the restored edits.
        If an agent installs packages into an excluded folder, tell it in its prompt to install them
        again when they are missing.

        **What is stored.** A step stores new and changed files, deletions, permissions,
        modification times, symbolic links and empty folders. A model call does not scan the folder.
        What changes between steps is stored with the next step, before a wait, or at the end of a
        block that raises no error. For that purpose, the block adds steps whose keys begin with
        `<workspace>`. So use `patched` to add a workspace while tasks are in progress.
        `coordq show` and the dashboard say how many files each step has changed. Each version of a
        file is kept until the task expires, or until a nearly full Redis deletes it.

        **Failed and parallel steps.** A step that runs again, also after a rewind, starts from the
        stored files. A step whose error reaches the handler keeps its files, and so does a failed
        attempt of a node with LangGraph's `RetryPolicy`. A step that finishes while another one is
        running also stores what the other has written so far. If that other step is then
        interrupted, it may find its own half-written output, and the task's log warns about that.
        So let parallel steps overwrite their files instead of appending to them. Start the threads
        and asyncio tasks that use the folder inside the block, and give each its own files.

        **Limits.**

        - The scans take longer with more files, so exclude large folders of dependencies.
        - Open and close a file within one step. A replay cannot restore its position or its buffer.
        - What a background process writes after the last stored step is lost in a crash. A process
          that you do not stop could write into the folder of the task's next run.
        - The order in which a folder lists its files is not restored. Sort a listing that you make
          outside a step.
        - Hard links come back as separate files, and the setuid, setgid and sticky bits are
          dropped. Pipes and sockets are not stored, and the task's log says so.
        - A scan compares sizes and times, so it may miss writes through a memory map that stays
          open across steps, apart from SQLite's. In a file with several hard links, it also misses
          an edit that keeps both the size and the modification time.
        - A task has one workspace at a time. `checkpoint` and `continue_as_new` cannot be called
          inside the block.
        - coordq never follows a link out of the folder, and other users of the machine cannot read
          it. Do not mount anything inside the folder, since all of its contents are removed.

        **The disk.** The folder is `coordq-workspace-<task ID>/files` in the temporary folder, or
        in `COORDQ_WORKSPACE_DIR`, which must be an absolute path on a local file system. A replay
        at another path is held until a worker with the right path continues it. Each worker removes
        the folders that dead workers have left behind, when it starts and then once a minute. If an
        earlier run still uses the folder, as on a frozen worker, the task waits for that run to
        end, or continues on another machine.

        **Tests.** `FakeContext` and the test workers give the task a real folder, and restore its
        files as a worker does. If a test passes a `FakeContext` to a function that is not a task,
        only the failed step is called again, so it finds what its failed attempt has written.

        **Files outside a workspace.** Unless the task has `check_files=False`, a worker notes the
        files that steps and nodes create, edit or delete elsewhere, also through commands and
        SQLite. A replay that lacks such a change is held before anything new runs. This happens on
        another disk, and when the handler's own set-up writes the original again. If another task
        has changed the file since, the task is held only if the file is back at its original
        content, or if a file that Python code wrote below the worker's folder is gone. The check
        has these limits:

        - It notes at most twenty files and twenty deletions, and forgets the files that the task
          has created and removed again.
        - Around a step that starts a command, it compares up to 2,000 entries of the command's
          folder, apart from `node_modules` and virtual environments. What other tasks write there
          meanwhile counts too. It misses what the command writes elsewhere, so pass `cwd=` instead
          of `cd`.
        - A blocking call in async code, such as `subprocess.run`, waits at most 20 ms for that
          scan, so the check may miss what the call deletes in a large folder.
        - A change of a SQLite file counts for the steps that have run a statement other than
          `SELECT` on it. With Django, any query counts. If a connection has its own `factory` or
          its own thread, as in aiosqlite, the change counts for all steps that the process is
          running.
        - It misses what other libraries in C write, and new links, empty folders and changed
          permissions.
        - It leaves out the caches and lock files that commands and SQLite write, such as
          `http_cache.sqlite`. Source code such as `cache.py` counts.
        - It leaves out hidden names such as `.git`, apart from a project's well-known ones, such as
          `.github`, `.gitignore` and `.env`.
        - It leaves out bytecode, `*.log` files and folders named `log` or `logs`. Files in the
          temporary folder count only if the worker was started inside it.

        Args:
            exclude: Patterns such as "node_modules", "*.tmp" or "build/cache". Files and folders
                whose name or relative path matches one are neither stored nor restored. A name
                matches at any depth, and a path such as "/build" only from the top of the folder.

        Raises:
            InvalidInput: The block is inside a step, a node or another workspace, or a task without
                `isolation="process"` changes its working directory to the folder.
            PayloadTooLarge: A step's changes cannot be stored (`files-too-large`). That is the case
                above 45 MiB, and without a blob store above 1 MiB once they are compressed and
                encoded. The task fails even if the handler catches the error, and the message names
                the largest file or folder.
            CoordqError: The folder cannot be created, read or written (`workspace-unusable`).
        """
        from coordq.work.replay.files.block import WorkspaceBlock

        return WorkspaceBlock(self, exclude)

    @overload
    def emit(self: Context[AsyncClient], chunk: Any) -> Coroutine[Any, Any, None]: ...
    @overload
    def emit(self: Context[Client], chunk: Any) -> None: ...
    def emit(self, chunk: Any) -> Any:
        """Adds a chunk (JSON or a model, up to 64 KiB) to the output that `handle.stream()` reads.

        The chunk is sent in the background, and is stored before its step or run ends. The call
        waits for Redis only if 100 chunks or 64 KiB are still on their way.

        If a step fails or runs again, readers are told to drop its chunks. Outside steps, a chunk
        that an earlier run has emitted is not sent again. At the first chunk that differs, readers
        get a drop for the rest.

        An idle worker sends a chunk at once. While more keep coming, a process sends the chunks of
        all its tasks together, every 100 ms. A task's chunks are stored before its next step
        result, spawn or checkpoint, and before it waits or ends. A worker that is killed may lose
        its last few chunks, which no reader has seen.

        Chunks are sent by the worker's event loop, so an async handler that blocks the loop can
        delay them. If the handler has blocked for 50 ms since its last chunk, the call waits for
        Redis. With a blocking client, use a `def` handler or step. Call `emit` without `await`
        there, and in the threads of an async handler.

        To report a tool's progress, emit a dict inside its step, such as
        `{"tool": "search", "status": "started"}`. Readers should then join only the chunks that are
        strings.

        Cancelling a task leaves its chunks in place, and its stream ends with the state
        `cancelled`. To continue a conversation from what the user saw, read the stream again, and
        pass the joined chunks to the next run.

        Raises:
            InvalidInput: A value is not valid.
            PayloadTooLarge: The value is too large.
        """
        outer = self._enclosing
        emitter = outer.id if outer else ""
        return self._run_on_backend("emit", lambda run: run.output.emit(emitter, chunk))

    @overload
    def patched(self: Context[AsyncClient], name: str) -> Coroutine[Any, Any, bool]: ...
    @overload
    def patched(self: Context[Client], name: str) -> bool: ...
    def patched(self, name: str) -> Any:
        """Returns whether to take a new path in the code: `if await ctx.patched("review"): ...`.

        Use it to add, remove or change steps, spawns and waits while tasks are in progress. Delete
        the call and the old path once the tasks from before the change have ended.

        `coordq check-replay` tells you when that is safe. A task keeps its answer until it
        continues as new. The exception is a rollback before the new path has stored anything. The
        task then follows the old code, and gets false from then on.

        You need no patch for the calls before a checkpoint, once the handler has read `state`. You
        may also change the proposal of an approval until the task has acted on the answer. The
        person is then asked again, even after a rollback.

        A replay compares keys and types. It does not notice the following changes, so avoid them or
        put them under `patched`:

        - Swapping or removing calls with the same key that follow each other, such as two sleeps.
          Give each its own key, as in `ctx.sleep("30d", key="grace period")`.
        - Adding a wait directly before others with the same key and proposal. They differ only by
          their order, so their answers shift.
        - Renaming a step inside an unfinished step. The renamed step runs again.
        - Renaming a step that has stored nothing, because it was running at a crash or was
          rate-limited. It gets a new idempotency key.
        - Changing the logic between calls, so that the same stored result leads to another
          decision.
        - Adding `publish` or `emit` before the place at which the replay stops. These calls take
          effect.
        - Renaming a signal for which a task is waiting. Nothing wakes that task, so it is not held,
          but `coordq check-replay` reports it.

        Args:
            name: The name of the change. A task gets the same answer for it in all places and runs.

        Returns:
            False if the task had already passed this place with the old code, and otherwise true.

        Raises:
            InvalidInput: The name is not valid, or the call is inside a step (`inside-step`).
        """
        check_key(name)
        if not name:
            raise InvalidInput('ctx.patched needs the name of the change: ctx.patched("review").')
        self._refuse_inside_step("patched")
        return self._run_on_backend("patched", lambda run: run.patched(name))

    @overload
    def checkpoint(self: Context[AsyncClient], state: Any) -> Coroutine[Any, Any, None]: ...
    @overload
    def checkpoint(self: Context[Client], state: Any) -> None: ...
    def checkpoint(self, state: Any) -> Any:
        """Saves `state` (any JSON, up to 1 MiB), so that a later run can continue from here.

        It replaces the previous checkpoint, and is deleted when the task has succeeded. Returns
        once Redis has stored the state. If the claim is lost, the run is stopped here, before it
        does anything twice.

        If you combine checkpoints with steps, give the steps, waits and child tasks of each
        iteration their own keys, such as `f"page {page}"`. Make calls that every run needs before
        you read `state`.

        Raises:
            InvalidInput: A value is not valid.
            PayloadTooLarge: The value is too large.
        """
        body = dump_checkpoint(self._claim.spec.name, state)
        self._refuse_inside_step("checkpoint")
        self._refuse_inside_workspace("checkpoint")
        self._refuse_inside_transaction("checkpoint")
        return self._run_on_backend("checkpoint", lambda run: run.save_checkpoint(body))

    @overload
    def spawn(
        self: Context[AsyncClient],
        task: str | TaskFunction[..., Any],
        args: Mapping[str, Any] | None = None,
        /,
        *,
        key: str = "",
        after: Iterable[Id | HasTaskId] = (),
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
        after: Iterable[Id | HasTaskId] = (),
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
        after: Iterable[Id | HasTaskId] = (),
        detached: bool = False,
        **options: Unpack[TaskOptionsDict],
    ) -> Any:
        """Creates a child task and returns its ID.

        The child is created only once, however often this task is replayed. Each run must pass the
        same task and arguments, or this task is held. Spawn all related children before you wait
        for them.

        The child's result is kept while this task can run again, and for at least a day (see
        `result_ttl`). The child is cancelled with this task, and inherits its tenant and budgets.
        The call raises BudgetExceeded if a budget is used up. In a flow, the child joins the flow,
        which does not end before the child does.

        The child does not inherit this task's queue, priority or headers, which you can pass as
        options. It continues after this task has succeeded or failed.

        Each call takes a round trip to Redis. If you pass the calls to `asyncio.gather`, up to 20
        children share a round trip, and are still enqueued in order. Children are sent one by one
        if they join a flow, use `after` or `on_full="shed"`, belong to another shard, or have more
        than about 13 kB of arguments.

        A child that another shard loses in a failover is spawned again. If it was spawned inside a
        step or before a checkpoint, coordq checks this only until the end of the run that stores
        the step or checkpoint.

        Args:
            task: The child's task name or function.
            args: The child's arguments.
            key: Identifies the child among this task's children, and names its node in a flow.
                Defaults to the task name. Spawns in different asyncio tasks or threads need
                different keys.
            after: The IDs of tasks that must succeed first.
            detached: If true, the child does not join the flow, and continues when this task or its
                flow is cancelled. Its result is kept beyond `result_ttl` only once it has been
                waited for.
            **options: As in coordq.TaskOptionsDict, except `id`.

        Raises:
            InvalidInput: A value is not valid, parallel calls use the same key (`ambiguous-key`),
                or the child would be nested too deeply (`depth-limit-exceeded`).
            Refused: The flow was cancelled (`flow-ended`).
        """
        check_key(key)
        context_arguments.check_spawn(task, args, options)
        parents = (after,) if isinstance(after, str) else after
        after_ids = tuple(context_arguments.id_of(parent) for parent in parents)
        if after_ids and options.get("at") is not None:
            raise InvalidOption(
                "at= cannot be combined with after=: the child starts when those tasks have ended. "
                "Use delay, which counts from then.",
                option="at",
            )
        step = self._step
        task_name = task if isinstance(task, str) else task.name
        name = key or task_name
        # The child's ID is derived from its key, so every run must compute the same key.
        occurrence = self._count(f"spawn {name}", "spawn", key)
        child_key = name if occurrence == 1 else f"{name}#{occurrence}"
        # Raise if two children would get the same key. The second child with the key "a" is renamed
        # "a#2", but the handler may also pass "a#2" as an explicit key.
        if "#" in child_key:
            subject = f"child {child_key}"
            if self._count(subject, "spawn", key) > 1:
                where = f"after another call has made {child_key!r}"
                raise self._fail(ambiguous_key("spawn", key, where))
        if outer := self._enclosing:
            child_key = f"{outer.id}/{child_key}"
        child_key = self._in_this_round(child_key)
        child = SpawnRequest(task, args, child_key, bool(key), after_ids, options, detached)
        return self._run_on_backend("spawn", lambda run: run.spawns.spawn(name, child, step))

    @overload
    def run_plan(
        self: Context[AsyncClient],
        name: str,
        /,
        *,
        again: bool = False,
        **options: Unpack[TaskOptionsDict],
    ) -> Coroutine[Any, Any, dict[str, str]]: ...
    @overload
    def run_plan(
        self: Context[Client],
        name: str,
        /,
        *,
        again: bool = False,
        **options: Unpack[TaskOptionsDict],
    ) -> dict[str, str]: ...
    def run_plan(
        self: Any, name: str, /, *, again: bool = False, **options: Unpack[TaskOptionsDict]
    ) -> Any:
        """Starts the items of a plan as they become ready, and waits until it is done.

        It spawns the task that `client.plans.run` describes, and waits without holding a slot. So
        the items share the budgets, tenant and trace of this task, and are cancelled with it.

        Args:
            name: The name of the plan.
            again: Whether to restart the items whose tasks have failed or were cancelled.
            **options: As in `spawn`, such as a `budget` for this plan alone. The `queue` defaults
                to this task's queue, and the `result_ttl` to a day.

        Returns:
            A mapping from each item to its task ID. Items completed without a task are left out.

        Raises:
            TaskFailed: Items have failed or can never start, and the message names them. It is
                also raised if there is no such plan, or if another task is running it.
        """
        self._refuse_inside_step("run_plan")
        arguments = {"plan": check_name("plan", name), "again": bool(again)}
        options.setdefault("queue", self._claim.queue)
        # The plan is run by a child task. Keep that child's record for a day, because this task's
        # timeline finds the plan's items through it.
        options.setdefault("result_ttl", "1d")
        driver = self.spawn(PLAN, arguments, key=f"plan.{name}", **options)
        if not self._is_awaited():
            return self.wait_for(driver)

        async def wait_for_driver() -> Any:
            return await self.wait_for(await driver)

        return self._must_be_awaited("run_plan", wait_for_driver())

    @overload
    def wait_for(
        self: Context[AsyncClient],
        tasks: Id | HasTaskId | Iterable[Id | HasTaskId],
        *,
        timeout: Duration | None = None,
        key: str = "",
        return_errors: bool = False,
    ) -> Coroutine[Any, Any, Any]: ...
    @overload
    def wait_for(
        self: Context[Client],
        tasks: Id | HasTaskId | Iterable[Id | HasTaskId],
        *,
        timeout: Duration | None = None,
        key: str = "",
        return_errors: bool = False,
    ) -> Any: ...
    def wait_for(
        self,
        tasks: Id | HasTaskId | Iterable[Id | HasTaskId],
        *,
        timeout: Duration | None = None,
        key: str = "",
        return_errors: bool = False,
    ) -> Any:
        """Waits until tasks have ended, without holding a slot; returns their results, in order.

        Given a session, it waits until that is closed, and returns its turns without the notices.
        If the budget has stopped a speaker, it raises BudgetExceeded.

        If tasks would wait for each other, one of them becomes a dead letter (`dependency-cycle`).

        The result of a detached child, or of a task whose ID you only pass around, can expire
        before this call asks for it. When the timeout passes, the tasks continue.

        Args:
            tasks: Up to 10,000 IDs or handles. A single ID or handle gives a single result instead
                of a list. If a failed task has a fallback, the fallback's result is used.
            timeout: How long to wait.
            key: Distinguishes this wait from other waits for the same tasks.
            return_errors: Return TaskFailed and TaskCancelled among the results, instead of raising
                the first.

        Raises:
            InvalidInput: An ID belongs to a flow. This task is not retried for it.
            TaskFailed: One of the tasks has used up its attempts. This task is not retried for it.
            TaskCancelled: One of the tasks was cancelled. This task is not retried for it.
            AskFailed: A speaker of the session has failed. This task is not retried for it.
            Refused: The session was closed by a cancel (`session-closed`).
            WaitExpired: The timeout has passed. The task is not retried for it.
            TaskNotFound: There is no such task, or it has expired.
        """
        if getattr(tasks, "_is_session", False):
            work = _bus_waits().wait_for_session(self, context_arguments.id_of(tasks), timeout, key)
            return self._must_be_awaited("wait_for", work)
        single = context_arguments.is_single(tasks)
        ids = [context_arguments.id_of(task) for task in context_arguments.as_list(tasks)]
        if len(ids) > WAITED_MAX:
            raise InvalidInput(f"ctx.wait_for takes up to {WAITED_MAX:,} tasks: split the list.")
        wait = self._wait("wait_for", key, timeout=timeout, about=value_digest(sorted(ids)))
        return self._run_on_backend(
            "wait_for",
            lambda run: run.waits.results_of(wait, ids, single=single, return_errors=return_errors),
        )

    @overload
    def wait_approval(
        self: Context[AsyncClient],
        key: str = "",
        *,
        proposal: Any = None,
        timeout: Duration | None = None,
    ) -> Coroutine[Any, Any, Approval]: ...
    @overload
    def wait_approval(
        self: Context[Client],
        key: str = "",
        *,
        proposal: Any = None,
        timeout: Duration | None = None,
    ) -> Approval: ...
    def wait_approval(
        self, key: str = "", *, proposal: Any = None, timeout: Duration | None = None
    ) -> Any:
        """Waits until a person approves. Returns a `coordq.Approval` with `by`, `note` and `value`.

        Each call needs its own approval, even with the same key.

        To require two people, wait twice and compare `approval.by`. To ask the user a question,
        pass it as the proposal, and read the answer from `approval.value`. `coordq show` lists the
        answers that the task has read. `coordq doctor` says how many approvals are open, and how
        old the oldest one is.

        If a rejection or a timeout fails the task, `coordq retry` makes it ask again, with a new
        request. An earlier rejection stands if that request times out, or loses a race against
        another wait such as a sleep. If the handler has run further steps after the error, as a
        saga does, the answer stays until you rewind the task.

        Args:
            key: The name of the approval; it is required.
            proposal: What the person is asked to approve: JSON or a model, up to 256 KiB. If a
                later run has a different proposal, the person is asked again, so compute the
                proposal in a step.
            timeout: How long to wait.

        Raises:
            ApprovalRejected: The person said no. The task is not retried for it.
            WaitExpired: The timeout has passed. The task is not retried for it.
            InvalidInput: Parallel calls use the same key (`ambiguous-key`).
            PayloadTooLarge: The value is too large.
        """
        if key == "":
            text = 'ctx.wait_approval needs a key, as in ctx.wait_approval("publish").'
            raise self._fail(InvalidInput(text, code="ambiguous-key"))
        text, about = context_arguments.dump_proposal(key, proposal)
        wait = self._wait("wait_approval", key, timeout=timeout, about=about)
        wait.proposal = text
        return self._wait_until(wait)

    @overload
    def wait_signal(
        self: Context[AsyncClient],
        name: str,
        *,
        timeout: Duration | None = None,
        key: str = "",
    ) -> Coroutine[Any, Any, Any]: ...
    @overload
    def wait_signal(
        self: Context[Client], name: str, *, timeout: Duration | None = None, key: str = ""
    ) -> Any: ...
    def wait_signal(self, name: str, *, timeout: Duration | None = None, key: str = "") -> Any:
        """Waits for `client.tasks.signal` or `signal_with_start`. Returns the value.

        Signals that were sent to the task's unique key come first, in their order.

        Among signals that came before the wait, the task gets the oldest that it has not received.
        If a task spawns a child with the same task name, the child continues from the same position
        in those signals, so it does not receive those that its parent has read.

        To steer a running agent, send it a signal with a `ttl`, as in
        `client.tasks.signal(f"steer.{task_id}", text, ttl=3600)`. Before each call of the model,
        and outside any step, the agent calls `ctx.wait_signal(f"steer.{ctx.task_id}", timeout=0)`
        and suppresses WaitExpired. Each check takes the oldest unread signal, and adds an entry to
        the journal. The handler may run again from its start after a check, so keep all calls in
        steps. A signal that arrives after the last check is not read.

        Raises:
            WaitExpired: The timeout has passed. The task is not retried for it.
        """
        wait = self._wait("wait_signal", key, timeout=timeout, about=check_name("signal", name))
        return self._wait_until(wait)

    @overload
    def wait_first(
        self: Context[AsyncClient],
        *,
        signals: str | Iterable[str] = (),
        approvals: str | Iterable[str] | Mapping[str, Any] = (),
        tasks: Id | HasTaskId | Iterable[Id | HasTaskId] = (),
        timeout: Duration | None = None,
        key: str = "",
    ) -> Coroutine[Any, Any, Winner]: ...
    @overload
    def wait_first(
        self: Context[Client],
        *,
        signals: str | Iterable[str] = (),
        approvals: str | Iterable[str] | Mapping[str, Any] = (),
        tasks: Id | HasTaskId | Iterable[Id | HasTaskId] = (),
        timeout: Duration | None = None,
        key: str = "",
    ) -> Winner: ...
    def wait_first(
        self,
        *,
        signals: str | Iterable[str] = (),
        approvals: str | Iterable[str] | Mapping[str, Any] = (),
        tasks: Id | HasTaskId | Iterable[Id | HasTaskId] = (),
        timeout: Duration | None = None,
        key: str = "",
    ) -> Any:
        """Waits for the first of up to 100 signals, approvals and tasks, or for a timeout.

        The remaining waits are withdrawn: their approvals can no longer be answered, and any
        signals that Redis has stored for them are left for later waits. Tasks keep running.

        If some events have happened before the call, the task that ended first wins, and otherwise
        the oldest kept signal. With several approvals, an answer has to name its key or its
        request, and a late answer raises Conflict. If several tasks wait for one signal, send it
        with a `ttl`, so that it is kept even when it wakes another task.

        Wait for a task that has lost later, or cancel it with `ctx.step("cancel",
        ctx.client.tasks.cancel, child)`. In a flow, its failure counts like that of any child that
        nobody waits for. Tasks that wait for each other fail with `dependency-cycle`, even if a
        signal or the timeout could have ended the wait.

        **Several waits at once.** `asyncio.gather`, a `TaskGroup` and `asyncio.as_completed` work
        with all waits. The answers may come in any order, and the timeouts run at the same time.
        The waits begin when the handler has nothing else to do, so running steps finish first. Up
        to 100 waits for tasks and 100 other waits are open at a time, and further ones begin as
        these end. `asyncio.wait` can race waits too, but its losers stay open until the task waits
        again or ends, so a person may still answer an approval that no longer matters.

        **Unsupported waits.** A handler's timers end with its run, so the following code could wait
        forever. The task fails with `unsupported-wait` instead, and is not retried:

        - `asyncio.timeout` or `asyncio.wait_for` around a wait, or `loop.call_later` with
          `task.cancel`, `event.set` or the like. Use the `timeout` of the wait.
        - A `timeout` of `asyncio.wait`, `as_completed` or a thread's future, or a race of a wait
          against `asyncio.sleep`, even inside functions. Use `wait_first` with a `timeout`.
        - A race of a wait against a step. Use `spawn`, and `wait_first` with `tasks`.
        - A race of a wait in a thread against other threads. Use `wait_first`.
        - A wait in the background, while the handler polls or works outside steps for two seconds.
          Use `wait_first`.
        - A wait in the background, while a loop of steps runs under an asyncio timeout. This fails
          after 30 seconds. Steps count as a loop if a key repeats, or if there are 100 of them. Use
          the `timeout` of the steps, and `total_timeout`.

        **Steps beside a wait.** A wait cannot win against a step that is called inside another
        function, since it begins only when that step has ended. If a handler runs one step after
        another beside a wait, its run ends from time to time to check for an answer, and is
        replayed at once. That happens every 2 seconds at most, less often for long replays and
        parallel steps, and not while an asyncio timeout is running. To notice a kept signal after
        each step, call `ctx.wait_first(signals=[...], timeout=0)`.

        **Background work beside a wait.** Clients of websockets and MCP servers start an asyncio
        task that reads their connection. Before any wait begins, each background task gets two
        seconds to reach its next step, spawn or wait, which count against the task's `timeout`. One
        that never calls `ctx` delays the first wait, and is ignored at later ones. So start a
        connection or a heartbeat once, and not for each wait. Timers that libraries start with
        `loop.call_later` delay nothing.

        Background tasks keep running while the run stays in memory, for ten seconds at most. Their
        reports of `progress` are dropped then, and a step or `emit` ends such a task until the next
        replay. `coordq why` names the background work of a suspended task, and the worker logs a
        warning when it first interrupts that work. Put work that has to finish into a step, and use
        `sleep` for a delay in a branch.

        Do not write a watchdog that sleeps and then cancels a wait, since coordq cannot tell it
        from a heartbeat. One that fires within two seconds wins. One that fires while the run is in
        memory cancels the wait, unless its answer has just come, but takes twice its time, because
        every replay starts it from zero. A later one is interrupted, and the task keeps waiting.

        Args:
            signals: The signal names.
            approvals: The approval keys, or a mapping from each key to its proposal.
            tasks: The task IDs or handles.
            timeout: How long to wait. After that, the winner has the kind "timeout".
            key: Distinguishes this wait from parallel waits with the same arguments.

        Returns:
            A `coordq.Winner` with `kind`, `name` and `value`. Every later run gets the same one.

        Raises:
            ApprovalRejected: A rejection came first. The task is not retried for it.
            TaskFailed: The first task to end has failed. This task is not retried for it.
            TaskCancelled: The first task to end was cancelled. This task is not retried for it.
            TaskNotFound: There is no such task, or it has expired.
            InvalidInput: There is nothing to wait for, or there are more than 100 alternatives.
            PayloadTooLarge: The proposals exceed 256 KiB in total.
        """
        alternatives = context_arguments.alternatives_of(signals, approvals, tasks)
        if not all(alternative.key for alternative in alternatives):
            text = "Each approval of ctx.wait_first needs a key."
            raise self._fail(InvalidInput(text, code="ambiguous-key"))
        if not alternatives and timeout is None:
            raise InvalidInput("ctx.wait_first needs signals=, approvals=, tasks= or timeout=.")
        about = digest(sorted(other.subject for other in alternatives))
        wait = self._wait("wait_first", key, timeout=timeout, about=about)
        wait.alternatives = alternatives or [Suspended("time", wait.key)]
        return self._run_on_backend("wait_first", lambda run: self._winner_of(run, wait))

    @overload
    def sleep(
        self: Context[AsyncClient], seconds: Duration, *, key: str = ""
    ) -> Coroutine[Any, Any, None]: ...
    @overload
    def sleep(self: Context[Client], seconds: Duration, *, key: str = "") -> None: ...
    def sleep(self, seconds: Duration, *, key: str = "") -> Any:
        """Waits for a time such as 30 or "2h", at most 366 days, without holding a slot.

        For work that repeats forever, use a schedule. To poll an external job, start it in a step,
        and raise `coordq.Snooze(60)` until it is done.

        Args:
            seconds: How long to sleep.
            key: The name of this sleep. Without one, sleeps are told apart only by their order, so
                a replay cannot notice when a deploy removes the first of two in a row.
        """
        return self._wait_until(self._wait("sleep", key, timeout=seconds))

    @overload
    def sleep_until(
        self: Context[AsyncClient], when: datetime, *, key: str = ""
    ) -> Coroutine[Any, Any, None]: ...
    @overload
    def sleep_until(self: Context[Client], when: datetime, *, key: str = "") -> None: ...
    def sleep_until(self, when: datetime, *, key: str = "") -> Any:
        """Waits until a point in time, without holding a slot.

        Once the sleep has begun, a replay does not move its end or repeat it. So you may compute
        the time from the clock, as for "tomorrow at nine".

        Args:
            when: A datetime with a time zone. If it has passed, the task continues without delay.
            key: The name of this sleep, as in `sleep`.

        Raises:
            InvalidOption: `when` is not a datetime with a time zone in the years 1970 to 2241
                (`invalid-time`).
        """
        if not isinstance(when, datetime):
            raise invalid_time(
                "when", f"{when!r:.80} is not a datetime. For a duration, use ctx.sleep."
            )
        # Use Redis's clock, except under an InlineRunner. There the test may have frozen the local
        # clock, so use that clock instead.
        now_ms = clock.redis_now_ms() if inline.runner is None else clock.now_ms()
        left_ms = to_unix_ms(when, "when") - now_ms
        wait = self._wait("sleep_until", key, timeout=None)
        wait.ends_at = clock.monotonic() + left_ms / 1000
        return self._wait_until(wait)

    @overload
    def continue_as_new(
        self: Context[AsyncClient], args: Mapping[str, Any] | None = None, /
    ) -> Coroutine[Any, Any, NoReturn]: ...
    @overload
    def continue_as_new(
        self: Context[Client], args: Mapping[str, Any] | None = None, /
    ) -> NoReturn: ...
    def continue_as_new(self, args: Mapping[str, Any] | None = None, /) -> Any:
        """Ends the handler, and starts the task again with new arguments and an empty journal.

        It never returns. Steps in `finally` blocks run, as after `return`. The task keeps its id,
        its options, its budget, its output, its unfinished children and its record of the signals
        that it has received. Its steps and its checkpoint are deleted, and its attempts count from
        1 again.

        The task also keeps its unique key, its unread signals and the end of its total timeout.
        Handles, parents and flows get the result of the last round. Each round has its own
        approvals and idempotency keys, and its own keys for children and messages. The blob store
        deletes the large values of earlier rounds after eight days. A new round goes to the back of
        its queue, and counts as a start for limits.

        Dependencies close without an error. To keep a sandbox for all rounds, pass its name on, and
        delete it in `except (Exception, asyncio.CancelledError)` and before the last `return`.

        Unfinished children are still cancelled with the task. To wait for one in the next round,
        pass its ID in the arguments. A flow keeps all its tasks until it ends, so a long-lived task
        in a flow should spawn with `detached=True`.

        With a `FakeContext`, the task returns None, and `ctx.continued_with` has the new arguments.

        Args:
            args: All arguments of the next run, by name. The current ones are not carried over.

        Raises:
            InvalidArguments: The arguments do not match the handler, or would change the key of one
                of its limits. Nothing is changed then.
            InvalidInput: It was called inside a step (`inside-step`).
            PayloadTooLarge: The arguments are too large.
        """
        from coordq.base.json_fields import read_json
        from coordq.work.tasks.options.key_templates import check_same_limits, has_templates
        from coordq.work.values.blob_reference import VALUE_MAX
        from coordq.work.values.payload import dump_args
        from coordq.work.values.value_details import changed_headers

        self._refuse_inside_step("continue_as_new")
        self._refuse_inside_workspace("continue_as_new")
        run = self._durable_run("continue_as_new")
        if run.cancellation.earlier_reason:
            run.cancellation.handler_saw_stop = True
            raise asyncio.CancelledError
        if self._handler is not None and isinstance(args, Mapping | None):
            args = self._handler.signature.bind((), args or {}, by_name=True)
        arguments = dump_args(self.name, args, VALUE_MAX)
        if self._handler is not None:
            # Fail now if the next run would reject the arguments.
            self._handler.bind_json(arguments)
            if has_templates(limits := self._handler.declared_options.get("limits")):
                old_args = read_json(self._claim.args)
                check_same_limits(self._claim.spec, limits, old_args, read_json(arguments))
        run.next_headers = changed_headers(self._claim.spec.headers, args)
        run.requested_arguments = arguments
        raise mark_replayed(ContinuedAsNew(arguments))

    # -- Reading and answering messages ------------------------------------------------------------

    @property
    def message(self) -> Any:
        """The `coordq.fleet.bus.model.Message` being handled, or None outside listeners."""
        delivery = self._message_source()
        return delivery.message if delivery else None

    def _message_source(self) -> Any:
        """Returns the claim of a plain listener, the `TaskDelivery` of a durable one, or None."""
        claim = self._claim
        if not isinstance(claim, Claim):
            return claim
        if claim.spec.delivery and self._delivery is None:
            with features.loading:
                from coordq.fleet.bus.listeners.delivery_task import TaskDelivery
            self._delivery = TaskDelivery(claim, self.agent)
        return self._delivery

    @property
    def session(self) -> Any:
        """The session that the current message belongs to, for calls like `ctx.session.say`.

        If the listener runs again, its turns are deduplicated as in `publish`. Raises
        CoordqError outside a session.
        """
        delivery = self._message_source()
        speaker = delivery.session_speaker if delivery else None
        if speaker is None:
            raise CoordqError(
                "The message belongs to no session; use client.sessions.get(id, agent=...)."
            )
        return self._any_client.sessions._for_handler(speaker)  # noqa: SLF001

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
            InvalidInput: The message does not expect a reply, or a durable listener sends its last
                reply to a task from inside a step (`invalid-message`).
            PayloadTooLarge: The value is too large.
        """
        delivery = self._message_source()
        if delivery is None:
            raise CoordqError("ctx.reply works only in a listener: a task returns its result.")
        if last and self._enclosing and self._delivery and delivery.message.question_key:
            # A replay skips the step, so a task that repeats its question would get no answer.
            message = "Call ctx.reply outside the step, or return the answer from the listener."
            raise InvalidInput(message, code="invalid-message")
        how = "last" if last else "part"
        if not self._asynchronous and not self._is_around_sync_handler():
            call = delivery.reply(body, how)
            return call and self._any_client.engine.run(call)

        async def send_reply() -> Any:
            # Building the call marks the message as answered, so do it once this coroutine runs.
            # If the handler forgets the `await`, the message must not count as answered.
            call = delivery.reply(body, how)
            return call and await self._any_client.engine.run(call)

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
        """Publishes to a topic as the agent, or to everyone with "*". Returns a `PublishResult`.

        The message's `sender` is this agent, and its `causation_id` is the ID of the task or
        message being handled. The trace and the correlation ID are inherited. If there is no
        correlation ID, the ID of the current flow, message or task is used.

        A message that a step, spawn or wait has followed is not published again in a replay, even
        if its body has the current time. If the body has changed otherwise, the task may be held.

        A retry deduplicates the other messages. For each topic, they are compared in order with
        those of earlier runs, by body, kind and schema. If one run publishes A, B, C and the next
        publishes A, X, C, only A is dropped: after a difference, all messages are new.

        Deduplication has no time limit for a task, and lasts a week for a listener. However, if a
        dead letter is requeued after five minutes, its listener publishes again, with the same IDs.
        In a batch, `ctx.tasks[n].publish` is deduplicated for that task, while `ctx.publish` is not
        deduplicated. Up to 100,000 messages of a handler are remembered.

        A chain of messages that cause each other ends after 100 hops, and `ctx.message.hops` is the
        count so far. If a listener enqueues a task, the messages of that task and its children
        continue the count. Flows, the items of plans, and batches start a new count. The check is
        made when a handler publishes, so its model call has already been paid for.

        Agents that reply to each other on the same topic are stopped after 5 replies in a row,
        because the messages multiply: three agents that always answer each other send 93 replies to
        one message. Mailboxes, sessions, an agent that only answers its own messages, agents that
        share one `group`, and a loop that changes its topic with each hop keep the limit of 100. If
        such a loop multiplies its messages, pass a small `max_hops`. It replaces both limits, and
        each handler that takes part has to pass it.

        Args:
            key: Publishes only the first message with this key, whatever its body and its position.
            **options: The options of `client.bus.publish`, except the fields named above.

        Keyword Args:
            max_hops (int): How many messages in a row may have led to this one. Without it, the
                limit is 100, or 5 for agents that reply to each other on one topic.

        Raises:
            CoordqError: `max_hops` is reached (`hop-limit-exceeded`), which is not retried. Also
                any error of `client.bus.publish`.
        """
        envelope = self._envelope(topic, options)
        check_key(key)
        if not self._tasks:
            # The message ID is derived from a hash of the body as plain JSON.
            content = plain_body(body), options.get("kind"), options.get("schema")
            message_id = self._message_id(topic, key, content)
            claim = self._claim
            owner = claim.id if isinstance(claim, Claim) else claim.note_published(message_id)
            envelope |= {"id": message_id, "once": NonceOwner(owner, has_key=bool(key))}
            # Set the publication time explicitly, because it cannot be read from this message's ID.
            # The ID has the older timestamp of the task or message that is being handled.
            envelope["published_ms"] = clock.redis_now_ms()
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
        """Sends a message to an agent's mailbox, like `publish`. Can also raise AgentNotFound."""
        return self.publish(f"@{check_name('agent', agent)}", body, key=key, **options)

    @overload
    def ask(
        self: Context[AsyncClient],
        to: str,
        body: Any,
        /,
        *,
        timeout: Duration = ASK_S,
        **options: Any,
    ) -> Coroutine[Any, Any, Any]: ...
    @overload
    def ask(
        self: Context[Client], to: str, body: Any, /, *, timeout: Duration = ASK_S, **options: Any
    ) -> Any: ...
    def ask(self, to: str, body: Any, /, *, timeout: Duration = ASK_S, **options: Any) -> Any:
        """Asks an agent or a topic's consumers, and waits up to `timeout` seconds for the reply.

        The envelope is filled in as in `publish`. The handler holds no slot while it waits, and
        cancelling its task withdraws the question.

        A task is suspended as in `wait_for`, and its replays get the stored answer. If an error
        ends the attempt, the next one asks again. A durable listener then continues its earlier
        task, and repeats no finished step.

        The call waits in memory instead where a suspension could break the handler: in a plain
        listener, inside a step, an asyncio timeout or a lock, in a task that a listener has
        enqueued, and in a `def` task that has stored nothing yet. It then asks again whenever its
        step, listener or task runs again, as after a crash, and still counts against the limits
        that you have set.

        Cancelling a task withdraws its open questions, and stops the listeners that work on them.
        Messages from `publish` and `send` stay, and so do the questions of clean-up steps. After
        `coordq retry`, a task asks again for each answer that it has not received.

        Keyword Args:
            key (str): Identifies the question in a replay. By default, its position among the
                questions to `to` does. Without a key, an asyncio task or a thread that the handler
                has started waits in memory.

        Raises AskFailed (question-cycle) and CoordqError (hop-limit-exceeded), which are not
        retried, and any error of `client.bus.ask`.
        """
        key = options.pop("key", "")
        check_key(key)
        envelope = self._envelope(to, options)
        return self._must_be_awaited(
            "ask", _bus_waits().ask(self, to, body, timeout, envelope, key)
        )

    def _envelope(self, to: str, options: dict[str, Any]) -> dict[str, Any]:
        """Returns the caller's message options, plus the envelope fields derived from the run."""
        max_hops = pop_max_hops(options)
        reject_reserved(options)
        self._checkpoints()
        self._raise_if_suspended()
        envelope = {"sender": self.agent}
        if self._tasks:
            # A message sent by a batch restarts the hop count, even if the batch has only one task.
            options["hops"] = 0
        else:
            envelope |= origin_of(self._claim, self.message)
            if chain := MessageChain.of([self._claim]):
                envelope |= next_hop(chain, to, max_hops)
        return {option: value for option, value in envelope.items() if value} | options

    def _message_id(self, topic: str, key: str, content: object) -> str:
        """Returns a message id that is the same in each run, but differs between listeners."""
        checkpoints = self._checkpoints()
        position = (
            f"={key}" if key else checkpoints.next_message(str(topic), content, self._enclosing)
        )
        handled_by = "" if isinstance(self._claim, Claim) else self._claim.handled_by
        listener = self._in_this_round(handled_by)
        seed = f"{listener}\0{position}"
        message_id: str = self._any_client.bus.derive_id(topic, self._claim.id, seed)
        return message_id

    # -- Private helpers of the context ------------------------------------------------------------

    @property
    def _any_client(self) -> Any:
        """The client typed as `Any`, for code that serves both sync and async handlers."""
        return self.client

    def _on_direct_call(self, handler: Any, call: Callable[[], Any]) -> Any:
        """Runs a task function that was called directly with this context.

        FakeContext overrides it.
        """
        return call()

    @property
    def _step(self) -> StepCall | None:
        """The step inside which the caller runs."""
        return self._run.steps.current if self._run else None

    @property
    def _enclosing(self) -> StepCall | Section | None:
        """The innermost step or section inside which the caller runs."""
        return self._run.enclosing if self._run else None

    def _in_this_round(self, key: str) -> str:
        """Makes a key unique to the task's current round. Each `continue_as_new` starts a round."""
        journal = self._claim.journal
        return f"{key}:{journal.round}" if journal and journal.round else key

    def _refuse_inside_step(self, method: str) -> None:
        if step := self._step:
            raise InvalidInput(
                f"ctx.{method} cannot be called inside the step {step.key!r}, which must run from "
                "its start to its end. Call it in the handler, before or after the step.",
                code="inside-step",
                key=step.key,
            )

    def _refuse_inside_workspace(self, method: str) -> None:
        if self._run is not None and self._run.workspace is not None:
            error = InvalidInput(
                f"ctx.{method} cannot be called inside ctx.workspace, because the next run would "
                "skip the steps that restore the files. Call it after the block."
            )
            raise self._fail(mark_final(error))

    def _refuse_inside_transaction(self, method: str) -> None:
        if self._backend is not None and is_in_transaction():
            problem = f"ctx.{method} cannot be called inside a database transaction."
            cure = "Commit first, or put the transaction inside the step."
            raise self._fail(_open_transaction(problem, cure))

    def _refuse_uncommitted_step(self) -> None:
        if self._backend is not None and is_in_transaction():
            problem = "A step has left a database transaction open."
            raise _open_transaction(problem, "Call transaction.commit() at the end of the step.")

    def _load_checkpoints(self) -> Checkpoints:
        if self._saved is None:
            with _CREATING:
                if self._saved is None:
                    self._branches = WeakSet()
                    self._saved = Checkpoints(self._claim.saved_state)
        return self._saved

    def _checkpoints(self) -> Checkpoints:
        checkpoints = self._saved or self._load_checkpoints()
        if self._asynchronous and caller_awaits.get() is None:
            # Remember the asyncio tasks that use this context, so that they can be cancelled when
            # the run is suspended. The tasks of another event loop cannot be.
            task = running_task()
            if task is not None and task is not self._main_task:
                self._branches.add(task)
        return checkpoints

    def _count(self, subject: str, method: str, key: str) -> int:
        try:
            return self._checkpoints().count(subject, method, key, inside=self._enclosing)
        except InvalidInput as error:
            raise self._fail(error) from None

    def _fail(self, mistake: Exception) -> Exception:
        """Records and returns a usage error, which then fails the task even if it is caught."""
        if self._backend is not None:
            self._create_run().note_mistake(mistake)
        return mistake

    def _wait(
        self, method: str, key: str, *, timeout: Duration | None, about: str = ""
    ) -> Suspended:
        """Builds a wait with an identity that is the same in every replay.

        Args:
            about: The signal name, or a digest of the tasks or the proposal.
        """
        check_key(key)
        self._refuse_inside_step(method)
        # A wait begins after the running steps, which need the event loop that it would block.
        if not self._is_awaited() and blocks_other_steps():
            advice = f"Write `await asyncio.to_thread(ctx.{method}, ...)`"
            text = f"ctx.{method} would block the event loop of an agent's other calls. {advice}."
            raise self._fail(InvalidInput(text, code="unsupported-wait", key=key))
        kind = _WAIT_KINDS[method]
        name = about if kind == "signal" else ""
        section = self._enclosing
        path = f"{section.id}/{key or name or kind}" if section else key
        subject = f"{kind} {about} {path}"
        if kind == "tasks" and timeout is None:
            # Allow parallel waits with the same key. Without a timeout, all waits for the same
            # tasks get the same result, so a replay may number them in any order.
            number = self._checkpoints().count_unordered(subject)
        else:
            number = self._count(subject, method, key)
        key = key or f"{name or kind}.{number}"
        return Suspended(kind, key, name=name, timeout=timeout, subject=subject, occurrence=number)

    def _wait_until(self, wait: Suspended) -> Any:
        return self._run_on_backend(waiting_method(wait), lambda run: run.waits.value_of(wait))

    def _winner_of(self, run: DurableRun, wait: Suspended) -> Work:
        """Returns the coroutine of `wait_first`. FakeContext overrides it."""
        return run.waits.winner_of(wait)

    def _is_around_sync_handler(self) -> bool:
        """Returns whether the handler is sync, but the caller is on the worker's event loop.

        Middleware runs there, and a blocking call would stall all other tasks of the process.
        """
        if self._asynchronous or not isinstance(self._main_task, asyncio.Task):
            return False
        caller = running_task()
        return caller is not None and caller.get_loop() is self._main_task.get_loop()

    def _is_awaited(self) -> bool:
        """Returns whether the caller must await the methods of `ctx`.

        True in an async handler, except in its threads.
        """
        if (awaits := caller_awaits.get()) is not None:
            return awaits
        return self._asynchronous and asyncio._get_running_loop() is not None  # noqa: SLF001 - it does not raise

    def _durable_run(self, method: str, *, is_clean_up: bool = False) -> DurableRun:
        """Returns the `DurableRun`, or raises if there is no backend or the run has to stop."""
        if self._backend is None:
            reason = self._unavailable or "the task is not running in a worker"
            raise Refused(
                f"ctx.{method} is not available here: {reason}.",
                code="no-durable-context",
                what=method,
            )
        self._checkpoints()
        run = self._run or self._create_run()
        self._raise_if_suspended(method, is_clean_up=is_clean_up)
        if self._cancelled or self.cancelled or self._over:
            if method not in {"step", "emit", "patched"} or self._over:
                run.cancellation.warn_if_cleaning_up(method)
                raise asyncio.CancelledError
            if not run.cancellation.admits_caller(is_declared=is_clean_up):
                if self._cancelled and method == "step":
                    run.cancellation.note_refusal(is_declared=is_clean_up)
                raise asyncio.CancelledError
        return run

    def _create_run(self) -> DurableRun:
        if self._run is None:
            from coordq.work.replay.run import DurableRun

            assert self._backend is not None
            assert isinstance(self._claim, Claim)  # A listener has no backend.
            checkpoints = self._load_checkpoints()
            with _CREATING:
                self._run = self._run or DurableRun(
                    self._claim,
                    self._backend,
                    checkpoints,
                    main_task=self._main_task if self._asynchronous else None,
                    main_thread=self._main_thread,
                    branches=self._branches,
                    context_type=type(self),
                    agent=self.agent,
                    drain=self._draining,
                    checks_files=self._handler is not None and self._handler.check_files,
                )
        return self._run

    def _raise_if_suspended(self, method: str = "", *, is_clean_up: bool = False) -> None:
        """Re-raises the wait or retry that ended the run, if the handler has continued anyway."""
        if self._run is None:
            return
        step = self._step
        scope = step.inner_scope if step and step.has_inner_calls else self._run.scope
        # Do not raise while parallel steps are running, because an enclosing TaskGroup would react
        # by cancelling them.
        if scope.ended_by is not None and not scope.running:
            if method == "step":
                self._run.cancellation.note_refusal(is_declared=is_clean_up)
            self._run.note_call_after_end()
            raise scope.ended_by

    def _run_on_backend(self, method: str, work: Callable[[DurableRun], Work]) -> Any:
        """Runs `work` on the event loop. Async callers get a coroutine, and sync callers block."""
        is_awaited = self._is_awaited()
        run = self._durable_run(method)
        if is_awaited:
            return self._must_be_awaited(method, work(run))
        return run.backend.run_blocking(work(run))

    def _must_be_awaited(self, method: str, call: Any) -> Any:
        """Tracks whether `call` is awaited. Raises InvalidInput if an earlier call never was."""
        if not isinstance(call, CoroutineType):
            # A sync client has already returned the result, so there is nothing to await.
            return call
        if self._await_check is None:
            self._await_check = AwaitCheck()
        # Raise if an earlier `ctx` call was never awaited. Inside a step, postpone the error, so
        # that the step can finish and store its result, which may have been expensive.
        if self._await_check.dropped and self._step is None:
            call.close()
            raise not_awaited(self._await_check.dropped)
        return self._await_check.watch(method, call)


if TYPE_CHECKING:
    SyncContext = Context[Client]
    """The type of `ctx` in a sync handler. It has the methods of `Context`, without `await`."""
else:  # the client imports this module, so this module cannot import the client
    SyncContext = Context


def _bus_waits() -> Any:
    with features.loading:
        from coordq.fleet.bus import task_waits
    return task_waits


def _open_transaction(problem: str, cure: str) -> Refused:
    error = Refused(
        f"{problem} After a rollback, the next run would skip the work although its rows are gone. "
        f"{cure} If autocommit is off on a database other than Postgres or SQLite, also call "
        "transaction.set_autocommit(True) after the commit.",
        code="open-transaction",
    )
    return mark_final(error)
