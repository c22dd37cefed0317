"""All requests with one Idempotency-Key get one task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from coordq.base.ids import new_id, shard_of
from coordq.engine import acl, keys, scripts
from coordq.interfaces.http.idempotency import enqueue_once
from coordq.interfaces.http.model import EnqueueBody
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.tokens import Caller
from coordq.testing import run_burst
from tests.interfaces.http.api_setup import CALLERS, agent, bearer, problem, read_events, served
from tests.proxy import LossyProxy
from tests.raising import raises_code
from tests.servers import Server

BODY = {"args": {"a": 1, "b": 2}}


async def test_simultaneous_repeats_on_two_servers_start_one_task(sharded_url: str) -> None:
    """Each caller has keys of its own, also one with the same name and another tenant."""
    async with served(sharded_url) as (one, client), served(sharded_url) as (two, _):
        for caller in ("ada", "bob", "acme"):
            headers = bearer(caller, "order-1")
            answers = await asyncio.gather(
                *(http.post("/tasks/add", json=BODY, headers=headers) for http in (one, two) * 4)
            )
            assert len({answer.json()["id"] for answer in answers}) == 1

        assert len(await client.tasks.list()) == 3


async def test_a_key_holds_after_the_task_has_ended_and_expired(url: str) -> None:
    """Another body is a conflict, but one that was refused as invalid has not used the key."""
    key = bearer("ada", "order-1")
    async with served(url) as (http, client):
        assert problem(await http.post("/tasks/add", headers=key))[0] == 422
        task_id = (await http.post("/tasks/add", json=BODY, headers=key)).json()["id"]
        run_burst(client, agent)
        ended = await http.post("/tasks/add", json={"args": {"b": 2, "a": 1}}, headers=key)
        shard = shard_of(task_id)
        await client.engine.execute(
            shard, "DEL", f"{keys.root(client.namespace, shard)}t:{task_id}"
        )
        expired = await http.post("/tasks/add", json=BODY, headers=key)

        for name, body in (
            ("add", {"args": {"a": 2}}),
            ("add", BODY | {"options": {"delay": 1}}),
            ("fail", {}),
        ):
            other = await http.post(f"/tasks/{name}", json=body, headers=key)
            assert problem(other) == (409, "id-conflict")
        assert [task.expired for task in await client.tasks.list()] == [True]

    assert (ended.json()["id"], ended.json()["result"]) == (task_id, 3)
    assert expired.json() == {"id": task_id, "name": "add", "state": "expired"}


@pytest.mark.integration
@pytest.mark.parametrize("caller", ["ada", pytest.param("acme", marks=pytest.mark.integration)])
async def test_a_request_that_met_a_unique_key_keeps_its_answer(
    sharded_url: str, caller: str
) -> None:
    """The unique key decides the shard, and is free again when the repeats come."""
    ids = set()
    async with served(sharded_url) as (http, client):
        for _ in range(2):
            for key in "abc":
                answer = await http.post("/tasks/refresh", headers=bearer(caller, key))
                ids.add(answer.json()["id"])
            run_burst(client, agent)

        assert ids == {task.id for task in await client.tasks.list()}
    assert len(ids) == 1


@pytest.mark.integration
async def test_a_key_works_with_dependencies_on_other_shards(sharded_url: str) -> None:
    """Such a task is enqueued by other scripts."""
    async with served(sharded_url) as (http, client):
        body = {"options": {"depends_on": [(await client.tasks.enqueue("fail")).id]}}
        answers = [
            await http.post("/tasks/fail", json=body, headers=bearer("ada", key))
            for key in "abcabc"
        ]

    assert {answer.json()["state"] for answer in answers} == {"waiting"}
    assert len({answer.json()["id"] for answer in answers}) == 3


@pytest.mark.parametrize("script", ["http/reserve_task", "tasks/enqueue"])
@pytest.mark.integration
async def test_a_lost_reply_of_redis_starts_one_task(
    proxy: LossyProxy, namespace: str, script: str
) -> None:
    """The client repeats the call, and must not take its own first try for another request."""
    async with served(f"{proxy.url}?ns={namespace}") as (http, client):
        await http.post("/tasks/fail", headers=bearer("ada", "loads the scripts"))
        proxy.drop_reply(scripts.load(script).sha.encode())
        answer = await http.post("/tasks/add", json=BODY, headers=bearer("ada", "1"))

        assert [task.id for task in await client.tasks.list(name="add")] == [answer.json()["id"]]


@pytest.mark.integration
async def test_a_writer_may_serve_and_an_outage_is_503(new_server: Callable[..., Server]) -> None:
    """The caller learns that it can try again, but not the address of Redis."""
    server = new_server()
    commands = [f"+{name}" for name in acl.commands("writer", with_eval=True, with_rq=False)]
    server.ask("ACL", "SETUSER", "api", "on", ">pw", acl.key_rule("main"), *commands)
    async with served(f"redis://api:pw@{server.address}") as (http, client):
        assert (await http.post("/tasks/fail", headers=bearer("ada", "1"))).is_success
        client.engine.redis_timeout_s = 0.1
        server.stop()
        answer = await http.post("/tasks/fail", headers=bearer("ada", "2"))
        assert (await http.get("/healthz")).is_success
        stream = await http.get(
            f"/tasks/{new_id()}/stream", headers={"Accept": "text/event-stream"}
        )

    ((kind, data, _),) = read_events(stream.iter_lines())
    assert (stream.status_code, kind, data["code"]) == (200, "error", "redis-unreachable")
    assert (problem(answer), answer.headers["retry-after"]) == ((503, "redis-unreachable"), "1")
    assert server.address not in answer.text


@pytest.mark.integration
async def test_a_repeat_gets_its_task_although_a_new_request_is_refused(url: str) -> None:
    """First the queue is full. Then the task expires, and a deploy removes its name."""
    key = bearer("ada", "1")
    async with served(url) as (http, client):
        await client.queues.set("sums", max_backlog=1)
        dependency = await client.tasks.enqueue("refresh")
        run_burst(client, agent)
        body = {**BODY, "options": {"depends_on": [dependency.id], "result_ttl": 60}}
        task_id = (await http.post("/tasks/add", json=body, headers=key)).json()["id"]
        await client.tasks.enqueue("add", {"a": 1}, on_full="force")
        assert problem(await http.post("/tasks/add", json=body))[0] == 429
        assert (await http.post("/tasks/add", json=body, headers=key)).json()["id"] == task_id
        assert (
            problem(await http.post("/tasks/add", json=BODY, headers=bearer("bob", "1")))[0] == 429
        )

        await client.tasks.cancel(task_id)
        shard = shard_of(task_id)
        record = f"{keys.root(client.namespace, shard)}t:{task_id}"
        await client.engine.execute(shard, "DEL", record)
        await client.catalog.delete("add")
        expired = await http.post("/tasks/add", json=body, headers=key)
        never_stored = await http.post("/tasks/add", json=BODY, headers=bearer("bob", "1"))
        other_body = await http.post("/tasks/add", json=BODY, headers=key)

    assert expired.json() == {"id": task_id, "name": "add", "state": "expired"}
    assert problem(never_stored) == problem(other_body) == (404, "unknown-task")


@pytest.mark.integration
async def test_a_repeated_signal_does_not_reach_later_waits(url: str) -> None:
    """The same key of another caller is another signal."""
    woken = []
    async with served(url) as (http, client):
        for caller in ("ada", "ada", "bob"):
            await http.post("/tasks/chat")
            run_burst(client, agent)
            answer = await http.post("/signals/reply", headers=bearer(caller, "1"))
            woken.append(answer.json()["woken"])

    assert woken == [1, 0, 2]


async def test_a_refused_request_gets_no_task_that_it_may_not_see_or_that_was_never_stored(
    url: str,
) -> None:
    """Two tokens with one name share their keys, but not their lists of tasks."""
    narrow = Caller("ada", can_write=True, tasks=["add"])
    brief = EnqueueBody(options={"result_ttl": 60})
    async with served(url) as (_, client):
        policy = CallerPolicy(client, CALLERS["ada"])
        await enqueue_once(policy, "fail", brief, "first")
        with raises_code("permission-denied"):
            await enqueue_once(CallerPolicy(client, narrow), "fail", brief, "first")

        await client.queues.set("default", max_backlog=1)
        for key in ("second", "third"):
            with raises_code("queue-full"):
                await enqueue_once(policy, "fail", EnqueueBody(), key)
        await client.queues.set("default", max_backlog=0)
        third = await enqueue_once(policy, "fail", EnqueueBody(), "third")
        await client.catalog.delete("fail")

        assert await enqueue_once(policy, "fail", EnqueueBody(), "third") == third
        with raises_code("unknown-task"):
            await enqueue_once(policy, "fail", EnqueueBody(), "second")


@pytest.mark.integration
async def test_a_signal_for_one_task_is_repeated_only_with_its_key(url: str) -> None:
    """Without a key, the second request is another signal, for which the task does not wait."""
    async with served(url) as (http, client):
        path = f"/tasks/{(await http.post('/tasks/chat')).json()['id']}/signals/reply"
        run_burst(client, agent)
        answers = [await http.post(path) for _ in range(2)]

    assert [answer.status_code for answer in answers] == [204, 409]
    assert "content-length" not in answers[0].headers


async def test_a_signal_to_a_unique_key_is_sent_once_and_stays_with_its_tenant(url: str) -> None:
    """Unlike a signal by id, it is accepted while the task is not waiting."""
    body = {"options": {"unique": "7"}, "signal": {"name": "reply", "value": "hello"}}
    async with served(url) as (http, client):
        ids = {}
        for caller, key in (("ada", "1"), ("ada", "1"), ("ada", ""), ("acme", "1")):
            answer = await http.post("/tasks/chat", json=body, headers=bearer(caller, key))
            ids[caller] = answer.json()["id"]
        assert [(await client.tasks.get(one)).unread_signals for one in ids.values()] == [2, 1]

        for caller, name in (("reader", "reply"), ("ada", "a2a.input")):
            forbidden = body | {"signal": {"name": name}}
            answer = await http.post("/tasks/chat", json=forbidden, headers=bearer(caller))
            assert problem(answer) == (403, "permission-denied")
