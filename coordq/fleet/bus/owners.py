"""Ties questions and sessions to the task that *owns* them, so that its cancel ends them.

A question, and each turn of a session, names its owner in `Message.owner_id`. Consumers ask the
owner's shard before and while they handle such a message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordq.base.handler_state import claims_of_caller, is_served
from coordq.base.ids import is_id, shard_of
from coordq.engine.call import Call
from coordq.work.tasks.calls.claim import MessageClaimLike, is_message_claim
from coordq.work.tasks.origin import Origin

if TYPE_CHECKING:
    from coordq.engine.async_engine import AsyncEngine


def owner_of_caller(namespace: str) -> str:
    """Returns the task that owns what the calling handler begins in a namespace, or ""."""
    claims = claims_of_caller()
    if len(claims) != 1 or not is_served(namespace) or Origin.of(claims[0]).is_clean_up:
        return ""
    claim = claims[0]
    if not is_message_claim(claim):
        return claim.id
    # A plain listener is stopped with the asker of its question, and so are its own questions.
    return "" if claim.session_speaker else claim.owner_id


def adopt(owner_id: str, adopted_id: str = "", question: str = "") -> Call[bool]:
    """Lets a task's cancel reach a session or task. Returns whether it is cancelled already."""
    return Call("tasks/adopt", shard_of(owner_id), (owner_id, adopted_id, question), bool)


async def is_withdrawn(
    engine: AsyncEngine, claim: MessageClaimLike, task_id: str = "", question: str = ""
) -> bool:
    """Returns whether a message's owner is cancelled. `task_id` is cancelled with that owner."""
    owner_id = claim.owner_id
    if not is_id(owner_id) or shard_of(owner_id) >= engine.shards:
        return False
    return await engine.run(adopt(owner_id, task_id, question))
