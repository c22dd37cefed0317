"""Claims and runs tasks one at a time for an InlineRunner, with the executor of a real worker."""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, Self

from coordq._sync.client import Client
from coordq.base import handler_state, inline
from coordq.base.clock import monotonic
from coordq.base.json_fields import read_json
from coordq.client import AsyncClient
from coordq.engine import keys
from coordq.engine.codes import END_NOTICE
from coordq.errors import Refused, TaskNotFound, WaitTimeout
from coordq.testing.inline_threads import InlinePool
from coordq.testing.inline_timers import Timers
from coordq.work.claims.calls import routes_of
from coordq.work.flows.large_results import store_result
from coordq.work.handlers import default_client
from coordq.work.handlers.agent import Agent, imported_agents
from coordq.work.handlers.handler import Handler
from coordq.work.tasks.calls.claim import (
    Claim,
    ClaimLike,
    ClaimRequest,
    can_serve,
    claim,
    join_routes,
)
from coordq.work.tasks.calls.finish import DECODED_MAX, TaskOutcome, finish
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.tasks.control_exceptions import WAIT_MIN_MS, Retry
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.options.builtin_names import EXPAND
from coordq.work.tasks.results.completion import CompletionKind
from coordq.work.values.blob_reference import VALUE_MAX
from coordq.work.worker.child.claiming.late_options import LateOptions, declarations_of
from coordq.work.worker.child.reporting.progress_reporter import ProgressReporter
from coordq.work.worker.child.running.end_hooks import notice_agents
from coordq.work.worker.child.running.executor import Executor
from coordq.work.worker.child.running.input_loader import InputLoader, needs_inputs
from coordq.work.worker.child.startup.builtin_tasks import builtin

CLAIMANT: Final = "inline/0.0"
"""Without the name of a claim loop, so that its claims need no heartbeats."""
LEASE_MS: Final = 3_600_000
"""The task lease, which is long enough to survive a pause in a debugger."""
RUNS_MAX: Final = 10_000
SKIPS_MAX: Final = 1000
"""RUNS_MAX and SKIPS_MAX limit the runs and skipped delays per call, to stop endless loops."""
POLL_S: Final = 0.005

_builtin_agent: Final = cache(builtin)


def _serves(agent: Agent, route: str) -> bool:
    return can_serve(route, agent.handlers, agent.role, agent.capabilities, agent=agent.name)


class KnownAgents:
    """The agents whose tasks an InlineRunner can run.

    These are the agents passed to the runner, plus each agent whose task function the test has
    used.
    """

    def __init__(self, agents: Sequence[Agent]) -> None:
        self._agents = dict.fromkeys(agents)

    def add(self, agent: Agent) -> None:
        """Adds an agent, unless it is known."""
        self._agents[agent] = None

    @property
    def have_end_hooks(self) -> bool:
        """Whether any known agent has an `on_end` hook."""
        return any(agent.hooks.has_end_hooks for agent in tuple(self._agents))

    def handlers(self) -> list[Handler]:
        """Returns the task handlers of all known agents."""
        return [handler for agent in tuple(self._agents) for handler in agent.handlers.values()]

    def find(self, route: str) -> Agent | None:
        """Returns the agent that can run a route (a task name plus its requirements), or None.

        Agents that the runner already knows are preferred. Otherwise all imported agents are
        searched, and exactly one of them must match.
        """
        # The EXPAND task creates one task per item when a flow maps over a result. Always run it on
        # the built-in agent. This works even if the new tasks need another agent's enqueue hooks,
        # because an inline worker can call the hooks of all agents.
        if route.startswith(EXPAND):
            return _builtin_agent()
        for agent in (*self._agents, _builtin_agent()):
            if _serves(agent, route):
                return agent
        if route.startswith(END_NOTICE.NAME):
            for agent in notice_agents((*self._agents, *imported_agents())):
                if _serves(agent, route):
                    self.add(agent)
                    return agent
        match [agent for agent in imported_agents() if _serves(agent, route)]:
            case [agent]:
                self.add(agent)
                return agent
        return None


class WorkerActivity:
    """State shared by the workers of one InlineRunner.

    Several workers are active at once if the test uses threads or `asyncio.gather`.
    """

    def __init__(self) -> None:
        self.busy: set[InlineWorker] = set()
        """The active workers, except those that are only waiting for another worker."""
        self.last_run = object()
        """An object that is replaced whenever a run ends, so that workers can detect progress."""


@dataclass(eq=False)
class InlineWorker:
    """A short-lived worker that runs tasks during one call from the test, such as `delay`.

    It is not reused, because the test's next call may be on another event loop.
    """

    sync_client: Client
    client: AsyncClient
    agents: KnownAgents
    timers: Timers
    pool: InlinePool
    activity: WorkerActivity

    def __post_init__(self) -> None:
        self._engine = self.client.engine
        self._reporter = ProgressReporter(self._engine, asyncio.get_running_loop())
        self._executors: dict[Agent, Executor] = {}
        self._cleanup = AsyncExitStack()
        self._errors: dict[str, tuple[ClaimLike, BaseException]] = {}
        """Maps the ID of each task whose latest run failed to its claim and exception."""
        self._unknown_routes: set[str] = set()
        self._runs = 0
        self._skips = 0

    async def __aenter__(self) -> Self:
        self._cleanup.enter_context(inline.is_running_tasks.set(True))
        self._cleanup.enter_context(default_client.worker_clients.set(self._provide_client))
        self._cleanup.enter_context(handler_state.task_namespace.set(self._engine.namespace))
        self.activity.busy.add(self)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.activity.busy.discard(self)
        await self._cleanup.aclose()

    def _provide_client(self, asynchronous: bool, /) -> Any:  # noqa: FBT001 - as ClientProvider
        return self.client if asynchronous else self.sync_client

    async def run_all(self, *, skip_delays: bool) -> None:
        """Runs tasks until none is ready."""
        while await self._run_next() or (skip_delays and self._skip(with_timeouts=False)):
            pass

    async def advance(self) -> None:
        """Runs the ready tasks. If none is ready, skips the next delay and tries once more."""
        await self.run_all(skip_delays=False)
        if not self._runs and self._skip(with_timeouts=False):
            await self.run_all(skip_delays=False)

    async def run_until_ended(
        self, kind: CompletionKind[Any], subject: str, timeout: float | None
    ) -> None:
        """Runs tasks and skips time until a task or flow has ended. Raises WaitTimeout.

        Args:
            timeout: How many seconds to wait for tasks that other callers are running.
        """
        watch = kind.watch([subject], "inline")
        deadline = monotonic() + (math.inf if timeout is None else timeout)
        last_run = self.activity.last_run
        while await self._engine.run(watch) == [None]:
            has_run_a_task = await self._run_next()
            is_running = not has_run_a_task and await self._is_running(subject)
            is_alone = self.activity.busy == {self}
            if self.activity.last_run is not last_run:
                # Check again, because a run has just ended. That run may have finished the awaited
                # task or flow, or made another task ready.
                last_run = self.activity.last_run
                continue
            if is_alone and is_running:
                return  # A real worker is running the task, so the caller can just wait.
            # Skip time forward to the next timer. Include the timeouts of waits only if no other
            # worker is busy, because a busy worker may still finish the awaited task.
            if self._skip(with_timeouts=is_alone):
                continue
            if is_alone:
                raise WaitTimeout(await self._explain_endless_wait(kind, subject), id=subject)
            if not await self._wait_for_others(last_run, deadline):
                raise kind.too_late(subject, timeout or 0)
        while self.agents.have_end_hooks and await self._run_next(END_NOTICE.QUEUE):
            # Run the pending `on_end` hooks, so that they have finished when the test gets the
            # result.
            pass

    async def _is_running(self, subject: str) -> bool:
        with suppress(TaskNotFound):  # The ID may belong to a flow instead of a task.
            return (await self.client.tasks.get(subject)).state is TaskState.RUNNING
        return False

    async def _wait_for_others(self, last_run: object, deadline: float) -> bool:
        """Waits until another worker ends a run or none is busy. Returns False on timeout."""
        activity = self.activity
        activity.busy.discard(self)
        # Poll, since the other workers may use different threads and event loops.
        while activity.busy and activity.last_run is last_run and monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        activity.busy.add(self)
        return monotonic() < deadline

    async def _explain_endless_wait(self, kind: CompletionKind[Any], subject: str) -> str:
        if self._unknown_routes:
            reason = (
                f"It does not know which agent runs {min(self._unknown_routes)!r}. Pass that agent "
                "to InlineRunner."
            )
        else:
            reason = await self.client.tasks.why(subject)
        return f"The InlineRunner cannot finish {kind.noun} {subject}. {reason}"

    def raise_first_error(self, *, awaited: str = "") -> None:
        """Raises the exception of the first task whose last run has failed.

        Args:
            awaited: The ID of the task or flow whose result the test is waiting for. Its failures
                are not raised here, because `result` reports them. If `awaited` is set, the
                failures of child tasks are not raised either.
        """
        for failed, error in self._errors.values():
            is_reported = awaited in {failed.id, failed.spec.flow} or bool(failed.spec.parent)
            if not (awaited and is_reported):
                error.add_note(f"Raised by task {failed.name!r} on attempt {failed.attempt}.")
                raise error

    def _skip(self, *, with_timeouts: bool) -> bool:
        if self._skips >= SKIPS_MAX:
            raise WaitTimeout(
                f"The InlineRunner has skipped {SKIPS_MAX:,} delays, and there is still another. "
                "For a task that repeats forever, use client.tasks.retry(id) to skip one delay."
            )
        engine = self.sync_client.engine
        has_skipped = self.timers.skip_to_next(engine, with_timeouts=with_timeouts)
        self._skips += has_skipped
        return has_skipped

    async def _run_next(self, only_queue: str = "") -> bool:
        """Runs the most urgent ready task. Returns False if there is none."""
        claimed = await self._claim(only_queue)
        if claimed is None:
            return False
        self._runs += 1
        if self._runs > RUNS_MAX:
            raise WaitTimeout(
                f"The InlineRunner has run {RUNS_MAX:,} tasks in one call, and {claimed.name!r} "
                "would be next. Check that the tasks do not enqueue each other without end."
            )
        self._errors.pop(claimed.id, None)
        outcome = await self._run(claimed)
        self.timers.sleeping.discard(claimed.id)
        if outcome.kind == "suspend" and read_json(outcome.body)["kind"] == "time":
            self.timers.sleeping.add(claimed.id)
        await self._engine.run(finish(0, [outcome]))
        self.activity.last_run = object()
        # Raise if the task is held. It would wait for new code to be deployed, which never happens
        # in a test.
        if outcome.kind == "hold" and not outcome.delay_ms:
            message = read_json(outcome.body or b"{}").get("message", "")
            raise Refused(f"Task {claimed.name!r} is held. {message}", code="journal-mismatch")
        _, error = self._errors.get(claimed.id, (None, None))
        if error is not None and _ends_the_test(error):
            # Cancel the task, or its retry would raise the same error later in the test.
            await self.client.tasks.cancel(claimed.id)
            raise error
        return True

    async def _claim(self, only_queue: str) -> Claim | None:
        while True:
            promoted = await self._engine.run(promote_due(0))
            queues, routes = await self._read_ready()
            # A run may suspend for the shortest possible time, only to register its waits in Redis.
            has_more = promoted.due_in_ms is not None and promoted.due_in_ms <= WAIT_MIN_MS
            if routes:
                nonce = secrets.token_hex(8)
                served = only_queue or " ".join(queues)
                request = ClaimRequest(CLAIMANT, nonce, 1, served, join_routes(routes), LEASE_MS)
                result = await self._engine.run(claim(0, request))
                if result.claims:
                    return result.claims[0]
                has_more = has_more or result.more or result.next_due_ms == 0
            if not has_more:
                return None

    async def _read_ready(self) -> tuple[list[str], set[str]]:
        """Returns the queues with ready tasks, most urgent first, and the routes of those tasks.

        A route is a task name plus any required role or capabilities. Routes that no agent serves
        are left out.
        """
        root = keys.root(self._engine.namespace, 0)
        ranks: dict[str, float] = {}
        routes: set[str] = set()
        queue_names = await self._engine.execute(0, "SMEMBERS", keys.queues(root))
        for queue in map(bytes.decode, queue_names):
            index = keys.ready_index(root, queue)
            if reply := await self._engine.execute_text(0, "ZRANGE", index, 0, -1, "WITHSCORES"):
                ranks[queue] = float(reply[1])
                routes.update(routes_of(reply[::2]))
        self._unknown_routes = {route for route in routes if self.agents.find(route) is None}
        return sorted(ranks, key=ranks.__getitem__), routes - self._unknown_routes

    async def _run(self, claimed: Claim) -> TaskOutcome:
        agent = self.agents.find(claimed.spec.route)
        assert agent is not None
        executor = await self._executor_of(agent)
        marks = claimed.spec.given_options, claimed.spec.partly_declared
        if marks != (None, None) and executor.late_options is None:
            executor.late_options = LateOptions(self._engine, declarations_of([agent]))
        if needs_inputs(claimed):
            claimed = await InputLoader(self._engine).load(claimed)
        # Use `gather` to run the handler in a separate asyncio task. A run is stopped by cancelling
        # its asyncio task, and that must not cancel this worker.
        (outcome,) = await asyncio.gather(executor.run(claimed))
        assert outcome is not None  # An inline worker never loses a claim.
        await self._reporter.flush(claimed.key)
        if outcome.kind == "succeeded" and len(outcome.body) > DECODED_MAX:
            outcome = await store_result(self._engine, claimed, outcome)
        return outcome

    async def _executor_of(self, agent: Agent) -> Executor:
        executor = self._executors.get(agent)
        if executor is None or executor.handlers.keys() != agent.handlers.keys():
            executor = self._executors[agent] = Executor(
                {name: handler.in_this_process() for name, handler in agent.handlers.items()},
                reporter=self._reporter,
                provider=self._provide_client,
                threads=self.pool,
                result_max=VALUE_MAX,
                engine=lambda: self._engine,
                slots=1,
            )
            executor.spawn_hooks.known_handlers = self.agents.handlers
            executor.on_failure = self._on_failure
            await executor.boot()
            self._cleanup.push_async_callback(executor.close)
        return executor

    def _on_failure(self, failed: ClaimLike, outcome: TaskOutcome, error: BaseException) -> None:
        asks_for_retry = isinstance(error, Retry) and outcome.kind == "retry"
        if not asks_for_retry:
            self._errors[failed.id] = failed, error


def _ends_the_test(error: BaseException) -> bool:
    """Returns whether an error must abort the test, like KeyboardInterrupt or `pytest.fail`."""
    return not isinstance(error, Exception | SystemExit | asyncio.CancelledError)
