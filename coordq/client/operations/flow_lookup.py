"""Reads one flow, with or without its steps."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from dataclasses import replace

from coordq.engine.async_engine import AsyncEngine
from coordq.errors import TaskNotFound
from coordq.work.flow.status import queries
from coordq.work.flow.status.cause import describe_cause
from coordq.work.flow.status.queries import check_id
from coordq.work.flow.status.view import EdgeView, FlowView, StepView
from coordq.work.queries import notify_on_completion
from coordq.work.task import TaskState


async def get_flow_view(engine: AsyncEngine, flow_id: str, *, steps: bool) -> FlowView:
    """Reads a flow, with its steps or without. Raises FlowNotFound, UnrecognizedData."""
    view = await engine.run(queries.get_flow(check_id(flow_id)))
    if not steps:
        return view
    return await _whole(engine, view)


async def _whole(engine: AsyncEngine, view: FlowView) -> FlowView:
    """Adds the steps and edges of a flow, page by page."""
    found: list[StepView] = []
    edges: list[EdgeView] = []
    at, pages = 0, 1
    while at < pages:
        page = await engine.run(queries.get_graph_page(view.id, at))
        found += page.steps
        edges += page.edges
        at, pages = at + 1, page.pages
    whole = replace(view, steps=tuple(found), edges=tuple(edges))
    whole = replace(whole, cause=describe_cause(whole))
    step = whole.returned_step()
    if step is None or view.state != TaskState.SUCCEEDED or step.state != TaskState.SUCCEEDED:
        return whole
    try:
        (task,) = await engine.run(notify_on_completion([step.id]))
    except TaskNotFound:  # it has expired since
        return whole
    return whole if task is None else replace(whole, result=task.result)
