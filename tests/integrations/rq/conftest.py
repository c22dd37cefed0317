"""RQ's keys have no namespace, so each file has a server of its own, emptied for each test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis
from rq import Queue, SimpleWorker
from rq.worker import BaseWorker

import coordq
from coordq.engine.sync_engine import open_engine
from coordq.integrations.rq.worker.claiming_worker import with_mixin
from coordq.integrations.rq.worker.job_claims import JobClaims
from coordq.work.worker.shared_claim_table import SharedClaimTable
from tests.integrations.rq.stepped_worker import SteppedWorker
from tests.integrations.rq.support import APPLICATION, NewWorker, RQWorkerProcess
from tests.servers import Server


@pytest.fixture(scope="module")
def rq_server(server_binary: Path) -> Iterator[Server]:
    with Server(server_binary) as server:
        yield server


@pytest.fixture
def connection(rq_server: Server) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(rq_server.url) as opened:
        opened.flushall()
        yield opened


@pytest.fixture
def queue(connection: redis.Redis) -> Queue:
    return Queue(connection=connection)


@pytest.fixture
def client(rq_server: Server, connection: redis.Redis) -> Iterator[coordq.Client]:  # noqa: ARG001 - emptied first
    with coordq.connect(rq_server.url) as opened:
        yield opened


@pytest.fixture
def new_worker(rq_server: Server, connection: redis.Redis, tmp_path: Path) -> Iterator[NewWorker]:  # noqa: ARG001 - emptied first
    """Starts `coordq rq worker default` with more arguments, or for other `queues`."""
    with ExitStack() as stack:

        def start(*arguments: str, queues: str = "default", url: str = "") -> RQWorkerProcess:
            worker = RQWorkerProcess(tmp_path, url or rq_server.url, queues, *arguments)
            return stack.enter_context(worker)

        yield start


@pytest.fixture
def stepped(
    rq_server: Server, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., SteppedWorker]]:
    """Makes a worker in this process. It forks for its jobs with `stepped(rq.Worker)`."""
    monkeypatch.syspath_prepend(APPLICATION)
    with ExitStack() as stack:
        engine = stack.enter_context(open_engine(rq_server.url))

        def make(
            base: type[BaseWorker] = SimpleWorker, *, attempts: int = 3, **options: Any
        ) -> SteppedWorker:
            worker = with_mixin(SteppedWorker, base)(
                [queue], connection=queue.connection, **options
            )
            table = SharedClaimTable.create(rows=1, shards=1)
            stack.callback(table.close)
            table.confirm(0, 2**33)  # its heartbeats are never late
            name = f"{worker.name}/0.0"
            worker.claims = JobClaims(engine, table, name=name, lease_ms=600_000, attempts=attempts)
            stack.callback(worker.claims.close)
            return worker

        yield make
