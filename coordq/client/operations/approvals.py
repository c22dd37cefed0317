"""Approvals and signals for waiting tasks, shared by both clients."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Final

from coordq.client.operations.flow_lookup import check_id, get
from coordq.client.operations.operation import Operation
from coordq.errors import FlowNotFound, TaskNotFound
from coordq.ids import new_id
from coordq.suggestions import did_you_mean
from coordq.work import approvals_and_signals as waits
from coordq.work.flow.status import queries
from coordq.work.flow.status.view import FlowView
from coordq.work.queries import get_task
from coordq.work.task import TaskState

NAMED_MAX: Final = 5
"""Keys that an error names at most."""


def answer(
    task_id: str,
    step: str = "",
    *,
    approved: bool,
    by: str,
    note: str,
    value: Any = None,
    key: str = "",
) -> Operation[None]:
    """Approves or rejects what a task waits for. step: the key of a task, if `task_id` is a flow.

    Raises TaskNotFound, FlowNotFound, Conflict, InvalidInput.
    """
    if step:
        try:
            task_id = yield from step_id(task_id, step)
        except FlowNotFound:
            yield from _is_task(task_id, step)
            raise
    try:
        yield waits.resolve_approval(
            task_id, approved=approved, by=by, note=note, value=value, key=key
        )
    except TaskNotFound:
        yield from _is_flow(task_id)
        raise


def step_id(flow_id: str, step: str) -> Operation[str]:
    """Finds the id of a flow's task by its key. Raises TaskNotFound, FlowNotFound."""
    view: FlowView = yield queries.get_flow(check_id(flow_id))
    keys: list[str] = []
    at, pages = 0, 1
    while at < pages:
        page: queries.FlowGraphPage = yield queries.get_graph_page(flow_id, at)
        for one in page.steps:
            if one.key == step:
                return one.id
        keys += [one.key for one in page.steps]
        at, pages = at + 1, page.pages
    raise TaskNotFound(
        f"Flow {view.name!r} ({flow_id}) has no task {step!r}{did_you_mean(step, keys) or '.'} "
        f"`coordq flow show {flow_id}` lists them.",
        id=flow_id,
        step=step,
    )


def _is_task(flow_id: str, step: str) -> Operation[None]:
    """Raises a more helpful error if the id is that of a task."""
    try:
        yield get_task(flow_id)
    except TaskNotFound:
        return
    raise FlowNotFound(
        f"{flow_id} is a task, not a flow, and has no step {step!r}: name its approval with "
        "--key, or key= in Python.",
        id=flow_id,
    )


def _is_flow(task_id: str) -> Operation[None]:
    """Raises a more helpful error if the id is that of a flow."""
    try:
        view = yield from get(task_id, steps=True)
    except FlowNotFound:
        return
    waiting = [
        step.key
        for step in view.steps
        if step.kind == "approval" and step.state == TaskState.SUSPENDED
    ]
    named = ", ".join(waiting[:NAMED_MAX]) or "none"
    raise TaskNotFound(
        f"{task_id} is flow {view.name!r}, not a task: say which of its tasks is meant by its key. "
        f"Waiting for an approval: {named}.",
        id=task_id,
        waiting=waiting,
    )


def signal(shards: int, name: str, value: Any, *, ttl: float | timedelta) -> Operation[int]:
    """Sends a signal to all waiting tasks, on every shard. Returns their number."""
    nonce, woken = new_id(), 0
    for shard in range(shards):
        more = True
        while more:
            reply: waits.SignalResult = yield waits.send_signal(
                shard, name, value, ttl=ttl, nonce=nonce
            )
            woken, more = woken + reply.woken, reply.more
    return woken
