"""Checks tasks: reads the stream of each shard once, and follows each task."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from chaos.checks.violation import Violation
from chaos.history.history import History
from coordq.work.tasks.events.model import Event

ENDS: Final = frozenset({"succeeded", "failed", "cancelled", "skipped"})
OUTCOMES: Final = frozenset({"succeeded", "retrying", "snoozed", "suspended", "rerouted", "held"})
"""Written by a finish, with the fence of the claim that it commits."""
RELEASES: Final = frozenset({"released", "crashed", "lease-expired"})
OTHER_TRANSITIONS: Final = frozenset(
    {"waiting", "unblocked", "resumed", "ready", "scheduled", "handed-over", "running"}
)
TRANSITIONS: Final = ENDS | OUTCOMES | RELEASES | OTHER_TRANSITIONS | {"requeued"}
"""Each of these events raises the version of a task by one."""
ADMINISTRATIVE: Final = ("poison", "expired", "deadline")
"""Reasons of dead letters that no handler gave."""
SCRIPT_MS: Final = 100
"""How long a script may take on a busy machine, from reading the clock to writing its events."""


@dataclass(slots=True)
class TaskTimeline:
    """What the events say of one task."""

    name: str = ""
    version: int = 0
    last: str = ""
    fence: int = 0
    """The newest fence that was granted."""
    worker: str = ""
    """The worker that got it."""
    claimed_ms: int = 0
    is_held: bool = False
    runs: int = 0
    ended: str = ""
    """How it ended; empty while it has not."""
    end_fence: int = 0
    ended_ms: int = 0
    detail: str = ""


def check_timelines(history: History) -> tuple[dict[str, TaskTimeline], list[Violation]]:
    """Returns the timeline of every task, and what is wrong with them."""
    timelines: dict[str, TaskTimeline] = {}
    violations: list[Violation] = []
    for shard, events in history.events.items():
        scan = _TaskEventScan(history, timelines, violations, _lost_fences(history, shard))
        for event in events:
            if event.kind in TRANSITIONS or _begins_clean_up(event, timelines):
                scan.add(event)
    return timelines, violations


def _begins_clean_up(event: Event, timelines: dict[str, TaskTimeline]) -> bool:
    """Whether a cancel has made a waiting task ready. Other cancels leave the version as it is."""
    timeline = timelines.get(event.subject)
    if event.kind != "cancelling" or timeline is None or timeline.is_held:
        return False
    return event.version > timeline.version


def _lost_fences(history: History, shard: int) -> list[tuple[int, int]]:
    """Returns the fences that a failover lost together with their claims: (millisecond, fence).

    The old primary may grant claims beside the new one, and the two number their events
    independently. A fence is from the start of its script, and the event from its end. So a lost
    claim is known to come first only if its event is earlier by more than SCRIPT_MS.
    """
    return [
        (event.ms, event.fence)
        for lost in history.rolled_back_events.get(shard, ())
        for event in lost
        if event.kind == "running"
    ]


class _TaskEventScan:
    """Reads the events of one shard in order."""

    def __init__(
        self,
        history: History,
        timelines: dict[str, TaskTimeline],
        violations: list[Violation],
        lost_fences: list[tuple[int, int]],
    ) -> None:
        self._history = history
        self._timelines = timelines
        self._violations = violations
        self._lost_fences = sorted(lost_fences, reverse=True)
        self._highest = 0
        self._unique_keys: dict[str, str] = {}

    def add(self, event: Event) -> None:
        """Takes one event into account."""
        timeline = self._timelines.get(event.subject)
        if timeline is None:
            timeline = self._timelines[event.subject] = TaskTimeline(event.name)
        self._check_version(event, timeline)
        if event.kind == "running":
            self._started(event, timeline)
        elif event.kind in ENDS:
            self._ended(event, timeline)
        elif event.kind in OUTCOMES:
            self._committed(event, timeline)
        elif event.kind in RELEASES:
            self._released(event, timeline)
        elif event.version == 1:
            self._enqueued(event)
        elif event.kind in {"requeued", "waiting"}:  # the latter when its flow is retried
            timeline.ended = ""
        timeline.version = event.version
        timeline.last = event.kind

    def _report(self, rule: str, event: Event, evidence: str) -> None:
        self._violations.append(Violation(rule, event.subject, f"{event.at}: {evidence}"))

    def _check_version(self, event: Event, timeline: TaskTimeline) -> None:
        if event.version != timeline.version + 1:
            evidence = (
                f"{event.kind} has version {event.version}, {timeline.last} had {timeline.version}"
            )
            self._report("version", event, evidence)

    def _enqueued(self, event: Event) -> None:
        key = self._history.attempted.get(event.subject, "-")
        if key == "-":
            return
        holder = self._unique_keys.get(key)
        if holder is not None and not self._timelines[holder].ended:
            self._report("unique", event, f"it has key {key}, which {holder} held")
        self._unique_keys[key] = event.subject

    def _started(self, event: Event, timeline: TaskTimeline) -> None:
        while self._lost_fences and self._lost_fences[-1][0] + SCRIPT_MS < event.ms:
            _, lost_fence = self._lost_fences.pop()
            self._highest = max(self._highest, lost_fence)
        if event.fence <= self._highest:
            evidence = f"fence {event.fence} was granted after {self._highest}"
            self._report("fence", event, evidence)
        self._highest = max(self._highest, event.fence)
        if timeline.ended:
            self._report("ended-twice", event, f"it runs again after it had {timeline.ended}")
        timeline.fence = event.fence
        timeline.is_held = True
        timeline.claimed_ms = event.ms
        timeline.runs += 1
        timeline.worker = event.detail.partition("/")[0]

    def _committed(self, event: Event, timeline: TaskTimeline) -> None:
        if event.fence != timeline.fence:
            evidence = (
                f"{event.kind} was committed by fence {event.fence}; {timeline.fence} was the last"
            )
            self._report("stale-fence", event, evidence)
        elif not timeline.is_held:
            self._report(
                "stale-fence", event, f"{event.kind} was committed by {event.fence}, released"
            )
        if timeline.ended and event.kind not in ENDS:
            self._report("ended-twice", event, f"{event.kind} after it had {timeline.ended}")
        timeline.is_held = False

    def _ended(self, event: Event, timeline: TaskTimeline) -> None:
        if timeline.ended:
            self._report("ended-twice", event, f"{event.kind} after it had {timeline.ended}")
        by_handler = event.kind == "succeeded" or (
            event.kind == "failed" and event.detail.partition(":")[0] not in ADMINISTRATIVE
        )
        if by_handler:
            self._committed(event, timeline)
        timeline.ended = event.kind
        timeline.end_fence = event.fence
        timeline.is_held = False
        timeline.ended_ms = event.ms
        timeline.detail = event.detail

    def _released(self, event: Event, timeline: TaskTimeline) -> None:
        """The claim is named in the detail, `<fence> <worker>`; a finish writes no detail."""
        words = event.detail.split(" ")
        fence = int(words[0]) if words[0].isdigit() else event.fence
        if fence != timeline.fence or not timeline.is_held:
            self._report(
                "stale-fence",
                event,
                f"{event.kind} of fence {fence}; {timeline.fence} was the last",
            )
        timeline.is_held = False
