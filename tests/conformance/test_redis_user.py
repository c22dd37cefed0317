"""Some of the other tests under the user of `coordq acl writer`. All of them are long tests."""

from __future__ import annotations

import pytest

from tests.conformance.test_bus import test_messages_are_published_received_and_acknowledged
from tests.conformance.test_claims import test_an_agent_works_off_limited_tasks
from tests.conformance.test_tasks import (
    client,
    test_a_blocked_producer_continues,
    test_a_dead_letter_can_be_requeued,
    test_a_task_runs_and_its_result_is_kept,
    test_brief_heartbeats_renew_leases,
    worker,
)

__all__ = [
    "client",
    "test_a_blocked_producer_continues",
    "test_a_dead_letter_can_be_requeued",
    "test_a_task_runs_and_its_result_is_kept",
    "test_an_agent_works_off_limited_tasks",
    "test_brief_heartbeats_renew_leases",
    "test_messages_are_published_received_and_acknowledged",
    "worker",
]
pytestmark = pytest.mark.integration


@pytest.fixture
def engine_url(writer_url: str) -> str:
    return writer_url
