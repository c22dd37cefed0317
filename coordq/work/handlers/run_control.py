"""What the executor does with the context of a run, and a handler must not do.

These are functions, and not methods, so that an editor does not offer them after `ctx.`.
"""

# ruff: noqa: SLF001 - this module is the executor's only access to the private state of a context

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from coordq.work.handlers.context import Context
    from coordq.work.tasks.control_exceptions import Suspended


def set_batch(ctx: Context, tasks: tuple[Context, ...]) -> None:
    """Makes `ctx` the context of a batch, whose tasks have the contexts `tasks`."""
    ctx._tasks = tasks


def stop(ctx: Context) -> None:
    """Tells the handler to stop, by setting `ctx.cancelled`."""
    ctx._cancelled = True


def close(ctx: Context) -> None:
    """Marks the run as over, so that later reports of the handler are ignored."""
    ctx._over = True


def stop_reason(ctx: Context) -> Suspended | None:
    """Returns the wait that has ended the run, even if the handler caught it and went on."""
    return None if ctx._waits is None else ctx._waits.suspended_by


async def check_all_awaited(ctx: Context) -> None:
    """Raises InvalidInput if the handler has not awaited a call of its context."""
    if ctx._await_check is not None:
        was_interrupted = ctx._cancelled or stop_reason(ctx) is not None
        if not was_interrupted:
            await ctx._await_check.finish()
    for task_context in ctx._tasks:
        await check_all_awaited(task_context)


async def finish_steps(ctx: Context, *, reopen: bool = False) -> None:
    """Lets the running steps end, and refuses new ones unless `reopen` is set."""
    await ctx._finish_steps(reopen=reopen)


async def finish_output(ctx: Context) -> None:
    """Drops the chunks of output outside steps that only earlier runs have emitted."""
    outside_steps = ""  # chunks are grouped by the id of their step
    saved_state = getattr(ctx._claim, "saved_state", None)
    if saved_state and outside_steps in saved_state.emitters:
        await ctx._writer().write(outside_steps, b"")


async def start_over(ctx: Context) -> None:
    """Deletes the checkpoint and the steps, so that the next attempt does all work again."""
    backend = ctx._usable_backend("start_over")
    await backend.checkpoint(ctx._claim, b"null", forget_steps=True)


async def add_tasks(ctx: Context, nodes: Sequence[Any], edges: Sequence[Any]) -> None:
    """Adds compiled nodes and edges to the flow of the running task, which expands a map."""
    await ctx._run_on_backend(
        "add_tasks", lambda backend: backend.add_tasks(ctx._claim, nodes, edges)
    )
