"""The flow that producers submit, and what must become of it. No I/O; `workload.flows` builds it.

root -> part.0, part.1, first (always fails; stand-in is its fallback), spawner (2 children)
these four -> join -> high if its value is over 2, else low -> last
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Final

from chaos.checks.task_timeline import ENDS, TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History, SubmittedFlow
from chaos.history.lost_writes import LostWrite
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
"""Why a task failed that its workers did not survive."""


def check_flows(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks the flows that producers have submitted."""
    causes = lost_starts(history)
    for flow_id in history.final_state.open_flows:
        evidence = "it is left behind among the flows that have not ended"
        yield Violation("flow", flow_id, evidence, causes.get(flow_id))
    flow_events = _read_flow_events(history)
    for flow_id, flow in history.flows.items():
        if not flow.acknowledged:
            yield Violation(
                "flow", flow_id, "its producer never got the acknowledgement of its start"
            )
        elif "join" in flow.ids:
            # Without its start a flow cannot have its shape.
            has_started = flow_id in flow_events.started
            cause = None if has_started else history.lost.with_event(flow_id, "flow-started")
            for violation in _check_shape(flow_id, flow, timelines, flow_events):
                yield replace(violation, cause=cause)
            yield from _check_results(history, flow, timelines)


def lost_starts(history: History) -> dict[str, LostWrite | None]:
    """The lost start of each flow that nobody can wait for, by its id and by those of its tasks.

    What is stored of such a flow stays until the cleanup, an hour later.
    """
    return {
        subject: history.lost.with_event(flow_id, "flow-started")
        for flow_id in history.final_state.refused_flows
        for subject in (flow_id, *history.flows[flow_id].ids.values())
    }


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
