"""What happened to the tasks of the audit demo, according to the events."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from coordq.base.ids import created_ms

if TYPE_CHECKING:
    from coordq.work.tasks.events.model import Event


END_EVENTS: Final = frozenset({"succeeded", "failed", "cancelled", "skipped"})


@dataclass(slots=True)
class TaskHistory:
    """Collects the events of the tasks `ids`. Events that are read twice count once."""

    ids: frozenset[str]
    starts: dict[str, set[int]] = field(default_factory=dict)
    """Versions of each task at its starts."""
    ends: dict[str, dict[int, tuple[str, int]]] = field(default_factory=dict)
    """Kind and time in ms of each end, by task and version. Two ends would be an error."""
    released: dict[str, int] = field(default_factory=dict)
    """When a task of the killed process was released, in ms."""

    def add(self, event: Event) -> None:
        """Add one event; events of other tasks are ignored."""
        if event.subject not in self.ids:
            return
        if event.kind == "running":
            self.starts.setdefault(event.subject, set()).add(event.version)
        elif event.kind in END_EVENTS:
            self.ends.setdefault(event.subject, {})[event.version] = (event.kind, event.ms)
        elif event.kind in {"crashed", "released", "lease-expired"}:
            self.released[event.subject] = event.ms

    def ended(self, kind: str = "") -> list[str]:
        """The tasks that have ended; kind: only those whose last end is of this kind."""
        return [one for one, ends in self.ends.items() if kind in {"", ends[max(ends)][0]}]

    def report(self, killed_ms: int = 0) -> dict[str, Any]:
        """Counts and times in seconds. Latency is from enqueue to end, of the tasks that ran.

        released_s: from the kill until all tasks of the killed process were ready again.
        recovered_s: from the kill until all of them had ended. restarted: tasks that started more
        than once, as after a crash. executed_twice: tasks with two outcomes.
        """
        finished = {one: ends[max(ends)][1] for one, ends in self.ends.items()}
        ran = {one: at for one, at in finished.items() if one in self.starts}
        waits = sorted(max(0, at - created_ms(one)) for one, at in ran.items())
        duration_ms = max(finished.values(), default=0) - created_ms(min(self.ids))
        recovered = [one for one in self.released if one in finished]
        return {
            "tasks": len(self.ids),
            "succeeded": len(self.ended("succeeded")),
            "skipped": len(self.ended("skipped")),
            "dead_letters": len(self.ended("failed")),
            "killed": killed_ms > 0,
            "released": len(self.released),
            "recovered": len(recovered),
            "released_s": _after(killed_ms, list(self.released.values())),
            "recovered_s": _after(killed_ms, [finished[one] for one in recovered]),
            "lost": len(self.ids) - len(finished),
            "restarted": sum(len(starts) > 1 for starts in self.starts.values()),
            "executed_twice": sum(len(ends) > 1 for ends in self.ends.values()),
            "throughput_per_s": round(len(ran) / max(0.001, duration_ms / 1000), 1),
            "latency_p50_s": _percentile(waits, 0.50),
            "latency_p99_s": _percentile(waits, 0.99),
        }


def _after(start_ms: int, times_ms: Sequence[int]) -> float | None:
    """Seconds from the start until the last time."""
    return round(max(0, max(times_ms) - start_ms) / 1000, 3) if start_ms and times_ms else None


def _percentile(ordered_ms: Sequence[int], share: float) -> float | None:
    return ordered_ms[int((len(ordered_ms) - 1) * share)] / 1000 if ordered_ms else None
