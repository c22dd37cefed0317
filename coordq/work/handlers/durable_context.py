"""The part of a handler's context that outlives its run: checkpoints, spawned tasks, waits.

Its methods use the worker's own connection. They are awaited in an async handler and block in a
sync one. If something that a handler waits for has not happened yet, the run ends. The task holds
no slot meanwhile, and then runs again from its start, on any worker.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Final, NoReturn, Protocol, TypeVar

from coordq.base.ids import child_id, is_id
from coordq.base.json_fields import read_json
from coordq.base.names import check_key, check_name
from coordq.base.wording import closest
from coordq.errors import InvalidArguments, InvalidInput, InvalidOption, Refused
from coordq.work.handlers.call_site import find_call_site
from coordq.work.handlers.wait_state import SPAWN, Waits, dump_checkpoint, task_error
from coordq.work.tasks.control_exceptions import Suspended
from coordq.work.tasks.options import INSTEAD_OF, NAMES
from coordq.work.tasks.result_refs import ParentOutcome

T = TypeVar("T")
Work = Coroutine[Any, Any, Any]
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

    def checkpoint(self, claim: Any, body: bytes, /) -> Coroutine[Any, Any, None]:
        """Save a state; if the claim is lost, the run is stopped."""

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
    """Whether the handler gave the key; otherwise it follows from the order of calls."""
    after: tuple[str, ...]
    """Ids of tasks that must succeed first."""
    options: Mapping[str, Any]
    detached: bool = False
    """Whether it is independent of its parent, and of the parent's flow."""


class DurableContext:
    """The methods of a context that use Redis."""

    __slots__ = (
        "_asynchronous",
        "_backend",
        "_cancelled",
        "_claim",
        "_over",
        "_unavailable",
        "_waits",
    )

    _asynchronous: bool
    _cancelled: bool
    _claim: ClaimLike
    _backend: ContextBackendProtocol | None
    _unavailable: str
    _over: bool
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

    def checkpoint(self, state: Any) -> Any:
        """Save `state` (any JSON, up to 1 MiB), so that a later run can continue from here.

        It replaces the checkpoint before it, and is deleted when the task has succeeded. Returns
        when Redis has it. If the claim is lost, the run is stopped here, before it does anything
        twice.

        Raises InvalidInput, PayloadTooLarge, RedisFull.
        """
        body = dump_checkpoint(self._claim.spec.name, state)
        site = find_call_site()

        async def save(backend: ContextBackendProtocol) -> None:
            await backend.checkpoint(self._claim, self._waits_of_run().with_occurrences(body, site))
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

        It is made once for each key, however often and however late this task runs again. Its
        result is kept while this task can run again, and at least for a day (option result_ttl).
        It is cancelled with this task. In a flow it becomes a part of the flow, which ends only
        after it. Make all tasks that belong together before you wait for them.

        Args:
            task: its name, or its function.
            args: its arguments.
            key: its name among the tasks of this one, and in a flow its name there; by default it
                follows from the order of calls.
            after: ids of tasks that must succeed first.
            detached: it goes on when this task or its flow is cancelled, is no part of the flow,
                and its result is kept beyond result_ttl only once it has been waited for.
            **options: as in coordq.TaskOptions.

        Raises Refused (flow-ended, dependency-cycle), RedisFull and InvalidInput, whose code is
        spawn-key-reused if the key was used with another task or other arguments, in this run or an
        earlier one. A loop that continues from checkpoints needs keys for children that are equal.
        """
        check_key(key)
        _check_spawn(task, args, options)
        after_ids = tuple(_id_of(one) for one in ((after,) if isinstance(after, str) else after))
        child = SpawnRequest(task, args, key, bool(key), after_ids, options, detached)
        child = replace(
            child, key=self._waits_of_run().key_for_flow_end(key or self._key_by_order(child))
        )
        return self._run_on_backend("spawn", lambda backend: backend.spawn(self._claim, child))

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

        Args:
            tasks: ids or handles; for a single one the result is a single one. If the fallback of a
                failed task runs, its result counts.
            timeout: seconds, or a timedelta.
            key: tells this wait from others for the same tasks.
            return_errors: return TaskFailed and TaskCancelled among the results, instead of raising
                the first.

        Raises TaskFailed, TaskCancelled, WaitExpired, TaskNotFound. If tasks would wait for each
        other, one of them becomes a dead letter, with the reason `dependency-cycle`.
        """
        single = isinstance(tasks, str) or hasattr(tasks, "id") or not isinstance(tasks, Iterable)
        ids = [_id_of(one) for one in ((tasks,) if single else tasks)]
        wait = self._wait("tasks", key, timeout=timeout, ids=ids)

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
                raise self._waits_of_run().suspend(wait)
            failed = [one for one, outcome in found.values() if outcome.state != "succeeded"]
            if failed and self.flow_id:  # they may have ended since the call above
                await backend.keep_tasks(self._claim, failed)
            outcomes = [_result(one, found[one][1], return_errors) for one in ids]
            return outcomes[0] if single else outcomes

        return self._run_on_backend("wait_for", results)

    def wait_approval(self, key: str = "", *, timeout: float | timedelta | None = None) -> Any:
        """Wait until a person approves with `coordq approve <id>`. Returns the value they gave.

        Each call needs an approval of its own, also with the same key.

        Args:
            key: what is to be approved. Without one, an approval holds only for the code that
                asked: it is asked for again after a deploy has changed the handler.
            timeout: seconds, or a timedelta.

        Raises ApprovalRejected, WaitExpired.
        """
        return self._wait_until(self._wait("approval", key, timeout=timeout))

    def wait_signal(
        self, name: str, *, timeout: float | timedelta | None = None, key: str = ""
    ) -> Any:
        """Wait for `client.tasks.signal(name, value)`. Returns the value.

        Of the signals that were sent with a `ttl`, it is the oldest that this task has not had.

        Raises WaitExpired.
        """
        return self._wait_until(self._wait("signal", key, name=name, timeout=timeout))

    def sleep(self, seconds: float | timedelta, *, key: str = "") -> Any:
        """Wait for `seconds` (or a timedelta), however long, without holding a slot."""
        return self._wait_until(self._wait("time", key, timeout=seconds))

    # Shared by the methods above

    def _waits_of_run(self) -> Waits:
        if self._waits is None:
            self._waits = Waits(getattr(self._claim, "saved_state", None))
        return self._waits

    def _key_by_order(self, child: SpawnRequest) -> str:
        from coordq.work.handlers.spawn import spawn_digest

        waits, site = self._waits_of_run(), find_call_site()
        counter = waits.counter(SPAWN)
        number = counter.count(site, spawn_digest(child), may_skip=waits.state_was_read)
        if waits.state_was_read and (first := counter.equal_earlier_round(site)):
            key = waits.key_for_flow_end(f"{SPAWN}.{first}")
            raise InvalidInput(
                "ctx.spawn: this loop has spawned the same task with the same arguments before a "
                "checkpoint, and a run that continues from there could not tell the two apart. "
                "Give each its own key=, such as the number of the round.",
                code="spawn-key-reused",
                key=key,
                id=child_id(self._claim.id, key),
            )
        return f"{SPAWN}.{number}"

    def _wait(
        self,
        kind: str,
        key: str,
        *,
        timeout: float | timedelta | None,
        name: str = "",
        ids: Sequence[str] = (),
    ) -> Suspended:
        check_key(key)
        if kind == "signal":
            check_name("signal", name)
        question = f"{kind} {_digest(ids) if ids else name} {key}"
        waits, site = self._waits_of_run(), find_call_site()
        names_round = site.may_differ_by_round(key, name, *ids)
        occurrence = waits.next_occurrence(question, site, names_round=names_round)
        if kind == "approval" and not key:
            question = f"@{site.id} {question}"
        key = key or f"{name or kind}.{occurrence}"
        return Suspended(
            kind, key, name=name, timeout=timeout, question=question, occurrence=occurrence
        )

    def _wait_until(self, wait: Suspended) -> Any:
        async def value(_: ContextBackendProtocol) -> Any:
            waits = self._waits_of_run()
            if wait.kind == "time" and (waits.has_result(wait.id) or not wait.timeout_s):
                return None
            if waits.has_result(wait.id):
                return waits.get_result(wait)
            raise waits.suspend(wait)

        method = "sleep" if wait.kind == "time" else f"wait_{wait.kind}"
        return self._run_on_backend(method, value)

    def _run_on_backend(self, method: str, work: Callable[[ContextBackendProtocol], Work]) -> Any:
        """Run something on the backend; returns a coroutine in an async handler."""
        backend = self._backend
        if backend is None:
            reason = self._unavailable or "the task is not running in a worker"
            raise Refused(
                f"ctx.{method} is not available here: {reason}.",
                code="no-durable-context",
                what=method,
            )
        self._waits_of_run().check()
        if self._cancelled or self._over:
            _stop()
        return work(backend) if self._asynchronous else backend.run_blocking(work(backend))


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


def _digest(ids: Sequence[str]) -> str:
    return hashlib.blake2b("".join(sorted(ids)).encode(), digest_size=8).hexdigest()


def _stop() -> NoReturn:
    from asyncio import CancelledError

    raise CancelledError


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
