"""A flow as Mermaid text, which GitHub and many editors draw."""

from __future__ import annotations

from typing import Final

from coordq.work.flows.render.graph import SIGNS, Graph, RenderEdge, RenderNode

_SHAPES: Final = {
    "task": ("[", "]"),
    "approval": ("{{", "}}"),
    "signal": (">", "]"),
    "timer": ("([", "])"),
}
_COLOURS: Final = {
    "ready": "fill:#e8f0fe,stroke:#4f7fd0",
    "running": "fill:#cfe2ff,stroke:#1f5fd0",
    "suspended": "fill:#fff3cd,stroke:#b98900",
    "succeeded": "fill:#d9f2df,stroke:#2e8b4f",
    "failed": "fill:#f8d7da,stroke:#b4232f",
    "cancelled": "fill:#e2e3e5,stroke:#6c757d",
    "skipped": "fill:#f4f4f4,stroke:#9aa0a6,stroke-dasharray:4 3",
}
_SPECIAL: Final = str.maketrans(
    {character: f"#{ord(character)};" for character in '"#<>&`%\\'} | {"\n": " ", "\r": " "}
)


def mermaid(graph: Graph) -> str:
    """Returns the Mermaid text of a graph, in which similar tasks share one node."""
    graph = graph.folded()
    names = {node.id: f"n{index}" for index, node in enumerate(graph.nodes)}
    lines = ["flowchart TD"]
    lines += (f"    {names[node.id]}{_node(node)}" for node in graph.nodes)
    lines += (
        f"    {names[edge.parent]} {_arrow(edge)} {names[edge.child]}" for edge in graph.edges
    )
    for state in sorted({node.state for node in graph.nodes} & _COLOURS.keys()):
        members = ",".join(names[node.id] for node in graph.nodes if node.state == state)
        lines += (f"    classDef {state} {_COLOURS[state]}", f"    class {members} {state}")
    return "\n".join(lines) + "\n"


def _node(node: RenderNode) -> str:
    first, last = _SHAPES.get(node.kind, _SHAPES["task"])
    words = [SIGNS.get(node.state, "?"), node.title, node.notes]
    label = " ".join(filter(None, words))
    return f'{first}"{label.translate(_SPECIAL)}"{last}'


def _arrow(edge: RenderEdge) -> str:
    arrow = "-.->" if edge.on in ("fallback", "failure") else "-->"
    return f'{arrow}|"{edge.label.translate(_SPECIAL)}"|' if edge.label else arrow
