# Generated from ../lookup.py by scripts/generate: do not edit.
"""Reads or deletes one flow, and reads its progress."""

from __future__ import annotations

from dataclasses import replace

from coordq.base import clock
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.call import as_dict, chunks
from coordq.engine.sync_engine import Engine
from coordq.work.flows.calls import delete
from coordq.work.flows.status import calls
from coordq.work.flows.status.calls import check_id
from coordq.work.flows.status.causes import describe_cause
from coordq.work.flows.status.critical_path import mean_durations
from coordq.work.flows.status.progress import ACTIVE_STATES, FlowProgress, compute_progress
from coordq.work.flows.status.view import EdgeView, FlowView, NodeView, returned_node
from coordq.work.tasks.blobs._sync import api as blobs
from coordq.work.tasks.model import TaskState, read_task
from coordq.work.tasks.progress import Progress, parse_progress


def get_flow_view(engine: Engine, flow_id: str, *, nodes: bool) -> FlowView:
    """Reads a flow, with its nodes if `nodes` is set. Raises FlowNotFound, UnrecognizedData."""
    view = engine.run(calls.get_flow(check_id(flow_id)))
    return _with_nodes(engine, view) if nodes else view


def _with_nodes(engine: Engine, view: FlowView) -> FlowView:
    """Adds the nodes and edges of a flow, page by page."""
    node_views: list[NodeView] = []
    edges: list[EdgeView] = []
    page_number = 0
    pages = 1
    while page_number < pages:
        page = engine.run(calls.get_graph_page(view.id, page_number))
        node_views += _with_tracebacks(engine, page.nodes)
        edges += page.edges
        page_number += 1
        pages = page.pages
    whole = replace(view, nodes=tuple(node_views), edges=tuple(edges))
    whole = replace(whole, cause=describe_cause(whole))
    node = returned_node(whole)
    if node is None or view.state != TaskState.SUCCEEDED or node.state != TaskState.SUCCEEDED:
        return whole
    # Add the node's result. Skip that if the task's record has expired in the meantime.
    record = (blobs.read_records(engine, [node.id]))[node.id]
    return replace(whole, result=read_task(node.id, record).result) if record else whole


def _with_tracebacks(engine: Engine, nodes: tuple[NodeView, ...]) -> list[NodeView]:
    """Adds the tracebacks to the nodes' errors, since reading a flow's graph leaves them out.

    See lua/tasks/lib/outcome.lua for how errors are stored.
    """
    ids = [node.id for node in nodes if node.error and node.error.get("traceback", "") is None]
    records = blobs.read_records(engine, ids)
    errors = {
        task_id: read_task(task_id, record).error for task_id, record in records.items() if record
    }
    return [replace(node, error=errors[node.id]) if errors.get(node.id) else node for node in nodes]


def read_durations(engine: Engine, shard: int) -> dict[str, float]:
    """Returns the mean durations of the tasks of earlier flows, in ms by task name."""
    key = keys.task_durations(keys.root(engine.namespace, shard))
    return mean_durations(as_dict(engine.execute_text(shard, "HGETALL", key)))


def read_flow_progress(engine: Engine, view: FlowView) -> FlowProgress:
    """Reads the progress of a flow's active tasks, and estimates the time left."""
    shard = shard_of(view.id)
    root = keys.root(engine.namespace, shard)
    durations_ms = read_durations(engine, shard)
    reported: dict[str, Progress | None] = {}
    for ids in chunks([node.id for node in view.nodes if node.state in ACTIVE_STATES]):
        names = (keys.progress(root, task_id) for task_id in ids)
        texts = engine.execute(shard, "MGET", *names)
        reported.update(zip(ids, map(parse_progress, texts), strict=True))
    now_ms = clock.redis_now_ms()
    return compute_progress(view, durations_ms=durations_ms, progress=reported, now_ms=now_ms)


def delete_flow(engine: Engine, flow_id: str) -> None:
    """Deletes a flow that has ended. Raises FlowNotFound, Conflict."""
    get_flow_view(engine, flow_id, nodes=False)
    more = True
    while more:
        done = engine.run(delete(flow_id))
        more = done.more
