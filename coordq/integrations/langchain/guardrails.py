"""Finds the middleware that may block or rewrite an answer, whose text must not be streamed."""

from __future__ import annotations

from typing import Any, Final

from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableBinding, RunnableSequence
from langgraph.pregel import Pregel

_HOOKS: Final = (".after_model", ".after_agent")
"""How the nodes end that `create_agent` adds for middleware which sees the model's answer."""
_NO_GUARDRAILS: Final = frozenset(
    {
        "AsyncSubAgentMiddleware",
        "HumanInTheLoopMiddleware",
        "ModelCallLimitMiddleware",
        "PIIMiddleware",  # It hides the answers that it filters from streams itself.
        "TodoListMiddleware",
        "ToolCallLimitMiddleware",
        "_ParentNotifierMiddleware",
    }
)
"""The middleware of LangChain and Deep Agents that has such a node for another purpose."""


def has_guardrail(runnable: object) -> bool:
    """Returns whether an agent has a guardrail, or a graph or chain contains such an agent."""
    if isinstance(runnable, RunnableBinding):
        return has_guardrail(runnable.bound)
    if isinstance(runnable, RunnableSequence):
        return any(map(has_guardrail, runnable.steps))
    nodes = runnable.nodes if isinstance(runnable, Pregel) else {}
    return any(
        _is_guardrail(node.bound) if name.endswith(_HOOKS) else has_guardrail(node.bound)
        for name, node in nodes.items()
    )


def _is_guardrail(node: Any) -> bool:
    hook = getattr(node, "func", None) or getattr(node, "afunc", None)
    # Look at the class that defines the hook, since a subclass may have replaced it.
    defining_class, _, _ = getattr(hook, "__qualname__", "").partition(".")
    return defining_class not in _NO_GUARDRAILS


def final_text(state: object) -> str:
    """Returns the text with which an agent has ended, or "" if its answer is not text."""
    if not isinstance(state, dict) or state.get("structured_response") is not None:
        return ""
    match state.get("messages"):
        case [*_, AIMessage(tool_calls=[]) as answer]:
            return str(answer.text)
    return ""
