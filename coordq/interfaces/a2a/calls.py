"""What the A2A server keeps in Redis beside the tasks: the ids of messages, and callers' lists."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from coordq.base.content_hash import digest
from coordq.base.ids import child_id, created_ms, is_id, new_id, shard_of
from coordq.base.json_fields import parse_object
from coordq.engine.call import Call, NamedArguments, named_call
from coordq.interfaces.a2a.model import AGENT, CALLER, A2AObject, state_of
from coordq.interfaces.policy.api import CallerPolicy
from coordq.work.tasks.model import BY_LETTER, Task

KEEP_S: Final = 86_400
"""How long an ended task is kept, and how long a repeated message is recognised."""


@dataclass(frozen=True, slots=True)
class Owner:
    """A caller at one agent."""

    agent: str
    policy: CallerPolicy

    @property
    def caller(self) -> str:
        """The caller's name."""
        return self.policy.caller.name

    @property
    def shard(self) -> int:
        """The shard of its list and of all its tasks."""
        return int(digest(self.agent, self.caller), 16) % self.policy.client.engine.shards

    @property
    def key(self) -> tuple[str | int, ...]:
        """What identifies it in Redis. Callers of different tenants may have the same name."""
        key = (self.agent, self.caller, self.shard)
        tenant = self.policy.caller.tenant
        return (*key, tenant) if tenant else key

    def owns(self, task: Task) -> bool:
        """Returns whether a message of this caller to this agent has started a task."""
        headers = task.spec.headers
        of_task = headers.get(AGENT), headers.get(CALLER), shard_of(task.id)
        return of_task == (self.agent, self.caller, self.shard)


class ListedTask(NamedTuple):
    """What ListTasks sorts and filters by."""

    since_ms: int
    id: str
    context_id: str
    state: str


def reserve_task(
    owner: Owner, message: A2AObject, skill: str, arguments: dict[str, Any]
) -> Call[str]:
    """Decides the id of a message's task: the same for each repeat of the message."""

    def read(reply: bytes) -> str:
        if not is_id(task_id := reply.decode()):
            raise ValueError("the record of this message names no task")
        return task_id

    context_id = message.get("contextId", "")
    dedup_key = digest(owner.key, message["messageId"], context_id, skill, arguments)
    # Ordinary ids of one millisecond differ only in a counter, so a caller could guess others'.
    random_id = child_id(new_id(owner.shard), secrets.token_hex(16))
    args: NamedArguments = {
        "owner": digest(owner.key),
        "message": dedup_key,
        "id": random_id,
        "context": context_id,
        "keep_ms": KEEP_S * 1000,
    }
    return named_call("a2a/reserve_task", owner.shard, args, read)


def list_tasks(owner: Owner, cursor: bytes) -> Call[tuple[bytes, list[ListedTask]]]:
    """Reads a page of an owner's list. The first cursor and the last are b"0"."""

    def read(reply: Any) -> tuple[bytes, list[ListedTask]]:
        tasks = []
        next_cursor, *rows = reply
        for *words, wait in rows:
            texts = [word.decode(errors="replace") for word in words]
            task_id, name, context, letter, version, since = texts
            # Another token with the caller's name may have started tasks that this one may not use.
            if is_id(task_id) and owner.policy.caller.has_task(name):
                state = state_of(BY_LETTER[letter], int(version), parse_object(wait))
                since_ms = int(since) or created_ms(task_id)
                tasks.append(ListedTask(since_ms, task_id, context or task_id, state))
        return next_cursor, tasks

    return Call("a2a/list_tasks", owner.shard, (digest(owner.key), cursor), read)
