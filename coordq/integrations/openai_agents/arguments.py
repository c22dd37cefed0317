"""Checks the arguments of a tool call before a person is asked to approve the call.

The SDK validates the arguments only after the approval, because the user's validators may have side
effects. For the same reason, this module never runs those validators.
"""

from __future__ import annotations

import inspect
import json
from typing import Any, Final

import agents
from jsonschema import Draft202012Validator, validators

# Ignore "required", since a strict schema lists optional fields too. Ignore "pattern", since
# patterns are written for pydantic's regex engine, and may fail or backtrack badly with `re`.
_Validator: Final = validators.extend(
    Draft202012Validator, dict.fromkeys(["required", "pattern"], lambda *_: ())
)


def missing_arguments(item: agents.ToolApprovalItem, args: object) -> list[str]:
    """Returns the names of the required parameters that a proposed tool call omits."""
    tool = _find_tool(item)
    function = getattr(tool, "__wrapped__", None)
    if tool is None or function is None or not isinstance(args, dict):
        return []
    absent = set(tool.params_json_schema.get("required", ())) - set(args)
    parameters = inspect.signature(function).parameters.values()
    return [one.name for one in parameters if one.name in absent and one.default is one.empty]


def may_be_invalid(item: agents.ToolApprovalItem, args: object) -> bool:
    """Returns whether the arguments violate the tool's schema. Pydantic may still coerce them."""
    tool = _find_tool(item)
    if tool is None or not hasattr(tool, "__wrapped__"):
        return False
    prepared = prepare_arguments(tool, args)
    if prepared is not None and (prepared.args or prepared.kwargs):
        return False  # The SDK has accepted the arguments.
    return not _Validator(tool.params_json_schema).is_valid(args)


def prepare_arguments(tool: agents.FunctionTool, args: object) -> Any:
    """Returns the arguments as the SDK parses them, or None if the tool has no such parser.

    The result's `args` and `kwargs` are empty if parsing fails, or if parsing would have to run one
    of the user's validators.
    """
    prepare = getattr(tool.on_invoke_tool, "prepare_arguments", None)
    return prepare(json.dumps(args), tool.name) if prepare else None


def _find_tool(item: agents.ToolApprovalItem) -> agents.FunctionTool | None:
    tools = [one for one in item.agent.tools if isinstance(one, agents.FunctionTool)]
    named = [tool for tool in tools if tool.qualified_name == item.qualified_name]
    return named[0] if len(named) == 1 else None
