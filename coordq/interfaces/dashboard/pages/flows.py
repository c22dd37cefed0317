"""The list of flows, and one flow with its graph and its nodes."""

from __future__ import annotations

from collections import Counter
from typing import Final

from coordq._sync.client import Client
from coordq.interfaces.dashboard.page import Action, Context, Page, Question, Visit
from coordq.interfaces.dashboard.pages.filters import SCANNED_MAX
from coordq.interfaces.dashboard.pictures import draw_flow
from coordq.work.flows.api import STATES
from coordq.work.flows.render.graph import graph_of_view
from coordq.work.flows.status.causes import causing_nodes
from coordq.work.flows.status.view import FlowView, NodeView


def _flows(visit: Visit) -> Context:
    filters = {name: visit.params[name].strip() for name in ("state", "name")}
    flows = visit.attempt(visit.slice_of, _find_flows, client=visit.client, **filters)
    return {"flows": flows, "tabs": {"": "All"} | {state: state.capitalize() for state in STATES}}


def _find_flows(client: Client, state: str, name: str, limit: int) -> list[FlowView]:
    flows = client.flows.list(state=state, limit=max(limit, SCANNED_MAX) if name else limit)
    return [flow for flow in flows if name.casefold() in flow.name.casefold()][:limit]


def _read_flow(client: Client, flow_id: str) -> tuple[FlowView, Context | None]:
    flow = client.flows.get(flow_id)
    return flow, draw_flow(graph_of_view(flow))


def _flow(visit: Visit) -> Context:
    params = visit.params
    flow, picture = visit.shared(_read_flow, visit.client, params["id"].strip())
    boxes = (node for node, *_ in picture["boxes"]) if picture else ()
    group = next((node for node in boxes if params["group"] in node.members), None)
    nodes = [flow.by_id[task_id] for task_id in group.members] if group else flow.nodes
    nodes = [node for node in nodes if visit.matches(node.key, node.name)]
    held = _blocking_node(flow)
    counts = Counter[str](node.state for node in nodes)
    states = sorted({*counts, params["state"]} - {""})
    tabs = {state: f"{state.capitalize()} {counts[state]:,}" for state in states}
    return {
        "flow": flow,
        "picture": picture,
        "group": group,
        "tabs": {"": f"All {len(nodes):,}"} | tabs,
        "nodes": visit.slice([node for node in nodes if params["state"] in {"", node.state}]),
        "causes": causing_nodes(flow) if flow.state == "failed" else [],
        "held": held,
        "why": held and visit.attempt(visit.shared, visit.client.tasks.why, held.id),
    }


def _blocking_node(flow: FlowView) -> NodeView | None:
    """Returns the node that blocks a flow, or None if the flow has ended or any node is running."""
    if flow.ended or any(node.state == "running" for node in flow.nodes):
        return None
    states = ("suspended", "ready", "scheduled")
    return next((node for state in states for node in flow.nodes if node.state == state), None)


def _ask_cancel(visit: Visit) -> Question:
    flow = visit.client.flows.get(visit.params["id"], nodes=False)
    text = f"The nodes that have not ended are cancelled. It has {flow.left:,} of them now."
    if visit.params["force"]:
        text += " They end now, without their clean-up steps."
    return Question(f"Cancel the flow {flow.name}?", text, "Cancel the flow")


def _cancel(visit: Visit) -> str:
    reason = f"cancelled by {visit.user}"
    force = bool(visit.params["force"])
    flow = visit.client.flows.cancel(visit.params["id"], reason=reason, force=force)
    note = "" if flow.ended else " Its workers were asked to stop the running nodes."
    return f"Cancelled the flow {flow.name}.{note}"


def _retry(visit: Visit) -> str:
    flow = visit.client.flows.retry(visit.params["id"])
    return f"The flow {flow.name} runs again. Nodes that have succeeded are not repeated."


PAGES: Final = (
    Page("/flows", "Flows", "flows.html", _flows),
    Page("/flows/show", "Flow", "flow.html", _flow),
)
ACTIONS: Final = {"cancel-flow": Action(_cancel, _ask_cancel), "retry-flow": Action(_retry)}
