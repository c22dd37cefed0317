"""The flow that producers submit, and what must become of it. No I/O; `workload.flows` builds it.

root -> part.0, part.1, first (always fails; stand-in is its fallback), spawner (2 children)
these four -> join -> high if its value is over 2, else low -> last
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final

from chaos.checks.task_timeline import ENDS, TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History, SubmittedFlow
from coordq.base.ids import shard_of
from coordq.work.tasks.events.model import Event

EXPECTED_ENDS: Final = {
    "root": "succeeded",
    "part.0": "succeeded",
    "part.1": "succeeded",
    "first": "failed",
    "stand-in": "succeeded",
    "spawner": "succeeded",
    "join": "succeeded",
    "high": "succeeded",
    "low": "skipped",
    "last": "succeeded",
}
"""How each task of a flow ends."""
EXPECTED_RESULTS: Final = [10, 11, 9]
"""The results that the join receives, in order; the fallback replaces `first`."""
TASKS_PER_FLOW: Final = len(EXPECTED_ENDS) + 2
"""The number of tasks of a flow, including the children of `spawner`."""
PARENTS: Final = {
    "part.0": ("root",),
    "part.1": ("root",),
    "first": ("root",),
    "spawner": ("root",),
    "stand-in": ("first",),
    "join": ("part.0", "part.1", "stand-in", "spawner"),
    "high": ("join",),
    "last": ("high", "low"),
}
"""The tasks that must have ended before a task may run."""
CRASHED_TOO_OFTEN: Final = "poison"
"""Why a task failed that three workers did not survive."""


def check_flows(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks the flows that producers have submitted."""
    for flow_id in history.final_state.open_flows:
        yield Violation("flow", flow_id, "it is left behind among the flows that have not ended")
    flow_events = _read_flow_events(history)
    for flow_id, flow in history.flows.items():
        if not flow.acknowledged:
            yield Violation(
                "flow", flow_id, "its producer never got the acknowledgement of its start"
            )
        elif "join" in flow.ids and not _hit_by_failover(history, flow_id, flow_events):
            yield from _check_shape(flow_id, flow, timelines, flow_events)
            yield from _check_results(history, flow, timelines)


def never_started(history: History) -> set[str]:
    """Flows whose acknowledged start a failover lost, and their tasks: these wait for ever."""
    if history.replicated or not any(history.rollbacks.values()):
        return set()
    flow_events = _read_flow_events(history)
    lost = {
        flow_id
        for flow_id in history.flows
        if flow_id not in flow_events.started and _hit_by_failover(history, flow_id, flow_events)
    }
    return lost | {task_id for flow_id in lost for task_id in history.flows[flow_id].ids.values()}


@dataclass(slots=True)
class _FlowTimeline:
    """Events of flows, and when their tasks ran."""

    began: dict[str, int] = field(default_factory=dict)
    """The position in its stream where each task first ran, and where it ended."""
    ended: dict[str, int] = field(default_factory=dict)
    started: set[str] = field(default_factory=set)
    end_events: dict[str, list[Event]] = field(default_factory=dict)
    """The end events of each flow."""


def _read_flow_events(history: History) -> _FlowTimeline:
    flow_events = _FlowTimeline()
    for events in history.events.values():
        for position, event in enumerate(events):
            if event.kind == "running":
                flow_events.began.setdefault(event.subject, position)
            elif event.kind in ENDS:
                flow_events.ended.setdefault(event.subject, position)
            elif event.kind == "flow-started":
                flow_events.started.add(event.subject)
            elif event.kind == "flow-ended":
                flow_events.end_events.setdefault(event.subject, []).append(event)
    return flow_events


def _hit_by_failover(history: History, flow_id: str, flow_events: _FlowTimeline) -> bool:
    """Whether a failover lost something that happened while the flow was running.

    Then a handler may rely on something that is gone, such as the ids of tasks that it had added.
    """
    since_ms = history.flows[flow_id].requested_ms + history.offset_ms
    until_ms = max((end.ms for end in flow_events.end_events.get(flow_id, ())), default=inf)
    return history.rolled_back(shard_of(flow_id), since_ms, until_ms)


def _check_shape(
    flow_id: str,
    flow: SubmittedFlow,
    timelines: dict[str, TaskTimeline],
    flow_events: _FlowTimeline,
) -> Iterator[Violation]:
    if any(
        task in timelines and timelines[task].detail == CRASHED_TOO_OFTEN
        for task in flow.ids.values()
    ):
        return  # given up after three crashes, as guaranteed: the flow continued in another way
    states = [end.detail for end in flow_events.end_events.get(flow_id, ())]
    if states != ["succeeded"]:
        yield Violation("flow", flow_id, f"it ended as {states}, not once as succeeded")
    for key, task_id in flow.ids.items():
        timeline = timelines.get(task_id)
        state = (timeline.ended or timeline.last) if timeline else "unknown"
        if state != EXPECTED_ENDS[key]:
            yield Violation("flow", task_id, f"{key} of {flow_id} is {state}")
    yield from _check_order(flow_id, flow, flow_events)


def _check_order(
    flow_id: str, flow: SubmittedFlow, flow_events: _FlowTimeline
) -> Iterator[Violation]:
    """Finds tasks that ran before all their parents had ended."""
    for key, parents in PARENTS.items():
        began = flow_events.began.get(flow.ids[key])
        if began is None:
            continue
        for parent in parents:
            if flow_events.ended.get(flow.ids[parent], began) >= began:
                evidence = f"{key} of {flow_id} ran before {parent} had ended"
                yield Violation("flow", flow.ids[key], evidence)


def _check_results(
    history: History, flow: SubmittedFlow, timelines: dict[str, TaskTimeline]
) -> Iterator[Violation]:
    task_id = flow.ids["join"]
    timeline = timelines.get(task_id)
    if timeline is None or timeline.ended != "succeeded":
        return
    seen = history.parent_results.get((task_id, timeline.end_fence), "nothing")
    if seen != json.dumps(EXPECTED_RESULTS):
        yield Violation(
            "flow", task_id, f"the join saw {seen} of its parents, not {EXPECTED_RESULTS}"
        )
