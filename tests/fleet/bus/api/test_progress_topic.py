"""The topic `task.progress` carries what handlers report, and exists only for subscribers."""

from __future__ import annotations

import pytest

from coordq import Agent, Client, Context
from coordq.testing import InProcessWorker
from tests.work.manual_worker import claim_task, report_output

pytestmark = pytest.mark.integration


def progress_events(client: Client) -> int:
    return sum(event.kind == "progress" for event in client.events())


@pytest.mark.parametrize("pattern", ["task.progress", "task.*"])
def test_a_subscriber_gets_the_progress_of_a_task(client: Client, pattern: str) -> None:
    """An agent can follow the work of others without knowing their ids."""
    agent = Agent("indexer")

    @agent.task
    async def index(ctx: Context) -> None:
        ctx.progress(3, 10, "line one\nline two", unit="files")

    with client.bus.subscribe(pattern) as messages, InProcessWorker(client, agent):
        task_id = client.tasks.enqueue("index").id
        deliveries = iter(lambda: messages.receive(60), None)
        body = next(one.message.body for one in deliveries if one.message.topic == "task.progress")

    assert (body["id"], body["name"], body["queue"]) == (task_id, "index", "default")
    assert body["progress"] == client.tasks.progress(task_id)
    assert (body["progress"]["done"], body["progress"]["message"]) == (3, "line one\nline two")


def test_without_a_subscriber_no_event_is_written(client: Client) -> None:
    """Progress must not push other events out of the stream. A repeated call writes one event."""
    client.tasks.enqueue("job")
    held = claim_task(client)
    with client.bus.subscribe("task.failed", "orders.*"):
        report_output(client, held, progress={"done": 1})
        assert progress_events(client) == 0
        with client.bus.subscribe("task.progress"):
            report_output(client, held, progress={"done": 2})
            report_output(client, held, progress={"done": 2})
        report_output(client, held, progress={"done": 3})

    assert progress_events(client) == 1
