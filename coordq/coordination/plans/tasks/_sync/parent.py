# Generated from ../parent.py by scripts/generate: do not edit.
"""When a handler starts a plan item, makes the item's task a child of the handler's task.

Unlike `ctx.spawn`, `plan.start` writes nothing to the handler's journal. A replay is safe anyway,
because the plan starts each item only once. So `plan.start` can be called inside or outside a step.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Self

from coordq.base import handler_state
from coordq.base.ids import child_id, new_id, shard_of
from coordq.engine import keys
from coordq.engine.call import Call
from coordq.engine.sync_engine import Engine
from coordq.errors import InvalidOption
from coordq.work.replay.context_protocols import SpawnRequest
from coordq.work.replay.spawn_calls import announce_spawn, as_spawn
from coordq.work.tasks.calls.budgets import check_budget, update_budget
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.options.builtin_names import task_suffix
from coordq.work.tasks.origin import Origin
from coordq.work.tasks.shards._sync.api import flush_outbox

if TYPE_CHECKING:
    from coordq.work.tasks.options.model import TaskTemplate


class ItemParent:
    """A running task whose handler starts a plan item, and so becomes the new task's parent.

    `shard` is the plan's shard, on which the child task is created.
    """

    def __init__(self, engine: Engine, claim: Claim, shard: int) -> None:
        self._engine = engine
        self._claim = claim
        self._shard = shard

    @classmethod
    def find(cls, engine: Engine, shard: int) -> Self | None:
        """Returns the task whose handler is calling, if it is in the engine's namespace.

        Returns None outside such a handler, and in a batch handler.
        """
        claim = handler_state.current_task_claim(engine.namespace)
        return cls(engine, claim, shard) if isinstance(claim, Claim) else None

    def check_budgets(self, item: str) -> None:
        """Raises BudgetExceeded if one of the parent's budgets is used up."""
        for owner in self._claim.spec.budget_owners(self._claim.id):
            if budget := self._engine.run(update_budget(owner)):
                check_budget(budget, f"Item {item!r}")

    def for_child(self, template: TaskTemplate) -> TaskTemplate:
        """Returns a copy of a child task's `template` with the parent's ID and budgets added.

        Raises InvalidInput.
        """
        tenant = self._claim.spec.tenant
        # Require the child task to have its parent's tenant. Any agent can edit an item's options,
        # and could otherwise name another tenant to get at that tenant's memory.
        if tenant and template.spec.tenant != tenant:
            raise InvalidOption(
                f"The plan runs for the tenant {tenant!r}, so its task {template.spec.name!r} "
                f"cannot have the tenant {template.spec.tenant!r}: leave out that option.",
                option="tenant",
            )
        return template.for_child_of(self._claim.id, self._claim.spec, Origin.of(self._claim))

    def new_child_id(self, start: str) -> str:
        """Returns an ID for a new child task, derived from the parent's ID and the key `start`.

        Returns a random ID instead if a task with the derived ID already exists.
        """
        task_id = child_id(self._claim.id, start, self._shard)
        key = keys.task(keys.root(self._engine.namespace, self._shard), task_id)
        is_taken = self._engine.execute(self._shard, "EXISTS", key)
        return new_id(self._shard) if is_taken else task_id

    def announce(self, name: str, task_id: str) -> None:
        """Registers a child task on the parent's shard, before the plan's shard creates it."""
        own_shard = shard_of(self._claim.id)
        if own_shard != self._shard:
            self._engine.run(announce_spawn(self._claim.key, _child(name, task_id), task_id))
            flush_outbox(self._engine, own_shard, self._shard)

    def with_spawn_request(self, call: Call[Any], name: str, task_id: str) -> Call[Any]:
        """Prepends the argument that makes the script register the new task as a child task."""
        spawn = as_spawn(call, self._claim.key, _child(name, task_id), task_id)
        return replace(spawn, script=call.script)

    def keep_budgets(self) -> None:
        """Stops the budgets that the new child task inherits from being deleted too early.

        A budget may be stored on another shard. This tells that shard that the child needs the
        budget.
        """
        owners = self._claim.spec.budget_owners(self._claim.id)
        for shard in set(map(shard_of, owners)) - {self._shard}:
            flush_outbox(self._engine, self._shard, shard)


def _child(name: str, task_id: str) -> SpawnRequest:
    # Append part of the task ID to make the child's key unique. The item ID (`name`) is not enough,
    # because an item can run twice, and two plans can use the same item ID.
    key = name + task_suffix(task_id)
    return SpawnRequest(name, None, key, has_key=True, after=(), options={})
