"""Builds the script calls that read flows and their graphs, and that delete expired flows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.clock import redis_now_ms
from coordq.base.ids import as_id, describe_wrong_id, is_id, shard_of
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import check_shape, read_each
from coordq.engine.call import SMALL_PAGE, Argument, Call, as_dict, chunks
from coordq.engine.codes import FLOWS
from coordq.errors import FlowNotFound
from coordq.work.flows.status.view import EdgeView, FlowView, NodeView, read_flow, read_node

PAGE_MAX: Final = 100
"""The maximum number of flows in one page of a listing."""


def get_flow(flow_id: str, *, reply_to: str = "") -> Call[FlowView]:
    """Reads a flow without its nodes. The call raises FlowNotFound and UnrecognizedData.

    Args:
        reply_to: The reply list to notify when the flow ends.
    """

    def read(reply: Any) -> FlowView:
        if not reply:
            raise not_found(flow_id)
        return read_flow(flow_id, as_dict(reply))

    return Call("flows/get", shard_of(flow_id), (flow_id, reply_to), read)


def notify_on_completion(ids: Sequence[str], reply_to: str) -> Call[list[str | None]]:
    """Asks Redis to push to the list `reply_to` when a flow ends. `ids` must hold one flow ID.

    The call returns the flow's state if the flow has already ended, and otherwise None.
    """
    (flow_id,) = ids
    call = get_flow(flow_id, reply_to=reply_to)

    def read(reply: Any) -> list[str | None]:
        view = call.read(reply)
        if is_abandoned(view):
            raise not_started(flow_id)
        return [view.state if view.ended else None]

    return call.with_reader(read)


def read_completion(entry: bytes) -> tuple[str, str]:
    """Reads an entry of a reply list: the id of a flow, and the state in which it ended."""
    flow_id, _, facts = entry.partition(b"\n")
    return flow_id.decode(), read_json(facts)["state"]


@dataclass(frozen=True, slots=True)
class FlowGraphPage:
    """One page of a flow's nodes and edges."""

    nodes: tuple[NodeView, ...]
    edges: tuple[EdgeView, ...]
    pages: int
    """The total number of pages in the flow's graph."""


def get_graph_page(flow_id: str, page: int) -> Call[FlowGraphPage]:
    """Reads a page of the nodes and edges of a flow. Pages count from 0."""

    def read(reply: Any) -> FlowGraphPage:
        pages, *rest = reply
        if not rest:
            return FlowGraphPage((), (), pages)
        graph_json, *lines = rest
        graph = check_shape(read_json(graph_json), {"nodes": [[str]], "edges": [[(str, None)]]})
        records = zip(lines[::3], lines[1::3], lines[2::3], strict=True)
        nodes = tuple(
            read_node(row, status, spec, outcome)
            for row, (status, spec, outcome) in zip(graph["nodes"], records, strict=True)
        )
        return FlowGraphPage(nodes, tuple(EdgeView(*row) for row in graph["edges"]), pages)

    return Call("flows/get_graph_page", shard_of(flow_id), (flow_id, page), read, raw=True)


@dataclass(frozen=True, slots=True)
class FlowListPage:
    """A page of flows."""

    flows: tuple[FlowView, ...]
    scanned: int
    """How many index entries were read. 0 means that the end of the list was reached."""


def list_flows(shard: int, *, offset: int = 0) -> Call[FlowListPage]:
    """Reads a page of the flows of a shard, newest first."""

    def read(reply: Any) -> FlowListPage:
        looked_at, *rest = reply
        rows = ((flow_id, as_dict(fields)) for flow_id, fields in chunks(rest, 2))
        flows = tuple(read_each("flow", read_flow, rows))
        return FlowListPage(flows, looked_at)

    return Call("flows/list", shard, (offset, PAGE_MAX), read)


def not_found(flow_id: str) -> FlowNotFound:
    """Returns the error for a flow that does not exist."""
    return FlowNotFound(
        f"There is no flow {flow_id}: it never existed, or has expired.", id=flow_id
    )


def is_abandoned(view: FlowView) -> bool:
    """Returns whether a flow's submission has stalled, so that waiting for it is pointless."""
    return view.state == "building" and redis_now_ms() - view.created_ms > FLOWS.BUILDING_MAX_MS


def not_started(flow_id: str) -> FlowNotFound:
    """Builds the error for a caller that waits for a flow whose submission was abandoned."""
    return FlowNotFound(
        f"Flow {flow_id} is stored only in part, and has not started: Redis has lost writes, or "
        "the call that submits it has not finished. Unless that call still runs, run the flow "
        "again. The stored part is deleted after an hour.",
        id=flow_id,
    )


def check_id(flow_id: object) -> str:
    """Converts an ID or UUID to a flow ID. Raises FlowNotFound for any other value."""
    converted = as_id(flow_id)
    if isinstance(converted, str) and is_id(converted):
        return converted
    raise FlowNotFound(
        f"{converted!r:.80} is not a flow's id: {describe_wrong_id(converted)}.", id=converted
    )


@dataclass(frozen=True, slots=True)
class FlowCleanupPage:
    """The result of one `cleanup` call."""

    tasks: int
    """The number of deleted tasks."""
    flows: int
    """1 if the call finished deleting a flow, otherwise 0."""
    due_in_ms: int | None
    """The time until the next flow expires.

    0 means that there is more to delete now, and None that no flow is due to expire.
    """


def cleanup(
    shard: int, *, limit: int = SMALL_PAGE, epoch: int | None = None
) -> Call[FlowCleanupPage]:
    """Builds the call that deletes one batch of tasks from an expired or abandoned flow.

    A flow counts as abandoned if it was not started within an hour.

    Args:
        epoch: The epoch of the calling leader. Running the call raises StaleEpoch if there is a
            newer leader.
    """

    def read(reply: Any) -> FlowCleanupPage:
        tasks, flows, due_in_ms = reply
        return FlowCleanupPage(tasks, flows, due_in_ms if due_in_ms >= 0 else None)

    args: tuple[Argument, ...] = ("" if epoch is None else epoch, limit)
    return Call("flows/cleanup", shard, args, read)
