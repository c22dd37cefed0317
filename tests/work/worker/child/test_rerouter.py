"""A task that this code cannot read is left to other versions, for as long as there is hope."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coordq import Client
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.errors import InvalidArguments
from coordq.work.tasks.calls.finish import finish
from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat
from coordq.work.worker.child.claiming.rerouter import DELAYS_S, Rerouter
from tests.work.manual_worker import claim_task

pytestmark = pytest.mark.integration

NEWER = {"code_version": "v2", "queues": ["default"], "agents": [{"name": "a", "tasks": ["job"]}]}
LOADING = {"code_version": "", "queues": []}


async def pass_on(client: Client, url: str) -> str | None:
    """Claims the task as version v1. Returns the version that gets it; None for a dead letter."""
    async with await open_async_engine(url) as engine:
        outcome = await Rerouter(engine, "v1").outcome(claim_task(client), InvalidArguments("no"))
    client.engine.run(finish(0, [outcome]))
    version: str | None = json.loads(outcome.body).get("rerouted_to")
    return version


def join(client: Client, worker: str, info: dict[str, Any]) -> None:
    client.engine.run(heartbeat(0, HeartbeatRequest(worker, json.dumps(info).encode(), 600_000)))


@pytest.mark.parametrize(
    ("worker", "info", "version"),
    [
        pytest.param("other", NEWER, "v2", id="newer"),
        pytest.param("other", NEWER | {"code_version": "v1"}, None, id="same version"),
        pytest.param("other", NEWER | {"code_version": 2}, None, id="damaged"),
        pytest.param("other", NEWER | {"state": "draining"}, None, id="draining"),
        pytest.param("other", NEWER | {"queues": ["mail"]}, None, id="other queue"),
        pytest.param("other", LOADING, "", id="loading"),
        pytest.param("other", LOADING | {"queues": ["default"]}, "", id="loading for this queue"),
        pytest.param("other", LOADING | {"queues": ["mail"]}, None, id="loading for another"),
        pytest.param("manual", LOADING, None, id="its own stale heartbeat"),
    ],
)
async def test_only_a_worker_that_could_take_the_task_is_waited_for(
    client: Client, url: str, worker: str, info: dict[str, Any], version: str | None
) -> None:
    """One that is still loading has no version yet, so the task stays open to all."""
    client.tasks.enqueue("job")
    join(client, worker, info)

    assert await pass_on(client, url) == version


async def test_the_log_says_what_could_not_be_read(
    client: Client, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The cause may have nothing to do with versions, and the dead letter comes minutes later."""
    caplog.set_level("INFO", "coordq.worker")
    client.tasks.enqueue("job")
    join(client, "other", NEWER)

    await pass_on(client, url)

    assert "another version of the code: no" in caplog.text


async def test_a_worker_that_never_finishes_loading_is_not_waited_for_for_ever(
    client: Client, url: str
) -> None:
    """The task becomes a dead letter after the last delay."""
    task_id = client.tasks.enqueue("job").id
    join(client, "other", NEWER | {"code_version": ""})
    due = keys.due(keys.root(client.namespace, 0))

    for _ in DELAYS_S:
        assert await pass_on(client, url) == ""
        client.engine.execute(0, "ZADD", due, 1, task_id)

    assert await pass_on(client, url) is None
