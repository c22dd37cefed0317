"""Runs ended tasks again, and says what that means for their flows."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress

from coordq.client.operations import flow_lookup
from coordq.client.operations.operation import Operation
from coordq.errors import FlowNotFound, UnrecognizedData
from coordq.work import dead_letters
from coordq.work.flow.status.view import FlowView
from coordq.work.task import TaskState

_log = logging.getLogger("coordq.flows")


def requeue_and_warn(ids: Sequence[str], states: frozenset[TaskState]) -> Operation[list[str]]:
    """Requeues like `requeue_tasks`, and logs a warning for each flow that does not go on by it."""
    answers: list[tuple[str, str]] = yield dead_letters.requeue_with_flows(ids, states=states)
    for flow_id in dict.fromkeys(flow_id for _, flow_id in answers if flow_id):
        with suppress(FlowNotFound, UnrecognizedData):  # the tasks are requeued all the same
            flow = yield from flow_lookup.get(flow_id, steps=False)
            _log.warning("A step of flow %r runs again by itself. %s", flow.name, _advice(flow))
    return [answer for answer, _ in answers]


def _advice(flow: FlowView) -> str:
    command = f"`coordq flow retry {flow.id}`"
    if flow.state == TaskState.SUCCEEDED:
        return f"The flow {flow.id} has succeeded without it, and does not use its result."
    if flow.ended:
        return f"The flow stays {flow.state} until you run {command}."
    return f"The steps after it do not follow: if the flow ends as failed, run {command}."
