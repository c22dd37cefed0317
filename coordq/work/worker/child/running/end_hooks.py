"""Calls the `on_end` hooks of middleware.

When a task ends, Redis enqueues an *end notice*, which is an internal task named `coordq.on_end`.
This module provides its handler. See `tasks/end_notices.py`.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

from coordq.base.handler_state import current_claims, note_tenant
from coordq.base.masking import secret_texts
from coordq.engine.codes import END_NOTICE
from coordq.errors import TaskNotFound, UnrecognizedData, suppress_errors
from coordq.work.handlers import run_control
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.handlers.injection import function_name
from coordq.work.handlers.middleware import Hook
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.control_exceptions import Reject
from coordq.work.tasks.model import BY_LETTER, Task, TaskState
from coordq.work.tasks.options.backoff import Backoff
from coordq.work.values.blob_reference import inline_part, read_value
from coordq.work.values.secret_arguments import names_in_headers

TIMEOUT_S: Final = 300
ATTEMPTS_MAX: Final = 1200
"""The maximum attempts for an `on_end` hook. With `BACKOFF`, they span about three days."""
BACKOFF: Final = Backoff(max=300)


def notice_agents(agents: Iterable[Agent]) -> list[Agent]:
    """Returns an internal agent that calls the `on_end` hooks, for each agent that has any.

    The internal agent has the same name, but omits the user's dependencies and middleware.
    """
    return [_notice_agent(agent) for agent in agents if agent.hooks.has_end_hooks]


def _notice_agent(owner: Agent) -> Agent:
    reporters = [one for one in owner.middleware if one._wraps_on_end]  # noqa: SLF001 - only ours
    agent = Agent(owner.name, middleware=reporters)
    hooks = owner.hooks.overrides("on_end")

    @agent.task(
        name=END_NOTICE.NAME,
        queue=END_NOTICE.QUEUE,
        timeout=TIMEOUT_S,
        max_attempts=ATTEMPTS_MAX,
        backoff=BACKOFF,
    )
    async def on_end(ctx: Context, **notice: Any) -> None:
        """Tells the agent's middleware how a task has ended."""
        task = _as_it_ended(await _read_task(ctx, notice["task"]), notice)
        # Mask the ended task's secrets, because the hooks' logs and errors may quote its arguments.
        (claim,) = current_claims.get()
        assert isinstance(claim, Claim)
        claim.secrets = secret_texts(task.args, names_in_headers(task.spec.headers))
        # Run the hooks as the ended task's tenant, but set the tenant only in this process. If this
        # internal task had a tenant in Redis, that tenant's limits and pauses would delay the
        # hooks.
        claim.spec = replace(claim.spec, tenant=task.spec.tenant)
        if task.spec.tenant:
            note_tenant()
        await _call_all(ctx, hooks, task)

    return agent


async def _read_task(ctx: Context, task_id: str) -> Task:
    try:
        # If the task's blobs cannot be loaded, read the task without them. The hooks must still
        # run, and a missing blob may be the very reason why the task failed.
        with suppress_errors("blob-lost", "no-blob-store"):
            return await ctx.client.tasks.get(task_id)
        return await ctx.client.tasks.get(task_id, load_blobs=False)
    except (TaskNotFound, UnrecognizedData) as error:
        raise Reject(error.message) from None


async def _call_all(ctx: Context, hooks: Sequence[Hook], task: Task) -> None:
    """Calls every hook, even if an earlier hook raises.

    The remaining hooks run inside the `except` block, so that Python chains all their errors.
    """
    if not hooks:
        return
    hook, *others = hooks
    try:
        if inspect.iscoroutinefunction(hook):
            await hook(task)
        elif inspect.isawaitable(result := await run_control.run_in_thread(ctx, hook, task)):
            await result
    except Exception as error:
        error.add_note(f"Raised by {function_name(hook)} for task {task.id} ({task.name}).")
        await _call_all(ctx, others, task)
        raise
    await _call_all(ctx, others, task)


def _as_it_ended(task: Task, notice: dict[str, Any]) -> Task:
    """Returns the task as it was when it ended, even if it has been retried since."""
    if task.version == notice["version"]:
        return task
    state = BY_LETTER[notice["state"]]
    text = inline_part(notice["outcome"].encode())
    outcome = read_value(text) if text else None
    has_succeeded = state is TaskState.SUCCEEDED
    return replace(
        task,
        state=state,
        version=notice["version"],
        attempt=notice["attempt"],
        since_ms=notice["ended_ms"],
        result=outcome if has_succeeded else None,
        error=None if has_succeeded else outcome,
    )
