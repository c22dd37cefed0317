"""Runs a judge's handlers as a worker would: with type hints, dependencies, threads, timeouts."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.json_fields import read_json
from coordq.coordination.verdicts.model import JSON_BYTES_MAX, is_answer
from coordq.coordination.verdicts.protocol.decision import Decision
from coordq.coordination.verdicts.protocol.encoding import canonical_json
from coordq.errors import Refused
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.handler import Handler
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.options.spec import TaskSpec
from coordq.work.values import ambiguous_values
from coordq.work.values.type_codec import compile_arguments, compile_result
from coordq.work.worker.child.running.executor import Executor

_log: Final = logging.getLogger("coordq.verdicts")


class JudgeHandlers:
    """Runs the tasks and the `@agent.judge` handlers of some agents, without retries.

    Args:
        agents: The agents that the judge has loaded.
        concurrency: How many tasks run at once. Judging other judges' answers has a separate limit
            of the same size, so that slow tasks cannot delay it.
    """

    def __init__(self, agents: Sequence[Agent], concurrency: int) -> None:
        self._tasks = {
            name: handler for agent in agents for name, handler in agent.handlers.items()
        }
        self._judges = {
            name: handler for agent in agents for name, handler in agent.judge_handlers.items()
        }
        self._executor = Executor(
            {handler.name: handler for handler in (*self._tasks.values(), *self._judges.values())},
            provider=_refuse_client,
            threads=2 * concurrency,
            slots=concurrency,
        )
        # Let a run end even if its handler's thread hangs. A worker recovers from hung threads by
        # replacing its child process, but a judge cannot. Hung runs would fill all of the judge's
        # slots, and it would stop voting.
        self._executor.threads.stop_waiting()
        self._task_slots = asyncio.Semaphore(concurrency)
        self._judge_slots = asyncio.Semaphore(concurrency)
        self._numbers = itertools.count(1)
        self._runs = BackgroundTasks()
        self._matches_hint: dict[str, Callable[[bytes], bool]] = {}

    async def boot(self) -> None:
        """Checks the handlers and calls their boot hooks. Raises InvalidInput (invalid-agent)."""
        await self._executor.boot()
        self._matches_hint = {
            task: _make_hint_check(handler) for task, handler in self._judges.items()
        }

    async def answer(self, decision: Decision) -> bytes | None:
        """Runs the task; returns its result as canonical JSON, or None after a failure."""
        if (handler := self._tasks.get(decision.task)) is None:
            _log.warning("task %s: this judge has no task %r", decision.request_id, decision.task)
            return None
        async with self._task_slots:
            result = await self._run(handler, decision, {})
        if result is None:
            return None
        value = canonical_json(read_json(result))
        if is_answer(value):
            return value
        _log.error(
            "task %s: its answer is too deep or over %d bytes", decision.request_id, JSON_BYTES_MAX
        )
        return None

    async def accepts(self, decision: Decision, value: bytes) -> bool | None:
        """Returns whether another judge's answer is accepted, or None if it cannot be judged."""
        handler = self._judges.get(decision.task)
        if handler is None:
            _log.warning("task %s: @agent.judge(%r) is missing", decision.request_id, decision.task)
            return None
        if not is_answer(value):
            return None
        if not self._matches_hint[decision.task](value):
            _log.warning(
                "task %s: the type hint of `answer` would reject or change the proposal %.80s",
                decision.request_id,
                value.decode(),
            )
            return None
        async with self._judge_slots:
            result = await self._run(handler, decision, {"answer": read_json(value)})
        return None if result is None else result == b"true"

    async def _run(
        self, handler: Handler, decision: Decision, extra_args: dict[str, Any]
    ) -> bytes | None:
        """Calls a handler with the decision's arguments. Returns JSON, or None after a failure."""
        try:
            args = {**read_json(decision.arguments), **extra_args}
            readings = args.pop(ambiguous_values.HEADER, None)
            encoded = canonical_json(args)
        except ValueError, TypeError:
            _log.warning("task %s: its arguments are not a JSON object", decision.request_id)
            return None
        headers = {ambiguous_values.HEADER: str(readings)} if readings else {}
        # The executor needs a claim, but judges claim nothing in Redis, so build a synthetic one.
        claim = Claim(
            decision.request_id,
            fence=0,
            version=0,
            attempt=1,
            crashes=0,
            spec=TaskSpec(handler.options.queue, handler.name, max_attempts=1, headers=headers),
            args=encoded,
            key=f"{decision.request_id}|{next(self._numbers)}",
        )
        run = self._runs.start(self._executor.run(claim))
        try:
            outcome = await asyncio.shield(run)
        except asyncio.CancelledError:
            # Cancel through the executor, so that a handler in a thread sees `ctx.cancelled`.
            if not self._executor.cancel(claim.key):
                run.cancel()
            raise
        return outcome.body if outcome is not None and outcome.kind == "succeeded" else None

    async def close(self) -> None:
        """Waits briefly for cancelled runs, and closes the dependencies."""
        await self._runs.wait(self._executor.grace_s)
        await self._executor.close()


def _make_hint_check(handler: Handler) -> Callable[[bytes], bool]:
    """Returns a function that checks whether an answer exactly matches the handler's type hint.

    The judge signs the raw answer, but its handler sees the answer after validation. Validation can
    turn "false" into False, drop unknown fields or fill in defaults. The check fails in such cases,
    so that the judge never signs a value that its handler has not seen.
    """
    hint = handler.signature.parameters.get("answer", Any)
    reader = compile_arguments(handler.name, {"answer": hint}, frozenset(), inspect.Parameter.empty)
    writer = compile_result(handler.name, hint)

    def fits(value: bytes) -> bool:
        try:
            seen = writer.dump(reader.from_json(b'{"answer":%b}' % value)["answer"])
            return seen == value or _comparable(read_json(seen)) == _comparable(read_json(value))
        except Exception:  # noqa: BLE001 - validators are the user's code
            return False

    return fits


def _comparable(value: Any) -> str:
    """Normalizes JSON for comparison: 1.0 equals 1, and list order is ignored (for sets)."""
    if isinstance(value, dict):
        return "{" + ",".join(f"{key!r}:{_comparable(value[key])}" for key in sorted(value)) + "}"
    if isinstance(value, list):
        return "[" + ",".join(sorted(map(_comparable, value))) + "]"
    return repr(int(value) if isinstance(value, float) and value.is_integer() else value)


def _refuse_client(_asynchronous: bool, /) -> NoReturn:  # noqa: FBT001 - as ClientProvider
    raise Refused("A judge has no ctx.client, as it may run no scripts: pass data as arguments.")
