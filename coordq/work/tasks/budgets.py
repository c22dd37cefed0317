"""Reads a task's budgets, changes its cap and requeues descendants that ran out of budget."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import logging
from collections.abc import Collection
from contextlib import suppress
from functools import partial

from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import PAGE
from coordq.engine.scan import scan_pairs
from coordq.errors import AskFailed, InvalidOption, TaskNotFound
from coordq.work.limits.model import check_units
from coordq.work.tasks.calls.budgets import Budget, set_cap, update_budget
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.dead_letters.calls import DEAD, describe_refusal, requeue_tasks
from coordq.work.tasks.dead_letters.requeue import requeue
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.options.spec import envelope_of

_log = logging.getLogger("coordq.tasks")


async def get_budgets(engine: AsyncEngine, task: Task) -> list[Budget]:
    """Reads the budgets that a task counts against, the outermost first."""
    budgets = await engine.run_many(map(update_budget, task.spec.budget_owners(task.id)))
    return [budget for budget in budgets if budget]


def check_new_cap(task: Task, cap: float) -> None:
    """Raises InvalidOption if the cap is not valid, or the task has no budget of its own."""
    check_units("budget", cap)
    if task.spec.budget is None:
        raise _no_budget(task)


def _no_budget(task: Task) -> InvalidOption:
    owners = task.spec.inherited_budgets
    advice = f"retry task {owners[-1]}, whose budget it shares" if owners else "leave it out"
    return InvalidOption(f"Task {task.id} has no budget to change: {advice}.", option="budget")


async def set_budget(
    engine: AsyncEngine, task: Task, cap: float, *, leave: Collection[str] = ()
) -> None:
    """Sets the cap of a task's budget, and requeues the descendants that a budget has stopped.

    Args:
        leave: The IDs of children to skip, along with their descendants.
    """
    budget = await engine.run(set_cap(task.id, check_units("budget", cap)))
    if not budget:
        raise _no_budget(task)
    if budget.spent >= cap:
        _log.warning(
            "Task %s has already spent %.15g units, so with a budget of %.15g it starts no further "
            "step. The budget includes what was spent.",
            task.id,
            budget.spent,
            cap,
        )
    failed = await _failed_descendants(engine, task)
    while leave:
        failed = {task_id: child for task_id, child in failed.items() if task_id not in leave}
        leave = {child.id for child in failed.values() if child.spec.parent in leave}
    stopped = [child for child in failed.values() if child.reason == "budget-exceeded"]
    parents: dict[str, str] = {}
    # Also collect the parents that failed because a child ran out of budget. They are appended to
    # `stopped` during the loop, so that their own parents are checked too.
    for child in stopped:
        parents[child.id] = await _find_waiting_parent(engine, child)
        parent = failed.get(parents[child.id])
        if parent and (parent.reason == "task-failed" or _has_failed_in_ask(parent)):
            stopped.append(failed.pop(parent.id))
    # The task of a question or a turn continues when the task that waits for it asks again. Until
    # then its answer would reach nobody.
    answering = {
        child.id for child in stopped if envelope_of(child.spec).keys() & {"reply_to", "turn"}
    }
    # Requeue children first. Otherwise a parent would see their old failure and fail again.
    for task_id in sorted(parents, key=lambda child_id: _depth(child_id, parents), reverse=True):
        if task_id in answering:
            continue
        answer = (await requeue(engine, [task_id], partial(requeue_tasks, states=DEAD)))[task_id]
        if answer.is_refusal:
            _log.warning("Task %s stays a dead letter: %s.", task_id, describe_refusal(answer))


def _has_failed_in_ask(task: Task) -> bool:
    return (task.error or {}).get("type") == AskFailed.__name__


async def _find_waiting_parent(engine: AsyncEngine, task: Task) -> str:
    """Returns the ID of the nearest ancestor that may be waiting for this task.

    Normally that is the task's parent. But in a flow, a node can add a task and then succeed
    without waiting for it. The search skips such a node and continues with the node's parent.
    """
    with suppress(TaskNotFound):
        while task.spec.flow and task.spec.parent:
            parent = (await engine.run(get_task(task.spec.parent))).task
            if parent.state is not TaskState.SUCCEEDED:
                break
            task = parent
    return task.spec.parent or envelope_of(task.spec).get("owner_id", "")


async def _failed_descendants(engine: AsyncEngine, owner: Task) -> dict[str, Task]:
    """Reads the dead letters that count against a task's budget.

    Most are found in the owner's `needed_by` index, which lists the descendants that can still run
    again (see lua/tasks/lib/needs.lua). Nodes that a flow added at run time are not in that index,
    and are found through their flow.
    """
    shard = shard_of(owner.id)
    failed = {}
    key = keys.needed_by(keys.root(engine.namespace, shard), owner.id)
    candidates = list(await scan_pairs(engine, shard, "ZSCAN", key))
    seen_flows = {owner.spec.flow}
    while candidates:
        with suppress(TaskNotFound):
            task = (await engine.run(get_task(candidates.pop(0)))).task
            if owner.id not in task.spec.inherited_budgets:
                continue
            if task.state is TaskState.FAILED:
                failed[task.id] = task
            if task.spec.flow and task.spec.flow not in seen_flows:
                seen_flows.add(task.spec.flow)
                candidates += await _read_node_ids(engine, task.spec.flow)
    return failed


async def _read_node_ids(engine: AsyncEngine, flow_id: str) -> list[str]:
    shard = shard_of(flow_id)
    key = keys.flow_ids(keys.root(engine.namespace, shard), flow_id)
    ids: list[str] = []
    while page := await engine.execute_text(shard, "LRANGE", key, len(ids), len(ids) + PAGE - 1):
        ids += page
    return ids


def _depth(task_id: str, parents: dict[str, str]) -> int:
    depth = 0
    while task_id in parents:
        task_id = parents[task_id]
        depth += 1
    return depth
