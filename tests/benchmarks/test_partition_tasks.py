"""The check of a partition finds broken guarantees."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from chaos.drills.partition_tasks import PartitionResult, PartitionTimes, check_tasks
from coordq.work.tasks.events.model import Event

SPLIT, READ_ONLY, HEALED = 10_000, 13_000, 20_000
TIMES = PartitionTimes(SPLIT, READ_ONLY, HEALED)


def event(ms: int, subject: str, kind: str, fence: int = 1, detail: str = "") -> Event:
    """An event in the Redis that survived."""
    return Event(f"{ms}-0", 0, subject, kind, 1, fence, "default", "sleep", detail)


def task_events(task: str, ms: int = 5_000, fence: int = 1) -> list[Event]:
    """The events of a task from its enqueueing to its end."""
    return [
        event(ms, task, "ready", 0),
        event(ms + 1, task, "running", fence),
        event(ms + 2, task, "succeeded", fence),
    ]


class Case:
    """Builds a case: the journal of a producer, and the surviving events."""

    def __init__(self, folder: Path) -> None:
        self.events = [
            event(1, "s-a", "leader-elected", 1),
            event(11_000, "s-b", "leader-elected", 2),
        ]
        self._folder = folder
        self._lines: list[dict[str, object]] = []
        self.add_line("a", "no", 15_000, refused="read-only")

    def add_line(self, side: str, task: str, ms: int, *, refused: str = "") -> None:
        """Adds a line to the producer's journal."""
        line: dict[str, object] = {"side": side, "id": task, "ms": ms}
        self._lines.append({**line, "refused": refused} if refused else line)

    def check_tasks(self) -> PartitionResult:
        """Returns the result."""
        text = "".join(json.dumps(line) + "\n" for line in self._lines)
        (self._folder / "producer-x.jsonl").write_text(text)
        return check_tasks(self._folder, TIMES, self.events, [])


@pytest.fixture
def case(tmp_path: Path) -> Case:
    """A case without violations."""
    case = Case(tmp_path)
    for side in ("a", "b"):
        case.add_line(side, f"whole-{side}", 5_000)
        case.events += task_events(f"whole-{side}")
    return case


def test_a_correct_history_has_no_violations(case: Case) -> None:
    """Otherwise the other tests would prove nothing."""
    assert case.check_tasks().violations == []


@pytest.mark.parametrize(
    ("side", "ms"),
    [
        pytest.param("b", 15_000, id="B took it"),
        pytest.param("a", SPLIT + 500, id="A took it alone"),
        pytest.param("a", 5_000, id="long before the split"),
    ],
)
def test_no_acknowledged_task_may_be_lost(case: Case, side: str, ms: int) -> None:
    """The task was acknowledged, and no event names it."""
    case.add_line(side, "gone", ms)

    assert [one.partition(":")[0] for one in case.check_tasks().violations] == ["lost"]


def test_every_known_task_must_end(case: Case) -> None:
    """The task is known, but never ended."""
    case.add_line("b", "stuck", 15_000)
    case.events += task_events("stuck", 15_000)[:2]

    assert "never done: stuck" in case.check_tasks().violations[0]


def test_a_second_commit_is_found(case: Case) -> None:
    """Whoever committed it."""
    case.events.append(event(6_000, "whole-a", "succeeded"))

    assert case.check_tasks().violations == ["committed 2 times: whole-a"]


def test_a_commit_by_a_stale_fence_is_found(case: Case) -> None:
    """B has granted the task again, but A's finish was accepted."""
    case.events += [
        event(14_000, "late", "running", 5),
        event(15_000, "late", "running", 9),
        event(16_000, "late", "succeeded", 5),
    ]

    assert case.check_tasks().violations == ["a stale fence committed: late"]


def test_a_minority_that_goes_on_taking_tasks_is_found(case: Case) -> None:
    """A had said that it was read-only."""
    case.add_line("a", "whole-a", READ_ONLY + 1_000)

    assert case.check_tasks().violations == ["taken by A although read-only: whole-a"]


def test_epochs_that_do_not_grow_are_found(case: Case) -> None:
    """Otherwise two leaders could not be distinguished."""
    case.events.append(event(12_000, "s-c", "leader-elected", 2))

    assert case.check_tasks().violations == ["epochs do not grow: [1, 2, 2]"]
