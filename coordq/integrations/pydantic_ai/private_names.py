"""All uses of Pydantic AI's private names. The import fails if any of them is missing."""

# ruff: noqa: SLF001 - they are the subject of this module

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import Any, Final

from pydantic_ai.capabilities import Hooks, RaiseContentFilterError, WrapperCapability
from pydantic_ai.durable_exec import BaseDurabilityCapability
from pydantic_ai.output import OutputContext

from coordq.integrations.agent_core.agent_steps import require_private_names

require_private_names(
    "pydantic-ai-slim",
    "pydantic_ai.RunContext._output_submitter",
    "pydantic_ai._function_schema.FunctionSchema.function",
    "pydantic_ai._output.ObjectOutputProcessor._choice_values",
    "pydantic_ai._output.ObjectOutputProcessor._function_schema",
    "pydantic_ai._output.UnionOutputProcessor._processors",
    "pydantic_ai.capabilities.AbstractCapability._get_default_run_id_for_inputs",
    "pydantic_ai.capabilities.Hooks._get",
    "pydantic_ai.capabilities.ModelFallback._predicates",
    "pydantic_ai.models.fallback.FallbackModel._predicates",
    "pydantic_ai.durable_exec.BaseDurabilityCapability._rolls_up_child_workflow_usage",
    "pydantic_ai.durable_exec.BaseDurabilityCapability._wrap_leaf_toolset",
)

_CHECKING_HOOKS: Final = (
    "after_model_request",
    "before_output_process",
    "wrap_output_process",
    "after_output_process",
)
"""The hooks through which a capability can reject or rewrite a model's text."""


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


def function_of(call: Any) -> object:
    """Returns the function behind the parameters of a tool call, or None, as for an MCP tool."""
    call_schema = getattr(getattr(call, "tool", None), "call_func", None)
    return getattr(getattr(call_schema, "__self__", None), "function", None)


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


def checks_text(run: Any) -> bool:
    """Returns whether a validator, an output function or a capability judges the model's text."""
    settings = run._output_submitter.ctx.deps
    has_function = getattr(settings.output_schema.text_processor, "_function_schema", None)
    if settings.output_validators or has_function:
        return True
    return any(map(_has_checking_hook, run.capabilities.values()))


def _has_checking_hook(capability: Any) -> bool:
    if isinstance(capability, RaiseContentFilterError):
        return True
    if isinstance(capability, Hooks) and any(map(capability._get, _CHECKING_HOOKS)):
        return True
    if isinstance(capability, WrapperCapability) and _has_checking_hook(capability.wrapped):
        return True
    # The other built-in capabilities use these hooks for tracing, retries and steps.
    modules = [getattr(type(capability), hook).__module__ for hook in _CHECKING_HOOKS]
    return not all(module.startswith(("pydantic_ai.", "coordq.")) for module in modules)


async def falls_back_on(fallbacks: list[Any], error: Exception) -> bool:
    """Returns whether an error matches the `fallback_on` of one of these capabilities."""
    return any([await fallback._predicates.matches(error) for fallback in fallbacks])


def inspects_responses(fallback: Any) -> bool:
    """Returns whether the `fallback_on` of a model or a capability looks at responses."""
    predicates = getattr(fallback, "_predicates", None)  # Wrapper models forward this attribute.
    if predicates is None:
        return False
    return bool(predicates.response_handlers) or any(map(inspects_responses, fallback.models))
