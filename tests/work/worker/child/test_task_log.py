"""A worker logs the end of a task only if that end counts."""

from __future__ import annotations

import logging

import pytest

from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.worker.child.claiming.slots import ActiveClaim
from coordq.work.worker.child.reporting.task_log import TaskLog
from tests.claims import claim_of


def test_an_outcome_that_redis_has_refused_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    """Another worker has the task, and will log its end."""
    caplog.set_level(logging.INFO, "coordq")
    stale, stored = claim_of("job"), claim_of("job")
    batch = [
        (
            ActiveClaim(0, claim),
            TaskOutcome("succeeded", claim.id, claim.fence, b"1"),
        )
        for claim in (stale, stored)
    ]

    TaskLog("v1").write(batch, ["stale", "ok"])

    assert [vars(record)["task_id"] for record in caplog.records] == [stored.id]
