"""A child keeps the declared options of its tasks in Redis, for tasks that come without them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from coordq import Agent, Client
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.work.worker.child.claiming import late_options
from coordq.work.worker.child.claiming.late_options import LateOptions, declarations_of
from tests.waiting import wait_until_async
from tests.work.manual_worker import claim_task

agent = Agent("a")


@agent.task(timeout=60)
def job() -> None: ...


@pytest.mark.parametrize(
    ("fields", "is_given_back"),
    [({}, True), ({"has_journal": True}, False), ({"stop_reason": "cancelled"}, False)],
)
async def test_a_task_that_has_begun_without_its_options_goes_on_without_them(
    client: Client, url: str, fields: dict[str, Any], *, is_given_back: bool
) -> None:
    """They could move it to another queue in the middle of its work, or of its clean-up."""
    client.tasks.enqueue("job")
    claim = replace(claim_task(client), **fields)

    async with await open_async_engine(url) as engine:
        assert LateOptions(engine, declarations_of([agent])).are_missing(claim) is is_given_back


async def test_a_declaration_that_redis_has_lost_is_stored_again(
    client: Client, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a failover."""
    monkeypatch.setattr(late_options, "CHECK_S", 0.001)
    key = keys.declaration(keys.root(client.namespace, 0), "job")
    background = BackgroundTasks()

    async with await open_async_engine(url) as engine:
        options = LateOptions(engine, declarations_of([agent]))
        background.start(options.maintain(0))
        await options.applied[0].wait()

        assert client.engine.execute(0, "DEL", key)
        await wait_until_async(lambda: client.engine.execute(0, "EXISTS", key))
        await background.close()
