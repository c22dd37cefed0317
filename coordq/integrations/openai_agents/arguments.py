"""Checks the arguments of a tool call before a person is asked to approve it.

The SDK validates them only afterwards, because validators are the user's code and may have
effects. This check runs no validator either.
"""

from __future__ import annotations

import inspect
import json
from typing import Any, Final

import agents
from jsonschema import Draft202012Validator, validators

# A strict schema requires the optional fields too, but the tool runs without them. Patterns are
# written for pydantic's engine, which knows other expressions than `re`, and never backtracks.
_Validator: Final = validators.extend(
    Draft202012Validator, dict.fromkeys(["required", "pattern"], lambda *_: ())
)


def argument_problem(item: agents.ToolApprovalItem, args: object) -> str | None:
    """Returns why a function would not accept a proposed call, in words for the model."""
    tools = [one for one in item.agent.tools if isinstance(one, agents.FunctionTool)]
    named = [tool for tool in tools if tool.qualified_name == item.qualified_name]
    function = getattr(named[0], "__wrapped__", None) if len(named) == 1 else None
    if function is None or not isinstance(args, dict) or _is_converted(named[0], args):
        return None
    schema = named[0].params_json_schema
    absent = set(schema.get("required", ())) - set(args)
    parameters = inspect.signature(function).parameters.values()
    missing = [one.name for one in parameters if one.name in absent and one.default is one.empty]
    if missing:
        return f"These arguments are missing: {', '.join(missing)}"
    error = next(_Validator(schema).iter_errors(args), None)
    return f"The arguments are invalid at {error.json_path}: {error.message}" if error else None


def prepare_arguments(tool: agents.FunctionTool, args: object) -> Any:
    """Returns the SDK's conversion, which is empty if it fails or would need a validator."""
    prepare = getattr(tool.on_invoke_tool, "prepare_arguments", None)
    return prepare(json.dumps(args), tool.name) if prepare else None


def _is_converted(tool: agents.FunctionTool, args: object) -> bool:
    """The SDK accepts more than the schema does, such as "7" for an integer."""
    prepared = prepare_arguments(tool, args)
    return prepared is not None and bool(prepared.args or prepared.kwargs)
