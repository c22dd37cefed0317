"""Some of the other tests under the user of `coordq acl writer`. All of them are long tests."""

from __future__ import annotations

import pytest

from coordq import connect
from coordq.engine.acl import ROLES
from tests.conformance.test_bus import test_messages_are_published_received_and_acknowledged
from tests.conformance.test_claims import test_an_agent_works_off_limited_tasks
from tests.conformance.test_tasks import (
    client,
    test_a_blocked_producer_continues,
    test_a_dead_letter_can_be_requeued,
    test_a_task_runs_and_its_result_is_kept,
    test_heartbeats_keep_claims,
    worker,
)
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.redis_users import add_user, denials
from tests.servers import Server

__all__ = [
    "client",
    "test_a_blocked_producer_continues",
    "test_a_dead_letter_can_be_requeued",
    "test_a_task_runs_and_its_result_is_kept",
    "test_an_agent_works_off_limited_tasks",
    "test_heartbeats_keep_claims",
    "test_messages_are_published_received_and_acknowledged",
    "worker",
]
pytestmark = pytest.mark.integration


@pytest.fixture
def engine_url(writer_url: str) -> str:
    return writer_url


def test_a_worker_a_supervisor_and_a_reader_are_denied_nothing(
    redis_server: Server, namespace: str, new_worker: NewWorker, new_supervisor: NewSupervisor
) -> None:
    """The short form of tests/interfaces/test_redis_users.py."""
    urls = {role: add_user(redis_server, role, namespace) for role in ROLES}
    new_supervisor(urls["admin"]).wait_until_it_leads()
    new_worker(urls["writer"], processes=1)
    with connect(urls["writer"], namespace=namespace) as writer:
        task = writer.tasks.enqueue("echo", {"text": "hi"})
        assert task.result(timeout=60) == "hi"

    for line in ("list", "top --once", "fleet status", f"result {task.id}", f"why {task.id}"):
        Shell(urls["reader"], namespace).json(*line.split())

    assert denials(redis_server, namespace) == []
