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
