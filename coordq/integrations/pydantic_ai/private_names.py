"""All uses of Pydantic AI's private names. The import fails if any of them is missing."""

# ruff: noqa: SLF001 - they are the subject of this module

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import Any

from pydantic_ai.durable_exec import BaseDurabilityCapability
from pydantic_ai.output import OutputContext

from coordq.integrations.agent_core.agent_steps import require_private_names

require_private_names(
    "pydantic-ai-slim",
    "pydantic_ai.RunContext._output_submitter",
    "pydantic_ai._output.ObjectOutputProcessor._choice_values",
    "pydantic_ai._output.ObjectOutputProcessor._function_schema",
    "pydantic_ai._output.UnionOutputProcessor._processors",
    "pydantic_ai.capabilities.AbstractCapability._get_default_run_id_for_inputs",
    "pydantic_ai.capabilities.ModelFallback._predicates",
    "pydantic_ai.models.fallback.FallbackModel._predicates",
    "pydantic_ai.durable_exec.BaseDurabilityCapability._rolls_up_child_workflow_usage",
    "pydantic_ai.durable_exec.BaseDurabilityCapability._wrap_leaf_toolset",
)


class CapabilityBase(BaseDurabilityCapability[Any]):
    """Overrides the private hooks of a capability."""

    @abstractmethod
    async def default_run_id(self, prompt: object) -> str | None:
        """Returns the ID for a run with this input, if the user has passed none."""

    async def _get_default_run_id_for_inputs(self, get_inputs: Any) -> str | None:
        inputs = get_inputs()
        history = [message.parts for message in inputs["messages"]]
        return await self.default_run_id([inputs["prompt"], history])

    def _rolls_up_child_workflow_usage(self) -> bool:
        # Add the usage of sub-agents to the usage of the calling agent. `call_tool` stores it with
        # the tool's result, so this also works in a replay.
        return True


def make_durable(capability: BaseDurabilityCapability[Any], toolset: Any) -> Any:
    """Wraps a toolset so that `capability` runs its tool calls as steps."""
    return capability._wrap_leaf_toolset(toolset)


def find_outputs(run: Any, output: OutputContext) -> tuple[list[Callable[..., Any]], list[Any]]:
    """Returns (output functions that may process a model's output, possible output types)."""
    if run._output_submitter is None:
        return [], []
    # Do not use `agent.output_type`, since an agent run may override it.
    schema = run._output_submitter.ctx.deps.output_schema
    call = output.tool_call
    by_tool = schema.toolset.processors if schema.toolset else {}
    processor = by_tool.get(call.tool_name) if call else schema.text_processor
    members = getattr(processor, "_processors", {"": processor}).values()
    functions = []
    for member in members:
        if function_schema := getattr(member, "_function_schema", None):
            functions.append(function_schema.function)
        choices = getattr(member, "_choice_values", None) or {}
        functions += filter(callable, choices.values())
    return functions, [getattr(member, "output_type", None) for member in members]


async def falls_back_on(fallbacks: list[Any], error: Exception) -> bool:
    """Returns whether an error matches the `fallback_on` of one of these capabilities."""
    return any([await fallback._predicates.matches(error) for fallback in fallbacks])


def inspects_responses(fallback: Any) -> bool:
    """Returns whether the `fallback_on` of a model or a capability looks at responses."""
    predicates = getattr(fallback, "_predicates", None)  # Wrapper models forward this attribute.
    if predicates is None:
        return False
    return bool(predicates.response_handlers) or any(map(inspects_responses, fallback.models))
