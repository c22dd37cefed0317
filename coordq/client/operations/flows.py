"""Operations on flows, shared by both clients."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from coordq.client import arguments
from coordq.client.completion import CompletionKind
from coordq.client.operations.flow_lookup import check_id, get
from coordq.client.operations.operation import Operation, chunks
from coordq.engine.call import Call
from coordq.engine.replication import replicated
from coordq.errors import FlowFailed, InvalidFlow, InvalidOption, NotReplicated
from coordq.ids import shard_of
from coordq.number_validation import whole
from coordq.work import queries as task_queries
from coordq.work.flow import store
from coordq.work.flow.plan import CALLBACKS_MAX, Edge, FlowPlan
from coordq.work.flow.status import queries
from coordq.work.flow.status.cause import causing_steps
from coordq.work.flow.status.view import FlowView
from coordq.work.shards.placement import shard_of_flow
from coordq.work.task import Task, TaskState

if TYPE_CHECKING:
    from coordq.work.flow.flow import Flow
    from coordq.work.flow.render.graph import Graph

FORMATS: Final = ("text", "mermaid", "svg")
STATES: Final = ("building", "running", "retrying", "succeeded", "failed", "cancelled")
FLOWS: Final[CompletionKind[str]] = CompletionKind(
    "flow", queries.notify_on_completion, queries.read_completion, at_once=1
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


def run_flow(plan: FlowPlan, *, force: bool, durability: str) -> Operation[None]:
    """Submits a flow page by page, and starts it. Raises NotReplicated, ReadOnly, RedisFull."""
    if durability not in ("primary", "replica"):
        raise InvalidOption(
            f"durability={durability!r}: use one of primary, replica.", option="durability"
        )
    yield from store.stage_pages(plan, force=force)
    launch = store.start(plan, force=force)
    if durability == "primary":
        yield launch
        return

    def read(reply: Any) -> bool:
        launch.read(reply)
        return True

    start = Call(launch.script, launch.shard, launch.args, read)
    confirmed: bool = yield replicated(start, lambda _, replica: replica)
    if not confirmed:
        raise NotReplicated(
            f"No replica confirmed flow {plan.name!r} ({plan.id}) in time. It is on the primary "
            "and runs, unless that is lost before a replica has caught up.",
            ids=[plan.id],
        )


# -- look --------------------------------------------------------------------------------------


def list_flows(shards: int, *, state: str, name: str, limit: int) -> Operation[list[FlowView]]:
    """Reads flows without their steps, newest first.

    Raises InvalidOption, InvalidInput (invalid-name).
    """
    whole("limit", limit)
    name = arguments.wanted("flow", name)
    if state and state not in STATES:
        raise InvalidOption(
            f"state={state!r} does not exist: use one of {', '.join(STATES)}.", option="state"
        )
    found: list[FlowView] = []
    for shard in range(shards):
        fitting: list[FlowView] = []
        offset, looked_at = 0, 1
        while looked_at and len(fitting) < limit:
            page: queries.FlowListPage = yield queries.list_flows(shard, offset=offset)
            fitting += [
                one for one in page.flows if state in ("", one.state) and name in ("", one.name)
            ]
            offset, looked_at = offset + page.scanned, page.scanned
        found += fitting
    return sorted(found, key=lambda view: view.created_ms, reverse=True)[:limit]


def results(flow_id: str) -> Operation[tuple[Any] | None]:
    """Returns the result of a flow in a tuple, or None if the flow runs again after a retry.

    Raises FlowFailed, FlowNotFound.
    """
    view = yield from get(flow_id, steps=True)
    if not view.ended:
        return None
    if view.state != TaskState.SUCCEEDED:
        raise flow_failed(view)
    if view.returns:
        return (view.result,)
    wanted = {
        key: step.id for key, step in view.last_steps().items() if step.state == TaskState.SUCCEEDED
    }
    found: dict[str, Any] = {}
    for ids in chunks(list(wanted.values())):
        tasks: list[Task | None] = yield task_queries.notify_on_completion(ids)
        found |= {task.id: task.result for task in tasks if task is not None}
    return ({key: found.get(task_id) for key, task_id in wanted.items()},)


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


def graph(flow: str | Flow | FlowPlan, *, form: str) -> Operation[str]:
    """Draws a flow. Raises FlowNotFound, InvalidOption, InvalidFlow."""
    from coordq.work.flow.render.graph import graph_of_plan, graph_of_view

    if form not in FORMATS:
        raise InvalidOption(
            f"format={form!r} does not exist: use one of {', '.join(FORMATS)}.", option="format"
        )
    if isinstance(flow, str):
        view = yield from get(flow, steps=True)
        return render(graph_of_view(view), form)
    return render(graph_of_plan(to_plan(flow, 1)), form)


def render(drawn: Graph, form: str) -> str:
    """Renders a graph as text, mermaid or svg."""
    if form == "mermaid":
        from coordq.work.flow.render.mermaid import mermaid

        return mermaid(drawn)
    if form == "svg":
        from coordq.work.flow.render.svg import svg

        return svg(drawn)
    from coordq.work.flow.render.text import text

    return text(drawn)


# -- change ------------------------------------------------------------------------------------


def add_tasks(flow_id: str, flow: Flow, *, after: Any) -> Operation[dict[str, str]]:
    """Adds the tasks of `flow` to a running flow. Returns their ids.

    Raises FlowNotFound, Refused (flow-ended), InvalidFlow.
    """
    view = yield from get(flow_id, steps=True)
    made = flow.plan(shard_of(flow_id))
    roots = tuple(Edge(_member(view, one)) for one in _listed(after))
    added = sum(bool(step.callback_on) for step in made.steps)
    if added and added + sum(step.is_callback for step in view.steps) > CALLBACKS_MAX:
        raise InvalidFlow(f"A flow may have {CALLBACKS_MAX} callbacks.", flow=view.name)
    taken = {step.key for step in view.steps}
    for step in made.steps:
        if step.key in taken:
            raise InvalidFlow(
                f"Flow {view.name!r} ({flow_id}) has a task {step.key!r} already.",
                flow=view.name,
                step=step.key,
            )
    steps = [
        step if step.parents or step.is_fallback else replace(step, parents=roots)
        for step in made.steps
    ]
    yield from store.add_tasks(flow_id, steps)
    return {step.key: step.id for step in steps}


def _listed(after: Any) -> Iterable[str]:
    return (after,) if isinstance(after, str) else after


def _member(view: FlowView, which: str) -> str:
    """Returns the id of a flow's task, found by its key or id. Raises InvalidFlow."""
    for step in view.steps:
        if which in (step.key, step.id):
            if step.is_callback:
                raise InvalidFlow(
                    f"Nothing can come after the callback {step.key!r}.", flow=view.name, step=which
                )
            return step.id
    raise InvalidFlow(
        f"Flow {view.name!r} ({view.id}) has no task {which!r}.", flow=view.name, step=which
    )


def cancel(flow_id: str, *, reason: str) -> Operation[FlowView]:
    """Cancels all tasks that have not ended. Raises FlowNotFound, Refused (flow-ended)."""
    done: store.PageResult = yield store.cancel(check_id(flow_id), reason=reason)
    while done.more:
        done = yield store.cancel(flow_id, offset=done.offset, reason=reason)
    return (yield from get(flow_id, steps=False))


def retry(flow_id: str) -> Operation[FlowView]:
    """Runs again what did not succeed. Raises FlowNotFound, Conflict."""
    check_id(flow_id)
    nonce, more = store.new_retry_id(), True
    while more:
        done: store.PageResult = yield store.retry(flow_id, retry_id=nonce)
        more = done.more
    return (yield from get(flow_id, steps=False))


def delete_flow(flow_id: str) -> Operation[None]:
    """Deletes a flow that has ended. Raises FlowNotFound, Conflict."""
    yield from get(flow_id, steps=False)
    more = True
    while more:
        done: store.PageResult = yield store.delete(flow_id)
        more = done.more
