"""A context for calling handlers in unit tests, without a worker and without Redis."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any, Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.handler_state import current_claims, current_owner, owner_of_caller
from coordq.base.ids import new_id
from coordq.base.json_fields import read_json
from coordq.base.signatures import read_signature
from coordq.base.subprocesses import track_threads
from coordq.errors import CoordqError
from coordq.fleet.bus.publishing import PublishResult, describe_message
from coordq.testing.fake_backend import NOT_GIVEN, FakeBackend
from coordq.testing.inline_threads import is_loop_running
from coordq.work.handlers import run_control
from coordq.work.handlers.context import Context, waiting_method
from coordq.work.handlers.handler import Handler
from coordq.work.handlers.message_body import plain_body
from coordq.work.handlers.message_origin import sending_method
from coordq.work.handlers.repeats import Outgoing
from coordq.work.journal.saved_state import SavedState
from coordq.work.replay.current import as_current
from coordq.work.replay.identity import running_task
from coordq.work.replay.inspection.loop_watch import LoopWatch
from coordq.work.replay.run import DurableRun
from coordq.work.replay.steps.steps import StepCall, Steps, set_temporarily
from coordq.work.replay.waits.waits import Approval, Winner
from coordq.work.tasks.calls.claim import Claim, ClaimLike
from coordq.work.tasks.control_exceptions import ContinuedAsNew, StepRetry, Suspended, WaitRefused
from coordq.work.tasks.options.model import DEFAULTS, make_template
from coordq.work.tasks.progress import Progress

_claim_of_caller: Final[ContextVar[ClaimLike | None]] = ContextVar(
    "coordq_fake_claim", default=None
)
"""The claim of the calling run.

A FakeContext is reused when its handler is replayed, but each run has its own claim.
"""
SIGNALS_MAX: Final = 1000
"""The maximum number of signals that one run may receive from a FakeContext.

A fake signal always has the same value, so a handler that waits for another value would loop
forever.
"""


class FakeContext(Context[Any]):
    """The `ctx` of a handler that a test calls: `assert resize(FakeContext(), "a.png") == 3`.

    It records what the handler does in `reports`, `logs`, `steps`, `spawned`, `published`, `spent`
    and `continued_with`. Sleeps return at once, and a wait that has no answer in `approval`,
    `signals` or `results` raises coordq.Suspended. Use a new FakeContext for each call.

    A step that fails is retried as in a worker, but without delays: the task's function is called
    again, and gets the stored outcomes of its earlier calls. For a function that is not a task,
    only the step is called again. An error outside steps is raised to the test.

    So an `except` block runs only after a step's last attempt, and code outside steps may repeat
    lines in `logs`. A step that keeps raising Snooze or RateLimited is tried 100 times, and then
    the test gets that exception.

    Each wait for a signal gets the same value. To test a series of signals, use an `InlineRunner`.

    `wait_first` gets the first of its signals, approvals and tasks that has such an answer. If none
    has, it times out.

    Args:
        attempt: The value of `ctx.attempt`. Defaults to 1.
        headers: The value of `ctx.headers`.
        tenant: The value of `ctx.tenant`, and the tenant of new tasks and memories.
        draining: The initial value of `ctx.draining`, which a test may change later.
        state: The checkpoint of an earlier run.
        approval: What `wait_approval` returns: a coordq.Approval, or its value. Pass an exception
            to have it raised instead.
        signals: What `wait_signal` returns or raises, by the signal's name.
        results: What `wait_for` returns for spawned tasks, by their key or else their name. Pass an
            exception to simulate a failed task.
        client: `ctx.client`, such as `coordq.connect("fake://")`. If omitted, using it raises
            CoordqError.
    """

    def __init__(
        self,
        *,
        attempt: int = 1,
        headers: Mapping[str, str] | None = None,
        tenant: str | None = None,
        draining: bool = False,
        state: Any = None,
        approval: Any = NOT_GIVEN,
        signals: Mapping[str, Any] | None = None,
        results: Mapping[str, Any] | None = None,
        client: Any = None,
    ) -> None:
        task_id = new_id(0)
        recorder = self._recorder = FakeBackend(results or {}, state)
        self._first_claim = Claim(
            id=task_id,
            fence=attempt,
            version=attempt,
            attempt=attempt,
            crashes=0,
            spec=make_template("test", DEFAULTS.merge(headers=headers, tenant=tenant)).spec,
            args=b"{}",
            key=f"{task_id}|{attempt}",
            saved_state=SavedState(state),
        )
        super().__init__(
            self._first_claim, reporter=recorder, backend=recorder, client_provider=_no_client
        )
        self._client = client
        self._approval = approval
        self._is_draining = draining
        self._signals = signals or {}
        self._signal_count = 0
        self._has_ended = False
        self._message_ids: set[tuple[str, str]] = set()
        self.reports: list[Progress] = recorder.reports
        """The progress reports from `ctx.progress`."""
        self.logs: list[str] = recorder.logs
        """The lines that were passed to `ctx.log`."""
        self.spawned: list[tuple[str, dict[str, Any]]] = recorder.spawned
        """Name and arguments of each `spawn`."""
        self.steps: list[tuple[str, Any]] = recorder.steps
        """The (key, result) of each successful `step` call. Results are plain JSON values."""
        self.emitted: list[Any] = recorder.emitted
        """The chunks passed to `ctx.emit`, as plain JSON, except those of failed step attempts."""
        self.published: list[tuple[str, Any]] = []
        """The (topic, body) of each `publish` or `send` call.

        For `send`, the topic is `@<agent>`.
        """

    @property
    def continued_with(self) -> dict[str, Any] | None:
        """The arguments passed to `continue_as_new` as plain JSON, or None if it was not called.

        A task that calls `continue_as_new` returns None to the test.
        """
        arguments = self._run.next_arguments if self._run else None
        return read_json(arguments) if arguments else None

    def _on_direct_call(self, handler: Handler, call: Any) -> Any:
        """Runs a task function that was called directly with this context.

        The first such call sets the context's task name, queue and agent. Later calls just run the
        function.
        """
        if self._handler is not None or self._run is not None:
            return call()
        self._handler = handler
        spec = replace(self._first_claim.spec, name=handler.name, queue=handler.options.queue)
        self._claim = self._first_claim = replace(self._first_claim, spec=spec)
        self.agent = handler.agent.name
        self.persona = handler.agent.metadata.persona
        self._max_attempts = handler.options.max_attempts or self.max_attempts
        self._asynchronous = handler.is_async
        calls = _repeat(handler, call)
        return self._call_async(calls) if handler.is_async else self._call_sync(calls)

    @contextmanager
    def _as_current(self) -> Iterator[None]:
        """Makes this the current context, and its tenant the current tenant."""
        claims = (self._claim,) if self.tenant else current_claims.get()
        track_threads()
        with (
            # A context without this variable would count as that of a plain thread.
            set_temporarily(current_owner, owner_of_caller()),
            set_temporarily(current_claims, claims),
            as_current(self),
        ):
            yield

    def _call_sync(self, calls: Iterator[Callable[[], Any]]) -> Any:
        while True:
            result = None
            error = None
            try:
                with set_temporarily(_claim_of_caller, self._claim), self._as_current():
                    result = next(calls)()
            except ContinuedAsNew as request:
                self._recorder.run_blocking(run_control.on_continue(self, request))
            except (Exception, Suspended) as raised:  # noqa: BLE001 - `_end_run` decides
                error = raised
            is_plain = self._run is None and self._claim is self._first_claim
            # Finish the run's steps on an event loop. Skip this for a handler that used no steps,
            # spawns or waits, so that no event loop has to be started.
            if not is_plain:
                self._recorder.run_blocking(self._finish_steps(error))
            if not self._end_run(error):
                return result

    async def _call_async(self, calls: Iterator[Callable[[], Any]]) -> Any:
        caller = running_task()
        while True:
            result = None
            error = None
            # Use a separate asyncio task, so that a failing parallel step can cancel the run.
            run = BackgroundTasks.start_awaited(self._run_and_check(next(calls)))
            self._main_task = self._recorder.main_task = run
            try:
                result = await run
            except (Exception, Suspended, BaseExceptionGroup, asyncio.CancelledError) as raised:
                if caller is not None and caller.cancelling():
                    raise
                error = raised
            await self._finish_steps(error)
            if not self._end_run(error):
                return result

    async def _run_and_check(self, call: Callable[[], Any]) -> Any:
        _claim_of_caller.set(self._claim)
        try:
            with LoopWatch(), self._as_current():
                result = await call()
        except (ContinuedAsNew, BaseExceptionGroup) as error:
            await run_control.on_continue(self, error)
            return None
        await run_control.check_all_awaited(self)
        return result

    async def _finish_steps(self, error: BaseException | None) -> None:
        if isinstance(error, Exception):
            await run_control.on_error(self, error)
        elif error is None:
            await run_control.check_replay(self)
        if error is None and run_control.stop_reason(self) is None:
            await run_control.on_return(self)

    def _end_run(self, error: BaseException | None) -> bool:
        """Ends a run, and returns True if the handler must run again to retry a step.

        If the run ended with an error other than a step retry, that error is raised.
        """
        reason = run_control.stop_reason(self) or error
        self._has_ended = self._run is not None and not isinstance(reason, StepRetry)
        if reason is None:
            return False
        if isinstance(reason, WaitRefused):
            raise reason.error
        if not isinstance(reason, StepRetry):
            raise reason
        self._recorder.count_retry(reason.key, reason.error)
        # Prepare the next run.
        run_control.close(self)
        fence = self.fence + 1
        self._claim = replace(
            self._first_claim,
            fence=fence,
            key=f"{self.task_id}|{fence}",
            journal=self._recorder.journal(),
            saved_state=self._recorder.saved_state(),
        )
        self._run = None
        self._saved = None
        self._signal_count = 0
        self._await_check = None
        self._over = False
        return True

    @property
    def draining(self) -> bool:
        """Whether the worker appears to be shutting down. A test may set this."""
        return self._is_draining

    @draining.setter
    def draining(self, value: bool) -> None:
        self._is_draining = value

    @property
    def cancelled(self) -> bool:
        """Whether the caller has to stop, because its step has timed out or its run is over."""
        claim = _claim_of_caller.get() or self._claim
        is_earlier_run = claim.id == self.task_id and claim.fence < self.fence
        return is_earlier_run or super().cancelled

    def _durable_run(self, method: str, *, is_clean_up: bool = False) -> DurableRun:
        if self._has_ended and _claim_of_caller.get() is None:
            raise CoordqError("This FakeContext's task has ended. Use a new one for each call.")
        starts_plain_function = self._run is None and self._handler is None
        if starts_plain_function:
            self._main_task = running_task()
        run = super()._durable_run(method, is_clean_up=is_clean_up)
        if starts_plain_function:
            run.steps = _StepsWithoutReplay(run, self._recorder)
        return run

    def publish(self, topic: str, body: Any, /, *, key: str = "", **options: Any) -> Any:
        """Adds the message to `published`; nothing is sent."""
        self._envelope(topic, options)
        content = plain_body(body), options.get("kind"), options.get("schema")
        position = key or self._checkpoints().next_message(str(topic), content, self._enclosing)

        call = Outgoing(self, [] if key else [(topic, content)], describe_message)
        is_repeat = not key and not call.positions

        async def record(_: object) -> None:
            call.complete([(position, 1)] * len(call.positions), PublishResult)
            if not is_repeat and (topic, position) not in self._message_ids:
                self._message_ids.add((topic, position))
                self.published.append((topic, body))

        return self._run_on_backend(sending_method(topic), record)

    def _wait_until(self, wait: Suspended) -> Any:
        if self._prepared(wait) is NOT_GIVEN:
            return super()._wait_until(wait)

        async def answer(_: object) -> Any:
            return self._answer(wait)

        return self._run_on_backend(waiting_method(wait), answer)

    def _is_around_sync_handler(self) -> bool:
        # Allow blocking calls on an event loop, since an async test may call a sync handler
        # directly.
        return False

    def _winner_of(self, run: DurableRun, wait: Suspended) -> Any:
        return self._prepared_winner(wait, run.waits.winner_of(wait))

    async def _prepared_winner(self, wait: Suspended, real_wait: Any) -> Any:
        with closing(real_wait):
            return await self._winner_without_tasks(wait) or await real_wait

    async def _winner_without_tasks(self, wait: Suspended) -> Winner | None:
        for other in wait.alternatives:
            if other.kind != "time" and self._prepared(other) is not NOT_GIVEN:
                return Winner(
                    "signal" if other.name else "approval", other.key, self._answer(other)
                )
        task_ids = [other.key for other in wait.alternatives if other.kind == "tasks"]
        outcomes = await self._recorder.get_outcomes(task_ids)
        has_result = any(outcome.state != "ready" for _, outcome in outcomes.values())
        if wait.timeout_s is not None and not has_result:
            return Winner("timeout")
        return None

    def _prepared(self, wait: Suspended) -> Any:
        signal = self._signals.get(wait.name, NOT_GIVEN)
        by_kind = {"time": None, "approval": self._approval, "signal": signal}
        return by_kind.get(wait.kind, NOT_GIVEN)

    def _answer(self, wait: Suspended) -> Any:
        if wait.kind == "signal":
            self._signal_count += 1
            if self._signal_count > SIGNALS_MAX:
                raise CoordqError(
                    f"The handler still waits for {wait.name!r} after {SIGNALS_MAX:,} signals. A "
                    "FakeContext gives the same value each time. To send a series of signals, use "
                    "the fixture coordq_worker."
                )
        prepared = self._prepared(wait)
        if isinstance(prepared, Exception):
            raise prepared
        is_value = wait.kind == "approval" and not isinstance(prepared, Approval)
        return Approval(value=prepared) if is_value else prepared

    def _is_awaited(self) -> bool:
        # A test calls a listener as a plain function, so this context does not know whether the
        # listener is async. Assume that it is if an event loop is running.
        if self._handler is None and self._step is None:
            self._asynchronous = is_loop_running()
        return super()._is_awaited()


class _StepsWithoutReplay(Steps):
    """Retries a failed step directly, without replaying the function that called it.

    This is used when that function is not a task, so the FakeContext cannot call it again.
    """

    def __init__(self, run: DurableRun, backend: FakeBackend) -> None:
        super().__init__(run)
        self._backend = backend

    async def _wait_for_retry(self, step: StepCall, retry: StepRetry) -> bool:
        self._backend.count_retry(step.id, retry.error)
        self._run.journal = self._backend.journal()  # Include the outcomes of inner steps.
        return True


def _repeat(handler: Handler, call: partial[Any]) -> Iterator[Callable[[], Any]]:
    """Yields `call`, and then an endless series of copies of it for running the handler again.

    Each copy gets a deep copy of the original arguments, in case an earlier run has mutated them.
    """
    bound = read_signature(call.func).bind(*call.args, **call.keywords)
    originals = {}
    for name in handler.signature.parameters.keys() & bound.arguments.keys():
        with suppress(Exception):  # Some arguments cannot be copied.
            originals[name] = copy.deepcopy(bound.arguments[name])
    yield call
    while True:
        bound.arguments.update(copy.deepcopy(originals))
        yield partial(call.func, *bound.args, **bound.kwargs)


def _no_client(_: object, /) -> Any:
    raise CoordqError(
        "This FakeContext has no client: pass one, as in "
        'FakeContext(client=coordq.connect("fake://")). An async handler needs an async client.'
    )
