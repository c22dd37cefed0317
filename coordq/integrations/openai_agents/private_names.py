"""The private SDK names that the adapter uses. The import fails if any of them is missing."""

from __future__ import annotations

from typing import Any, Final

import agents

from coordq.integrations.agent_core.agent_steps import require_private_names

require_private_names(
    "openai-agents",
    "agents.Handoff._agent_ref",
    "agents.OpenAIChatCompletionsModel._fetch_response",
    "agents.run_internal.guardrails._input_guardrail_tool_gate",
    "agents.tool._FailureHandlingFunctionToolInvoker.prepare_arguments",
    # These names look public, but are listed because the top-level `agents` package does not export
    # them.
    "agents.tool.get_function_tool_origin",
    "agents.tool.invoke_function_tool",
    "agents.tool.maybe_invoke_function_tool_failure_error_function",
    "agents.tool.resolve_function_tool_failure_error_function",
    "agents.tool.set_function_tool_failure_error_function",
    "agents.tracing.scope.Scope",
    "agents.tracing.traces.NoOpTrace",
    "agents.usage.deserialize_usage",
    "agents.usage.serialize_usage",
)

FETCH_METHODS: Final = ("_fetch_chat_response", "_fetch_response")
"""The methods in which `AnyLLMModel` and the SDK's other models get a provider's own answer."""


def handoff_target(handoff: agents.Handoff[Any, Any]) -> Any:
    """Returns the agent that was passed to `handoff()`, or None for a hand-built Handoff."""
    reference = handoff._agent_ref  # noqa: SLF001
    return reference() if reference else None


def input_guardrail_gate() -> Any:
    """Returns the SDK object whose `task` runs the parallel input guardrails, or None."""
    return agents.run_internal.guardrails._input_guardrail_tool_gate.get()  # noqa: SLF001
