"""Checks the tasks that `workload.orders` spawns. No I/O.

A handler whose worker dies runs again, so only the side effects of committed runs are counted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import chain

from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History


def check_spawned_tasks(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Finds orders that were charged twice, and tasks that started for a cancelled order."""
    orders = history.orders
    charged = Counter[str]()
    cancelled = set[str]()
    for event in chain.from_iterable(history.events.values()):
        if event.kind == "cancelled":
            cancelled.add(event.subject)
        elif event.kind == "succeeded" and (event.subject, event.fence) in orders.charges:
            charged[orders.charges[event.subject, event.fence]] += 1
        elif event.kind == "running" and orders.ancestors.get(event.subject) in cancelled:
            evidence = f"it started after {orders.ancestors[event.subject]} was cancelled"
            yield Violation("descendant", event.subject, evidence)
    for order_id, times in charged.items():
        if times > 1:
            yield Violation("side-effect", order_id, f"it was charged {times} times")
