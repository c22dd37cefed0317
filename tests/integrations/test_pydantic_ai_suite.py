"""Pydantic AI's own conformance suite for durable engines passes on a real worker and Redis."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
import redis

import coordq
from coordq.errors import TaskFailed
from coordq.testing import InProcessWorker

pytest.importorskip("pydantic_ai")

from pydantic_ai import Agent
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from coordq.integrations.pydantic_ai import CoordqDurability

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("exact_replays")]


class RequeuingEngine:
    """Ends each run as a dead letter, and recovers it by requeuing that."""

    name = "coordq"
    emit = True

    def __init__(self, client: coordq.Client, server: redis.Redis) -> None:
        self._client, self._server = client, server
        self._agent: Agent[None, str]
        self._output: str | BaseException = ""
        self.tasks = coordq.Agent("suite")

        @self.tasks.task(backoff=coordq.Backoff.fixed(0))
        async def run(prompt: str) -> None:
            try:
                self._output = (await self._agent.run(prompt)).output
            except Exception as error:  # noqa: BLE001 - the suite judges it
                self._output = error
            raise coordq.Reject("to be recovered")

    def durability(self) -> CoordqDurability:
        return CoordqDurability(emit=self.emit)

    async def run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        self._agent = agent
        task_id = self._client.tasks.enqueue("run", {"prompt": prompt}).id
        return await asyncio.to_thread(self._outcome, task_id)

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        if after is not None:
            (key,) = self._server.scan_iter(f"*journal:{run.id}", count=10_000)
            fields: Any = self._server.hgetall(key)
            steps = [int(n) for n, text in fields.items() if text.startswith(b'{"kind":"step"')]
            self._server.hset(key, "length", str([0, *sorted(steps)][after]))
            assert len(self._client.tasks.steps(run.id)) == after
        self._client.dead_letters.requeue(run.id)
        return await asyncio.to_thread(self._outcome, run.id)

    def _outcome(self, task_id: str) -> EngineRun:
        with pytest.raises(TaskFailed, match="to be recovered"):
            self._client.tasks.result(task_id, timeout=60)
        units = [step.key.partition("/")[2] for step in self._client.tasks.steps(task_id)]
        return EngineRun(task_id, self._output, units)


class TestCoordq(DurableEngineSuite):
    """All cells are supported. One that is not needs its reason in docs/agents/pydantic-ai.md."""

    @pytest.fixture
    def anyio_backend(self) -> str:
        return "asyncio"

    async def test_concurrent_units_keep_their_results(self, engine: Any) -> None:
        """The model of this cell cannot stream."""
        engine.emit = False
        await super().test_concurrent_units_keep_their_results(engine)

    @pytest.fixture
    def engine(self, client: coordq.Client, redis_url: str) -> Iterator[RequeuingEngine]:
        with redis.Redis.from_url(redis_url) as server:
            engine = RequeuingEngine(client, server)
            with InProcessWorker(client, engine.tasks):
                yield engine
