"""Gives a repeated question to the task that has worked on it before, so that no step runs twice.

A task asks again after an error or a retry. The new message has a new ID, but the same
`question_key`, under which lua/tasks/adopt.lua has stored the ID of the listener's task.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from pydantic_core import to_json

from coordq.base import clock
from coordq.base.content_hash import digest
from coordq.base.ids import is_id, shard_of
from coordq.engine import keys
from coordq.engine.codes import OPTION
from coordq.fleet.bus.listeners.delivery_task import REPEAT
from coordq.fleet.bus.request_reply import IN_STEP
from coordq.work.journal.rewind.api import read_advice
from coordq.work.tasks.dead_letters.calls import requeue_tasks
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.options.spec import envelope_of

if TYPE_CHECKING:
    from coordq.engine.async_engine import AsyncEngine
    from coordq.fleet.bus.listeners.message_claim import MessageClaim

UNSUCCESSFUL: Final = frozenset({TaskState.FAILED, TaskState.CANCELLED})
POLL_MIN_MS: Final = 200


def delivery_address(claim: MessageClaim) -> str:
    """Returns the start of `OPTION.DELIVERY`, which tells the end of a task what to wake."""
    received = claim.entry.received
    return f"{claim.shard},{received.group},{received.place},{received.entry_id}"


def question_digest(claim: MessageClaim) -> str:
    """Returns the name of a task's question to this listener, or "" for any other message."""
    key = claim.message.question_key
    return key and digest(key, claim.group, claim.listener.task_name)


async def find_earlier_task(engine: AsyncEngine, claim: MessageClaim) -> str:
    """Returns the ID of the task that has last got this question, or ""."""
    question, owner_id = question_digest(claim), claim.owner_id
    if not question or not is_id(owner_id) or (shard := shard_of(owner_id)) >= engine.shards:
        return ""
    key = keys.spawned(keys.root(engine.namespace, shard), owner_id)
    return str(await engine.execute_text(shard, "HGET", key, f"q:{question}") or "")


def is_for_earlier_message(task: Task, claim: MessageClaim) -> bool:
    """Returns whether a task runs for an earlier message, and so does not know of this one."""
    is_own = task.spec.delivery.startswith(f"{delivery_address(claim)},")
    return bool(claim.message.question_key) and not is_own


def poll_interval_ms(claim: MessageClaim) -> int:
    """Returns how often to poll an earlier message's task: a tenth of the time waited so far."""
    return max(POLL_MIN_MS, int(clock.redis_now_ms() - claim.message.sent_ms) // 10)


async def continue_task(engine: AsyncEngine, task: Task, claim: MessageClaim) -> bool:
    """Retries a question's earlier task if it has failed. Returns False if a new one is needed."""
    message = claim.message
    if not is_for_earlier_message(task, claim):
        return True
    if task.state is TaskState.SUCCEEDED:
        # A step may have failed because of the answer, so its next attempt needs a new one.
        return not message.question_key.startswith(IN_STEP)
    if task.state not in UNSUCCESSFUL:
        return True
    if await read_advice(engine, task.id):  # A retry would only replay the error.
        return False
    # The handler keeps its `ctx.message`. Only its replies and its end go to the new message.
    envelope = envelope_of(task.spec) | {REPEAT: {"id": message.id, "reply_to": message.reply_to}}
    changes = {task.id: f"{OPTION.DELIVERY}={delivery_address(claim)},{quote(to_json(envelope))}"}
    call = requeue_tasks([task.id], states=UNSUCCESSFUL, on_full="force", changes=changes)
    (answer,) = await engine.run(call)
    return not answer.is_refusal
