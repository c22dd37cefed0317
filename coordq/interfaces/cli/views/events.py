"""Turns events into sentences that people understand without a manual."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from coordq.base.durations import format_duration
from coordq.base.wording import pluralize
from coordq.interfaces.text_format import one_line
from coordq.work.tasks.stored_waits import describe_own_signal

if TYPE_CHECKING:
    from coordq.work.tasks.events.model import Event

FENCE_AND_WORKER: Final = re.compile(r"\d+ (?P<worker>\S+)\Z")
"""Matches an event detail with a fencing token and a worker name, such as `17 host.42-ab12`."""
STYLES: Final = {
    "succeeded": "green",
    "failed": "red",
    "cancelled": "dim",
    "running": "cyan",
    "scheduled": "yellow",
    "held": "red",
    "retrying": "yellow",
    "crashed": "bold red",
    "lease-expired": "bold red",
    "stale-outcome": "bold red",
    "worker-stalled": "bold red",
    "child-crashed": "bold red",
    "leader-elected": "bold green",
    "leader-resigned": "yellow",
    "worker-joined": "green",
    "worker-left": "dim",
    "worker-suspect": "yellow",
    "worker-cut-off": "red",
    "worker-healthy": "green",
    "worker-flapping": "yellow",
    "worker-dead": "bold red",
    "worker-rejoined": "green",
    "partition-detected": "bold red",
    "redis-outage": "bold red",
    "data-loss": "bold red",
    "possible-data-loss": "yellow",
    "leader-isolated": "bold red",
    "partition-healed": "bold green",
    "read-only": "bold yellow",
    "writable": "bold green",
    "worker-forgotten": "yellow",
    "repaired": "bold magenta",
    "schedule-fired": "cyan",
    "schedule-skipped": "cyan",
    "skipped": "yellow",
    "waiting": "dim",
    "unblocked": "cyan",
    "declared": "cyan",
    "suspended": "yellow",
    "resumed": "cyan",
    "approved": "green",
    "rejected": "red",
    "waiting-for-limit": "yellow",
    "limit-permits-released": "yellow",
    "flow-started": "cyan",
    "flow-tasks-added": "cyan",
    "flow-ended": "bold green",
    "flow-retried": "yellow",
    "flow-stuck": "bold red",
    "building": "dim",
    "topology-changed": "bold cyan",
    "breaker-opened": "bold red",
    "breaker-half-open": "yellow",
    "breaker-closed": "bold green",
    "process-started": "green",
    "process-exited": "yellow",
    "group-scaled": "cyan",
    "restart-limit-reached": "bold red",
}
"""Colours by state or kind of event."""


def sentence(event: Event) -> str:
    """Returns an event as a sentence about its subject."""
    describe = _SENTENCES.get(event.kind)
    return one_line(describe(event) if describe is not None else event.detail)


def _by_worker(event: Event, text: str) -> str:
    """Fills in `{worker}` from the event's detail, whose format is "<fencing token> <worker>"."""
    match = FENCE_AND_WORKER.match(event.detail)
    worker = match["worker"] if match else event.detail
    return text.format(worker=worker or "its worker")


def _after_delay(event: Event, text: str) -> str:
    delay = event.detail
    return f"{text} in {format_duration(float(delay))}" if delay.isdecimal() else text


def _with_detail(event: Event, text: str) -> str:
    return f"{text}: {event.detail}" if event.detail else text


def _skipped(event: Event) -> str:
    """Describes a skipped task, or a skipped run of a schedule.

    A schedule's event already has the full description in `event.detail`.
    """
    return "skipped: it will not run" if event.detail in {"", "skipped"} else event.detail


def _started(event: Event) -> str:
    size = int(event.detail) if event.detail.isdecimal() else 0
    return f"a flow of {pluralize(size, 'task')} has started" if size else "a flow has started"


def _suspended(event: Event) -> str:
    kind, _, name = event.detail.partition(" ")
    reasons = {
        "tasks": "other tasks",
        "approval": "an approval",
        "signal": describe_own_signal(name) or f"the signal {name!r}",
        "time": "its time",
        "first": "several things",
    }
    return f"waits for {reasons.get(kind, event.detail or 'something')}, without using a slot"


_SENTENCES: Final[dict[str, Callable[[Event], str]]] = {
    "ready": lambda event: "enqueued, and ready" if event.version == 1 else "due: ready",
    "declared": lambda event: _with_detail(event, "got its declared options"),
    "scheduled": lambda _: "enqueued for later",
    "running": lambda event: f"runs on {event.detail or 'a worker'}",
    "succeeded": lambda event: _with_detail(event, "done"),
    "failed": lambda event: _with_detail(event, "failed, now a dead letter"),
    "cancelled": lambda event: _with_detail(event, "cancelled"),
    "cancelling": lambda event: _with_detail(event, "cancellation requested from its worker"),
    "retrying": lambda event: _after_delay(event, "failed, retried"),
    "snoozed": lambda event: _after_delay(event, "postponed by its handler, continues"),
    "handed-over": lambda event: f"left to {event.detail}, which has its run in memory",
    "rerouted": lambda _: "its arguments do not match: left to another version of the code",
    "held": lambda _: "its replay cannot continue: held",
    "passed-over": lambda event: f"resumed by {event.detail}, despite a replay mismatch",
    "continued": lambda _: "continues as new: ready",
    "released": lambda event: _by_worker(
        event, "released by {worker}, the attempt does not count: ready"
    ),
    "crashed": lambda event: _by_worker(
        event, "{worker} crashed while running it: ready, one more crash counted"
    ),
    "lease-expired": lambda event: _by_worker(
        event, "taken back from {worker}, whose lease expired: ready"
    ),
    "requeued": lambda _: "made ready again, with all its attempts",
    "stale-outcome": lambda _: "rejected a late outcome from a worker that had lost the task",
    "waiting": lambda _: "waits for the tasks that it depends on",
    "unblocked": lambda _: "the tasks that it depends on have ended",
    "skipped": _skipped,
    "suspended": _suspended,
    "resumed": lambda _: "no longer waits: ready",
    "approved": lambda event: f"approved by {event.detail or 'somebody'}",
    "rejected": lambda event: f"rejected by {event.detail or 'somebody'}",
    "waiting-for-limit": lambda event: f"waits for the limit {event.detail}",
    "limit-permits-released": lambda _: (
        "not restarted in time: other tasks can use its concurrency permits"
    ),
    "flow-started": _started,
    "flow-tasks-added": lambda event: _with_detail(event, "tasks were added"),
    "flow-ended": lambda event: f"the flow has ended: {event.detail}",
    "flow-retried": lambda _: "the flow runs again, except for the nodes that succeeded",
    "flow-stuck": lambda event: f"the flow is stuck: {event.detail}",
    "worker-stalled": lambda event: _with_detail(event, "its event loop is blocked"),
}
"""The formatter for each event kind.

Other kinds need none: their `detail` is already a sentence.
"""
