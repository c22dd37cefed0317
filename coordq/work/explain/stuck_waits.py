"""Detects handlers that wait, directly or indirectly, for a stuck run in their own process.

A stuck run is a handler that could not be cancelled. It ends only when its process exits, but the
process first waits for its other handlers to finish. If one of those handlers waits for the stuck
run, the two are deadlocked. This module adds that kind of wait to the graph in `wait_graph.py`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from coordq.base.handler_state import FOLLOWING
from coordq.base.ids import new_id
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import LENGTH
from coordq.work.explain.deadlock import Need, Waiter
from coordq.work.explain.sentences import neighbours_of_stuck_tasks
from coordq.work.explain.wait_graph import TASKS_MAX, WaitGraphReader
from coordq.work.limits.calls import get_limits
from coordq.work.limits.model import LIMITS_SHARD, encode_limit_name
from coordq.work.limits.step_calls import get_waiting_steps
from coordq.work.tasks.calls.claim import Claim, ClaimLike
from coordq.work.tasks.calls.question_cycle import HeldResource
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.queues.stats import read_workers


class StuckWaitReader(WaitGraphReader):
    """Reads the wait-for graph once, including the stuck runs of one worker process.

    Args:
        since_ms: A running handler's wait is ignored unless the handler has renewed it since this
            time.
        stuck: The claims of the process's stuck tasks and messages.
    """

    def __init__(self, engine: AsyncEngine, since_ms: int, stuck: Sequence[ClaimLike]) -> None:
        super().__init__(engine, since_ms)
        self._stuck: dict[str, tuple[str, ...]] = {}
        """Maps each stuck run (a handler that could not be cancelled) to the IDs it waits for.

        A stuck run in this process is listed as waiting for itself, so that it counts as never
        ending.
        """
        self._holders: dict[HeldResource, list[str]] = {}
        """Maps each resource, such as a session's turn, to the stuck listener runs that hold it."""
        for claim in stuck:
            # Generate an ID to represent a message in the wait graph. The graph accepts only IDs in
            # coordq's format, and a message's own ID can be any string.
            node = claim.id if isinstance(claim, Claim) else new_id(0)
            self._stuck[node] = (node,)
            for resource in () if isinstance(claim, Claim) else claim.holds():
                self._holders.setdefault(resource, []).append(node)

    async def is_any_blocked(self, claims: Collection[ClaimLike]) -> bool:
        """Returns whether a claimed task or message waits for a handler that cannot be stopped."""
        awaited: set[str] = set()
        for claim in claims:
            if not isinstance(claim, Claim):
                needs = await self._handler_needs(claim.key)
                awaited.update(other for need in needs for other in need.ids)
            elif await self._handler_needs(claim.id) or await self._step_needs(claim.id):
                awaited.add(claim.id)
        if not awaited:
            return False
        # Add the stuck tasks of other processes to the graph, because a deadlock can span
        # processes. A stuck task ends only when its process exits, so it waits for all other runs
        # in that process.
        elsewhere = neighbours_of_stuck_tasks(await read_workers(self._engine))
        for task_id, neighbours in elsewhere.items():
            self._stuck.setdefault(task_id, tuple(neighbours))
        graph = await self.read(sorted(awaited))
        return not graph.stuck.isdisjoint(awaited)

    async def _read_waiters(self, ids: Sequence[str]) -> dict[str, Waiter]:
        waiters = await super()._read_waiters(ids)
        for one in self._stuck.keys() & ids:
            waiters[one] = Waiter(one, (Need(self._stuck[one]),))
        return waiters

    async def _may_any_block(self, _ids: Sequence[str], /) -> bool:
        # Assume that any task may be blocked. The base class checks only for blocking calls in
        # handlers, and would miss steps that wait for a limit.
        return True

    async def _task_needs(self, task: Task) -> list[Need]:
        needs = await super()._task_needs(task)
        if task.state in {TaskState.RUNNING, TaskState.SCHEDULED}:
            needs += await self._step_needs(task.id)
        return needs

    async def _step_needs(self, task_id: str) -> list[Need]:
        """Returns a `Need` for each full limiter that one of the task's steps is waiting for."""
        waits = await self._engine.run(get_waiting_steps(task_id))
        limiters = {encode_limit_name(wait.view.limiter) for wait in waits.values()}
        needs = [await self._all_holders(limiter) for limiter in limiters]
        # Leave out the limiters of which the task already holds a permit. They cannot block the
        # task, because its steps can take turns with that permit.
        return [need for need in needs if need is not None and task_id not in need.ids]

    async def _limiter_need(self, shard: int, limiter: str) -> Need | None:
        need = await super()._limiter_need(shard, limiter)
        has_all_holders = need is not None and len(need.ids) >= need.blocked_by
        return (
            need if has_all_holders or shard != LIMITS_SHARD else await self._all_holders(limiter)
        )

    async def _all_holders(self, limiter: str) -> Need | None:
        """Returns a `Need` that lists a limiter's permit holders, or None if a permit is free.

        A permit held by a step counts as held by the step's task.
        """
        views = await self._engine.run(get_limits(LIMITS_SHARD, limiter))
        if not views or (limit := views[0].limit) is None or not limit.concurrency:
            return None
        root = self._root(LIMITS_SHARD)
        tasks = await self._members(LIMITS_SHARD, keys.limit_permits(root, limiter), TASKS_MAX)
        permits = await self._engine.execute_text(
            LIMITS_SHARD, "SRANDMEMBER", keys.step_permits(root, limiter), TASKS_MAX
        )
        if len(tasks) + len(permits) < limit.concurrency:
            return None
        holders = {*tasks, *(permit[-LENGTH.ID :] for permit in permits)}
        return Need(tuple(sorted(holders)), len(holders))

    async def _awaited_by(self, wait: Mapping[str, Any], needed: Sequence[str]) -> list[str]:
        awaited = await super()._awaited_by(wait, needed)
        kind = wait.get("kind")
        # The handler is streaming the progress or output of other tasks. If one of those tasks is
        # stuck, its stream never ends, so count the handler as waiting for that task.
        if kind == FOLLOWING:
            return awaited + [one for one in needed if one in self._stuck]
        for resource, holders in self._holders.items():
            only_kind = resource.only_kind
            is_of_kind = kind == only_kind if only_kind else kind not in resource.other_kinds
            if resource.name in needed and is_of_kind and len(holders) >= resource.limit:
                awaited += holders
        return awaited
