"""The A2A server's own data in Redis: message IDs, and each caller's list of tasks."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from coordq.base.content_hash import digest
from coordq.base.ids import child_id, created_ms, is_id, new_id, shard_of
from coordq.base.json_fields import parse_object
from coordq.engine.call import Call, NamedArguments, as_text, named_call
from coordq.interfaces.a2a.model import AGENT, CALLER, A2AObject, state_of
from coordq.interfaces.policy.api import CallerPolicy
from coordq.work.tasks.model import BY_LETTER, Task

KEEP_S: Final = 86_400
"""How long an ended task is kept, and how long a repeated message is recognised."""


@dataclass(frozen=True, slots=True)
class Owner:
    """The owner of an A2A task: the caller that started it, and the agent that it was sent to."""

    agent: str
    policy: CallerPolicy

    @property
    def caller(self) -> str:
        """The caller's name."""
        return self.policy.caller.name

    @property
    def shard(self) -> int:
        """The shard that stores this owner's task list and tasks."""
        return int(digest(self.agent, self.caller), 16) % self.policy.client.engine.shards

    @property
    def key(self) -> tuple[str | int, ...]:
        """The values that identify this owner in Redis.

        They include the tenant, because callers of different tenants may have the same name.
        """
        key = (self.agent, self.caller, self.shard)
        tenant = self.policy.caller.tenant
        return (*key, tenant) if tenant else key

    def owns(self, task: Task) -> bool:
        """Returns whether the task was started by a message from this caller to this agent."""
        headers = task.spec.headers
        of_task = headers.get(AGENT), headers.get(CALLER), shard_of(task.id)
        return of_task == (self.agent, self.caller, self.shard)


class ListedTask(NamedTuple):
    """The fields of a task that ListTasks sorts and filters by."""

    since_ms: int
    id: str
    context_id: str
    state: str


def reserve_task(
    owner: Owner, message: A2AObject, skill: str, arguments: dict[str, Any]
) -> Call[str]:
    """Reserves the task ID for a message. A repeated message gets the same ID."""

    def read(task_id: str) -> str:
        if not is_id(task_id):
            raise ValueError("the record of this message names no task")
        return task_id

    context_id = message.get("contextId", "")
    dedup_key = digest(owner.key, message["messageId"], context_id, skill, arguments)
    # Make the task ID unguessable. Ordinary IDs from the same millisecond differ only by a counter,
    # which would let a caller guess other callers' task IDs.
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
    """Reads a page of an owner's tasks. The cursor b"0" marks both the start and the end."""

    def read(reply: Any) -> tuple[bytes, list[ListedTask]]:
        tasks = []
        next_cursor, *rows = reply
        for task_id, name, context, letter, version, since, wait in as_text(rows):
            # List only tasks whose names the current token allows. The caller may have started
            # other tasks with a different token.
            if is_id(task_id) and owner.policy.caller.has_task(name):
                state = state_of(BY_LETTER[letter], int(version), parse_object(wait))
                since_ms = int(since) or created_ms(task_id)
                tasks.append(ListedTask(since_ms, task_id, context or task_id, state))
        return next_cursor, tasks

    return Call("a2a/list_tasks", owner.shard, (digest(owner.key), cursor), read, raw=True)
