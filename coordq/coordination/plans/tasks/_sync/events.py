# Generated from ../events.py by scripts/generate: do not edit.
"""Waits for the events of a plan's items. lua/plan_tasks/lib/item_events.lua writes them."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from typing import Final

from coordq.base.clock import monotonic
from coordq.base.json_fields import read_json
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans.calls import PlanCursor
from coordq.coordination.plans.model import PlanEvent, PlanEvents, plan_not_found
from coordq.coordination.plans.tasks._sync.item_tasks import ItemTasks
from coordq.engine import keys
from coordq.engine.sync_engine import Engine
from coordq.errors import InvalidInput, ReadOnly, RedisAccessDenied, RedisFull

EVENTS_PER_READ: Final = 100
CHECK_LEASES_S: Final = 1.0
_CURSOR: Final = re.compile(r"\d{1,15}-\d{1,15}", re.ASCII)


def wait_for_events(
    engine: Engine, plan: PlanCursor, after: str | None, timeout_s: float | None
) -> PlanEvents:
    """Returns the events after the cursor `after`, as soon as there are any."""
    root = keys.root(engine.namespace, plan.shard)
    key = plan_keys.plan_events(root, plan.name)
    if not after:
        newest = engine.execute_text(plan.shard, "XREVRANGE", key, "+", "-", "COUNT", 1)
        after = newest[0][0] if newest else "0-0"
    if not (isinstance(after, str) and _CURSOR.fullmatch(after)):
        raise InvalidInput(
            f"{after!r:.80} is not a cursor of plan {plan.name!r}. Pass the cursor of the last "
            "answer, or none to wait from now on.",
            code="invalid-cursor",
        )
    deadline = monotonic() + (math.inf if timeout_s is None else timeout_s)
    while True:
        if not engine.execute(plan.shard, "EXISTS", plan_keys.plan(root, plan.name)):
            raise plan_not_found(plan.name)
        block_s = min(CHECK_LEASES_S, max(0, deadline - monotonic()))
        block: tuple[str | int, ...] = ()
        if block_s:
            block = "BLOCK", math.ceil(block_s * 1000)
            # There may be no worker or supervisor to notice that an agent has died.
            with suppress(ReadOnly, RedisAccessDenied, RedisFull):
                ItemTasks(engine, plan.name, plan.shard).requeue_due()
        command = "XREAD", "COUNT", EVENTS_PER_READ, *block, "STREAMS", key, after
        if reply := engine.execute_text(plan.shard, *command, timeout_s=block_s):
            entries = dict(reply)[key]
            events = tuple(_parse_event(fields[1]) for _, fields in entries)
            return PlanEvents(events, entries[-1][0])
        if monotonic() >= deadline:
            return PlanEvents((), after)


def _parse_event(text: str) -> PlanEvent:
    item, kind, agent, *blockers = text.split(" ", 3)
    return PlanEvent(item, kind, agent, tuple(read_json(blockers[0])) if blockers else ())
