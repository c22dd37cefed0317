"""Turns each `interrupt` into an approval.

The task waits where the interrupt has left its node or tool, and that code then starts again with
the answer. LangGraph's own resuming, which needs checkpoints, is not used.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from langgraph.errors import GraphBubbleUp, GraphInterrupt
from pydantic_core import to_jsonable_python

from coordq.errors import CoordqError
from coordq.integrations.agent_core import agent_steps
from coordq.integrations.agent_core.agent_events import emit_approval
from coordq.integrations.agent_core.agent_steps import short_key
from coordq.integrations.agent_core.step_summaries import with_summary
from coordq.integrations.langchain.graph_run import GraphCaller
from coordq.work.journal.summary import RECORD
from coordq.work.tasks.model import step_name


class InterruptCall(NamedTuple):
    """One call of `interrupt`."""

    asker: str
    """The ID of the node's section or of the tool's first step."""
    number: int
    """How many interrupts of that node or tool came before."""
    value: Any

    @property
    def id(self) -> str:
        return f"{self.asker} {self.number}"


class InterruptInTool(GraphBubbleUp):
    """Carries a sub-agent's question out of a tool's step, in which a task cannot wait."""

    def __init__(self, question: InterruptCall) -> None:
        super().__init__()
        self.question = question


def value_of(pause: GraphInterrupt) -> Any:
    """Returns what was passed to `interrupt`, as JSON."""
    return to_jsonable_python(pause.args[0][0].value, fallback=str)


async def answer(caller: GraphCaller, ctx: Any, question: InterruptCall) -> Any:
    """Returns the value with which `interrupt` continues. Raises ApprovalRejected, WaitExpired."""
    run = caller.run
    if question.id not in run.answers:
        if caller.is_in_tool:
            raise InterruptInTool(question)
        try:
            with run.as_framework_call():
                run.answers[question.id] = await _ask(caller, ctx, question)
        except CoordqError as error:
            run.fatal_error = error
            raise
    return run.answers[question.id]


async def _ask(caller: GraphCaller, ctx: Any, question: InterruptCall) -> Any:
    key = step_name(question.asker)
    match question.value:  # HumanInTheLoopMiddleware asks in one of these two formats.
        case {"action_requests": calls, "review_configs": _}:
            agent = key.rpartition("/")[0]
            decisions = [await _decide(caller, ctx, f"{agent}/{one['name']}", one) for one in calls]
            return {"decisions": decisions}
        case {"type": "tool_approval", "name": _, "args": _}:
            return await _decide(caller, ctx, key, question.value)
    key = short_key(key)
    await _announce(caller, ctx, key, None)
    timeout = caller.run.approval_timeout
    approval = await ctx.wait_approval(key, proposal=question.value, timeout=timeout)
    return True if approval.value is None else approval.value


async def _announce(caller: GraphCaller, ctx: Any, key: str, tool: str | None) -> None:
    if caller.options.events:
        # Use a step, or the node's own output would replace the event when the node starts again.
        await with_summary(ctx.step, RECORD)(f"announce {key}", emit_approval, ctx, key, tool)


async def _decide(caller: GraphCaller, ctx: Any, key: str, call: Any) -> dict[str, Any]:
    await _announce(caller, ctx, short_key(key), call["name"])
    timeout = caller.run.approval_timeout
    decision = await agent_steps.ask_approval(
        ctx, key, tool=call["name"], args=call["args"], timeout=timeout, emits=False
    )
    if native := _native_decision(decision.value):
        return native
    if decision.denial is not None:
        return {"type": "reject", "message": decision.denial}
    if decision.args is not None:
        return {"type": "edit", "edited_action": {"name": call["name"], "args": decision.args}}
    return {"type": "approve"}


def _native_decision(value: object) -> dict[Any, Any] | None:
    """Returns the decision if an approval's value is in LangChain's resume format, or None."""
    match value:
        case {"decisions": [only]}:
            return _native_decision(only)
        case {"type": "approve" | "edit" | "reject" | "respond" as kind, **details}:
            return {"type": kind, **details}
    return None
