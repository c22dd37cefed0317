"""The rules `repeated` and `not-alone`, on histories that are made by hand."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.checks.repeats import check_repeats
from chaos.history.history import FaultSpan, History, TaskRun, read_history
from chaos.history.lost_writes import ACKNOWLEDGED
from chaos.workload.containers import KILLED
from chaos.workload.listeners import ORDERED, UNORDERED
from tests.chaos.history_builder import START_MS, A, B, HistoryBuilder, broken_rules
from tests.chaos.message_builder import ONE, handle

pytestmark = pytest.mark.integration

CHILD, SIBLING, WORKER, OTHER_WORKER = 11, 12, 10, 20
RUN_MS = 10_000
"""The first run holds its claim or message for so long."""


def fault(kind: str, pid: int | None, lasts_ms: int = 3000, *, after_ms: int = 1000) -> FaultSpan:
    return FaultSpan(kind, pid, START_MS + after_ms, START_MS + after_ms + lasts_ms)


def with_faults(*faults: FaultSpan) -> HistoryBuilder:
    builder = HistoryBuilder()
    builder.history.faults = faults
    builder.history.workers = {CHILD: {WORKER}, SIBLING: {WORKER}}
    return builder


def run_task(builder: HistoryBuilder, end: str = "lease-expired", *, limiter: str = "") -> TaskRun:
    """A task runs in CHILD, until the event `end` ends its claim."""
    builder.enqueue(A, limits=(limiter,) if limiter else ())
    builder.event(A, "running", 2, 10)
    run = builder.history.runs[A, 10] = TaskRun(A, 10, builder.ms, pid=CHILD)
    builder.wait(RUN_MS)
    builder.event(A, end, 3, 10, detail="poison" if end == "failed" else "")
    return run


def run_listener_twice(builder: HistoryBuilder, outcome: str = "", group: str = UNORDERED) -> None:
    handle(builder, ONE, group, outcome=outcome, process=f"run-{CHILD}")
    builder.wait(RUN_MS)
    handle(builder, ONE, group, process="run-21", attempt=2)


def findings(history: History) -> list[str]:
    return [found.rule for found in check_repeats(history, {}) if not found.excused]


CAUSES = {
    "its child is killed": [fault("kill-child", CHILD, 0)],
    "its worker is killed": [fault("kill-worker", WORKER, 200)],
    "a drain": [fault("drain-worker", WORKER)],
    "a deploy": [fault("deploy", WORKER)],
    "its child is frozen": [fault("stop-child", CHILD)],
    "its worker is frozen": [fault("stop-worker", WORKER)],
    "its worker is cut off": [fault("cut-worker", WORKER)],
    "a short cut in a failover": [fault("cut-worker", WORKER, 600), fault("redis-failover", None)],
    "slow replies in a failover": [fault("slow-reply", WORKER), fault("redis-failover", None)],
    "short ones add up": [fault("cut-worker", WORKER, 600), fault("stop-worker", WORKER, 600)],
}
NO_CAUSES = {
    "no fault": [],
    "a pause of Redis": [fault("long-pause", None, 90_000)],
    "a restart of Redis": [fault("redis-kill", None)],
    "a failover": [fault("planned-failover", None)],
    "lost replies": [fault("lost-reply", WORKER)],
    "slow replies": [fault("slow-reply", WORKER)],
    "a jump of the clock": [fault("clock-jump", WORKER)],
    "another child is killed": [fault("kill-child", SIBLING, 0)],
    "another worker is cut off": [fault("cut-worker", OTHER_WORKER)],
    "a short cut": [fault("cut-worker", WORKER, 900)],
    "a short cut in a pause": [fault("cut-worker", WORKER, 900), fault("long-pause", None)],
    "a cut before the run": [fault("cut-worker", WORKER, after_ms=-6000)],
    "a kill afterwards": [fault("kill-worker", WORKER, after_ms=2 * RUN_MS)],
}


@pytest.mark.parametrize("case", [*CAUSES, *NO_CAUSES])
def test_a_repeat_needs_a_fault_of_its_own_worker(case: str) -> None:
    builder = with_faults(*(CAUSES | NO_CAUSES)[case])
    run_task(builder)
    of_listener = with_faults(*(CAUSES | NO_CAUSES)[case])
    run_listener_twice(of_listener)

    expected = [] if case in CAUSES else ["repeated"]
    assert (findings(builder.history), findings(of_listener.history)) == (expected, expected)


@pytest.mark.parametrize("end", ["released", "crashed", "lease-expired", "failed"])
def test_the_checker_reports_each_way_to_lose_a_claim(end: str) -> None:
    def build(builder: HistoryBuilder) -> None:
        builder.history.faults = []
        run_task(builder, end)

    assert "repeated" in broken_rules(build)


@pytest.mark.parametrize("end", ["retrying", "snoozed", "suspended", "cancelled"])
def test_a_tasks_own_outcome_is_a_cause(end: str) -> None:
    builder = with_faults()
    run_task(builder, end)

    assert findings(builder.history) == []


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [("failed", []), ("refused", []), ("done", ["repeated"]), ("stopped", ["repeated"])],
)
def test_only_a_listener_that_failed_runs_again(outcome: str, expected: list[str]) -> None:
    builder = with_faults()
    run_listener_twice(builder, outcome)

    assert findings(builder.history) == expected


def test_a_cancelled_run_is_released_for_its_clean_up() -> None:
    builder = with_faults()
    run_task(builder, "cancelling")
    builder.event(A, "released", 3, 10)

    assert findings(builder.history) == []


def test_a_claim_that_never_reached_a_handler_repeats_nothing() -> None:
    builder = with_faults()
    run_task(builder)
    builder.history.runs.clear()

    assert findings(builder.history) == []


@pytest.mark.parametrize(("pid", "expected"), [(SIBLING, []), (21, ["repeated"])])
def test_a_task_that_kills_the_worker_is_a_cause(pid: int, expected: list[str]) -> None:
    builder = with_faults()
    run_task(builder)
    builder.history.runs[B, 11] = TaskRun(B, 11, START_MS, KILLED, START_MS + 300, pid)

    assert findings(builder.history) == expected


@pytest.mark.parametrize(
    ("limiter", "pause_ms", "expected"),
    [
        ("ordered:0", 5000, []),
        ("alone:0", 5000, []),
        ("alone:0", 500, ["repeated"]),
        ("permits:0", 5000, ["repeated"]),
    ],
)
def test_silence_stops_only_a_task_that_runs_alone(
    limiter: str, pause_ms: int, expected: list[str]
) -> None:
    builder = with_faults(fault("long-pause", None, pause_ms))
    run_task(builder, "released", limiter=limiter)

    assert findings(builder.history) == expected


@pytest.mark.parametrize(("group", "expected"), [(ORDERED, []), (UNORDERED, ["repeated"])])
def test_silence_stops_only_an_ordered_listener(group: str, expected: list[str]) -> None:
    builder = with_faults(fault("long-pause", None, 5000))
    run_listener_twice(builder, group=group)

    assert findings(builder.history) == expected


@pytest.mark.parametrize(
    ("limiter", "kind", "expected"),
    [
        ("alone:0", "cut-worker", ["not-alone"]),
        ("alone:0", "stop-worker", []),
        ("permits:0", "cut-worker", []),
    ],
)
def test_a_task_that_runs_alone_outlives_its_lease_only_if_it_was_frozen(
    limiter: str, kind: str, expected: list[str]
) -> None:
    builder = with_faults(fault(kind, WORKER, 2 * RUN_MS))
    run = run_task(builder, limiter=limiter)
    run.outcome, run.ended_ms = "done", builder.ms + 1000

    assert findings(builder.history) == expected


def test_a_lost_outcome_explains_a_repeat() -> None:
    builder = with_faults()
    run_task(builder, "succeeded")
    builder.lose_last_event()
    builder.event(A, "released", 3, 10)
    run_listener_twice(builder, "done")
    builder.lose_message(ACKNOWLEDGED, ONE, UNORDERED)

    assert [found.excused for found in check_repeats(builder.history, {})] == [True, True]


def test_the_journals_say_in_which_process_and_worker_a_task_ran(tmp_path: Path) -> None:
    for pid, task_id in ((CHILD, A), (SIBLING, B)):
        text = f"process-began\t{pid}\t{WORKER}\nrun-began\t{task_id}\t10\t1\t5\n"
        (tmp_path / f"run-{pid}-1.journal").write_text(text)

    history = read_history(tmp_path)

    assert [run.pid for run in history.runs.values()] == [CHILD, SIBLING]
    assert history.workers == {CHILD: {WORKER}, SIBLING: {WORKER}}
