"""The counters and histograms of a process."""

from __future__ import annotations

import pytest

from coordq.base import metrics


def test_pending_runs_count_as_runs_that_are_recorded_one_by_one() -> None:
    """A time that equals the bound of a bucket belongs to that bucket."""
    took = [2.0**20, *metrics.TASK_RUN.buckets, 0.0, 0.375]
    for one in took:
        metrics.record_run("single", "failed", one)
    metrics.pending_runs["pending", "failed"] += took

    metrics.record_pending_runs()
    metrics.record_pending_runs()

    times = metrics.TASK_RUN.series
    assert times["pending",] == pytest.approx(times["single",])
    assert metrics.TASK_RUNS.series["pending", "failed"] == [len(took)]


def test_a_known_label_keeps_its_series_when_there_are_too_many() -> None:
    """Only new values are counted together."""
    metric = metrics.Metric("runs_total", "Runs.", "task", "outcome")
    for number in range(metrics.LABEL_VALUES_MAX + 1):
        metric.add(1, f"task{number}", "failed")

    metric.add(1, "task0", "succeeded")

    assert metric.series["task0", "succeeded"] == metric.series[metrics.OTHER, "failed"] == [1]


def test_changes_of_another_version_are_left_out_if_they_do_not_fit() -> None:
    """During an upgrade, a child may have other labels or buckets than its parent."""
    name = metrics.TASK_RUNS.name

    metrics.add_changes([(name, ["newer"], [1]), (name, ["newer", "failed"], [1, 2])])
    metrics.add_changes([(name, ["newer", "failed"], [5])])

    series = metrics.TASK_RUNS.series
    assert (("newer",) in series, series["newer", "failed"]) == (False, [5])
