"""The ASGI application without a worker: refusals, lists, and what is kept in Redis."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any
from uuid import uuid4

import pytest

pytest.importorskip("a2a")

import httpx

import coordq
from coordq.engine import keys, scripts
from coordq.interfaces.a2a import AccessRules, Caller, calls, create_app
from coordq.interfaces.policy.api import CallerPolicy
from coordq.work.tasks.calls.task_data import append_output
from tests.damage import VALUES
from tests.fixtures.commands import end
from tests.interfaces.a2a.a2a_setup import token
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until_async

pytestmark = pytest.mark.integration

RULES = AccessRules(
    {token("ada"): Caller("ada", can_write=True), token("reads"): Caller("ada", can_write=False)}
)
HEADERS = {"Authorization": f"Bearer {token('ada')}", "A2A-Version": "1.0"}
AGENT = "/agents/clerk"
Stored = Callable[[], dict[bytes, bytes]]


@asynccontextmanager
async def served(url: str, **options: Any) -> AsyncIterator[httpx.AsyncClient]:
    """An HTTP client of the application, which serves the external agent `clerk`."""
    async with coordq.connect_async(url, redis_timeout=options.pop("redis_timeout", 60)) as client:
        await client.agents.register("clerk", tasks=["file", "sort"], ttl=600)
        app = create_app(client, access=options.pop("access", RULES), **options)
        async with httpx.AsyncClient(
            transport=httpx.ASGITransport(app), base_url="http://localhost", headers=HEADERS
        ) as http:
            yield http


def rpc(method: str, **params: Any) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


def sending(*parts: Any, configuration: Any = None, **fields: Any) -> dict[str, Any]:
    message = {"messageId": uuid4().hex, "role": "ROLE_USER", "metadata": {"skill": "file"}}
    message |= {"parts": list(parts) or [{"text": "hello"}], **fields}
    configuration = {"returnImmediately": True} | (configuration or {})
    return rpc("SendMessage", message=message, configuration=configuration)


async def result(http: httpx.AsyncClient, body: dict[str, Any], path: str = AGENT) -> Any:
    answer = (await http.post(path, json=body)).json()
    assert "error" not in answer, answer
    return answer["result"]


def nested(depth: int) -> Any:
    return {"in": nested(depth - 1)} if depth else 1


READS = {"Authorization": f"Bearer {token('reads')}"}
REFUSED: dict[str, tuple[Any, dict[str, str], int, str]] = {
    "wrong token": (sending(), {"Authorization": "Bearer wrong"}, 401, "invalid-token"),
    "send without scope": (sending(), READS, 200, "permission-denied"),
    "stream without scope": (sending() | {"method": "SendStreamingMessage"}, READS, 200, "scope"),
    "cancel without scope": (rpc("CancelTask", id="x"), READS, 200, "permission-denied"),
    "large body": (sending({"text": "x" * 2**21}), {}, 413, "payload-too-large"),
    "no JSON": ("{", {}, 200, "Expecting"),
    "no message": (rpc("SendMessage"), {}, 200, "required"),
    "no parts": (sending(parts=[]), {}, 200, "parts"),
    "no skill": (sending(metadata={}), {}, 200, "no default skill.*It has: file, sort"),
    "a file": (sending({"url": "https://example.com"}), {}, 200, "text or data"),
    "no object": (sending({"data": [1]}), {}, 200, "object of arguments"),
    "rounded number": (sending({"data": {"id": [2**53 + 1]}}), {}, 200, "as text"),
    "not a number": (sending({"data": {"x": float("nan")}}), {}, 200, "finite"),
    "not a number in metadata": (sending(metadata={"x": float("inf")}), {}, 200, "numbers"),
    "many values": (sending({"data": {"x": [0] * 20_000}}), {}, 413, "JSON values"),
    "too deep": (sending({"data": nested(26)}), {}, 200, "25 levels"),
    "push": (
        sending(configuration={"taskPushNotificationConfig": {"url": "https://example.com"}}),
        {},
        200,
        "no push notifications",
    ),
    "history": (sending(configuration={"historyLength": -1}), {}, 200, "non-negative"),
    "page token": (rpc("ListTasks", pageToken="x"), {}, 200, "pageToken"),
    "page size": (rpc("ListTasks", pageSize=101), {}, 200, "maximum page size"),
}


@pytest.mark.parametrize("case", REFUSED)
async def test_a_bad_request_is_explained_and_changes_nothing(
    case: str, url: str, stored: Stored
) -> None:
    """Strangers write these requests, and must be able to correct them."""
    body, headers, status, reason = REFUSED[case]
    async with served(url) as http:
        before = stored()
        content = body if isinstance(body, str) else json.dumps(body)
        answer = await http.post(AGENT, content=content, headers=headers)

    assert answer.status_code == status
    assert re.search(reason, str(answer.json()["error"]))
    assert answer.json()["error"]["code"] != -32603
    assert stored() == before


async def test_the_deepest_and_the_longest_values_are_accepted(url: str) -> None:
    """What passes the checks must also fit into headers, and into the answer."""
    body = sending({"data": nested(25)}, messageId="😀" * 200, contextId="😀" * 200)
    async with served(url) as http:
        task = (await result(http, body))["task"]
        listed = await result(http, rpc("ListTasks", contextId="😀" * 200))

    assert task["history"][0]["parts"] == [{"data": nested(25)}]
    assert listed["tasks"] == [task]


async def test_an_outage_is_an_error_and_the_repeat_works(
    new_server: Callable[..., Server],
) -> None:
    """A caller learns that it may try again, and the server needs no restart."""
    redis, body = new_server(appendonly="yes"), sending()
    async with served(redis.url, redis_timeout=0.1) as http:
        redis.stop()
        for failing in (body, rpc("ListTasks")):
            error = (await http.post(AGENT, json=failing)).json()["error"]
            assert error["message"].startswith("redis-unreachable: ")
        card = await http.get(f"{AGENT}/.well-known/agent-card.json")
        assert (card.status_code, "redis-unreachable" in card.text) == (503, True)

        redis.start()

        async def listed() -> Any:
            return (await http.post(AGENT, json=rpc("ListTasks"))).json().get("result")

        assert (await wait_until_async(listed))["totalSize"] == 0
        assert (await result(http, body))["task"]["status"]["state"] == "TASK_STATE_SUBMITTED"


async def test_a_message_that_a_full_queue_refused_can_be_repeated(
    url: str, client: coordq.Client
) -> None:
    """Its id is reserved without a task, as after the death of a server between the two steps."""
    client.queues.set("inbox", max_backlog=1)
    first, body = client.tasks.enqueue("other", queue="inbox"), sending()
    async with served(url, queue="inbox") as http:
        assert "queue-full" in (await http.post(AGENT, json=body)).text
        assert (await result(http, rpc("ListTasks")))["totalSize"] == 0
        end(client, first.id, "succeeded")

        task = (await result(http, body))["task"]

        assert (await result(http, rpc("ListTasks")))["tasks"] == [task]


async def test_a_lost_reply_starts_one_task(
    proxy: LossyProxy, namespace: str, client: coordq.Client
) -> None:
    """The engine repeats the reservation by itself."""
    async with served(f"{proxy.url}?ns={namespace}") as http:
        await result(http, sending())  # loads the script
        proxy.drop_reply(scripts.load("a2a/reserve_task").sha.encode())
        await result(http, sending())

        assert (await result(http, rpc("ListTasks")))["totalSize"] == 2
    assert (proxy.dropped, len(client.tasks.list())) == (1, 2)


@pytest.mark.long
async def test_lists_are_filtered_sorted_and_paged(url: str, client: coordq.Client) -> None:
    """More tasks than one call of the script reads; a damaged one harms only itself."""
    async with served(url) as http:
        bodies = [sending(contextId=f"{number % 2}" * 60) for number in range(131)]
        damaged, *ids = [(await result(http, body))["task"]["id"] for body in bodies]
        client.engine.execute(0, "SET", keys.task(keys.root(client.namespace, 0), damaged), "?")
        end(client, ids[0], "succeeded", "filed")
        ended_ms = client.tasks.get(ids[0]).since_ms

        first = await result(http, rpc("ListTasks", pageSize=100))
        second = await result(http, rpc("ListTasks", pageToken=first["nextPageToken"]))
        done = await result(
            http, rpc("ListTasks", status="TASK_STATE_COMPLETED", includeArtifacts=True)
        )
        half = await result(http, rpc("ListTasks", contextId="1" * 60, pageSize=1))
        none = await result(http, rpc("ListTasks", statusTimestampAfter="2999-01-01T00:00:00Z"))

    since = dict.fromkeys(ids, 0) | {ids[0]: ended_ms}
    order = sorted(ids, key=lambda one: (since[one] or int(one[:9], 32), one), reverse=True)
    assert [one["id"] for one in first["tasks"] + second["tasks"]] == order
    assert (first["totalSize"], second["nextPageToken"]) == (130, "")
    assert "filed" not in str(first)
    assert [one["artifacts"][0]["parts"] for one in done["tasks"]] == [[{"text": "filed"}]]
    assert (half["totalSize"], none["totalSize"]) == (65, 0)


async def test_progress_that_is_not_unicode_is_still_shown(url: str, client: coordq.Client) -> None:
    """A handler may report the name of a file, and that must not break its caller's list."""
    async with served(url) as http:
        started = await result(http, sending())
        claim = client.tasks.claim(started["task"]["id"], me="clerk")
        call = append_output(claim.key, progress={"done": 1, "message": "a\udcff"})
        assert client.engine.run(call)

        (task,) = (await result(http, rpc("ListTasks")))["tasks"]

    assert task["status"]["message"]["parts"][0] == {"text": "a?"}


def ada_at_clerk(client: Any) -> calls.Owner:
    """An owner reads only the number of shards from its client, so a sync one will do."""
    return calls.Owner("clerk", CallerPolicy(client, Caller("ada", can_write=True)))


def test_a_list_forgets_only_old_entries_without_a_task(client: coordq.Client) -> None:
    """A list is bounded by its tasks, however long one of them waits."""
    owner = ada_at_clerk(client)

    def reserve(message_id: str) -> str:
        return client.engine.run(calls.reserve_task(owner, {"messageId": message_id}, "a", {}))

    waiting, gone = reserve("waiting"), reserve("gone")
    client.tasks.enqueue("a", id=waiting)
    root = keys.root(client.namespace, 0)
    (key,) = client.engine.execute(0, "KEYS", f"{root}a2a:tasks:*")
    client.engine.execute(0, "ZADD", key, 1, waiting, 1, gone)

    new = reserve("not enqueued yet")

    assert client.engine.execute(0, "ZRANGE", key, 0, -1) == [waiting.encode(), new.encode()]
    for name in client.engine.execute(0, "KEYS", f"{root}a2a:*"):
        assert client.engine.execute(0, "TTL", name) > 0


def test_the_id_of_a_task_does_not_reveal_its_neighbours(client: coordq.Client) -> None:
    """Ordinary ids of one millisecond differ only in a counter, their last two characters."""
    owner = ada_at_clerk(client)
    messages = [{"messageId": str(number)} for number in range(100)]
    # The ids are made here, without a round trip between them, so many share their millisecond.
    reservations = [calls.reserve_task(owner, message, "a", {}) for message in messages]

    task_ids = [client.engine.run(reservation) for reservation in reservations]

    without_counter = {task_id[:-2] for task_id in task_ids}
    assert len(without_counter) == len(messages)


async def test_only_the_named_agents_are_served(url: str, client: coordq.Client) -> None:
    """An operator can keep an agent, and its name, from callers."""
    client.agents.register("shell", tasks=["file"])
    client.agents.register("coder", capabilities=["python"], ttl=600)
    async with served(url, agents=["clerk", "coder", "absent"]) as http:
        for name in ("shell", "absent", "sheel"):
            card = await http.get(f"/agents/{name}/.well-known/agent-card.json")
            sent = await http.post(f"/agents/{name}", json=sending())
            assert card.status_code == 404
            assert "agent-not-found" in sent.json()["error"]["message"]
            assert name == "shell" or "shell" not in card.text + sent.text
        assert list((await http.get("/")).json()) == ["clerk", "coder"]
        task = (await result(http, sending(metadata={}), "/agents/coder/"))["task"]
        assert "task-not-found" in (await http.post(AGENT, json=rpc("GetTask", id=task["id"]))).text

    assert client.tasks.claim(me="twin", capabilities=["python"]) is None
    claimed = client.tasks.claim(me="coder", capabilities=["python"])
    assert claimed
    assert claimed.id == task["id"]


async def test_without_rules_the_application_must_name_the_caller(url: str) -> None:
    """A forgotten middleware must not open the agents to everybody."""
    async with served(url, access=None) as http:
        answers = [await http.get("/"), await http.post(AGENT, json=sending())]

    assert [one.status_code for one in answers] == [401, 401]


async def test_a_request_ends_when_its_caller_hangs_up(url: str, client: coordq.Client) -> None:
    """Otherwise each abandoned request would follow its task for as long as no worker runs it."""
    client.agents.register("clerk", tasks=["file"])
    body = json.dumps(sending(configuration={"returnImmediately": False})).encode()
    incoming: asyncio.Queue[Any] = asyncio.Queue()
    incoming.put_nowait({"type": "http.request", "body": body})
    headers = [(b"host", b"localhost"), (b"a2a-version", b"1.0")]
    scope = {"type": "http", "method": "POST", "path": AGENT, "headers": headers}
    async with coordq.connect_async(url) as aclient:
        app = create_app(aclient, access=AccessRules())
        request = asyncio.ensure_future(app(scope, incoming.get, asyncio.Queue[Any]().put))
        (task,) = await wait_until_async(client.tasks.list)
        assert not request.done()

        incoming.put_nowait({"type": "http.disconnect"})

        await asyncio.wait_for(request, 60)
    assert client.tasks.get(task.id).state == "ready"


async def test_a_repeated_message_finds_its_task_after_the_agent_has_changed(
    client: coordq.Client, url: str
) -> None:
    """A caller repeats a message whose answer it has missed, perhaps after a deployment."""
    body = sending()
    async with served(url) as http:
        first = await result(http, body)
        client.agents.register("clerk", tasks=["file"], role="senior", capabilities=["x"], ttl=600)
        assert await result(http, body) == first


async def test_a_damaged_key_harms_only_its_own_message(url: str, client: coordq.Client) -> None:
    """The list of its caller, and other messages, go on working."""
    body, execute = sending(), client.engine.execute
    async with served(url) as http:
        await result(http, body)
        (tasks,), (message,) = (
            execute(0, "KEYS", f"{keys.root(client.namespace, 0)}a2a:{kind}:*")
            for kind in ("tasks", "message")
        )
        for number, value in enumerate((*VALUES, coordq.new_id().encode() + b"\xff")):
            execute(0, "SET", message, value)
            execute(0, "ZADD", tasks, 1, value)

            answer = (await http.post(AGENT, json=body)).json()
            assert "unrecognized-data" in str(answer), value
            await result(http, sending())
            assert (await result(http, rpc("ListTasks", pageSize=1)))["totalSize"] == number + 2


async def test_a_malformed_request_logs_no_traceback(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with served(url) as http:
        for body in ({"id": 1}, rpc("GetTask", id=[]), rpc("tasks/get", id=[])):
            assert "error" in (await http.post(AGENT, json=body)).json()

    assert "Traceback" not in caplog.text
