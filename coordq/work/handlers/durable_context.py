"""The part of a handler's context that outlives its run: steps, checkpoints, spawns and waits.

Its methods use the worker's own connection. They are awaited in an async handler and block in a
sync one. If something that a handler waits for has not happened yet, the run ends. The task holds
no slot meanwhile, and then runs again from its start, on any worker.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypeVar, overload

from coordq.base.content_hash import digest
from coordq.base.ids import is_id
from coordq.base.json_fields import read_json
from coordq.base.names import KEY_MAX, check_key, check_name
from coordq.base.wording import closest
from coordq.errors import InvalidArguments, InvalidInput, InvalidOption, Refused
from coordq.work.handlers.await_check import AwaitCheck, not_awaited
from coordq.work.handlers.identity import running_task
from coordq.work.handlers.spawn import value_digest
from coordq.work.handlers.wait_state import Waits, dump_checkpoint, task_error
from coordq.work.tasks.control_exceptions import Suspended
from coordq.work.tasks.options import INSTEAD_OF, NAMES
from coordq.work.tasks.result_refs import ParentOutcome

if TYPE_CHECKING:
    from coordq.work.handlers.output import OutputWriter
    from coordq.work.handlers.steps import StepCall, Steps
    from coordq.work.tasks.calls.steps import StoredStep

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


class ClaimLike(Protocol):
    """The fields of a claim that a context reads."""

    @property
    def id(self) -> str: ...
    @property
    def fence(self) -> int: ...
    @property
    def attempt(self) -> int: ...
    @property
    def queue(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def spec(self) -> Any: ...
    @property
    def args(self) -> bytes: ...
    @property
    def key(self) -> str: ...


class ContextBackendProtocol(Protocol):
    """Sends to Redis what a handler asks for, on the worker's event loop."""

    async def checkpoint(self, claim: Any, body: bytes, /, *, forget_steps: bool = False) -> None:
        """Save a state; if the claim is lost, the run is stopped."""

    async def load_steps(self, claim: Any, /) -> Sequence[StoredStep]:
        """The steps that earlier runs have stored."""

    async def load_blob(self, text: bytes, /) -> bytes:
        """The JSON of a stored result, which is read from the blob store if it is large."""

    async def store_step(self, claim: Any, step: StoredStep, /) -> None:
        """Store a step; if the claim is lost, the run is stopped."""

    async def book_spending(self, claim: Any, /) -> None:
        """Book now what the run has reported with `spend`."""

    async def check_budget(self, claim: Any, what: str, /) -> None:
        """Raise BudgetExceeded if a budget of the task is used up."""

    async def emit(self, claim: Any, serial: int, step: str, index: int, chunk: bytes, /) -> None:
        """Store a chunk of output; if the claim is lost, the run is stopped."""

    def cancel_branches(self, claim: Any, /) -> None:
        """Cancel what a suspended handler still awaits beside the caller."""

    async def run_in_thread(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Call a blocking function outside the event loop."""

    def spawn(self, claim: Any, child: SpawnRequest, /) -> Coroutine[Any, Any, str]:
        """Make a task, and return its id."""

    def add_tasks(
        self, claim: Any, steps: Sequence[Any], edges: Sequence[Any], /
    ) -> Coroutine[Any, Any, None]:
        """Add planned tasks and edges to the claim's flow."""

    def keep_tasks(self, claim: Any, ids: Sequence[str], /) -> Coroutine[Any, Any, None]:
        """Keep the records of tasks for as long as the claim's task can run again.

        Those of its flow that have failed count as handled from now on.
        """

    def get_outcomes(
        self, ids: Sequence[str], /
    ) -> Coroutine[Any, Any, dict[str, tuple[str, ParentOutcome]]]:
        """For each task its id, or that of a fallback that runs instead, and the outcome."""

    def run_blocking(self, work: Coroutine[Any, Any, T], /) -> T:
        """Run a coroutine on the event loop, and wait for it in a thread."""


@dataclass(frozen=True, slots=True)
class SpawnRequest:
    """A task that a handler makes."""

    task: Any
    """Its name, or a function made with @agent.task."""
    args: Mapping[str, Any] | None
    key: str
    """Its name among the tasks of the same handler; its id is computed from it."""
    has_key: bool
    """Whether the handler gave the key; otherwise it follows from the name of the task."""
    after: tuple[str, ...]
    """Ids of tasks that must succeed first."""
    options: Mapping[str, Any]
    detached: bool = False
    """Whether it is independent of its parent, and of the parent's flow."""


class DurableContext:
    """The methods of a context that use Redis."""

    __slots__ = (
        "_asynchronous",
        "_await_check",
        "_backend",
        "_cancelled",
        "_claim",
        "_main_task",
        "_output",
        "_over",
        "_steps",
        "_unavailable",
        "_waits",
    )

    _asynchronous: bool
    _await_check: AwaitCheck | None
    _cancelled: bool
    _claim: ClaimLike
    _backend: ContextBackendProtocol | None
    _unavailable: str
    _main_task: object
    _output: OutputWriter | None
    _over: bool
    _steps: Steps | None
    _waits: Waits | None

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

    @property
    def stop_reason(self) -> Suspended | None:
        """The wait that ended the run, even if the handler goes on. For the executor."""
        return None if self._waits is None else self._waits.suspended_by

    @overload
    def step(
        self, key: str, fn: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T]: ...

    @overload
    def step(self, key: str, fn: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> Any: ...

    def step(self, key: str, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call `fn(*args, **kwargs)` once, and return its stored result in all later runs.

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

    def emit(self, chunk: Any) -> Any:
        """Add a chunk (JSON or a model, up to 64 KiB) to the output that `handle.stream()` reads.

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

    def checkpoint(self, state: Any) -> Any:
        """Save `state` (any JSON, up to 1 MiB), so that a later run can continue from here.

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

    def spawn(
        self,
        task: Any,
        args: Mapping[str, Any] | None = None,
        /,
        *,
        key: str = "",
        after: Iterable[Any] = (),
        detached: bool = False,
        **options: Any,
    ) -> Any:
        """Make a task, by its name or function, and return its id.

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
        after_ids = tuple(_id_of(one) for one in ((after,) if isinstance(after, str) else after))
        waits = self._waits_of_run()
        step = self._step
        name = key or (task if isinstance(task, str) else task.name)
        number = waits.count(f"spawn {name}", "spawn", key, inside=step)
        numbered = name if number == 1 else f"{name}#{number}"
        child_key = waits.key_for_flow_end(f"{step.id}/{numbered}" if step else numbered)
        child = SpawnRequest(task, args, child_key, bool(key), after_ids, options, detached)

        async def spawn(backend: ContextBackendProtocol) -> str:
            task_id = await backend.spawn(self._claim, child)
            if step is None:
                waits.completed(f"spawn {name}")
            return task_id

        return self._run_on_backend("spawn", spawn)

    def add_tasks(self, steps: Sequence[Any], edges: Sequence[Any]) -> Any:
        """Add planned steps and edges to the flow. For the task that expands maps."""
        return self._run_on_backend(
            "add_tasks", lambda backend: backend.add_tasks(self._claim, steps, edges)
        )

    def wait_for(
        self,
        tasks: Any,
        *,
        timeout: float | timedelta | None = None,
        key: str = "",
        return_errors: bool = False,
    ) -> Any:
        """Wait until tasks have ended, without holding a slot; returns their results, in order.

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
        single = isinstance(tasks, str) or hasattr(tasks, "id") or not isinstance(tasks, Iterable)
        ids = [_id_of(one) for one in ((tasks,) if single else tasks)]
        if len(ids) > WAITED_MAX:
            raise InvalidInput(f"ctx.wait_for takes up to {WAITED_MAX:,} tasks: wait in parts.")
        wait = self._wait("wait_for", key, timeout=timeout, about=value_digest(sorted(ids)))

        async def results(backend: ContextBackendProtocol) -> Any:
            if self._waits_of_run().has_result(wait.id):
                self._waits_of_run().get_result(wait)
            else:
                await backend.keep_tasks(self._claim, ids)
            found = await backend.get_outcomes(ids) if ids else {}
            unfinished = [
                current_id for current_id, outcome in found.values() if outcome.state not in _ENDED
            ]
            if unfinished:
                wait.ids = tuple(dict.fromkeys(unfinished))
                raise await self._suspend(backend, wait)
            failed = [one for one, outcome in found.values() if outcome.state != "succeeded"]
            if failed and self.flow_id:  # they may have ended since the call above
                await backend.keep_tasks(self._claim, failed)
            outcomes = [_result(one, found[one][1], return_errors) for one in ids]
            return outcomes[0] if single else outcomes

        return self._run_on_backend("wait_for", results)

    def wait_approval(
        self, key: str = "", *, proposal: Any = None, timeout: float | timedelta | None = None
    ) -> Any:
        """Wait until a person approves. Returns a `coordq.Approval` with `by`, `note` and `value`.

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
        about = digest(value_digest(proposal), sorted(re.findall(r"[^][{},:]+", text.decode())))
        wait = self._wait("wait_approval", key, timeout=timeout, about=about)
        wait.proposal = text.decode()
        return self._wait_until(wait)

    def wait_signal(
        self, name: str, *, timeout: float | timedelta | None = None, key: str = ""
    ) -> Any:
        """Wait for `client.tasks.signal(name, value)`. Returns the value.

        Of the signals that were sent with a `ttl`, it is the oldest that this task has not had.

        Raises:
            WaitExpired: The timeout has passed. The task is not retried for it.
        """
        return self._wait_until(
            self._wait("wait_signal", key, timeout=timeout, about=check_name("signal", name))
        )

    def sleep(self, seconds: float | timedelta, *, key: str = "") -> Any:
        """Wait for `seconds` (or a timedelta), however long, without holding a slot."""
        return self._wait_until(self._wait("sleep", key, timeout=seconds))

    async def finish_steps(self, *, reopen: bool = False) -> None:
        """Let the running steps end, and refuse new ones unless `reopen`. For the executor."""
        # An error or a wait has interrupted the handler, so it could not await its other calls.
        self._await_check = None
        if self._steps is not None:
            await self._steps.close(reopen=reopen)

    async def finish_output(self) -> None:
        """Drop the chunks outside steps that only earlier runs have emitted. For the executor."""
        if (saved := getattr(self._claim, "saved_state", None)) and "" in saved.emitters:
            await self._writer().write("", b"")

    async def start_over(self) -> None:
        """Delete the checkpoint and the steps, so that they are done again. For the executor."""
        backend = self._usable_backend("start_over")
        await backend.checkpoint(self._claim, b"null", forget_steps=True)

    # Shared by the methods above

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
        if self._asynchronous and (task := running_task()) not in (None, self._main_task):
            self._waits.branches.add(task)
        return self._waits

    def _wait(
        self, method: str, key: str, *, timeout: float | timedelta | None, about: str = ""
    ) -> Suspended:
        """Give a wait its identity. about: the signal, or a digest of the tasks or the proposal."""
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
        """Store the running steps, stop the rest of the handler, and return the wait to raise."""
        await asyncio.sleep(0)  # steps that were started together with the wait may begin
        first = self._waits_of_run().suspend(wait)
        await self.finish_steps()
        if self._asynchronous:
            backend.cancel_branches(self._claim)
            for task in self._waits_of_run().branches:
                if task is not running_task():
                    task.cancel()
        return first

    def _is_awaited(self) -> bool:
        """Whether the caller awaits: an async handler does, except in the thread of a step."""
        return self._asynchronous and (self._step is None or running_task() is not None)

    def _usable_backend(self, method: str) -> ContextBackendProtocol:
        """The backend, unless the run has none, or is over."""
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
        """Run something on the backend; returns a coroutine in an async handler."""
        backend = self._usable_backend(method)
        if self._is_awaited():
            return self._must_be_awaited(method, work(backend))
        return backend.run_blocking(work(backend))

    def _must_be_awaited(self, method: str, call: Any) -> Any:
        """Watch that a call is awaited. Raises InvalidInput if an earlier one was dropped."""
        if not isinstance(call, CoroutineType):
            return call  # the result of a sync client
        if self._await_check is None:
            self._await_check = AwaitCheck()
        # A step that has begun may finish, so that what it has paid for is stored.
        if self._await_check.dropped and self._step is None:
            call.close()
            raise not_awaited(self._await_check.dropped)
        return self._await_check.watch(method, call)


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
    found = task if isinstance(task, str) else getattr(task, "id", None)
    if not isinstance(found, str) or not is_id(found):
        raise InvalidInput(f"{task!r:.80} is not a task: use its id or its handle.")
    return found


def _result(task_id: str, outcome: ParentOutcome, return_errors: bool) -> Any:  # noqa: FBT001
    if outcome.state == "succeeded":
        return outcome.result
    error = task_error(task_id, outcome)
    if return_errors:
        return error
    raise error
