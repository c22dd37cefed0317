"""The tools with which a client takes part as an agent: it registers, works on tasks and talks."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

from pydantic import Field

from coordq.errors import AgentNotFound, CoordqError, InvalidArguments, Refused
from coordq.interfaces.mcp.context import ToolContext
from coordq.interfaces.mcp.plan_tools import claim_item
from coordq.interfaces.mcp.tool import (
    AgentName,
    Answer,
    JSONValue,
    Tool,
    Wait,
    shortened,
    without_empty,
)

if TYPE_CHECKING:
    from coordq.work.claims.api import AsyncClaimedTask

ClaimToken = Annotated[str, "As task_claim returned it."]
TEXT_CHARS: Final = 1000
_NO_TASK: Final = (
    "No ready task fits you. With a role or capabilities, you get only tasks that require them, "
    "or whose names you have registered as `tasks`."
)


async def agent_register(
    ctx: ToolContext,
    *,
    agent: Annotated[str, "A name that no other agent uses, such as ada-backend."] = "",
    capabilities: Annotated[Sequence[str], "What you can do, such as python or review."] = (),
    role: str = "",
    tasks: Annotated[Sequence[str], "If given, you claim only tasks of these names."] = (),
    interests: Annotated[str, "A sentence by which others can find you."] = "",
) -> Answer:
    """Join the fleet, in order to claim tasks and receive messages. Repeat it to change this."""
    name = ctx.agent_name(agent)
    if not name or ":" in name:  # a claim would refuse the colon
        raise InvalidArguments("agent_register: give a name without ':' as `agent`.")
    await ctx.client.agents.register(
        name,
        ttl=ctx.lease_s,
        capabilities=capabilities,
        role=role,
        tasks=tasks,
        interests=interests,
    )
    async with ctx.client.bus.subscribe(f"@{name}"):  # creates the mailbox
        pass
    if ctx.session:
        ctx.session.agent = ctx.session.agent or name
        ctx.session.keep_online(ctx.client, name)
    return {"agent": name}


async def agent_list(
    ctx: ToolContext,
    *,
    query: Annotated[str, "Words from a name, role, capability or task."] = "",
    limit: Annotated[int, Field(ge=1, le=100)] = 20,
) -> Answer:
    """List the agents that are online, with their capabilities, tasks and queues."""
    matches = await ctx.client.agents.find(text=query, limit=limit + 1)
    queues_of = {
        worker.name: worker.info.get("queues", ()) for worker in await ctx.client.workers.list()
    }
    agents = [
        without_empty(
            name=agent.name,
            role=agent.role,
            capabilities=sorted(agent.capabilities),
            tasks=sorted(agent.tasks),
            queues=sorted(
                {queue for worker in agent.workers for queue in queues_of.get(worker, ())}
            ),
            interests=agent.interests,
        )
        for agent in matches[:limit]
    ]
    return {"agents": agents, "has_more": len(matches) > limit}


async def task_claim(
    ctx: ToolContext,
    *,
    agent: AgentName = "",
    plan: Annotated[str, "Take the next item of this plan, and not a task from a queue."] = "",
    item: Annotated[str, "With `plan`: take this item."] = "",
    queues: Sequence[str] = ("default",),
    wait: Wait = 0,
    lease: Annotated[float, "Seconds until it goes to another agent if you are gone."] = 0,
) -> Answer:
    """Take the most urgent task, or item of a plan, that fits your profile.

    No other agent gets it while you hold it. Do what it says, then call task_finish or task_fail.
    """
    if item and not plan:
        raise InvalidArguments("task_claim: `item` needs the name of its `plan`.")
    me = await ctx.registered(agent)
    lease = lease or ctx.lease_s
    session = ctx.session
    if plan:
        task, answer = await claim_item(ctx, me, plan, item, lease=lease, wait=wait)
    else:
        task = await ctx.wait_for(
            lambda wait_s: ctx.client.tasks.claim(
                me=me.name,
                role=me.role,
                capabilities=me.capabilities,
                names=me.tasks,
                queues=queues,
                lease=lease,
                wait=wait_s,
            ),
            wait,
        )
        answer = {"name": task.name, "args": task.args} if task else {"note": _NO_TASK}
    if task:
        answer |= without_empty(last_error=await _last_error(ctx, task))
    if task and ctx.cancelled.is_set():  # nothing may be awaited between this and the answer
        await task.release()
        return {"claimed": False}
    # A model may have forgotten a task, or missed the answer; nobody else would ever get it.
    claims = session.claims.values() if session else ()
    held = [claim for claim in claims if claim.me == me.name]
    if held:
        answer["unfinished"] = [
            {"token": claim.token, "name": claim.name, "args": claim.args} for claim in held
        ]
    if task is None:
        return {"claimed": False, **answer}
    note = f"Call task_progress at least every {lease:g} seconds, or you lose it."
    if session:
        session.keep_claim(task, lease)
        note = "It is yours until you end it or exit."
    facts = {"token": task.token, "id": task.id, "attempt": task.attempt, "fence": task.fence}
    return {"claimed": True, **facts, **answer, "note": note}


async def _last_error(ctx: ToolContext, task: AsyncClaimedTask) -> str:
    if task.attempt > 1:
        with suppress(CoordqError):  # the agent has the claim, and must hear of it
            error = (await ctx.client.tasks.get(task.id, load_blobs=False)).error or {}
            return str(shortened(error.get("message", ""), TEXT_CHARS, "task_result"))
    return ""


async def _claimed(ctx: ToolContext, token: str) -> AsyncClaimedTask:
    """Returns the task of a claim token. A named caller may use only its own claims."""
    return await ctx.client.tasks.claimed(token, me="" if ctx.caller.is_shared else ctx.caller.name)


def _ended(ctx: ToolContext, token: str, state: str) -> Answer:
    """Forgets a claim that has ended, and returns the answer for the agent."""
    if ctx.session:
        ctx.session.claims.pop(token, None)
    return {"state": state}


async def task_progress(
    ctx: ToolContext,
    *,
    token: ClaimToken,
    message: Annotated[str, "What you are doing now."] = "",
    done: float = 0,
    total: float | None = None,
    blockers: Annotated[Sequence[str], "What stops you. Past solutions are returned."] = (),
) -> Answer:
    """Report progress on a claimed task, and renew its lease.

    Stop working on it after the error stale-claim or task-cancelled.
    """
    task = await _claimed(ctx, token)
    solutions = await task.progress(done, total, message, blockers=blockers)
    with suppress(AgentNotFound, Refused):  # the claim does not depend on the registry
        await ctx.client.agents.heartbeat(task.me)
    hints = [
        {"id": solution.id, "content": shortened(solution.content, TEXT_CHARS, "memory_search")}
        for solution in solutions
    ]
    return {"state": "running", **without_empty(solutions=hints)}


async def task_finish(ctx: ToolContext, *, token: ClaimToken, result: JSONValue = None) -> Answer:
    """End a claimed task with its result. Repeating the call has no second effect."""
    task = await _claimed(ctx, token)
    await task.finish(result)
    return _ended(ctx, token, "succeeded")


async def task_fail(
    ctx: ToolContext,
    *,
    token: ClaimToken,
    error: Annotated[str, "What went wrong."] = "",
    retry: Annotated[bool, "False if no other attempt can succeed."] = True,
    release: Annotated[bool, "Only give it back for another agent. No attempt is used."] = False,
) -> Answer:
    """Fail a claimed task, which is tried again while it has attempts left; or give it back."""
    is_failure = error and not release
    is_release = release and retry and not error
    if not (is_failure or is_release):
        raise InvalidArguments("task_fail: give an `error`, or release=true and nothing else.")
    task = await _claimed(ctx, token)
    if release:
        await task.release()
        return _ended(ctx, token, "released")
    is_retried = await task.fail(error, retry=retry)
    return _ended(ctx, token, "retrying" if is_retried else "failed")


async def message_send(
    ctx: ToolContext,
    *,
    to: Annotated[str, "The name of an agent, * for all agents, or topic:NAME."],
    body: JSONValue,
    agent: AgentName = "",
) -> Answer:
    """Send a message. It waits in an agent's mailbox until it is read."""
    is_agent = to != "*" and not to.startswith(("topic:", "@"))
    channel = f"@{to}" if is_agent else to.removeprefix("topic:")
    sent = await ctx.client.bus.publish(
        channel, body, sender=ctx.agent_name(agent), on_full="reject"
    )
    return {"id": sent.id, "receivers": sent.receivers}


async def message_read(
    ctx: ToolContext,
    *,
    agent: AgentName = "",
    wait: Wait = 0,
    limit: Annotated[int, Field(ge=1, le=100)] = 10,
) -> Answer:
    """Take the oldest messages out of your mailbox."""
    me = await ctx.registered(agent)
    mailbox = ctx.client.bus.subscribe(f"@{me.name}", prefetch=limit)
    await ctx.after_answer.enter_async_context(mailbox)
    deliveries = await ctx.wait_for(partial(mailbox.receive_many, limit), wait)
    if ctx.cancelled.is_set():  # closing gives the messages back
        return {"messages": []}
    ctx.after_answer.push_async_callback(mailbox.ack_many, deliveries)
    text = f"{me.name} is an MCP client, which cannot answer `ask`. Send it a message."
    for delivery in deliveries:
        if delivery.message.reply_to:
            ctx.after_answer.push_async_callback(
                delivery.reply_error, "no-handler", text, sender=me.name
            )
    messages = [
        without_empty(
            sender=delivery.message.sender, kind=delivery.message.kind, channel=delivery.topic
        )
        | {"body": delivery.body}
        for delivery in deliveries
    ]
    return {"messages": messages}


TOOLS: Final = (
    Tool(agent_register, "adds"),
    Tool(agent_list, "reads"),
    Tool(task_claim, "adds"),
    Tool(task_progress, "adds"),
    Tool(task_finish, "adds"),
    Tool(task_fail, "adds"),
    Tool(message_send, "adds"),
    Tool(message_read, "adds"),
)
