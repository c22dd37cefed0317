"""Counts how often the replicas of this process look at an item."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from coordq.coordination.plans.crdt.generation import PlanGeneration

TOOL = 4
"""An ID of `sys.monitoring` that debuggers, profilers and coverage tools leave free."""


def item_reads() -> AbstractContextManager[list[object]]:
    """Yields a list that grows by one for each read of an item."""
    return calls_of(PlanGeneration.item)


@contextmanager
def calls_of(function: Callable[..., object]) -> Iterator[list[object]]:
    """Yields a list that grows by one for each call of a function, in any thread."""
    calls: list[object] = []
    monitoring, code = sys.monitoring, function.__code__
    monitoring.use_tool_id(TOOL, "calls")
    monitoring.register_callback(TOOL, monitoring.events.PY_START, lambda *_: calls.append(None))
    monitoring.set_local_events(TOOL, code, monitoring.events.PY_START)
    try:
        yield calls
    finally:
        monitoring.free_tool_id(TOOL)
