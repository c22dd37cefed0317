"""Hands the messages of durable listeners to tasks, and settles them when those tasks have ended.

A message is delivered at least twice. The first delivery enqueues the task and returns the message
to Redis, where it stays pending (lua/bus/lib/await_task.lua). The delivery after the end of the
task sends the reply and acknowledges the message. Both can be repeated after a crash, because the
task's ID is derived from the message.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote
from uuid import uuid4

from pydantic_core import to_json

from coordq.base.durations import as_seconds
from coordq.base.ids import created_ms, derived_id
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import KEPT_RESULTS, OPTION, SETTLEMENT
from coordq.errors import (
    BlobStoreUnavailable,
    CoordqError,
    InvalidArguments,
    PayloadTooLarge,
    ReadOnly,
    RedisFull,
    RedisUnreachable,
    TaskNotFound,
)
from coordq.fleet.bus.calls.receive import EVENTS
from coordq.fleet.bus.listeners import asked_again
from coordq.fleet.bus.listeners.delivery_task import task_reply
from coordq.fleet.bus.model import given_fields
from coordq.fleet.bus.owners import is_withdrawn
from coordq.fleet.bus.request_reply import PROPAGATED_ERRORS
from coordq.work.handlers.catalog_entry import published_options
from coordq.work.handlers.listener import ListenerTask
from coordq.work.tasks import operations
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.calls.cancel import cancel_task
from coordq.work.tasks.calls.enqueue import TaskRequest
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.dead_letters.calls import requeue_tasks
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.options.model import merge_options
from coordq.work.tasks.origin import Origin
from coordq.work.tasks.shards.placement import shard_of_task
from coordq.work.tasks.task_builder import TaskBuilder, with_content_digest
from coordq.work.values.ambiguous_values import with_other_readings
from coordq.work.values.headers import DETAILS_HEADER

if TYPE_CHECKING:
    from coordq.fleet.bus.listeners.listener_groups import ListenerGroups
    from coordq.fleet.bus.listeners.message_claim import MessageClaim

CHECK_MS: Final = 60_000
"""How often a consumer looks at a message's unfinished task, which may have lost its handler."""
RETRY_MS: Final = 1000
REASON_MAX: Final = 400
"""How much of an error a reply or dead letter keeps. That of a budget ends with its advice."""
REPLACED: Final = "its listener was renamed or is no longer durable, and gets the message again"
RESULT_TTL_S: Final = 86_400
"""The default `result_ttl`. It has a minimum too, since a consumer has yet to send the result."""
_NOT_STORED: Final = ("body", "clock", "audience", "attempt", "details", "other_readings")
_TEMPORARY: Final = (RedisFull, RedisUnreachable, ReadOnly, BlobStoreUnavailable)

_log: Final = logging.getLogger("coordq.worker")


class DeliveryAction(NamedTuple):
    """What becomes of a delivery, as in `Settlement`."""

    action: str
    delay_ms: int = 0
    reason: str = ""


class DurableListeners:
    """Starts and follows the tasks of one process's durable listeners."""

    def __init__(self, engine: AsyncEngine, groups: ListenerGroups) -> None:
        self._engine = engine
        self._groups = groups
        self._builder = TaskBuilder(engine.shards)

    async def handle(self, claim: MessageClaim, group: str) -> DeliveryAction | None:
        """Handles a message whose listener is durable, or was so when it first got the message.

        Returns None if the message is left to the executor. That runs a plain listener, and passes
        on or rejects a body that does not match the listener.

        Args:
            group: The group of the claim's listener, which differs from the message's for a
                stand-in.
        """
        try:
            task_id = claim.entry.received.task_id
            task = await self._read(task_id)
            if task_id and task is None:  # It may have run, so it must not start again.
                return await self._give_up(claim, task_id, "failed", "has been deleted")
            if task is not None and not await self._is_replaced(task, claim, group):
                return await self._follow(task, claim)
            body = _valid_body(claim) if claim.listener.durable else None
            return None if body is None else await self._start(claim, body)
        except _TEMPORARY as error:
            _log.warning("message %s (%s) has to wait: %s", claim.id, claim.name, error)
            return DeliveryAction(SETTLEMENT.RETURN, RETRY_MS)
        except CoordqError as error:
            reason = f"{error.code}: {error.message}"[:REASON_MAX]
            _log.error("message %s (%s) becomes a dead letter: %s", claim.id, claim.name, reason)
            await self._reply(claim, claim.id, {"code": "failed", "message": reason}, "error")
            return DeliveryAction(SETTLEMENT.DEAD_LETTER, reason=reason)

    async def _read(self, task_id: str) -> Task | None:
        if task_id:
            with suppress(TaskNotFound):
                return (await self._engine.run(get_task(task_id, large_args=False))).task
        return None

    async def _is_replaced(self, task: Task, claim: MessageClaim, group: str) -> bool:
        """Cancels a task if a deploy has removed its handler, and returns whether it has."""
        if isinstance(claim.listener.agent.handlers.get(task.name), ListenerTask):
            return False
        if task.state.ended:
            return str((task.error or {}).get("message")).startswith(REPLACED)
        is_own_mailbox = claim.listener.reads_mailbox and claim.group == group
        if is_own_mailbox and not task.name.startswith(f"{claim.agent_name}."):
            return False  # A stand-in finishes what it has begun.
        own = [self._groups.routes[claim.name]]
        # Wait for a version that is only restarting too, as for a message that needs no reply.
        message = claim.message._replace(reply_to="")
        has_other_version = await self._groups.other_route(claim.shard, group, message, tried=own)
        if has_other_version or task.state is TaskState.RUNNING:
            return False
        await self._engine.run(cancel_task(task.id, reason=REPLACED, force=True))
        return True

    async def _start(self, claim: MessageClaim, body: bytes) -> DeliveryAction:
        message = claim.message
        is_event = claim.entry.received.place[0] == EVENTS
        # Each event about one of the listener's own tasks would cause further events.
        if is_event and message.body.get("name") == claim.listener.task_name:
            return DeliveryAction(SETTLEMENT.ACK)
        if action := await self._continue_earlier_task(claim):
            return action
        request = await blobs.store_args(self._engine, _task_request(claim, body, self._builder))
        if message.turn and not claim.entry.received.task_id:
            # If the turn has a task already, its session was resumed. Continue from its steps.
            await self._engine.run(
                requeue_tasks([request.id], states=asked_again.UNSUCCESSFUL, on_full="force")
            )
        result = await operations.enqueue(self._engine, request)
        if is_event:  # Events share their stream entries, have no order and need no reply.
            return DeliveryAction(SETTLEMENT.ACK)
        question = asked_again.question_digest(claim)
        await is_withdrawn(self._engine, claim, result.id, question)  # If so, it cancels the task.
        if result.created and not message.turn:
            return DeliveryAction(SETTLEMENT.AWAIT_TASK, CHECK_MS, result.id)
        if task := await self._read(result.id):
            return await self._follow(task, claim)
        return await self._give_up(claim, result.id, "failed", "has been deleted")

    async def _continue_earlier_task(self, claim: MessageClaim) -> DeliveryAction | None:
        """Gives a repeated question to its earlier task. Returns None if it needs a new one."""
        task = await self._read(await asked_again.find_earlier_task(self._engine, claim))
        if task is not None and task.cancel_requested and not task.state.ended:
            return DeliveryAction(SETTLEMENT.RETURN, RETRY_MS)
        if task is None or not await asked_again.continue_task(self._engine, task, claim):
            return None
        await is_withdrawn(self._engine, claim, task.id)
        task = await self._read(task.id)
        return await self._follow(task, claim) if task else None

    async def _follow(self, task: Task, claim: MessageClaim) -> DeliveryAction:
        if not task.state.ended:
            check_ms = CHECK_MS
            if asked_again.is_for_earlier_message(task, claim):
                check_ms = min(check_ms, asked_again.poll_interval_ms(claim))
            return DeliveryAction(SETTLEMENT.AWAIT_TASK, check_ms, task.id)
        if task.state is not TaskState.SUCCEEDED:
            error = task.error or {}
            text = f"{error.get('type')}: {error.get('message')}"
            how = "has failed" if task.state is TaskState.FAILED else "was cancelled"
            return await self._give_up(claim, task.id, str(error.get("reason")), f"{how}: {text}")
        if claim.needs_reply:
            result = await blobs.load_value(self._engine, task.result)
            try:
                await self._reply(claim, task.id, result, "last")
            except PayloadTooLarge as error:
                return await self._give_up(claim, task.id, "failed", f"cannot reply: {error}")
        return DeliveryAction(SETTLEMENT.ACK)

    async def _give_up(
        self, claim: MessageClaim, task_id: str, code: str, what: str
    ) -> DeliveryAction:
        """Replies with an error. The message is dropped, since a failed task is the dead letter."""
        text = " ".join(f"task {task_id} {what}".split())[:REASON_MAX]
        error = {"code": code if code in PROPAGATED_ERRORS else "failed", "message": text}
        await self._reply(claim, task_id, error, "error")
        reason = f"{code}: {text}" if code in PROPAGATED_ERRORS else text
        return DeliveryAction(SETTLEMENT.TASK_FAILED, reason=reason)

    async def _reply(self, claim: MessageClaim, task_id: str, body: Any, kind: str) -> None:
        if not claim.needs_reply:
            return
        call = task_reply(claim.message, claim.group, claim.agent_name, task_id, body, kind)
        try:
            await self._engine.run(call)
        except _TEMPORARY:
            raise
        except CoordqError as error:  # For example, the session is closed.
            _log.warning("message %s (%s) could not be answered: %s", claim.id, claim.name, error)


def _task_request(claim: MessageClaim, body: bytes, builder: TaskBuilder) -> TaskRequest:
    """Builds the task for a delivery. Each delivery of one stream entry gives the same ID.

    Raises InvalidInput if the body cannot fill in the key of a limit.
    """
    listener, message, received = claim.listener, claim.message, claim.entry.received
    assert listener.task is not None
    arguments, whole = listener.task_arguments(body)
    options: dict[str, Any] = {"result_ttl": RESULT_TTL_S, "priority": message.priority}
    options |= published_options(listener.task)
    result_ttl_s = as_seconds(options["result_ttl"] or 0)
    options["result_ttl"] = max(result_ttl_s, KEPT_RESULTS.PROMISED_MS / 1000)
    # A full queue must not hold a message's slot. The capacity of the channel is the bound.
    options |= {"tenant": message.tenant or None, "on_full": "force"}
    if message.details:
        options = merge_options(options, {"headers": {DETAILS_HEADER: whole + message.details}})
    name = listener.task_name
    template = builder.template(name, fill_keys(name, arguments, options))

    envelope = given_fields(message, without=_NOT_STORED)
    place = asked_again.delivery_address(claim)
    delivery = f"{place},{quote(to_json({**envelope, 'whole': whole}))}"
    origin = Origin.of(claim)
    template = template.with_budgets(origin.budgets).caused_by(origin)
    template = template.with_field(OPTION.DELIVERY, delivery, delivery=delivery)

    shard = shard_of_task(template.spec, builder.shards) if template.spec.limits else claim.shard
    task_id = derived_id(_stored_ms(claim), shard, f"{name} {place} {message.id}")
    if received.place[0] == EVENTS and received.header:
        task_id = derived_id(0, shard, uuid4().hex)  # All notices of missed events look alike.
    return with_content_digest(builder.request(template, arguments, task_id))


def _stored_ms(claim: MessageClaim) -> int:
    message = claim.message
    if message.turn:  # The entry ID of a turn is its number, and a notice has no time.
        return message.sent_ms or created_ms(message.channel[1:])
    return int(claim.entry.received.entry_id.partition("-")[0])


def _valid_body(claim: MessageClaim) -> bytes | None:
    """Returns the body in a form that the listener accepts, or None if there is none."""
    listener = claim.listener
    body = claim.args
    if (readings := claim.message.other_readings) and (errors := listener.errors_in(body)):
        with suppress(Exception):  # As in the executor, the body then stays as it is.
            body = with_other_readings(body, readings, errors)
    try:
        listener.bind_json(body)
    except InvalidArguments:
        return None
    return body
