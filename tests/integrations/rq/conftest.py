"""RQ's keys have no namespace, so each file has a server of its own, emptied for each test."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis
from rq import Queue

import coordq
from tests.integrations.rq.support import NewWorker, RQWorkerProcess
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
