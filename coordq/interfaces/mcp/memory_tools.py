"""The tools for `client.memory`."""

# ruff: noqa: A002 - `type` and `id` are fields of an entry

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any, Final

from pydantic import Field

from coordq.coordination.memory.validation import EntryType
from coordq.interfaces.mcp.context import ToolContext
from coordq.interfaces.mcp.tool import AgentName, Answer, JSONValue, Tool, shortened, without_empty
from coordq.interfaces.policy.memory import CallerMemory, hidden_tags

if TYPE_CHECKING:
    from coordq.coordination.memory.model import MemoryEntry

Fraction = Annotated[float, Field(ge=0, le=1)]
Limit = Annotated[int, Field(ge=1, le=100)]
MaxChars = Annotated[int, Field(ge=1), "Longer texts are cut."]
Query = Annotated[str, "A question or keywords. Without it, the newest entries are returned."]
RequiredTags = Annotated[Sequence[str], "An entry must have all of them."]


async def _memory(ctx: ToolContext, agent: str) -> CallerMemory:
    return CallerMemory(ctx.policy, await ctx.own_name(agent))


def _describe(entry: MemoryEntry, max_chars: int) -> Answer:
    return without_empty(
        id=entry.id,
        content=shortened(entry.content, max_chars),
        type=entry.type,
        importance=entry.importance,
        tags=entry.tags,
        data=shortened(entry.data, max_chars) if entry.data else None,
        author=entry.author,
        created=f"{datetime.fromtimestamp(entry.created_us // 10**6, UTC):%Y-%m-%dT%H:%MZ}",
    )


async def memory_create(
    ctx: ToolContext,
    *,
    content: Annotated[str, "One fact, in sentences that make sense on their own."],
    type: Annotated[
        EntryType,
        "episodic: what happened. semantic: a fact. procedural: how to do something. "
        "working: a note that expires after an hour.",
    ] = "episodic",
    importance: Fraction = 0.5,
    tags: Sequence[str] = (),
    scope: Annotated[str, "Default: shared. Also team:NAME, or agent to keep it private."] = "",
    data: Annotated[
        dict[str, Any],
        'For expert_consensus: {"votes": {"for": 3, "against": 1}, "rationale": "..."}.',
    ] = {},  # noqa: B006 - pydantic copies it
    agent: AgentName = "",
) -> Answer:
    """Store something that you or other agents should know later. Duplicates are merged."""
    memory = await _memory(ctx, agent)
    added = await memory.api.add(content, type, importance, tags, memory.scope(scope), data=data)
    return {"id": added.id, "created": added.created}


async def memory_search(
    ctx: ToolContext,
    *,
    query: Query = "",
    type: EntryType | None = None,
    tags: RequiredTags = (),
    min_importance: Fraction = 0,
    limit: Limit = 5,
    scope: Annotated[str, "Default: shared and your own. Also team:NAME, or * with teams."] = "",
    max_chars: MaxChars = 1000,
    agent: AgentName = "",
) -> Answer:
    """Search the memory that all agents share. The best match comes first."""
    needs_name = agent or scope in {"", "*", "agent"}  # These scopes include private entries.
    name = await ctx.own_name(agent) if needs_name else ctx.default_agent_name
    memory = CallerMemory(ctx.policy, name)
    scopes = memory.search_scopes(scope)
    entries = await memory.api.search(
        query,
        type,
        tags,
        min_importance,
        scopes,
        limit,
        without_tags=hidden_tags(ctx.caller),
        count_use=ctx.caller.can_write,
    )
    return {"entries": [_describe(entry, max_chars) for entry in entries]}


async def memory_create_refinement_trace(
    ctx: ToolContext,
    *,
    task_id: str,
    iterations: Annotated[
        list[JSONValue] | int, "What each iteration tried and found, or their number."
    ],
    final_result: JSONValue,
    success: bool,
    duration_ms: float,
    tags: Sequence[str] = (),
    agent: AgentName = "",
) -> Answer:
    """Store how a result was reached in several iterations, so that others need fewer."""
    memory = await _memory(ctx, agent)
    added = await memory.api.trace(
        task_id, iterations, final_result, success, duration_ms, tags, scope=memory.scope()
    )
    return {"id": added.id, "created": added.created}


async def memory_search_expert_consensus(
    ctx: ToolContext,
    *,
    query: Query = "",
    min_agreement: Annotated[Fraction, "The least share of votes for the decision."] = 0,
    tags: RequiredTags = (),
    limit: Limit = 5,
    max_chars: MaxChars = 1000,
) -> Answer:
    """Search decisions that several agents voted on, with the votes, rationale and dissent."""
    memory = CallerMemory(ctx.policy, ctx.default_agent_name)
    matches = await memory.api.search_consensus(
        query,
        min_agreement,
        tags,
        limit,
        scope=memory.search_scopes(),
        count_use=ctx.caller.can_write,
    )
    decisions = [
        without_empty(
            id=match.entry.id,
            decision=shortened(match.decision, max_chars),
            rationale=shortened(match.rationale, max_chars),
            agreement=round(match.agreement, 3),
            votes_for=match.votes_for,
            votes_against=match.votes_against,
            participants=[vote.agent for vote in match.votes],
            dissent={vote.agent: shortened(vote.reason, max_chars) for vote in match.dissent},
        )
        for match in matches
    ]
    return {"decisions": decisions}


async def memory_forget(ctx: ToolContext, *, id: str, agent: AgentName = "") -> Answer:
    """Delete an entry of the memory for all agents. This cannot be undone."""
    memory = await _memory(ctx, agent)
    return {"forgotten": await memory.forget(id)}


TOOLS: Final = (
    Tool(memory_create, "adds", for_tenants=True),
    Tool(memory_search, "reads", for_tenants=True),
    Tool(memory_create_refinement_trace, "adds", for_tenants=True),
    Tool(memory_search_expert_consensus, "reads", for_tenants=True),
    Tool(memory_forget, "removes", for_tenants=True),
)
