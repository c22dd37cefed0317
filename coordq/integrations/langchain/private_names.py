"""All uses of LangGraph's private names. The import fails if any of them is missing."""

from __future__ import annotations

import itertools
import pkgutil
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from langgraph.prebuilt import ToolNode

from coordq.integrations.agent_core.agent_steps import require_private_names

_SCRATCHPAD_CONSTANT: Final = "langgraph._internal._constants.CONFIG_KEY_SCRATCHPAD"
RUN_NODE: Final = "langgraph.pregel._runner.run_with_retry"
ARUN_NODE: Final = "langgraph.pregel._runner.arun_with_retry"
RUN_TOOL_CALL: Final = "langgraph.prebuilt.ToolNode._execute_tool_sync"
ARUN_TOOL_CALL: Final = "langgraph.prebuilt.ToolNode._execute_tool_async"
require_private_names(
    "langgraph",
    _SCRATCHPAD_CONSTANT,
    RUN_NODE,
    ARUN_NODE,
    RUN_TOOL_CALL,
    ARUN_TOOL_CALL,
    "langgraph.prebuilt.ToolNode._extract_state",
)
_SCRATCHPAD: Final[str] = pkgutil.resolve_name(_SCRATCHPAD_CONSTANT)


def with_answers(config: Any, answers: list[Any], count: Callable[[], int] | None = None) -> Any:
    """Returns a config under which the first calls of `interrupt` return these answers.

    Each call of `interrupt` gets its index from `count`.
    """
    entries = dict(config["configurable"])
    if _SCRATCHPAD in entries:
        count = count or itertools.count().__next__
        scratchpad = entries[_SCRATCHPAD]
        entries[_SCRATCHPAD] = replace(scratchpad, resume=list(answers), interrupt_counter=count)
    return {**config, "configurable": entries}


def state_of_tools(node: ToolNode, node_input: Any, config: Any) -> Any:
    """Returns the state that a ToolNode gives its tools. Its input may be just a tool call."""
    return node._extract_state(node_input, config)  # noqa: SLF001
