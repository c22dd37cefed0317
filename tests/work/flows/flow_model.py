"""A model of flows in Python, which the Lua scripts are compared with.

Given the outcome that each node would have if it ran, the model computes the final state of every
node. The order of execution does not matter: only its parents decide whether a node runs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from coordq.work.flows.condition_eval import evaluate
from coordq.work.flows.model import CompiledFlow, CompiledNode, Edge

UNMET: Final = "unmet"
SKIPPED: Final = "skipped"
FAILURES: Final = {"failed", UNMET}
_BY_POLICY: Final = {"fail": "lost", "skip": "skip", "continue": "met", "ignore": "ignored"}


def effect(edge: Edge, ended: str, result: Any) -> str:
    """The effect of a parent's outcome on its child: met, neutral, lost, skip or ignored."""
    if edge.on == "always":
        met = True
    elif ended == SKIPPED:
        return "neutral"
    elif edge.on == "failure":
        met = ended in FAILURES
    elif ended == "succeeded":
        met = True
    else:
        return _BY_POLICY[edge.policy]
    if met and edge.condition is not None:
        met = evaluate(edge.condition.tree, result if ended == "succeeded" else None)
    return "met" if met else "neutral"


def start_decision(node: CompiledNode, effects: list[str]) -> str:
    """Whether a node runs, is unmet or is skipped, given the effects of its edges."""
    needed = max(node.need, 1)
    met = effects.count("met")
    if "lost" in effects or (met < needed and "ignored" in effects):
        return UNMET
    if "skip" in effects or met < needed:
        return SKIPPED
    return "runs"


class FlowModel:
    """A flow, and the outcomes that its nodes would have if they ran."""

    def __init__(self, plan: CompiledFlow, ends: Mapping[str, tuple[str, Any]]) -> None:
        self.nodes = plan.nodes
        self.by_id = {node.id: node for node in plan.nodes}
        self.ends = ends
        self.primary_of = {node.fallback: node for node in plan.nodes if node.fallback}
        self.states: dict[str, str] = {}
        for node in plan.nodes:
            self._end(node)

    def _end(self, node: CompiledNode) -> None:
        if node.is_fallback:
            first = self.states[self.primary_of[node.id].id]
            runs = "runs" if first == "failed" else "cancelled" if first == "cancelled" else SKIPPED
        elif not node.parents:
            runs = "runs"
        else:
            runs = start_decision(node, [self.effect(edge) for edge in node.parents])
        self.states[node.id] = self.ends[node.id][0] if runs == "runs" else runs

    def final(self, node_id: str) -> str:
        """The id of the node whose outcome counts: this node, or the fallback that replaced it."""
        node = self.by_id[node_id]
        while self.states[node.id] == "failed" and node.fallback is not None:
            node = self.by_id[node.fallback]
        return node.id

    def effect(self, edge: Edge) -> str:
        """The effect of an edge on its child."""
        last = self.final(edge.parent)
        return effect(edge, self.states[last], self.ends[last][1])

    def outcome(self) -> str:
        """The final state of the flow."""
        return "failed" if any(self._unhandled(node) for node in self.nodes) else "succeeded"

    def _unhandled(self, node: CompiledNode) -> bool:
        state = self.states[node.id]
        if state == SKIPPED and "ignored" in [self.effect(edge) for edge in node.parents]:
            return True
        if state not in {*FAILURES, "cancelled"} or self.final(node.id) != node.id:
            return False
        edges = (edge for child in self.nodes for edge in child.parents)
        own = [edge for edge in edges if self.final(edge.parent) == node.id]
        if state == "cancelled":
            ran = not node.is_fallback or self.states[self.primary_of[node.id].id] == "failed"
            return ran and all(
                edge.on == "failure" or (edge.on, edge.policy) == ("always", "ignore")
                for edge in own
            )
        return not any(self._handles_failure(edge) for edge in own)

    def _handles_failure(self, edge: Edge) -> bool:
        counted = self.effect(edge)
        only_observes = edge.on != "success" and edge.policy == "ignore"
        return counted in {"lost", "ignored"} or (counted == "met" and not only_observes)
