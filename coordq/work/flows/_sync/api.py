# Generated from ../api.py by scripts/generate: do not edit.
"""`client.flows`: run graphs of tasks that depend on each other."""

from __future__ import annotations

import builtins
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, Literal, Self
from uuid import UUID

from coordq.base import inline, tracing
from coordq.base.clock import monotonic
from coordq.base.durations import Duration
from coordq.base.ids import Id, as_id, id_to_uuid, shard_of
from coordq.base.names import check_choice, check_is_text
from coordq.base.number_validation import whole
from coordq.engine._sync.api_base import APIBase
from coordq.engine.durability import with_ids
from coordq.engine.sync_concurrency import per_loop
from coordq.errors import (
    CoordqError,
    FlowFailed,
    InvalidFlow,
    NotReplicated,
    RedisUnreachable,
    WaitTimeout,
)
from coordq.work.flows import calls, node_hooks
from coordq.work.flows._sync.declared_options import prepare_nodes
from coordq.work.flows._sync.lookup import delete_flow, get_flow_view, read_flow_progress
from coordq.work.flows._sync.submission import retry_flow, submit_flow
from coordq.work.flows.model import AFTER_MAX, CALLBACKS_MAX, CompiledFlow, Edge
from coordq.work.flows.status import calls as status_calls
from coordq.work.flows.status.calls import check_id
from coordq.work.flows.status.causes import causing_nodes
from coordq.work.flows.status.progress import FlowProgress
from coordq.work.flows.status.view import FlowView, last_nodes
from coordq.work.tasks import arguments
from coordq.work.tasks._sync.earlier_output import flush_earlier_output
from coordq.work.tasks.arguments import BaseHandle
from coordq.work.tasks.blobs._sync import api as blobs
from coordq.work.tasks.model import TaskState, read_task, task_not_found
from coordq.work.tasks.options.model import DEFAULTS
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.origin import Origin
from coordq.work.tasks.results._sync.progress_poller import ProgressPoller
from coordq.work.tasks.results.completion import CompletionKind
from coordq.work.tasks.results.sync_completion_waiter import CompletionWaiter
from coordq.work.tasks.shards.placement import shard_of_flow

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.flows.flow import Flow
    from coordq.work.flows.render.graph import Graph

FORMATS: Final = ("text", "mermaid")
ON_FULL: Final = ("wait", "reject", "force")
STATES: Final = ("building", "running", "retrying", "succeeded", "failed", "cancelled")

FLOWS: Final[CompletionKind[str]] = CompletionKind(
    "flow", status_calls.notify_on_completion, status_calls.read_completion, at_once=1
)


class FlowHandle(BaseHandle):
    """A reference to a started flow, used to wait for, inspect, cancel or retry the flow."""

    __slots__ = ("_flows", "id")

    def __init__(self, flows: FlowsAPI, flow_id: str) -> None:
        self._flows = flows
        self.id = flow_id

    @property
    def uuid(self) -> UUID:
        """The flow's id as a UUID, which is accepted wherever the id is."""
        return id_to_uuid(self.id)

    def result(self, timeout: Duration | None = None) -> Any:
        """Waits for the flow to end, and returns its results by node key.

        The results come from the final tasks, which no other task depends on. A failed task is
        replaced by its fallback, and a skipped task is left out. If the flow `returns` a node, only
        that node's result is returned.

        Args:
            timeout: How many seconds to wait. None means no limit.

        Raises:
            FlowFailed: The flow failed. The error names the failed tasks.
            WaitTimeout: The timeout has passed.
            FlowNotFound: There is no such flow, or it has expired.
            CoordqError: The method was called inside a task (`blocking-wait`). Use `ctx.wait_for`
                there.
        """
        return self._flows.result(self.id, timeout=timeout)

    def follow(self, timeout: Duration | None = None) -> Iterator[FlowProgress]:
        """Yields the flow's progress after each change. See `client.flows.follow`."""
        return self._flows.follow(self.id, timeout=timeout)

    def describe(self) -> FlowView:
        """Returns the flow's current state, including its tasks. Raises FlowNotFound."""
        return self._flows.get(self.id)

    def summary(self) -> FlowView:
        """Returns the flow's state without its tasks.

        The cost does not depend on the flow's size.
        """
        return self._flows.get(self.id, nodes=False)

    def cancel(self, reason: str = "cancelled by request", *, force: bool = False) -> FlowView:
        """Cancels all tasks that have not ended. `force` ends them without their clean-up."""
        return self._flows.cancel(self.id, reason=reason, force=force)

    def retry(self) -> FlowView:
        """Retries the tasks that failed, were cancelled or never ran.

        Successful tasks are not repeated.
        """
        return self._flows.retry(self.id)

    def __repr__(self) -> str:
        return f"FlowHandle({self.id!r})"


class FlowsAPI(APIBase):
    """Starts, inspects and controls the flows of a namespace."""

    def __init__(self, client: Client) -> None:
        engine = client.engine
        super().__init__(engine)
        self._client = client
        self._completions = per_loop(lambda: CompletionWaiter(engine, FLOWS))
        self._poller = FlowPoller(engine, FLOWS)

    @classmethod
    def _for_client(cls, client: Client) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client)

    def run(
        self,
        flow: Flow | CompiledFlow,
        *,
        on_full: Literal["wait", "reject", "force"] = "wait",
        on_full_timeout: Duration = DEFAULTS.on_full_timeout,
        force: bool = False,
    ) -> FlowHandle:
        """Submits and starts a flow. Either all of its tasks are submitted, or none.

        To prevent a duplicate flow, you can also start it in a step of a task with a unique key.

        Args:
            flow: A coordq.Flow, which starts a new flow on each call, or a compiled flow, for which
                the call is idempotent.
            on_full: What to do if one of the flow's queues is full, or has no room for the tasks
                that start immediately: wait for room, raise QueueFull, or submit the flow anyway.
            on_full_timeout: How many seconds `on_full="wait"` waits. Defaults to 30.
            force: Submit the flow even if the fleet is read-only.

        Raises:
            InvalidInput: The flow (`InvalidFlow`) or an option is not valid, or a task has an
                ordered key (`cannot-order`).
            QueueFull: A queue is at its `max_backlog` or `max_bytes`.
            ReadOnly: The fleet is in read-only mode.
            RedisFull: Redis has no memory left.
            NotReplicated: If too few replicas of Redis confirmed in time. The flow
                may have started. To be able to repeat the call, pass a compiled flow.
            RedisUnreachable: Redis did not answer within the client's `redis_timeout`.
        """
        check_choice("on_full", on_full, ON_FULL)
        timeout_s = to_seconds("on_full_timeout", on_full_timeout)
        compiled = to_compiled(flow, self._shards)
        flush_earlier_output()
        with tracing.sending("run_flow", compiled.name) as note:
            origin = Origin.of_caller(self._namespace)
            nodes = prepare_nodes(self._engine, compiled.nodes, origin)
            compiled = replace(compiled, nodes=nodes)
            note([compiled])
            try:
                submit_flow(self._engine, compiled, on_full, timeout_s, force=force)
            except NotReplicated as error:
                raise with_ids(error, [compiled.id]) from None
        node_hooks.after_enqueue(self._client, compiled.nodes)
        if inline.runner is not None:
            inline.runner.after_enqueue(self._engine)
        return FlowHandle(self, compiled.id)

    def result(self, flow_id: Id, *, timeout: Duration | None = None) -> Any:
        """Waits for a flow to end and returns its results, like the flow handle's `result`."""
        flow_id = check_id(flow_id)
        limit = arguments.timeout("timeout", timeout)
        deadline = None if limit is None else monotonic() + limit
        while True:
            left_s = None if deadline is None else deadline - monotonic()
            try:
                self._completions.get().wait(flow_id, left_s)
            except WaitTimeout:  # Report the caller's timeout, not the time that was left.
                raise FLOWS.too_late(flow_id, limit or 0) from None
            view = get_flow_view(self._engine, flow_id, nodes=True)
            # Return only if the flow is still ended. If it was retried after the wait above, wait
            # again.
            if view.ended:
                return self._result_of(view)

    def _result_of(self, view: FlowView) -> Any:
        """Returns the result of a flow that has ended. Raises FlowFailed."""
        if view.state != TaskState.SUCCEEDED:
            raise flow_failed(view)
        if view.returns:
            return blobs.load_value(self._engine, view.result)
        wanted = {
            key: node.id
            for key, node in last_nodes(view).items()
            if node.state == TaskState.SUCCEEDED
        }
        results: dict[str, Any] = {}
        records = blobs.read_records(self._engine, wanted.values())
        for key, task_id in wanted.items():
            if (record := records.pop(task_id)) is None:
                raise task_not_found(task_id)
            results[key] = blobs.load_value(self._engine, read_task(task_id, record).result)
        return results

    def get(self, flow_id: Id, *, nodes: bool = True) -> FlowView:
        """Returns a flow's current state, with its nodes if `nodes` is set. Raises FlowNotFound.

        Its `fraction` says how much of the flow is done, and its `cause` why it has failed.
        """
        return get_flow_view(self._engine, check_id(flow_id), nodes=nodes)

    def list(self, *, state: str = "", name: str = "", limit: int = 100) -> builtins.list[FlowView]:
        """Returns flows without their nodes, newest first, optionally filtered by state or name.

        Args:
            state: building, running, retrying, succeeded, failed or cancelled.
        """
        whole("limit", limit)
        name = arguments.name_filter("flow", name)
        if state:
            check_choice("state", state, STATES)
        flows: list[FlowView] = []
        for shard in range(self._shards):
            matching: list[FlowView] = []
            offset = 0
            while len(matching) < limit:
                page = self._engine.run(status_calls.list_flows(shard, offset=offset))
                matching += [
                    flow
                    for flow in page.flows
                    if state in ("", flow.state) and name in ("", flow.name)
                ]
                if not page.scanned:
                    break
                offset += page.scanned
            flows += matching
        return sorted(flows, key=lambda view: view.created_ms, reverse=True)[:limit]

    def progress(self, flow_id: Id) -> FlowProgress:
        """Returns the progress of a flow's running tasks, and an estimate of the time left.

        The estimate uses the time that earlier tasks of the same name took, or else a node's
        `estimate`. It assumes that workers are free, so a busy fleet takes longer. To compare the
        expected end with a date, use the milestones of a plan.

        Raises:
            FlowNotFound: There is no such flow, or it has expired.
        """
        view = self.get(flow_id)
        return read_flow_progress(self._engine, view)

    def follow(self, flow_id: Id, *, timeout: Duration | None = None) -> Iterator[FlowProgress]:
        """Yields the `progress` of a flow now, and whenever a node's state or progress has changed.

        The last item shows the ended flow. A client polls all followed flows on one connection per
        shard, and followers of the same flow share each read. It polls up to five times a second,
        and less often for many or large flows. Intermediate states between two reads are skipped.

        Args:
            timeout: Seconds for the whole stream, checked after each read. None means no limit.

        Raises:
            FlowNotFound: There is no such flow, or it has expired.
            WaitTimeout: The timeout has passed.
            UnrecognizedData: The stored data cannot be read by this version.
            RedisUnreachable: Redis did not answer within the client's `redis_timeout`.
            CoordqError: The method was called inside a task (`blocking-wait`). Use `ctx.wait_for`
                there.
        """
        flow_id = check_id(flow_id)
        return self._poller.follow(flow_id, arguments.timeout("timeout", timeout))

    def graph(self, flow: Id | Flow | CompiledFlow, *, format: str = "text") -> str:  # noqa: A002
        """Draws the graph of a flow definition, or of a started flow given by its ID.

        Args:
            format: "text" for terminals, or "mermaid". Defaults to "text".

        Raises:
            FlowNotFound: There is no such flow, or it has expired.
            InvalidOption: An option is not valid.
        """
        from coordq.work.flows.render.graph import graph_of_compiled, graph_of_view

        check_choice("format", format, FORMATS)
        if isinstance(flow, Id):
            view = get_flow_view(self._engine, as_id(flow), nodes=True)
            return render(graph_of_view(view), format)
        return render(graph_of_compiled(to_compiled(flow, 1)), format)

    def add_tasks(self, flow_id: Id, flow: Flow, *, after: Any = ()) -> dict[str, str]:
        """Adds the tasks of another flow to a running one. Returns their ids by key.

        Args:
            after: Keys or ids of up to 50 existing tasks that must succeed before the new ones
                start.

        Raises:
            Refused: The flow has ended (`flow-ended`).
            FlowNotFound: There is no such flow, or it has expired.
            InvalidFlow: One of the keys exists already.
        """
        flow_id = check_id(flow_id)
        view = get_flow_view(self._engine, flow_id, nodes=True)
        compiled = flow.compile(shard_of(flow_id))
        parents = (after,) if isinstance(after, Id) else after
        roots = tuple(Edge(_find_node_id(view, parent)) for parent in parents)
        if len(roots) > AFTER_MAX:
            raise InvalidFlow(f"after= takes at most {AFTER_MAX} tasks: join them in groups first.")
        new_callbacks = [node for node in compiled.nodes if node.callback_on]
        old_callbacks = [node for node in view.nodes if node.is_callback]
        if new_callbacks and len(new_callbacks) + len(old_callbacks) > CALLBACKS_MAX:
            raise InvalidFlow(f"A flow may have at most {CALLBACKS_MAX} callbacks.", flow=view.name)
        taken = {node.key for node in view.nodes}
        for node in compiled.nodes:
            if node.key in taken:
                raise InvalidFlow(
                    f"Flow {view.name!r} ({flow_id}) has a task {node.key!r} already.",
                    flow=view.name,
                    node=node.key,
                )
        nodes = [
            node if node.parents or node.is_fallback else replace(node, parents=roots)
            for node in compiled.nodes
        ]
        origin = Origin.of_caller(self._namespace)
        for call in calls.add_tasks(flow_id, prepare_nodes(self._engine, nodes, origin)):
            self._engine.run(call)
        node_hooks.after_enqueue(self._client, nodes)
        return {node.key: node.id for node in nodes}

    def cancel(
        self, flow_id: Id, *, reason: str = "cancelled by request", force: bool = False
    ) -> FlowView:
        """Cancels all tasks of a flow that have not ended. Workers are asked to stop running ones.

        Args:
            flow_id: The flow.
            reason: The reason to record in the errors of the cancelled tasks.
            force: End the tasks now, without their clean-up steps, as in `tasks.cancel`.

        Raises:
            FlowNotFound: There is no such flow, or it has expired.
            Refused: The flow has ended (`flow-ended`).
            Conflict: A retry is still restarting the flow's tasks.
        """
        reason = check_is_text("reason", reason)
        flow_id = check_id(flow_id)
        done = self._engine.run(calls.cancel(flow_id, reason=reason, force=force))
        while done.more:
            page = calls.cancel(flow_id, offset=done.offset, reason=reason, force=force)
            done = self._engine.run(page)
        return get_flow_view(self._engine, flow_id, nodes=False)

    def retry(self, flow_id: Id) -> FlowView:
        """Retries the tasks that failed, were cancelled or never ran, and keeps all results.

        It also continues a flow that was cancelled. To repeat only one of several failed nodes,
        retry that node's task, and the flow continues with the nodes after it. A node that never
        started can only be retried with its flow, so that it waits for its parents again.

        Raises:
            FlowNotFound: There is no such flow, or it has expired.
            Conflict: The flow is still running.
            QueueFull: A queue has no room for the nodes that would restart immediately.
        """
        flow_id = check_id(flow_id)
        retry_flow(self._engine, flow_id)
        return get_flow_view(self._engine, flow_id, nodes=False)

    def delete(self, flow_id: Id) -> None:
        """Deletes a flow that has ended, with its tasks. Raises FlowNotFound, Conflict."""
        delete_flow(self._engine, check_id(flow_id))

    def close(self) -> None:
        """Stops waiting for results."""
        self._completions.close()


def _find_node_id(view: FlowView, which: Id) -> str:
    """Returns the id of a flow's task, found by its key or id. Raises InvalidFlow."""
    for node in view.nodes:
        if which == node.key or as_id(which) == node.id:
            if node.is_callback:
                raise InvalidFlow(
                    f"Nothing can come after the callback {node.key!r}.", flow=view.name, node=which
                )
            return node.id
    raise InvalidFlow(
        f"Flow {view.name!r} ({view.id}) has no task {which!r}.", flow=view.name, node=which
    )


class FlowPoller(ProgressPoller[FlowProgress]):
    """Polls the progress of flows for `client.flows.follow`."""

    def _snapshots(self, ids: Sequence[str]) -> dict[str, FlowProgress | CoordqError]:
        snapshots: dict[str, FlowProgress | CoordqError] = {}
        for flow_id in ids:
            try:
                view = get_flow_view(self._engine, flow_id, nodes=True)
                if status_calls.is_abandoned(view):
                    snapshots[flow_id] = status_calls.not_started(flow_id)
                else:
                    snapshots[flow_id] = read_flow_progress(self._engine, view)
            # Stop here, or each remaining flow would wait for Redis to time out again.
            except RedisUnreachable:
                raise
            except CoordqError as error:
                snapshots[flow_id] = error
        return snapshots

    def _change_key(self, snapshot: FlowProgress) -> object:
        nodes = [(node.state, node.attempt) for node in snapshot.flow.nodes]
        return (
            snapshot.flow.state,
            snapshot.flow.left,
            nodes,
            [task.progress for task in snapshot.active_tasks],
        )

    def _ended(self, snapshot: FlowProgress) -> bool:
        return snapshot.flow.ended


def to_compiled(flow: Flow | CompiledFlow, shards: int) -> CompiledFlow:
    """Compiles a flow unless it is already compiled.

    Shards are chosen round-robin. Raises InvalidFlow.
    """
    if isinstance(flow, CompiledFlow):
        return flow
    if not hasattr(flow, "compile"):
        raise InvalidFlow(f"{flow!r:.60} is not a flow: build one with coordq.Flow.")
    return flow.compile(shard_of_flow(shards))


def flow_failed(view: FlowView) -> FlowFailed:
    """Builds the error for a failed or cancelled flow, naming the tasks that caused the failure."""
    because = f": {view.cause}" if view.cause else ""
    was = "was cancelled" if view.state == TaskState.CANCELLED else f"has {view.state}"
    ending = f"{was}{because}".removesuffix(".")
    return FlowFailed(
        f"Flow {view.name!r} ({view.id}) {ending}. See `coordq flow show {view.id}`. "
        f"Continue it with `coordq flow retry {view.id}`.",
        id=view.id,
        state=view.state,
        failed={node.key: node.error for node in causing_nodes(view)},
    )


def render(drawn: Graph, form: str) -> str:
    """Renders a graph as plain text or as a Mermaid diagram."""
    from coordq.work.flows.render.mermaid import mermaid
    from coordq.work.flows.render.text import text

    return mermaid(drawn) if form == "mermaid" else text(drawn)
