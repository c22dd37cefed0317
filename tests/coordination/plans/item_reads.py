"""Counts how often the replicas of this process look at an item."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from coordq.coordination.plans.crdt.generation import PlanGeneration

TOOL = 4
"""An ID of `sys.monitoring` that debuggers, profilers and coverage tools leave free."""


@contextmanager
def item_reads() -> Iterator[list[object]]:
    """Yields a list that grows by one for each read of an item, in any thread."""
    reads: list[object] = []
    monitoring, code = sys.monitoring, PlanGeneration.item.__code__
    monitoring.use_tool_id(TOOL, "item reads")
    monitoring.register_callback(TOOL, monitoring.events.PY_START, lambda *_: reads.append(None))
    monitoring.set_local_events(TOOL, code, monitoring.events.PY_START)
    try:
        yield reads
    finally:
        monitoring.free_tool_id(TOOL)
