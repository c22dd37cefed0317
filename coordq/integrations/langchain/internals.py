"""All that the adapter needs of LangGraph and deepagents beyond their public names."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from coordq.integrations.agent_steps import unsupported

_SEND: Final = "__pregel_send"
"""The entry of a node's config that writes to the channels of its graph."""


def _require(names: dict[str, Any], name: str) -> Any:
    if name not in names:
        what = f"A release of LangGraph or deepagents without {name!r}"
        raise unsupported(what, "Upgrade coordq, or install an earlier release")
    return names[name]


def write_channels(config: Any, writes: list[Any]) -> None:
    """Adds pairs of a channel and a value to the writes of the running node."""
    _require(config["configurable"], _SEND)(writes)


@contextmanager
def recording_writes(config: Any) -> Iterator[list[Any]]:
    """Yields a list that collects what the tool with this config writes to the graph's state."""
    original = config["configurable"]
    send = _require(original, _SEND)
    recorded: list[Any] = []

    def record(writes: Any) -> None:
        # LangGraph's own channels, such as the one for answers to interrupts, are no state.
        recorded.extend(write for write in writes if not write[0].startswith("__"))
        send(writes)  # at once, since the tool may read what it has written

    # Each call has its own config, so parallel tools of one node are recorded separately.
    config["configurable"] = {**original, _SEND: record}
    try:
        yield recorded
    finally:
        config["configurable"] = original


def wrap_tool_nodes(graph: Any, wrap: Callable[..., Any], awrap: Callable[..., Any]) -> None:
    """Gives these wrappers to each ToolNode of a graph and its subgraphs that has none.

    The nodes are changed in place, since a subgraph that a function calls cannot be replaced.
    """
    for node in graph.nodes.values():
        if isinstance(node.bound, ToolNode):
            fields = vars(node.bound)
            if not (_require(fields, "_wrap_tool_call") or _require(fields, "_awrap_tool_call")):
                fields.update(_wrap_tool_call=wrap, _awrap_tool_call=awrap)
        for subgraph in node.subgraphs:
            if isinstance(subgraph, Pregel):
                wrap_tool_nodes(subgraph, wrap, awrap)


def prepare_deep_sub_agent(request: Any, middleware: Any) -> Any:
    """Returns the sub-agent that a call of deepagents' tool `task` starts, or else None.

    A sub-agent that deepagents has built is built again with the middleware, unless it has one.
    """
    function: Any = getattr(request.tool, "func", None)
    module = getattr(function, "__module__", None) or ""
    if request.tool_call["name"] != "task" or not module.startswith("deepagents."):
        return None
    name = str(request.tool_call["args"].get("subagent_type"))
    variables = _enclosed_variables(function, {})
    graphs, specs = _require(variables, "subagent_graphs"), _require(variables, "subagents_by_name")
    if name in specs and "runnable" not in specs[name]:
        layers = specs[name].get("middleware", [])
        if not any(isinstance(layer, type(middleware)) for layer in layers):
            spec = {**specs[name], "middleware": [*layers, middleware]}
            graphs[name] = _require(variables, "_compile_spec")(spec)["runnable"]
            specs[name] = spec
    return graphs.get(name)


def _enclosed_variables(function: Any, found: dict[str, Any]) -> dict[str, Any]:
    """Adds the variables that a nested function shares with the nested functions that it calls."""
    for name, value in inspect.getclosurevars(function).nonlocals.items():
        if name not in found:
            found[name] = value
            if inspect.isfunction(value):
                _enclosed_variables(value, found)
    return found
