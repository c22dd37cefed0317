"""Reads flows, for both clients and for explanations of tasks."""

from __future__ import annotations

from dataclasses import replace

from coordq.client.operations.operation import Operation
from coordq.errors import FlowNotFound, TaskNotFound
from coordq.ids import is_id
from coordq.work.flow.status import queries
from coordq.work.flow.status.cause import describe_cause
from coordq.work.flow.status.view import EdgeView, FlowView, StepView
from coordq.work.queries import notify_on_completion
from coordq.work.task import TaskState


def check_id(flow_id: object) -> str:
    """Returns `flow_id` if it has the form of an id. Raises FlowNotFound."""
    if isinstance(flow_id, str) and is_id(flow_id):
        return flow_id
    raise FlowNotFound(
        f"{flow_id!r} is not a flow's id: ids are 22 characters of 0-9 and a-v.", id=flow_id
    )


def get(flow_id: str, *, steps: bool) -> Operation[FlowView]:
    """Reads a flow, with its steps or without. Raises FlowNotFound, UnrecognizedData."""
    view: FlowView = yield queries.get_flow(check_id(flow_id))
    if not steps:
        return view
    return (yield from _whole(view))


def _whole(view: FlowView) -> Operation[FlowView]:
    """Adds the steps and edges of a flow, page by page."""
    found: list[StepView] = []
    edges: list[EdgeView] = []
    at, pages = 0, 1
    while at < pages:
        page: queries.FlowGraphPage = yield queries.get_graph_page(view.id, at)
        found += page.steps
        edges += page.edges
        at, pages = at + 1, page.pages
    whole = replace(view, steps=tuple(found), edges=tuple(edges))
    whole = replace(whole, cause=describe_cause(whole))
    step = whole.returned_step()
    if step is None or view.state != TaskState.SUCCEEDED or step.state != TaskState.SUCCEEDED:
        return whole
    try:
        (task,) = yield notify_on_completion([step.id])
    except TaskNotFound:  # it has expired since
        return whole
    return replace(whole, result=task.result)
