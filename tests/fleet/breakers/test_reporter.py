"""Tests that workers report the outcomes of runs to the circuit breaker of their agent."""

from __future__ import annotations

import textwrap
from pathlib import Path
from typing import Any

import pytest

from coordq import Client
from coordq.errors import CoordqError, TaskFailed
from coordq.fleet.breakers.services import counts_as_failure
from coordq.work.handlers.agent import Agent
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.stored_error import error_body
from tests.fixtures.processes import NewThreadWorker
from tests.fleet.breakers.breaker_helpers import pass_time, read_breaker
from tests.raising import raises_code
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient

AGENTS = """
    import asyncio
    from typing import Any
    from coordq import Agent, Reject, Retry

    ada, bob = Agent("ada", role="support", breaker=True), Agent("bob", role="support")

    @ada.task(max_attempts=1)
    async def does(how: str) -> str:
        if how == "fail":
            raise ValueError("broken")
        if how == "reject":
            raise Reject("not that")
        return how

    @ada.task(max_attempts=1, timeout=0.05)
    async def is_slow() -> None:
        await asyncio.sleep(60)

    @bob.task(max_attempts=1)
    async def fails() -> None:
        raise ValueError("broken")

    @ada.on("orders.*", max_deliveries=1)
    async def hears(body: Any) -> None:
        raise ValueError(body)

    @ada.on("tries.*", max_deliveries=5)
    async def tries(body: Any) -> None:
        raise Retry(0.001, "not yet")
"""
ADA = "agent:ada"


@pytest.fixture
def client(new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path) -> Client:
    """A client, while a worker with both agents runs."""
    file = tmp_path / "fused.py"
    file.write_text(textwrap.dedent(AGENTS))
    new_thread_worker(targets=(str(file),), concurrency=4)
    return client


@pytest.fixture
def shard(client: Client) -> ShardClient:
    """Direct access to the shard of this test."""
    return ShardClient(client.engine)


def run(client: Client, name: str, **args: Any) -> Any:
    """Return the result of a task, or the type of its error."""
    try:
        return client.tasks.enqueue(name, args).result(timeout=60)
    except CoordqError as error:
        return type(error)


def changes(client: Client) -> list[str]:
    """Return the changes of ada's breaker, in order."""
    return [
        event.kind
        for event in client.events()
        if event.kind.startswith("breaker-") and event.subject == ADA
    ]


@pytest.mark.integration
def test_breaker_opens_after_failures_and_closes_after_successes(
    client: Client, shard: ShardClient
) -> None:
    """The fifth failure opens it. After a pause the worker's next tasks decide."""
    wait_until(lambda: len(client.agents.find(role="support")) == 2, what="both agents")
    for _ in range(5):
        assert run(client, "does", how="fail") is TaskFailed

    wait_until(lambda: changes(client) == ["breaker-opened"], what="an open breaker")
    named = [one.agent.name for one in client.agents.recommend(role="support", limit=5)]
    assert named == ["bob"]

    assert run(client, "does", how="on") == "on", "claimed tasks still run"
    pass_time(shard, 31_000, ADA)

    def has_closed() -> bool:
        assert run(client, "does", how="well") == "well"
        return changes(client)[1:] == ["breaker-half-open", "breaker-closed"]

    wait_until(has_closed, what="a closed breaker")


@pytest.mark.integration
def test_timeouts_and_dead_messages_count_as_failures(client: Client, shard: ShardClient) -> None:
    """Callers of the agent see both as failures."""
    for number in range(3):
        client.bus.publish("orders.new", number)
    wait_until(lambda: read_breaker(shard, ADA).failures == 3, what="three failures")

    for _ in range(2):
        assert run(client, "is_slow") is TaskFailed

    wait_until(lambda: changes(client) == ["breaker-opened"], what="an open breaker")


def test_every_delivery_of_a_message_counts(client: Client) -> None:
    """So does every attempt of a task."""
    client.bus.publish("tries.it", None)

    wait_until(lambda: changes(client) == ["breaker-opened"], what="an open breaker")


@pytest.mark.integration
def test_rejected_and_invalid_tasks_do_not_count(client: Client, shard: ShardClient) -> None:
    """Neither do cancelled tasks, nor those of agents without a breaker."""
    for _ in range(6):
        run(client, "does", how="reject")
        run(client, "does", what="does not fit")
        run(client, "fails")
    client.tasks.cancel(client.tasks.enqueue("is_slow", delay=3600).id)
    assert run(client, "does", how="fail") is TaskFailed

    wait_until(lambda: read_breaker(shard, ADA).failures == 1, what="the one failure")
    assert changes(client) == []
    assert not read_breaker(shard, "agent:bob").known


@pytest.mark.parametrize(
    ("kind", "reason", "has_failed"),
    [
        ("succeeded", "", False),
        ("failed", "exception", True),
        ("retry", "exception: not yet", True),
        ("retry", "timeout", True),
        ("failed", "dependency", True),
        ("failed", "crashed: signal 9", True),
        ("failed", "result-not-json", True),
        ("failed", "rejected: not that", None),
        ("failed", "invalid-arguments", None),
        ("failed", "input-not-found", None),
        ("failed", "deadline", None),
        ("cancelled", "cancelled", None),
        ("release", "", None),
        ("snooze", "", None),
        ("suspend", "", None),
        ("rate-limited", "", None),
        ("", "", None),
    ],
)
def test_which_outcomes_count_as_failures(kind: str, reason: str, has_failed: bool | None) -> None:  # noqa: FBT001 - a column of the table
    """An invalid argument says nothing about the agent."""
    body = error_body(ValueError("no"), reason) if reason else b""
    outcome = TaskOutcome(kind, "0" * 22, 1, body) if kind else None

    assert counts_as_failure(outcome) is has_failed


@pytest.mark.parametrize("breaker", [1, "yes", None, {"failures": 3}])
def test_invalid_breaker_argument_is_refused(breaker: Any) -> None:
    """Thresholds are set for the whole fleet with `client.breakers.set`, not by workers."""
    with raises_code("invalid-agent", match="breaker="):
        Agent("ada", breaker=breaker)
