"""Plans and draws flows, and describes how they ended."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordq.errors import FlowFailed, InvalidFlow
from coordq.work.flows.model import FlowPlan
from coordq.work.flows.status import calls
from coordq.work.flows.status.causes import causing_steps
from coordq.work.flows.status.view import FlowView
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.results.completion import CompletionKind
from coordq.work.tasks.shards.placement import shard_of_flow

if TYPE_CHECKING:
    from coordq.work.flows.flow import Flow
    from coordq.work.flows.render.graph import Graph

FLOWS: Final[CompletionKind[str]] = CompletionKind(
    "flow", calls.notify_on_completion, calls.read_completion, at_once=1
)


# -- run ---------------------------------------------------------------------------------------


def to_plan(flow: Flow | FlowPlan, shards: int) -> FlowPlan:
    """Returns the plan of a flow, on the next shard in turn. Raises InvalidFlow."""
    if isinstance(flow, FlowPlan):
        return flow
    plan = getattr(flow, "plan", None)
    if plan is None:
        raise InvalidFlow(f"{flow!r:.60} is not a flow: build one with coordq.Flow.")
    made: FlowPlan = plan(shard_of_flow(shards))
    return made


# -- look --------------------------------------------------------------------------------------


def flow_failed(view: FlowView) -> FlowFailed:
    """Makes the error for a flow without results. It names the failed tasks and their errors."""
    because = f": {view.cause}" if view.cause else ""
    was = "was cancelled" if view.state == TaskState.CANCELLED else f"has {view.state}"
    ending = f"{was}{because}".removesuffix(".")
    return FlowFailed(
        f"Flow {view.name!r} ({view.id}) {ending}. See `coordq flow show {view.id}`. "
        f"Continue it with `coordq flow retry {view.id}`.",
        id=view.id,
        state=view.state,
        failed={step.key: step.error for step in causing_steps(view)},
    )


def render(drawn: Graph, form: str) -> str:
    """Renders a graph as text, mermaid or svg."""
    if form == "mermaid":
        from coordq.work.flows.render.mermaid import mermaid

        return mermaid(drawn)
    if form == "svg":
        from coordq.work.flows.render.svg import svg

        return svg(drawn)
    from coordq.work.flows.render.text import text

    return text(drawn)
