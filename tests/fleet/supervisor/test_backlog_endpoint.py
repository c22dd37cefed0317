"""Tests of GET /backlog, which autoscalers read."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any
from urllib.request import urlopen

import pytest

from coordq import Client, connect_async
from coordq.engine.async_engine import open_async_engine
from coordq.fleet.supervisor.backlog_endpoint import BacklogEndpoint
from coordq.work.process.health_server import HealthServer
from tests.fixtures.processes import NewSupervisor
from tests.servers import Server
from tests.work.shard_client import ShardClient


def fetch(url: str, path: str) -> dict[str, Any]:
    """Return the JSON at a path."""
    with urlopen(url + path, timeout=60) as answer:  # noqa: S310 - our own loopback
        found: dict[str, Any] = json.load(answer)
    return found


@pytest.fixture
def url(client: Client, new_supervisor: NewSupervisor) -> str:
    """The address of a supervisor; there are tasks in all states."""
    work = client.tasks
    for queue in ("mail", "mail", "mail", "news", "later"):
        work.enqueue("echo", {"text": "x"}, queue=queue)
    work.enqueue("echo", {"text": "x"}, queue="mail", delay=3600)
    running = work.enqueue("echo", {"text": "x"}, queue="mail").id
    ShardClient(client.engine).claim_by_id(running, lease_ms=600_000)
    client.queues.pause("later")
    supervisor = new_supervisor(health_port=0)
    supervisor.wait_for("health at ")
    return supervisor.log().split("health at ")[1].split("/healthz")[0]


def test_load_counts_startable_and_running_tasks(url: str) -> None:
    """Scheduled and paused tasks need no additional worker."""
    seen = fetch(url, "/backlog")

    assert (seen["load"], seen["ready"], seen["scheduled"], seen["running"]) == (5, 5, 1, 1)
    assert seen["backlog"] == 6
    assert set(seen["queues"]) == {"mail", "news", "later"}
    assert seen["queues"]["later"]["load"] == 0
    assert seen["oldest_ready_s"] > 0


async def test_the_waiting_jobs_of_rq_count(new_server: Callable[..., Server]) -> None:
    """They are no tasks yet, so an autoscaler would stop the last worker that can run them."""
    server = new_server()  # RQ's keys belong to no namespace
    for name in ("mail", "held"):
        server.ask("SADD", "rq:queues", f"rq:queue:{name}")
        server.ask("RPUSH", f"rq:queue:{name}", "a", "b", "c")

    async with await connect_async(server.url) as client:
        await client.queues.pause("rq:held")
        seen = await BacklogEndpoint(client.engine).page({})
        other = await BacklogEndpoint(client.engine).page({"queue": ["news"]})

    assert (seen["load"], seen["ready"], seen["queues"]["rq:mail"]["startable"]) == (3, 6, 3)
    assert other["load"] == 0


async def test_damaged_or_forbidden_keys_of_rq_are_skipped(
    new_server: Callable[..., Server],
) -> None:
    """The autoscaler still gets the scheduled jobs and the age of the queues that can be read."""
    server = new_server()
    server.ask("SADD", "rq:queues", "rq:queue:mail", "rq:queue:text")
    server.ask("SET", "rq:queue:text", "not a list")
    server.ask("RPUSH", "rq:queue:mail", "a")
    server.ask("HSET", "rq:job:a", "enqueued_at", "2020-01-01T00:00:00.000000Z")
    server.ask("ZADD", "rq:scheduled:mail", 1, "b")
    server.ask("ACL", "SETUSER", "own", "on", ">pw", "+@all", "~cq:*")

    async with await connect_async(server.url) as client:
        seen = await BacklogEndpoint(client.engine).page({})
    async with await connect_async(server.url.replace("://", "://own:pw@")) as client:
        forbidden = await BacklogEndpoint(client.engine).page({})

    assert (seen["ready"], seen["scheduled"]) == (1, 1)
    assert seen["oldest_ready_s"] > 3600
    assert forbidden["queues"] == {}


def test_queues_can_be_selected(url: str) -> None:
    """So each deployment scales by its own queues; an unknown queue has no load."""
    assert fetch(url, "/backlog?queue=mail,news")["load"] == 5
    assert fetch(url, "/backlog?queue=news")["load"] == 1
    assert fetch(url, "/backlog?queue=nobodys") == {
        "load": 0,
        "startable": 0,
        "messages": 0,
        "ready": 0,
        "scheduled": 0,
        "running": 0,
        "backlog": 0,
        "oldest_ready_s": 0,
        "queues": {},
    }


@pytest.mark.integration
def test_unreachable_redis_is_an_error(new_server: Any, namespace: str) -> None:
    """With a zero instead, an autoscaler would stop all workers."""

    async def ask(server: Server) -> bytes:
        engine = await open_async_engine(server.url, namespace=namespace, redis_timeout_s=0.1)
        health = HealthServer()
        health.attach(dict, engine, "metrics", {"/backlog": BacklogEndpoint(engine).page})
        port = await health.open("127.0.0.1", 0)
        server.kill9()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /backlog HTTP/1.1\r\n\r\n")
        answer = await reader.read()
        writer.close()
        await health.close()
        await engine.close()
        return answer

    answer = asyncio.run(ask(new_server()))

    assert answer.startswith(b"HTTP/1.0 503")
    assert json.loads(answer.split(b"\r\n\r\n")[1])["code"] == "redis-unreachable"


@pytest.mark.parametrize(("asked", "queues"), [("mail", {"mail"}), ("", {"mail", "news"})])
async def test_a_request_without_a_name_counts_all_queues(
    redis_url: str, namespace: str, asked: str, queues: set[str]
) -> None:
    """A template of an autoscaler may leave the parameter empty."""
    async with connect_async(redis_url, namespace=namespace) as client:
        for queue in ("mail", "news"):
            await client.tasks.enqueue("job", queue=queue)

        page = await BacklogEndpoint(client.engine).page({"queue": [asked]})

    assert (page["queues"].keys(), page["load"]) == (queues, len(queues))
