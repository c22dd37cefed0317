"""Lets a task wait for an answer or for the end of a session, without a worker.

Both are waits for a signal, which Redis sends to that task alone (lua/tasks/lib/own_signal.lua).
Each takes several calls of the context, so it is written as a generator that yields those calls.
`_run` awaits them for an async handler. For a sync handler, they have returned already.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from pydantic_core import from_json, to_json

from coordq.base import clock, inline
from coordq.base.content_hash import NonceOwner, digest
from coordq.base.durations import Duration
from coordq.base.ids import shard_of
from coordq.engine.codes import OWN_SIGNAL
from coordq.errors import AskFailed, CoordqError, WaitExpired, from_code
from coordq.fleet.bus import request_reply
from coordq.fleet.bus.calls.publish import Reply, reply_address
from coordq.fleet.bus.model import Message, given_fields
from coordq.fleet.bus.owners import adopt, owner_of_caller
from coordq.fleet.bus.sessions import calls
from coordq.fleet.bus.sessions.model import Turn
from coordq.work.handlers.message_body import plain_body
from coordq.work.handlers.repeats import position_in_task
from coordq.work.journal.model import HANDLED, SUCCEEDED, WAIT, Entry
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.replay.identity import framework_call, running_task, sequential_caller
from coordq.work.replay.inspection.loop_watch import current_watch
from coordq.work.tasks.control_exceptions import Suspended

if TYPE_CHECKING:
    from coordq.client import AsyncClient
    from coordq.work.handlers.context import Context
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.waits.waits import Begin, WaitCall

# This module is a part of the context, and reads its private state.
# ruff: noqa: SLF001

PAGE_BYTES: Final = 256 * 1024
"""About how much of a transcript one journal entry has."""
type Calls = Generator[Any, Any, Any]


def ask(  # noqa: PLR0917
    ctx: Context[Any], to: str, body: Any, timeout: Duration, envelope: dict[str, Any], key: str
) -> Any:
    """Implements `ctx.ask`."""
    is_in_sequence = sequential_caller() is (
        ctx._main_task if ctx._asynchronous else ctx._main_thread
    )
    if not _has_journal(ctx, is_identified=is_in_sequence or bool(key)):
        if ctx._enclosing and (position := position_in_task(f"ask {to}", plain_body(body))):
            envelope = envelope | {"question_key": request_reply.IN_STEP + digest(position)}
        return ctx.client.bus.ask(to, body, timeout=timeout, **envelope)
    checkpoints = ctx._checkpoints()
    # Only the content tells the questions of parallel branches apart.
    name = key or (f"ask {to}" if is_in_sequence else f"ask {to} {digest(plain_body(body))}")
    # A replay that continues from a checkpoint skips the questions before it.
    subject = f"signal {OWN_SIGNAL.ANSWER}{checkpoints.state_digest_if_read} {name}"
    question = _Question(ctx, to, body, request_reply.limit(timeout), envelope)
    question.may_suspend = is_in_sequence or bool(key)
    return _run(ctx, question.calls(name, subject, checkpoints.count_unordered(subject)))


def _has_journal(ctx: Context[Any], *, is_identified: bool) -> bool:
    """Returns whether the caller is the code of a task's handler, outside its steps."""
    is_in_worker = ctx._backend is not None and ctx._handler is not None and inline.runner is None
    if not is_in_worker or ctx.cancelled or ctx._over:
        return False
    if ctx._enclosing or framework_call.get() or ctx._is_around_sync_handler():
        return False
    task, main = running_task(), ctx._main_task
    if not ctx._asynchronous or task is None:
        return is_identified and task is None
    is_on_loop = isinstance(main, asyncio.Task) and task.get_loop() is main.get_loop()
    return is_on_loop and current_watch().is_handler_running


class _Question:
    """One call of `ctx.ask` in a task."""

    may_suspend = True

    def __init__(
        self, ctx: Context[Any], to: str, body: Any, limit_s: float, envelope: dict[str, Any]
    ) -> None:
        self._ctx = ctx
        self._to = to
        self._channel = request_reply.channel_of(to)
        self._body = body
        self._limit_s = limit_s
        self._envelope = envelope
        self._last_wait = ""
        """The name in the journal of the wait that has given the last error."""

    def calls(self, name: str, subject: str, occurrence: int) -> Calls:
        """Yields a wait for the answer, and another one after each that has given an error."""
        ctx = self._ctx
        error: CoordqError | None = None
        for number in count():
            own = f"{subject} again {number}" if number else subject
            wait = Suspended(
                "signal", name, timeout=self._limit_s, subject=own, occurrence=occurrence
            )
            if not number and not (yield ctx._run_on_backend("ask", partial(_is_journaled, wait))):
                plain = {"timeout": self._limit_s, **self._envelope}
                return (yield ctx.client.bus.ask(self._to, self._body, **plain))
            if not number:
                key = digest(self._seed_of(wait), plain_body(self._body))
                self._envelope = self._envelope | {"question_key": key}
            question_id = self._id_of(wait)
            wait.name = OWN_SIGNAL.ANSWER + question_id
            collector = request_reply.ReplyCollector(
                question_id, self._to, self._limit_s, parts=False
            )
            try:
                answer = yield _wait(ctx, wait, partial(self._begin, question_id, error))
            except WaitExpired:
                error = collector.too_late()
            else:
                if answer["kind"] == "last":
                    return answer["body"]
                error = collector.failed(Reply(question_id, 1, **answer))
            self._last_wait = f"{WAIT} {wait.id}"
        raise AssertionError

    def _seed_of(self, wait: Suspended, suffix: str = "") -> str:
        journal = self._ctx._create_run().journal
        return self._ctx._in_this_round(journal.after_rewinds(wait.id) + suffix)

    def _id_of(self, wait: Suspended) -> str:
        ctx = self._ctx
        run = ctx._create_run()
        # A retried task asks again, since its open questions may have been withdrawn or have
        # failed. But it takes an answer that has come in the meantime.
        for retries in range(run.journal.requeues + 1):
            seed = self._seed_of(wait, f" {retries}")
            id_ = str(ctx.client.bus.derive_id(self._channel, ctx.task_id, seed))
            if OWN_SIGNAL.ANSWER + id_ in run.checkpoints.saved.unread_answers:
                break
        return id_

    def _is_last_error_outdated(self, run: DurableRun, call: WaitCall) -> bool:
        """Returns whether the last error is from before the current attempt or retry."""
        failure = run.journal.outcomes.get(self._last_wait)
        is_before_retry = failure is not None and failure.number < run.journal.requeued_at
        return is_before_retry or run.journal.was_refused(call.name) or _is_open(run, call.wait)

    async def _begin(self, id_: str, error: CoordqError | None, call: WaitCall) -> Entry | None:
        run = call.scope.run
        # Raising the last error here records it only for a handler that catches it and continues.
        # If it ends the attempt instead, the next attempt asks again.
        if error is not None and not self._is_last_error_outdated(run, call):
            raise error
        if call.wait.name in run.checkpoints.saved.unread_answers:
            return None
        client: AsyncClient = self._ctx._provider(True)  # noqa: FBT003 - as ClientProvider
        if not _is_open(run, call.wait) and not await self._suspends(run, call):
            body = await client.bus.ask(
                self._to, self._body, timeout=self._limit_s, **self._envelope
            )
            # This handler may not be written for replays, so its retry need not get here again.
            return _outcome(call, {"kind": "last", "body": body}, optional=True)
        if not run.writer.last_number:  # Redis notes a retry only in a journal that exists.
            run.writer.add(Entry(HANDLED, body=b"{}"))
            await run.writer.flush()
        task_id = run.claim.id
        address = reply_address(shard_of(task_id), task_id, OWN_SIGNAL.ANSWER)
        envelope = request_reply.envelope(address, self._limit_s, self._envelope)
        envelope |= {
            "id": id_,
            "once": NonceOwner(task_id, has_key=True),
            "owner_id": owner_of_caller(client.engine.namespace),
            "published_ms": clock.redis_now_ms(),
        }
        published = await client.bus.publish(self._channel, self._body, **envelope)
        request_reply.check_received(self._to, published.receivers)
        return None

    async def _suspends(self, run: DurableRun, call: WaitCall) -> bool:
        """Returns False if a suspension could break a handler that only asks and has no waits."""
        spec = run.claim.spec
        is_durable = run.writer.last_number > 0 or bool(spec.delivery)
        # A plain listener may be waiting for this task. Only a wait in memory detects that cycle.
        is_of_listener = bool(spec.message_chain) and not spec.delivery and not spec.parent
        if not self.may_suspend or is_of_listener:
            return False
        if not (is_durable or run.in_memory.may_wait(0)):
            return False
        return await run.waits.suspension.is_undisturbed(call)


async def _is_journaled(wait: Suspended, run: DurableRun) -> bool:
    """Returns False if an earlier run has asked here without storing the answer, as in 0.5.0."""
    is_known = f"{WAIT} {wait.id}" in run.journal.outcomes or _is_open(run, wait)
    return is_known or await run.order.is_at_end()


def _is_open(run: DurableRun, wait: Suspended) -> bool:
    saved = run.checkpoints.saved
    return wait.id in saved.unanswered_waits or wait.id in saved.answered_waits


def wait_for_session(ctx: Context[Any], session_id: str, timeout: Duration | None, key: str) -> Any:
    """Implements `ctx.wait_for(session)`."""
    name = OWN_SIGNAL.SESSION + session_id
    wait = ctx._wait("wait_signal", key or "session", timeout=timeout, about=name)
    return _run(ctx, _session_calls(ctx, session_id, wait))


def _session_calls(ctx: Context[Any], session_id: str, wait: Suspended) -> Calls:
    engine = ctx._provider(True).engine  # noqa: FBT003 - as ClientProvider

    async def watch(call: WaitCall) -> Entry | None:
        retries = call.scope.run.journal.requeues
        ending, owner_id = await engine.run(calls.watch(session_id, ctx.task_id, retries))
        if retries and owner_id:  # A cancel may have missed the session while it was closed.
            await engine.run(adopt(owner_id, session_id))
        if not ending:
            return None
        # Raising here records the error only for a handler that catches it and continues.
        if error := _error_of(session_id, **from_json(ending)):
            raise mark_final(error)
        return _outcome(call, from_json(ending))

    async def read_page(after: int, call: WaitCall) -> Entry:
        view, turns = await engine.run(calls.get_session(session_id, after=after, limit=calls.PAGE))
        rows: list[Any] = []
        size = 0
        while turns and size < PAGE_BYTES:
            turn = turns.pop(0)
            message = given_fields(turn.message, without=("clock",))
            rows.append([turn.number, turn.speaker, turn.to, message])
            size += len(to_json(rows[-1]))
        return _outcome(call, {"turns": rows, "more": bool(rows) and rows[-1][0] < view.last_turn})

    # A signal of a failure stays in the journal, so another wait asks whether it still holds.
    again = wait
    while _error_of(session_id, **(yield _wait(ctx, again, watch))):
        subject = f"{again.subject} again"
        again = Suspended(
            "signal",
            wait.key,
            name=wait.name,
            timeout=wait.timeout_s,
            subject=subject,
            occurrence=wait.occurrence,
        )
    # The turns are journaled too, because the task may be replayed after the session is deleted.
    transcript: list[Turn] = []
    page: dict[str, Any] = {"more": True}
    while page["more"]:
        after = transcript[-1].number if transcript else 0
        subject = f"{wait.subject} turns after {after}"
        reading = Suspended("signal", wait.key, subject=subject, occurrence=wait.occurrence)
        page = yield _wait(ctx, reading, partial(read_page, after))
        for number, speaker, to, message in page["turns"]:
            recipients = None if to is None else tuple(to)
            transcript.append(Turn(number, speaker, recipients, Message(**message)))
    return [turn for turn in transcript if turn.kind not in calls.SYSTEM]


def _error_of(session_id: str, why: str, failure: str) -> CoordqError | None:
    if why == "cancelled":
        text = f"Session {session_id} is closed, because its task or job was cancelled."
        return from_code("session-closed", text, id=session_id, why=why)
    if not failure:
        return None
    speaker, _, reason = failure.partition(" ")
    code, _, cause = reason.partition(": ")
    if code not in request_reply.PROPAGATED_ERRORS:
        code, cause = AskFailed.code, reason
    text = f"{speaker!r} has failed in session {session_id}: {cause}"
    return from_code(code, text, error={"code": code, "message": cause}, by=speaker)


def _wait(ctx: Context[Any], wait: Suspended, begin: Begin) -> Any:
    return ctx._run_on_backend("wait_for", lambda run: run.waits.value_of(wait, begin))


def _outcome(call: WaitCall, value: Any, *, optional: bool = False) -> Entry:
    entry = call.entry(SUCCEEDED, to_json({"value": value}))
    entry.optional |= optional
    return entry


def _run(ctx: Context[Any], work: Calls) -> Any:
    """Runs a generator of calls, and returns its result or a coroutine for that."""
    if ctx._is_awaited():
        return _await_all(work)
    try:
        result = next(work)
        while True:
            result = work.send(result)
    except StopIteration as end:
        return end.value


async def _await_all(work: Calls) -> Any:
    try:
        call = next(work)
        while True:
            try:
                result = await call
            except WaitExpired as error:
                resume = partial(work.throw, error)
            else:
                resume = partial(work.send, result)
            call = resume()
    except StopIteration as end:
        return end.value
