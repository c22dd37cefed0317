"""Finds the arguments of a tool call that a person is asked to approve."""

from __future__ import annotations

from typing import Any

from pydantic_ai import DeferredToolRequests, ModelRetry, RunContext, ToolCallPart
from pydantic_core import to_json

from coordq.work.replay.current import refuse_agent


def proposed_args(
    run: RunContext[Any], requests: DeferredToolRequests, call: ToolCallPart
) -> dict[str, Any]:
    """Returns a tool call's validated arguments, to be proposed for approval.

    Raises Refused if validating the arguments twice gives different values, as with a random
    default. The tool would then run with arguments other than the approved ones.
    """
    first = _validate(run, call)
    for name, value in _validate(run, call).items():
        if value != first.get(name):
            what = f"The argument {name!r} of the tool {call.tool_name!r}"
            raise refuse_agent(
                f"{what} differs each time it is validated, so no approval would apply to it. "
                "Make random ids and times inside the tool, not in a default or a validator.",
                what=what,
            )
    return requests.validated_args.get(call.tool_call_id, call.args_as_dict())


def _validate(run: RunContext[Any], call: ToolCallPart) -> dict[str, bytes]:
    """Validates a tool call's arguments, and returns each as JSON, including default values.

    Returns {} if the tool is unknown or the arguments are invalid.
    """
    tools = run.tool_manager.tools if run.tool_manager else None
    if not tools or call.tool_name not in tools:
        return {}
    validator = tools[call.tool_name].args_validator
    try:
        args = validator.validate_json(call.args_as_json_str(), context=run.validation_context)
        return {name: to_json(value) for name, value in args.items()}
    # Do not fail on invalid arguments here, because a Pydantic AI hook may still repair them.
    except ValueError, ModelRetry:
        return {}
