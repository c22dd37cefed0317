"""Reads the wait-for graph of tasks from Redis, in order to find deadlocks.

When a task starts a wait that would form a cycle, the Lua scripts reject the wait. But they miss
two kinds of cycle. One forms later, when a task finds all permits of a limit taken. The other
passes through a blocking call in a running handler.

This module finds both kinds, with the algorithm in `deadlock.py`.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from coordq.base.clock import monotonic
from coordq.base.handler_state import FOLLOWING
from coordq.base.ids import is_id, shard_of
from coordq.base.json_fields import parse_object
from coordq.base.untrusted_data import count_or_zero
from coordq.engine import keys
from coordq.engine.async_concurrency import sleep
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import LENGTH, TASKS
from coordq.engine.scan import scan_set
from coordq.errors import FlowNotFound, UnrecognizedData
from coordq.work.explain.deadlock import Deadlock, DeadlockFinder, Need, Waiter
from coordq.work.explain.sentences import read_wait
from coordq.work.flows.lookup import get_flow_view
from coordq.work.flows.status.view import FlowView
from coordq.work.limits.calls import get_limits
from coordq.work.limits.model import LIMITS_SHARD, UNIQUE_KEY_LIMIT
from coordq.work.tasks.calls.queries import by_shard
from coordq.work.tasks.calls.task_data import get_checkpoints
from coordq.work.tasks.model import Task, TaskState, read_task
from coordq.work.tasks.stored_waits import open_conditions

TASKS_MAX: Final = 1000
"""The maximum number of tasks that a search reads, and of permit holders per limiter."""
LIMITERS_MAX: Final = 5000
"""The maximum number of limiters with waiting tasks that `find_deadlocks` checks."""
PAGE: Final = 100
CONFIRM_EVERY_S: Final = 0.25
_NOT_STARTED: Final = (TaskState.READY, TaskState.SCHEDULED)


async def explain_deadlock(engine: AsyncEngine, task_id: str) -> str:
    """Describes the deadlock that blocks a task, or returns "" if there is none."""
    return (await _search(engine, [task_id])).explain(task_id)


async def find_deadlocks(engine: AsyncEngine) -> list[Deadlock]:
    """Finds deadlocks that block limiters, starting from each limiter's first waiting task."""
    first_ids: list[str] = []
    for shard in range(engine.shards):
        root = keys.root(engine.namespace, shard)
        limiters = await scan_set(engine, shard, keys.limits_with_waiting(root))
        for limiter in sorted(limiters)[: LIMITERS_MAX // engine.shards]:
            entries = await engine.execute_text(
                shard, "ZRANGE", keys.limit_waiting(root, limiter), 0, 0
            )
            first_ids += (entry[: LENGTH.ID] for entry in entries)
    return (await _search(engine, first_ids)).find_all()


async def find_awaited_ids(engine: AsyncEngine, subject: str) -> list[str]:
    """Returns the IDs of all that a task or flow waits for, even indirectly."""
    now_ms = await engine.now_ms()
    graph = await WaitGraphReader(engine, now_ms - TASKS.FRESH_WAIT_MS).read([subject])
    return [one for one in graph.awaited_ids() if is_id(one) and shard_of(one) < engine.shards]


async def find_awaited_held_tasks(engine: AsyncEngine, subject: str) -> list[str]:
    """Returns the held tasks that a task or flow waits for, even indirectly, oldest first."""
    indexes = [keys.held(keys.root(engine.namespace, shard)) for shard in range(engine.shards)]
    sizes = [await engine.execute(shard, "ZCARD", key) for shard, key in enumerate(indexes)]
    if not any(sizes):
        return []
    held: list[str] = []
    for ids in by_shard(await find_awaited_ids(engine, subject)):
        shard = shard_of(ids[0])
        scores = await engine.execute(shard, "ZMSCORE", indexes[shard], *ids)
        held += (one for one, score in zip(ids, scores, strict=True) if score)
    return sorted(held)


async def _search(engine: AsyncEngine, ids: Sequence[str]) -> DeadlockFinder:
    """Searches for deadlocks, and spends up to a few seconds confirming any that it finds.

    One read of the wait graph can show a false deadlock: the read is not atomic, and Redis still
    lists a handler's wait briefly after the wait has timed out. So the graph is read again. A
    blocked handler renews its wait every second, and the later reads ignore waits that were not
    renewed.
    """
    began_ms = await engine.now_ms()
    suspected = await WaitGraphReader(engine, began_ms - TASKS.FRESH_WAIT_MS).read(ids)
    if not suspected.stuck:
        return suspected
    since_ms = await engine.now_ms()
    deadline = monotonic() + TASKS.FRESH_WAIT_MS / 1000
    while True:
        is_last_try = monotonic() >= deadline
        confirmed = await WaitGraphReader(engine, since_ms).read(ids)
        if confirmed.stuck >= suspected.stuck or is_last_try:
            return confirmed
        await sleep(CONFIRM_EVERY_S)


class WaitGraphReader:
    """Reads the wait-for graph from Redis. Lookups are cached, so use a new reader for each read.

    Args:
        since_ms: A running handler's wait is ignored unless the handler has renewed it since this
            time.
    """

    def __init__(self, engine: AsyncEngine, since_ms: int) -> None:
        self._engine = engine
        self._since_ms = since_ms
        self._limiter_needs: dict[tuple[int, str], Need | None] = {}
        self._flows: dict[str, FlowView | None] = {}

    def _root(self, shard: int) -> str:
        return keys.root(self._engine.namespace, shard)

    async def read(self, ids: Sequence[str]) -> DeadlockFinder:
        """Reads the given tasks and, recursively, everything that they wait for."""
        waiters: dict[str, Waiter] = {}
        seen: set[str] = set()
        most = TASKS_MAX + 4 * len(ids)
        # Search depth first. The search reads at most `most` tasks, and a breadth-first search
        # could spend them all on the children of one task.
        stack = list(ids)
        while stack and len(seen) < most:
            page = {one for one in stack[-PAGE:] if one not in seen and self._is_known_id(one)}
            del stack[-PAGE:]
            seen |= page
            for group in by_shard(sorted(page)):
                found = await self._read_waiters(group)
                waiters |= found
                for needs in {waiter.needs for waiter in found.values()}:
                    stack += (other for need in needs for other in need.ids if other not in seen)
        return DeadlockFinder(waiters)

    def _is_known_id(self, text: str) -> bool:
        return is_id(text) and shard_of(text) < self._engine.shards

    async def _read_waiters(self, ids: Sequence[str]) -> dict[str, Waiter]:
        """Returns a `Waiter` for each ID that waits for something. All IDs must share a shard."""
        execute = self._engine.execute
        shard = shard_of(ids[0])
        records = await execute(shard, "MGET", *(keys.task(self._root(shard), one) for one in ids))
        does_any_block = await self._may_any_block(ids)
        waiters = {}
        for one, record in zip(ids, records, strict=True):
            with suppress(UnrecognizedData):  # one bad record must not hide the others
                if record is None:
                    waiters[one] = await self._flow_or_question(one)
                    continue
                task = read_task(one, record)
                if task.state is not TaskState.RUNNING or does_any_block:
                    needs = tuple(await self._task_needs(task))
                    waiters[one] = Waiter(f"task {one} ({task.name})", needs)
        return {one: waiter for one, waiter in waiters.items() if waiter.needs}

    async def _may_any_block(self, ids: Sequence[str], /) -> bool:
        wait_keys = [keys.question_waits(self._root(0), one) for one in ids]
        return bool(await self._engine.execute(0, "EXISTS", *wait_keys))

    async def _flow_or_question(self, subject: str) -> Waiter:
        flow = await self._flow(subject)
        if flow is None:
            return Waiter(f"the answer to {subject}", tuple(await self._handler_needs(subject)))
        begun = tuple(node.id for node in flow.nodes if not node.ended and node.state != "waiting")
        return Waiter(f"flow {subject} ({flow.name})", (Need(begun),))

    async def _flow(self, flow_id: str) -> FlowView | None:
        if flow_id not in self._flows:
            self._flows[flow_id] = None
            with suppress(FlowNotFound):
                self._flows[flow_id] = await get_flow_view(self._engine, flow_id, nodes=True)
        return self._flows[flow_id]

    async def _task_needs(self, task: Task) -> list[Need]:
        if task.cancel_requested:
            return []
        if task.state in _NOT_STARTED:
            return await self._limit_needs(task)
        if task.state is TaskState.RUNNING:
            return await self._handler_needs(task.id)
        if task.state is TaskState.SUSPENDED:
            return await self._suspended_needs(task)
        if task.state is TaskState.WAITING:
            return await self._parent_needs(task)
        return []

    async def _limit_needs(self, task: Task) -> list[Need]:
        """Returns a `Need` for each limiter that blocks the task.

        The list of limiters must match `limiters_of` in lua/limits/lib/limit_state.lua.
        """
        spec = task.spec
        limiters = [f"queue:{spec.queue}", f"task:{spec.name}", *spec.limits]
        if spec.tenant:
            limiters.append(f"tenant:{spec.tenant}")
        needs = []
        for limiter in limiters:
            is_unique_key = limiter.startswith(f"{UNIQUE_KEY_LIMIT}:")
            shard = shard_of(task.id) if is_unique_key else LIMITS_SHARD
            if (shard, limiter) not in self._limiter_needs:
                self._limiter_needs[shard, limiter] = await self._limiter_need(shard, limiter)
            need = self._limiter_needs[shard, limiter]
            # Skip a limiter whose permit the task already holds. That happens if the task is the
            # first with its `ordered` key, or if it kept its permits after a crash.
            if need is not None and task.id not in need.ids:
                needs.append(need)
        return needs

    async def _limiter_need(self, shard: int, limiter: str) -> Need | None:
        """Returns a `Need` that lists the tasks occupying a limiter, or None if it has room."""
        views = await self._engine.run(get_limits(shard, limiter))
        if not views or (limit := views[0].limit) is None:
            return None
        name = views[0].limiter
        if limit.ordered:
            first = await self._members(shard, keys.limit_order(self._root(shard), limiter), 1)
            return Need(first, 1, f"waits in the ordered key {name!r} behind")
        if limit.on_conflict != "queue" or not 0 < limit.concurrency <= views[0].running:
            return None
        holders = await self._members(
            shard, keys.limit_permits(self._root(shard), limiter), TASKS_MAX
        )
        if limiter.startswith(f"{UNIQUE_KEY_LIMIT}:"):
            wording = "has the same unique key as"
            key = keys.earlier_call(self._root(shard), limiter.partition(":")[2])
            if earlier := await self._engine.execute_text(shard, "GET", key):
                holders = (earlier,)
        elif limit.concurrency == 1:
            wording = f"needs the only permit of the limit {name!r}, held by"
        else:
            wording = (
                f"needs the limit {name!r}, whose {limit.concurrency} permits are all held by "
                "tasks that wait, such as"
            )
        return Need(holders, limit.concurrency, wording)

    async def _members(self, shard: int, key: str, most: int) -> tuple[str, ...]:
        return tuple(await self._engine.execute_text(shard, "ZRANGE", key, 0, most - 1))

    async def _handler_needs(self, subject: str) -> list[Need]:
        """Returns what a running handler or listener is blocked on. See `CycleDetector`."""
        key = keys.question_waits(self._root(0), subject)
        texts = await self._engine.execute(
            0, "ZRANGEBYSCORE", key, self._since_ms, "+inf", "LIMIT", 0, TASKS_MAX
        )
        awaited: set[str] = set()
        for wait in map(parse_object, texts):
            needed = wait.get("needs")
            if isinstance(needed, list):
                awaited.update(await self._awaited_by(wait, [str(name) for name in needed]))
        return [Need(tuple(sorted(awaited)))] if awaited else []

    async def _awaited_by(self, wait: Mapping[str, Any], needed: Sequence[str]) -> list[str]:
        """Returns the IDs of the tasks, flows and messages that a recorded wait depends on."""
        ids = list(filter(self._is_known_id, needed))
        if wait.get("kind") != FOLLOWING:
            return ids
        # Count only the tasks that have not started. The handler is streaming the tasks' progress
        # or output, so any update from a running task could end its wait.
        return [other for other in ids if await self._has_not_started(other)]

    async def _has_not_started(self, subject: str) -> bool:
        shard = shard_of(subject)
        record = await self._engine.execute(shard, "GET", keys.task(self._root(shard), subject))
        return record is not None and read_task(subject, record).state in _NOT_STARTED

    async def _suspended_needs(self, task: Task) -> list[Need]:
        (fields,) = await self._engine.run(get_checkpoints(shard_of(task.id), [task.id]))
        wait = read_wait(task, fields)
        if any(condition.get("kind") != "tasks" for condition in open_conditions(wait)):
            return []  # An approval, a signal or a timer may still resume the task.
        ids = tuple(dict.fromkeys(map(str, wait.get("ids", ()))))
        if not ids:
            return []
        return [Need(ids, len(ids) if wait.get("kind") == "first" else 1)]

    async def _parent_needs(self, task: Task) -> list[Need]:
        flow = await self._flow(task.spec.flow) if task.spec.flow else None
        if flow is None:
            return [Need(task.spec.depends_on)]
        parents = tuple({node.id: None for node in flow.parents_of(task.id) if not node.ended})
        shard = shard_of(task.id)
        key = keys.pending_parents(self._root(shard), task.id)
        left = count_or_zero(await self._engine.execute(shard, "HGET", key, "left")) or 1
        # The node starts once `left` more parents have ended. For example, if it needs 2 of 5
        # unfinished parents, it can never start when 4 or more of them are stuck.
        return [Need(parents, max(1, len(parents) - left + 1))]
