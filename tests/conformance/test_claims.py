"""Agents outside workers take tasks on every engine."""

from __future__ import annotations

import pytest

import coordq

pytestmark = pytest.mark.integration


def test_an_agent_works_off_limited_tasks(engine_url: str, namespace: str) -> None:
    """Each fails once."""
    with coordq.connect(engine_url, namespace=namespace) as client:
        client.limits.set("gpu", concurrency=1)
        handles = [client.tasks.enqueue("a", role="r", limits=["gpu"]) for _ in range(3)]
        for _ in range(6):
            task = client.tasks.claim(me="ada", role="r", wait=60)
            assert task is not None
            task.progress(1)
            if task.attempt == 1:
                task.fail("not yet", delay=0)
            else:
                task.finish(task.id)

        assert all(one.result(60) == one.id for one in handles)
        assert client.tasks.claim(me="ada", role="r", wait=0.05) is None
        assert client.agents.stats()[0].success_percent == 50
