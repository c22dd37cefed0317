"""Builds the calls of the scripts in lua/flows that change a flow, and parses their replies.

A flow may be too large for one script call, so it is first stored ("staged") page by page, and a
final call starts it. `encoding.py` builds the pages. Cancelling, retrying and deleting are paged
too. The errors that a function lists are raised when the engine runs the returned call.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from coordq.base.ids import shard_of
from coordq.engine.call import SMALL_PAGE, Call, NamedArguments, named_call
from coordq.engine.codes import ENQUEUED
from coordq.errors import Conflict, DuplicateTask, FlowNotFound, Refused, StaleClaim, TaskNotFound
from coordq.work.flows.encoding import (
    PAGE_BYTES_MAX,
    FlowEncoder,
    StagedAddition,
    encode_addition,
    encode_spec,
)
from coordq.work.flows.model import CompiledFlow, CompiledNode, Edge
from coordq.work.flows.status.calls import not_found
from coordq.work.flows.status.view import FlowView
from coordq.work.tasks.calls.enqueue import (
    EnqueueResult,
    MakeCall,
    TaskRequest,
    id_conflict_error,
    on_full_argument,
    queue_full_error,
)
from coordq.work.tasks.model import BY_LETTER, TaskState
from coordq.work.tasks.shards.calls import RoomNeeded


def needs_of_start(flow: CompiledFlow) -> str:
    """Encodes how many tasks and bytes each queue must have room for before the flow can start.

    lua/flows/lib/admit_flow.lua parses the returned string.
    """
    tasks: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    for node in flow.nodes:
        if node.is_subject_to_backpressure:
            queue = node.template.spec.queue
            # List every node's queue, so that Redis checks that the queue is not already full. Ask
            # for room only for the nodes that start immediately.
            tasks.setdefault(queue, 0)
            if node.starts_with_flow:
                tasks[queue] += 1
                sizes[queue] += len(encode_spec(flow.id, node)) + 1 + len(node.args)
    return _write_needs(tasks, sizes)


def needs_of_retry(flow: FlowView) -> str:
    """Returns the queue room that retrying a flow needs, in the format of `needs_of_start`.

    Only nodes that had started before are counted, because only they restart immediately.
    """
    tasks: Counter[str] = Counter()
    for node in flow.nodes:
        if node.kind == "task" and node.state in (TaskState.FAILED, TaskState.CANCELLED):
            tasks[node.queue] += not (node.ended_waiting or node.is_callback)
    return _write_needs(tasks, Counter())


def _write_needs(tasks: Counter[str], sizes: Counter[str]) -> str:
    return "\n".join(f"{queue} {tasks[queue]} {sizes[queue]}" for queue in tasks)


def _read_needed_room(reply: Any, shard: int) -> RoomNeeded | None:
    match reply:
        case ["no-room", queue, tasks, size]:
            return RoomNeeded(shard, queue, tasks, size)
    return None


def stage_pages(
    flow: CompiledFlow, *, force: bool = False, needs: str = ""
) -> Iterator[Call[RoomNeeded | None]]:
    """Yields the calls that store a flow's pages. Run them in order, and then call `start`.

    Each call is idempotent and normally returns None. If a queue is full, the call stores nothing
    and returns the room that it needs. The calls raise FlowNotFound and DuplicateTask.

    Args:
        force: Whether to store the flow even if the fleet is read-only.
        needs: The queue capacity that the flow needs, from `needs_of_start`.
    """
    read = partial(_check_reply, flow=flow)
    return _stage_calls(FlowEncoder(flow), read, force=force, needs=needs)


def _stage_calls[T](
    pages: FlowEncoder, read: Callable[[Any], T], *, force: bool, needs: str = ""
) -> Iterator[Call[T]]:
    for number, (graph, *lists) in enumerate(pages):
        args: NamedArguments = {
            "flow": pages.compiled.id,
            "passed": number,
            "force": "!" if force else "",
            "into": pages.into,
            "needs": "" if number else needs,
            "graph": graph,
            "lists": lists,
        }
        yield named_call("flows/stage_page", pages.compiled.shard, args, read)


def start(flow: CompiledFlow, *, force: bool = False, needs: str = "") -> Call[RoomNeeded | None]:
    """Starts a flow after all its pages were stored.

    The call normally returns None. If a queue is full, it returns the room that the flow needs.

    Args:
        force: Whether to start the flow even if the fleet is read-only.
        needs: The queue capacity that the flow needs, from `needs_of_start`.
    """
    about = json.dumps(flow.about, separators=(",", ":"), ensure_ascii=False)
    args: NamedArguments = {
        "flow": flow.id,
        "name": flow.name,
        "total": len(flow.nodes),
        "ttl_s": flow.ttl_s,
        "about": about,
        "force": "!" if force else "",
        "needs": needs,
    }
    return named_call("flows/start", flow.shard, args, lambda reply: _check_reply(reply, flow))


def _check_reply(reply: Any, flow: CompiledFlow) -> RoomNeeded | None:
    if reply == "ok":
        return None
    if needed := _read_needed_room(reply, flow.shard):
        return needed
    if reply == "taken":
        raise DuplicateTask(
            f"Flow {flow.name!r} has a task with the id of another task: create a new flow.",
            id=flow.id,
        )
    raise FlowNotFound(
        f"Flow {flow.name!r} ({flow.id}) is not complete: a flow that is not started within an "
        "hour is deleted. Submit it again from its first page.",
        id=flow.id,
    )


def add_tasks(
    flow_id: str,
    nodes: Sequence[CompiledNode] = (),
    edges: Sequence[tuple[str, Edge]] = (),
    *,
    added_by: str = "",
) -> Iterator[Call[None]]:
    """Yields the calls that add tasks and edges to a running flow: all of them, or none.

    A few small tasks take one call. More tasks are staged page by page, and the last call adds
    them. Tasks and edges that exist already are ignored.

    Args:
        edges: Edges from `nodes` to tasks that still wait, as (child ID, edge).
            The edges must have no conditions, and must not close a cycle.
        added_by: The claim of the task that makes the addition, as `id|fence`.

    Raises:
        FlowNotFound: There is no such flow.
        Refused: The flow has ended (`flow-ended`).
        StaleClaim: The claim `added_by` was lost.
        TaskNotFound: A parent does not exist.
        Conflict: A child has started.
    """
    staging_id = ""
    parts = len(nodes) + sum(len(node.parents) for node in nodes[1:])
    if parts > SMALL_PAGE or sum(len(node.args) for node in nodes[1:]) > PAGE_BYTES_MAX:
        staging = StagedAddition(flow_id, nodes, edges)
        read = partial(_check_staged, flow_id=flow_id)
        yield from _stage_calls(staging.pages, read, force=bool(added_by))
        staging_id = staging.id
        graph, *lists = staging.arguments()
    else:
        graph, *lists = encode_addition(flow_id, nodes, edges)
    args: NamedArguments = {
        "flow": flow_id,
        "member": added_by,
        "on_full": "force",
        "reply_to": "",
        "staged": staging_id,
        "graph": graph,
        "succeeded": "",
        "lists": lists,
    }
    yield named_call(
        "flows/add_tasks", shard_of(flow_id), args, lambda reply: _check_addition(reply, flow_id)
    )


def _check_staged(reply: Any, flow_id: str) -> None:
    if reply == "taken":
        raise DuplicateTask(
            f"A task that was to be added to flow {flow_id} has the id of another task.", id=flow_id
        )
    if reply != "ok":
        raise _staging_expired(flow_id)


def _staging_expired(flow_id: str) -> Conflict:
    return Conflict(
        f"The tasks for flow {flow_id} are not complete: they are deleted if they are not added "
        "within an hour. Add them again from the first page.",
        id=flow_id,
        state="swept",
    )


def add_dependent_task(
    task: TaskRequest,
    parents: Sequence[Edge],
    *,
    delay_ms: int = 0,
    succeeded: Sequence[str] = (),
    on_full: str | None = None,
) -> Call[EnqueueResult]:
    """Enqueues a task that waits for other tasks, without a flow.

    The call is idempotent. It has the same result and errors as `enqueue.enqueue`, and also raises
    TaskNotFound for a parent that does not exist.

    Args:
        delay_ms: The time between the end of the last parent and the start of the task.
        succeeded: The parents on other shards that are known to have succeeded.
    """
    node = CompiledNode(
        id=task.id,
        key="",
        template=task.template,
        args=task.args,
        delay_ms=delay_ms,
        parents=tuple(parents),
    )
    graph, *lists = encode_addition("", [node], ())

    def read(reply: Any) -> EnqueueResult:
        match reply:
            case ["full", *_]:
                raise queue_full_error(reply)
            case ["ok", status] if status == ENQUEUED.NO_ROOM:
                return EnqueueResult(task.id, created=False, no_room=True)
            case ["different", _]:
                raise id_conflict_error(task.id)
        _check_addition(reply, "")
        return EnqueueResult(task.id)

    args: NamedArguments = {
        "flow": "",
        "member": "",
        "on_full": on_full_argument(on_full or task.template.on_full, task.template),
        "reply_to": task.reply_to,
        "staged": "",
        "graph": graph,
        "succeeded": "".join(succeeded),
        "lists": lists,
    }
    return named_call("flows/add_tasks", shard_of(task.id), args, read)


def dependent_task_call(
    parents: Sequence[str], delay_ms: int, succeeded: Sequence[str]
) -> MakeCall:
    """Binds the arguments of `add_dependent_task`, so that `operations.enqueue` can call it."""
    edges = tuple(map(Edge, parents))
    return partial(add_dependent_task, parents=edges, delay_ms=delay_ms, succeeded=succeeded)


def _check_addition(reply: Any, flow_id: str) -> None:
    outcome, *facts = reply
    match outcome:
        case "ok":
            return
        case "missing":
            raise not_found(flow_id)
        case "ended":
            raise Refused(
                f"Flow {flow_id} is {facts[0]}: tasks cannot be added any more.",
                code="flow-ended",
                id=flow_id,
                state=facts[0],
            )
        case "gap":
            raise _staging_expired(flow_id)
        case "stale":
            raise StaleClaim(
                "The task that adds tasks to its flow has lost its claim: nothing was added.",
                id=flow_id,
            )
        case "unknown":
            raise TaskNotFound(
                f"There is no task {facts[0]} to wait for: it never existed, has expired, or is on "
                "another shard.",
                id=facts[0],
            )
    # The only other reply is "late": a task was to get a new parent, but is no longer waiting.
    state = BY_LETTER[facts[1]].value
    raise Conflict(
        f"Task {facts[0]} is {state}: it cannot wait for another task any more.",
        id=facts[0],
        state=state,
    )


@dataclass(frozen=True, slots=True)
class PageResult:
    """The result of cancelling, retrying or deleting one page of a flow's tasks."""

    more: bool
    """Whether another call is needed."""
    offset: int = 0
    """The offset to pass to the next call of `cancel`, which handles one page per call."""
    left: int = 0
    """The number of the flow's tasks that have not ended. It is set only when `more` is False."""


def cancel(
    flow_id: str,
    *,
    offset: int = 0,
    limit: int = SMALL_PAGE // 2,
    reason: str = "its flow was cancelled",
    force: bool = False,
) -> Call[PageResult]:
    """Cancels one page of a flow's tasks. Repeat the call while its result has `more` set.

    The call raises FlowNotFound, Refused (`flow-ended`), or Conflict during a retry.
    """

    def read(reply: Any) -> PageResult:
        match reply[0]:
            case "more":
                return PageResult(more=True, offset=int(reply[1]))
            case "done":
                return PageResult(more=False, left=int(reply[1]))
            case "ended" if reply[1] == "retrying":
                problem = f"Flow {flow_id} is restarting its tasks. Cancel it again in a moment."
                raise Conflict(problem, id=flow_id, state="retrying")
            case "ended":
                state = reply[1]
                raise Refused(
                    f"Flow {flow_id} is {state} already.",
                    code="flow-ended",
                    id=flow_id,
                    state=state,
                )
        raise not_found(flow_id)

    args = (flow_id, offset, limit, reason[:200], "1" if force else "")
    return Call("flows/cancel", shard_of(flow_id), args, read)


def retry(
    flow_id: str, *, retry_id: str, limit: int = SMALL_PAGE // 2, needs: str = ""
) -> Call[PageResult | RoomNeeded]:
    """Retries one page of a flow's unsuccessful tasks. Repeat while the result has `more` set.

    The call raises FlowNotFound, or Conflict if the flow neither failed nor was cancelled.

    Args:
        retry_id: A new ID that all calls of one retry share.
        needs: The queue capacity that the retried tasks need, from `needs_of_retry`. If a queue is
            too full, the first call returns `RoomNeeded`.
    """

    def read(reply: Any) -> PageResult | RoomNeeded:
        if needed := _read_needed_room(reply, shard_of(flow_id)):
            return needed
        match reply[0]:
            case "more":
                return PageResult(more=True)
            case "done":
                return PageResult(more=False, left=int(reply[1]))
            case "state":
                state = reply[1]
                raise Conflict(
                    f"Flow {flow_id} is {state}: it can be retried if it fails or is cancelled.",
                    id=flow_id,
                    state=state,
                )
            case "purged":
                raise Conflict(
                    f"Flow {flow_id} cannot be retried: its task {reply[1]} was purged, "
                    "and its arguments were deleted to make room in Redis. Start the flow again.",
                    id=flow_id,
                )
        raise not_found(flow_id)

    return Call("flows/retry", shard_of(flow_id), (flow_id, retry_id, limit, needs), read)


def delete(flow_id: str, *, limit: int = SMALL_PAGE) -> Call[PageResult]:
    """Deletes one page of an ended flow. Repeat the call while its result has `more` set.

    The call raises Conflict if the flow has not ended.
    """

    def read(reply: Any) -> PageResult:
        if reply[0] == "state":
            state = reply[1]
            raise Conflict(
                f"Flow {flow_id} is {state}: cancel it before you delete it.",
                id=flow_id,
                state=state,
            )
        return PageResult(more=reply[0] == "more")

    return Call("flows/delete", shard_of(flow_id), (flow_id, limit), read)
