"""Checks that the callbacks of a flow tell how it ended, each time that it ends. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Final

from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History

CALLBACKS: Final = {"succeeded": "on-success", "failed": "on-failure"}
"""The key of the callback for each end of a flow."""


def check_callbacks(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Between two ends of a flow exactly one callback succeeds: that of the second end."""
    callbacks = {
        flow.ids[key]: (flow_id, key)
        for flow_id, flow in history.flows.items()
        for key in CALLBACKS.values()
        if key in flow.ids
    }
    called: dict[str, list[str]] = {flow_id: [] for flow_id, _ in callbacks.values()}
    for event in chain.from_iterable(history.events.values()):
        flow_id, key = callbacks.get(event.subject, (event.subject, ""))
        if flow_id not in called:
            continue
        if event.kind == "succeeded":
            called[flow_id].append(key)
        elif event.kind == "failed":  # given up after three crashes, which fails the flow
            del called[flow_id]
        elif event.kind == "flow-ended":
            if called[flow_id] != [CALLBACKS.get(event.detail)]:
                evidence = f"{event.at}: it {event.detail}, and has called {called[flow_id]}"
                yield Violation("callback", flow_id, evidence)
            called[flow_id] = []
