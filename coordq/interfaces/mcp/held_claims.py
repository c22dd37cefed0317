"""Helps an outside agent to find its claims again after a restart or a reset LLM context."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from coordq.errors import CoordqError, StaleClaim
from coordq.interfaces.mcp.answer_size import cut_to
from coordq.interfaces.mcp.context import ToolContext
from coordq.interfaces.mcp.tool import Answer
from coordq.work.claims.calls import list_external_claims
from coordq.work.claims.model import PLAN_ITEMS_QUEUE
from coordq.work.tasks.model import TaskState

UNFINISHED_SHOWN: Final = 20
ARGS_BYTES: Final = 1000


async def unfinished_claims(ctx: ToolContext, agent: str) -> list[Answer]:
    """Describes the claims that an agent holds, with their tokens.

    For a stdio client, this also starts renewing the claims in the background. An HTTP client must
    renew its claims by calling `task_progress`.
    """
    engine = ctx.client.engine
    by_shard = await engine.run_on_shards(list_external_claims)
    claim_keys = [key for holders in by_shard for key in holders if holders[key] == agent]
    kept = ctx.session.claims.values() if ctx.session else ()
    known_tokens = {task.claim.key: task.token for task in kept}
    unfinished = []
    for key in sorted(claim_keys)[:UNFINISHED_SHOWN]:
        task_id, fence = key.split("|")
        token = known_tokens.get(key, f"{task_id}.{fence}.{round(ctx.lease_s * 1000)}")
        # Skip a task that cannot be read or taken over, so that the agent can still claim other
        # tasks.
        with suppress(CoordqError):
            task = await ctx.policy.get_task(task_id, large_args=True)
            # Start renewing a claim that a killed server process left behind.
            if key not in known_tokens and ctx.session and ctx.session.is_online(agent):
                adopted = await ctx.client.tasks.claimed(token, me=agent)
                await adopted.beat()  # Renew now, since the lease may be about to expire.
                ctx.session.keep_claim(adopted, ctx.lease_s)
            args = cut_to(task.args, ARGS_BYTES)
            unfinished.append({"token": token, "name": task.name, "args": args})
    return unfinished


async def explain_lost_claim(ctx: ToolContext, token: str, error: StaleClaim) -> StaleClaim:
    """Returns the error for a lost claim, explaining how to reclaim the task if it is free."""
    try:
        task = await ctx.policy.get_task(token.partition(".")[0], large_args=True)
    except CoordqError:
        return error
    if task.state is not TaskState.READY:
        return error
    if task.queue == PLAN_ITEMS_QUEUE and task.args:
        arguments = f"plan={task.args.get('plan')!r} and item={task.args.get('item')!r}"
    else:
        arguments = f"queues=[{task.queue!r}], and check that you get this id"
    return StaleClaim(
        f"Your claim of task {task.id} has ended, as it does when this server restarts, but nobody "
        f"else has the task now. To keep your work, call task_claim with {arguments}. Then repeat "
        "this call with the new token.",
        id=task.id,
    )
