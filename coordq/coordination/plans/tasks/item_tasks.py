"""Starts, claims, reads and detaches the tasks of a plan."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple
from uuid import uuid4

from coordq.base import clock, tracing
from coordq.base.ids import new_id
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans.tasks import calls
from coordq.coordination.plans.tasks.claim_origin import claim_origin
from coordq.coordination.plans.tasks.model import CLAIM_TASK, ENDED_STATUSES, ItemStart, ItemTask
from coordq.coordination.plans.tasks.parent import ItemParent
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import PAGE, Call, chunks
from coordq.engine.codes import LENGTH, OPTION
from coordq.errors import Conflict, InvalidOption, TaskNotFound
from coordq.fleet.agents.calls import get_agents
from coordq.fleet.agents.directory import Directory
from coordq.fleet.agents.track_record import AgentResolver
from coordq.fleet.agents.track_record_cache import find_agents
from coordq.work.claims.claim_next import reclaim_unless_recovering, with_inputs
from coordq.work.claims.model import HeldClaim
from coordq.work.tasks import operations
from coordq.work.tasks.calls import enqueue
from coordq.work.tasks.calls.cancel import cancel_first_page
from coordq.work.tasks.calls.claim import claim_one
from coordq.work.tasks.calls.enqueue import EnqueueResult, TaskRequest
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.options.model import template_of_call
from coordq.work.tasks.origin import Origin, with_current_tenant, with_tenant
from coordq.work.values.payload import dump_args

READ_MAX: Final = 100
AGENTS_CACHED: Final = 10_000


class _ProcessClaim(NamedTuple):
    """A task that a child process of a worker has claimed for one of its agents."""

    claimant: str
    task_name: str
    task_id: str


class ItemTasks:
    """The operations on the tasks of one plan. All of them are on the plan's shard."""

    def __init__(self, engine: AsyncEngine, plan: str, shard: int) -> None:
        self._engine = engine
        self.plan = plan
        self.shard = shard
        self._root = keys.root(engine.namespace, shard)
        self._tasks_key = plan_keys.plan_item_tasks(self._root, plan)
        self._agents: dict[_ProcessClaim, str] = {}
        """A cache of the names of the agents that have claimed tasks."""

    def task_request(
        self, name: str, args: Mapping[str, Any] | None, options: Mapping[str, Any]
    ) -> TaskRequest:
        """Builds the request for the task of an item. Raises InvalidInput."""
        _check_item_options(options)
        if name != CLAIM_TASK:
            options = with_current_tenant(options)
        template = template_of_call(name, fill_keys(name, args, options))
        spec_line = (
            f"{template.line_with_trace(tracing.current_context())} {OPTION.PLAN}={self.plan}"
        )
        template = replace(template, spec_line=spec_line)
        return TaskRequest(new_id(self.shard), template, dump_args(name, args))

    async def claim_request(
        self, args: Mapping[str, Any], options: Mapping[str, Any]
    ) -> TaskRequest:
        """Builds the request for the placeholder task of `plan.claim`, in the plan's job."""
        origin = await claim_origin(self._engine, self.plan, self.shard)
        request = self.task_request(CLAIM_TASK, args, with_tenant(options, origin.tenant))
        return request._replace(template=request.template.caused_by(origin))

    async def order_version(self) -> bytes:
        """Returns a value that changes when an item is reopened or its `after` changes."""
        key = plan_keys.plan(self._root, self.plan)
        return await self._engine.execute(self.shard, "HGET", key, "order_version") or b""

    async def start_task(self, start: ItemStart, request: TaskRequest) -> EnqueueResult:
        """Enqueues the task unless the item was already started. Raises like `enqueue`."""
        # Give the placeholder task of `plan.claim` no parent. The placeholder must stay available
        # to other agents, even after the task that called `plan.claim` has ended.
        is_claim = request.template.spec.name == CLAIM_TASK
        parent = None if is_claim else ItemParent.find(self._engine, self.shard)
        if parent is not None:
            request = await self._as_child(parent, start, request)
        elif not is_claim:  # A listener has no children, but passes on its job.
            origin = Origin.of_caller(self._engine.namespace)
            request = request._replace(template=request.template.caused_by(origin))
        request = request._replace(template=request.template.for_plan_task(self.plan, request.id))
        make_call = partial(self.start_task_call, start, parent=parent)
        result = await operations.enqueue(self._engine, request, make_call)
        if parent is not None:
            await parent.keep_budgets()
        return result

    async def _as_child(
        self, parent: ItemParent, start: ItemStart, request: TaskRequest
    ) -> TaskRequest:
        """Returns a copy of `request` that makes the new task a child of `parent`.

        If the parent is on another shard, the child is first registered there. Raises
        BudgetExceeded.
        """
        await parent.check_budgets(start.item)
        template = parent.for_child(request.template)
        task_id = await self._new_child_id(parent, start)
        await parent.announce(start.item, task_id)
        return request._replace(id=task_id, template=template)

    async def _new_child_id(self, parent: ItemParent, start: ItemStart) -> str:
        """Returns a deterministic ID for the item's task, so that a retried start reuses the ID.

        With a random ID, a retry would give the parent a second child, and would change the task's
        idempotency key.
        """
        field = f"detached:{start.item}"
        if await self._engine.execute(self.shard, "HEXISTS", self._tasks_key, field):
            # Use a random ID. The usual, deterministic ID was given to an earlier task that has
            # since been detached from the item. A task ID must never be reused, even after its task
            # has expired.
            return new_id(self.shard)
        return await parent.new_child_id(f"{self.plan} {start}")

    def start_task_call(
        self,
        start: ItemStart,
        request: TaskRequest,
        on_full: str | None = None,
        parent: ItemParent | None = None,
    ) -> Call[EnqueueResult]:
        """Builds the script call that enqueues the task of a plan item.

        `start_task` sends this call, and retries while the queue is full.
        """
        call = enqueue.enqueue(request, on_full=on_full)
        if parent is None:
            call = replace(call, args=("", *call.args))
        else:
            call = parent.with_spawn_request(call, start.item, request.id)
        return calls.start_task(self.plan, start, request, call)

    async def claim(self, task: ItemTask, me: str, lease_ms: int) -> HeldClaim | None:
        """Claims an item's task, or returns None if the task is not ready.

        This needs no worker or supervisor. Raises Conflict if a limit has no room for the task.
        """
        if not task.is_free:
            await self.requeue_due()
        nonce = uuid4().hex
        call = claim_one(task.id, claimant=f"{me}:{nonce}", nonce=nonce, lease_ms=lease_ms)
        try:
            claim = await self._engine.run(call)
        except (Conflict, TaskNotFound) as error:
            if "limit" in error.facts:
                raise
            return None
        return HeldClaim(await with_inputs(self._engine, claim), me, lease_ms)

    async def requeue_due(self) -> None:
        """Makes tasks ready again if their lease has expired or their retry is due."""
        await reclaim_unless_recovering(self._engine, self.shard)
        await self._engine.run(promote_due(self.shard))

    async def detach(self, item: str) -> bool:
        """Removes the link from an item to its task. Returns False if the item has no task.

        This works even if the stored link is corrupt.
        """
        entry = await self._engine.execute(self.shard, "HGET", self._tasks_key, f"item:{item}")
        if entry is None:
            return False
        task_id = entry[: LENGTH.ID]
        await self._engine.run(calls.detach(self.shard, self.plan, item, task_id, removed=False))
        return True

    async def is_lost(self, item: str) -> bool:
        """Returns whether Redis has no record that the item was started or detached."""
        fields = (f"item:{item}", f"detached:{item}")
        return not any(await self._engine.execute(self.shard, "HMGET", self._tasks_key, *fields))

    async def forget(self, task: ItemTask) -> None:
        """Detaches a task from its plan item after the item has been removed."""
        await self.cancel_claim(task)
        await self._engine.run(
            calls.detach(self.shard, self.plan, task.item, task.id, removed=True)
        )

    async def cancel_claim(self, task: ItemTask) -> None:
        """Cancels `task` if it is an unfinished placeholder created by `plan.claim`.

        Workers never run placeholders, so the task would otherwise remain unfinished.
        """
        if task.is_claim and task.status not in ENDED_STATUSES:
            with suppress(TaskNotFound):
                reason = f"item {task.item} of plan {self.plan} was removed, reopened or detached"
                await self._engine.run(cancel_first_page(task.id, reason=reason))

    async def started_after(self, cursor: float) -> tuple[list[str], float]:
        """Returns the items started after `cursor` (0 for all items), and the next cursor."""
        key = plan_keys.plan_starts(self._root, self.plan)
        items = []
        while True:
            words = ("ZRANGEBYSCORE", key, f"({cursor!r}", "+inf", "WITHSCORES", "LIMIT", 0, PAGE)
            flat: list[str] = await self._engine.execute_text(self.shard, *words)
            items += flat[::2]
            cursor = float(flat[-1]) if flat else cursor
            if len(flat) < 2 * PAGE:
                return items, cursor

    async def reserve_refresh(self, length_ms: int) -> bool:
        """Takes the lock for refreshing the items from their tasks, for `length_ms`.

        Returns False if a replica already holds the lock.
        """
        key = plan_keys.plan_refreshed(self._root, self.plan)
        return bool(await self._engine.execute(self.shard, "SET", key, 1, "NX", "PX", length_ms))

    async def get(self, items: Sequence[str]) -> dict[str, ItemTask]:
        """Returns the tasks of items, by item. Unstarted items are left out."""
        tasks: dict[str, ItemTask] = {}
        for page in chunks(items, READ_MAX):
            for task in await self._engine.run(calls.get_tasks(self.shard, self.plan, page)):
                tasks[task.item] = task
        return await self._with_agent_names(tasks)

    async def _with_agent_names(self, tasks: Mapping[str, ItemTask]) -> dict[str, ItemTask]:
        """Returns `tasks` with each `worker` field changed from a process name to an agent name."""
        named = dict(tasks)
        resolver = None
        for item, task in tasks.items():
            if not task.worker or not _is_worker_process(task.worker):
                continue
            claim = _ProcessClaim(task.worker, task.name, task.id)
            agent = self._agents.get(claim)
            if not agent:
                resolver = resolver or await self._read_agent_resolver()
                agent = await self._find_agent(resolver, claim)
            named[item] = replace(task, worker=agent or None)
        return named

    async def _read_agent_resolver(self) -> AgentResolver:
        directory = Directory()
        directory.apply(await self._engine.run(get_agents()), clock.monotonic())
        return AgentResolver(directory)

    async def _find_agent(self, resolver: AgentResolver, claim: _ProcessClaim) -> str:
        """Looks up and caches the agent of a claim. Returns "" if it is unknown."""
        (agent,) = await find_agents(self._engine, resolver, [claim])
        if len(self._agents) >= AGENTS_CACHED:
            self._agents.clear()
        self._agents[claim] = agent
        return agent


def _is_worker_process(claimant: str) -> bool:
    """Returns whether a claimant is a child process of a worker, rather than an outside agent."""
    return "/" in claimant


def _check_item_options(options: Mapping[str, Any]) -> None:
    """Raises InvalidOption if the options include `id`, `unique` or `on_full="shed"`.

    Each plan item needs its own task, and with these options an enqueue might not create a task.
    """
    for option in ("id", "unique", "on_full"):
        value = options.get(option)
        is_refused = (value == "shed") if option == "on_full" else (value is not None)
        if is_refused:
            raise InvalidOption(
                f"The task of an item cannot have {option}={value!r}: leave it out.", option=option
            )
