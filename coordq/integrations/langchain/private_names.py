"""All uses of the private APIs of LangGraph and deepagents.

Importing this module fails if a required module attribute is missing. Instance attributes and
closure variables can only be checked later, when they are used.
"""

from __future__ import annotations

import inspect
import pkgutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import itemgetter
from typing import Any, Final

from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from coordq.integrations.agent_steps import require_private_names, unsupported

_SEND_CONSTANT: Final = "langgraph._internal._constants.CONFIG_KEY_SEND"
require_private_names("langgraph", _SEND_CONSTANT)

_SEND: Final[str] = pkgutil.resolve_name(_SEND_CONSTANT)
"""The config key of the function with which a node writes to its graph's channels."""


def _require(names: dict[str, Any], name: str) -> Any:
    if name not in names:
        what = f"A release of LangGraph or deepagents without {name!r}"
        raise unsupported(what, "Upgrade coordq, or install an earlier release")
    return names[name]


class StateWrites:
    """Records and replays tools' direct writes to the graph state, such as deepagents' files.

    A replay must apply the writes in their original order, although it may replay a node's parallel
    tools in another order. So each write is stored as `[sequence number, channel, value]`, and each
    node's writes are kept sorted by that number.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Both dictionaries have one entry per running graph node. The key is the function through
        # which LangGraph receives that node's writes.
        self._sorted: dict[object, list[Any]] = {}
        self._sent_pairs: dict[object, list[list[Any]]] = {}

    @contextmanager
    def recording(self, config: Any, step_key: str, recorded: list[Any]) -> Iterator[None]:
        """Appends to `recorded` each write that a tool makes to the graph state in this block.

        `config` is the tool's LangChain config.
        """
        original = config["configurable"]
        send = original[_SEND]

        def record(writes: Any) -> None:
            for channel, value in writes:
                # LangGraph's internal channels, such as for resume values, are not recorded.
                if channel.startswith("__"):
                    send([(channel, value)])
                    continue
                with self._lock:
                    numbers = [number for number, *_ in self._sorted.get(send, ())]
                    write = [max(numbers, default=0) + 1, channel, value]
                    recorded.append(write)
                    # Apply the write immediately, since a tool may read the new value.
                    self._insert(send, step_key, write)

        # Intercept this tool's state writes. Parallel tools are not affected, because each call has
        # its own config.
        config["configurable"] = {**original, _SEND: record}
        try:
            yield
        finally:
            config["configurable"] = original

    def restore(self, config: Any, step_key: str, recorded: list[Any]) -> None:
        """Applies the recorded writes of a tool whose step is replayed."""
        with self._lock:
            for write in recorded:
                self._insert(config["configurable"][_SEND], step_key, write)

    def _insert(self, send: Any, step_key: str, write: list[Any]) -> None:
        number, *new_pair = write
        writes = self._sorted.setdefault(send, [])
        writes.append((number, step_key, tuple(new_pair)))
        # Sort by sequence number, and break ties by step key. Tools that ran in different attempts
        # may have used the same number.
        writes.sort(key=itemgetter(0, 1))
        # LangGraph has no way to reorder writes that were already sent. But it holds references to
        # our [channel, value] lists, so overwrite their contents in the sorted order.
        sent_pairs = self._sent_pairs.setdefault(send, [])
        sent_pairs.append(new_pair)
        for sent_pair, (_, _, content) in zip(sent_pairs, writes, strict=True):
            sent_pair[:] = content
        send([new_pair])


def wrap_tool_nodes(graph: Any, wrap: Callable[..., Any], awrap: Callable[..., Any]) -> None:
    """Installs `wrap` and `awrap` as the tool call wrappers of a graph and its subgraphs.

    A ToolNode that already has a wrapper is skipped. The others are changed in place. Changing a
    copy would not work, because a node's function may hold its own reference to the original
    subgraph.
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
    """Returns the sub-agent started by deepagents' `task` tool, or None for any other tool.

    If deepagents built the sub-agent without coordq's middleware, it is rebuilt with `middleware`.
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
    """Collects a function's closure variables in `found`, recursing into enclosed functions."""
    for name, value in inspect.getclosurevars(function).nonlocals.items():
        if name not in found:
            found[name] = value
            if inspect.isfunction(value):
                _enclosed_variables(value, found)
    return found
