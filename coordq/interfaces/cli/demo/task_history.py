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
        """Returns the ids of the ended tasks; with `kind`, of those that last ended that way."""
        return [
            task_id
            for task_id, (last_kind, _) in self._last_ends().items()
            if kind in {"", last_kind}
        ]

    def _last_ends(self) -> dict[str, tuple[str, int]]:
        """Returns the kind and the time of each task's end with the highest version."""
        return {task_id: ends[max(ends)] for task_id, ends in self.ends.items()}

    def report(self, killed_ms: int = 0) -> dict[str, Any]:
        """Returns counts, and times in seconds. Latency is from enqueue to end, if a task ran.

        - `released_s` lasts from the kill until all tasks of that process were ready again.
        - `recovered_s` lasts from the kill until all of them had ended.
        - `restarted` counts tasks that started more than once, as after a crash.
        - `executed_twice` counts tasks with two outcomes.
        """
        finished = {task_id: ended_ms for task_id, (_, ended_ms) in self._last_ends().items()}
        ran = {
            task_id: ended_ms for task_id, ended_ms in finished.items() if task_id in self.starts
        }
        waits = sorted(max(0, ended_ms - created_ms(task_id)) for task_id, ended_ms in ran.items())
        duration_ms = max(finished.values(), default=0) - created_ms(min(self.ids))
        recovered = [task_id for task_id in self.released if task_id in finished]
        return {
            "tasks": len(self.ids),
            "succeeded": len(self.ended("succeeded")),
            "skipped": len(self.ended("skipped")),
            "dead_letters": len(self.ended("failed")),
            "killed": killed_ms > 0,
            "released": len(self.released),
            "recovered": len(recovered),
            "released_s": _after(killed_ms, list(self.released.values())),
            "recovered_s": _after(killed_ms, [finished[task_id] for task_id in recovered]),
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
