"""`coordq mcp` as a process, through the SDK's client over HTTP."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

import coordq
from coordq import Client
from coordq.testing import run_burst
from tests.clusters import Cluster
from tests.fixtures.commands import Shell
from tests.interfaces.mcp.support import TOKENS, MCPServerProcess
from tests.pages import read_page
from tests.proxy import LossyProxy
from tests.servers import free_port
from tests.waiting import wait_until_async

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def namespace() -> str:
    """One for the module, like its server. Each test has its own queues."""
    return f"mcp-{coordq.new_id()}"


@pytest.fixture(scope="module")
def server(
    redis_url: str, namespace: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[MCPServerProcess]:
    url = f"{redis_url}?ns={namespace}"
    options = ("--allow-host=agents.example.org", "--allow-claim=draft_*")
    with MCPServerProcess(tmp_path_factory.mktemp("mcp"), url, *options) as server:
        yield server
        assert "Traceback" not in server.log()


@pytest.mark.parametrize("mode", ["auto", "legacy"])
async def test_the_tools_are_those_of_the_guide_and_none_approves(
    server: MCPServerProcess, mode: str
) -> None:
    """Clients of both generations of the protocol connect, and trust the annotations."""
    async with server.connect(mode=mode) as call, server.connect("viewer", mode) as viewer:
        tools = (await call.client.list_tools()).tools
        reading = await viewer.names()
        assert "plans" in await viewer("plan_show")

    assert [one.name for one in tools] == re.findall(r"(?m)^\| `(\w+)`", read_page("teams/mcp"))
    assert not [one for one in tools if re.search("approv|reject|signal", one.name)]
    assert reading == [
        one.name for one in tools if one.annotations and one.annotations.read_only_hint
    ]
    assert all(one.description for one in tools)


async def test_the_log_names_who_wrote_and_keeps_contents_out(server: MCPServerProcess) -> None:
    """An operator must be able to tell which client has cancelled a task."""
    async with server.connect("bob") as bob, server.connect("viewer") as viewer:
        task = (await bob("task_enqueue", name="pay", args={"card": "4-2-4-2"}, queue="log"))["id"]
        await bob("agent_register", capabilities=[])
        token = (await bob("task_claim", queues=["log"]))["token"]
        await bob("plan_edit", plan="log", items={"pay": {"title": "Use 4-2-4-2"}})
        assert (await bob("task_claim", plan="log"))["claimed"]
        assert not (await bob("task_claim", queues=["log"], agent="bob"))["claimed"]
        await viewer("task_why", id=task)
        await viewer.error("task_cancel", id=task)
        await bob("task_cancel", id=task)
        await bob.error("task_progress", token=token)

    server.wait_for(f"'bob' called task_progress {{'id': '{task}'}}: task-cancelled")
    assert "'viewer' called task_cancel {}: permission-denied" in server.log()
    assert f"'bob' called task_cancel {{'id': '{task}'}}: ok" in server.log()
    unwanted = ("4-2-4-2", token, "task_claim {'agent': 'bob'}: ok")
    assert not [text for text in unwanted if text in server.log()]


async def test_progress_renews_the_lease_and_silence_loses_the_task(
    server: MCPServerProcess, client: Client
) -> None:
    """Over HTTP nothing else tells a working client from a dead one."""
    task = client.tasks.enqueue("review", queue="q2")
    async with server.connect() as call:
        for name in ("first", "second"):
            await call("agent_register", agent=name)
        first = await call("task_claim", agent="first", queues=["q2"], lease=0.1)
        second = await call("task_claim", agent="second", queues=["q2"], wait=50)
        assert second["fence"] > first["fence"]
        assert "every 600 seconds" in second["note"]
        assert (await call.error("task_finish", token=first["token"])).startswith("stale-claim")

        client.tasks.claimed(second["token"]).beat(100)
        await call("task_progress", token=second["token"])
        assert (task.describe().lease_left_ms or 0) > 100_000
        failed = await call("task_fail", token=second["token"], error="no access", retry=False)
        assert failed == {"state": "failed"}
        assert "no access" in (await call("task_result", id=task.id))["error"]


async def test_a_read_that_an_older_client_has_cancelled_takes_no_message(
    server: MCPServerProcess, client: Client
) -> None:
    """Such a client keeps the connection of the call open, but no longer reads its answer."""
    headers = {
        "Authorization": f"Bearer {TOKENS['shared']}",
        "Accept": "application/json, text/event-stream",
    }
    read = {"name": "message_read", "arguments": {"agent": "older", "wait": 50}}
    body = {"jsonrpc": "2.0", "id": 7, "method": "tools/call", "params": read}
    cancel = {"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 7}}
    async with (
        server.connect() as call,
        httpx.AsyncClient(headers=headers, trust_env=False, timeout=60) as http,
    ):
        await call("agent_register", agent="older")
        async with http.stream("POST", server.url, json=body) as response:
            await call("agent_list")  # the read has begun before this call
            await http.post(server.url, json=cancel)
            await call("agent_list")
            client.bus.publish("@older", "kept")
            assert b"kept" not in await response.aread()
        assert "kept" in str(await call("message_read", agent="older", wait=50))


@pytest.mark.parametrize(
    ("headers", "padding", "status", "code"),
    [
        ({"Authorization": ""}, 0, 401, "invalid-token"),
        ({"Host": "evil.example"}, 0, 421, "foreign-host"),
        ({"Origin": "http://evil.example"}, 0, 403, "foreign-origin"),
        ({}, 2 << 20, 413, "payload-too-large"),
        ({"Host": "agents.example.org", "Origin": "https://agents.example.org"}, 0, 200, "created"),
    ],
)
def test_requests_are_checked_before_they_reach_a_tool(
    server: MCPServerProcess,
    stored: Callable[[], object],
    *,
    headers: dict[str, str],
    padding: int,
    status: int,
    code: str,
) -> None:
    """A web page in the user's browser can reach a server on loopback."""
    arguments = {"content": "from a request" + " " * padding}
    params = {"name": "memory_create", "arguments": arguments}
    usual = {
        "Authorization": f"Bearer {TOKENS['ada']}",
        "Accept": "application/json, text/event-stream",
    }
    before = stored()

    body = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
    response = httpx.post(
        server.url, json=body, headers=usual | headers, trust_env=False, timeout=60
    )

    assert (response.status_code, code in response.text) == (status, True), response.text
    assert (stored() == before) is (status != 200)


@pytest.mark.parametrize(("padding", "status"), [(0, 200), (2 << 20, 413)])
def test_a_chunked_body_is_accepted_up_to_the_limit(
    server: MCPServerProcess, padding: int, status: int
) -> None:
    """Proxies, and HTTP libraries that serialise while they send, give no Content-Length."""
    headers = {
        "Authorization": f"Bearer {TOKENS['ada']}",
        "Accept": "application/json, text/event-stream",
        "Content-Type": "application/json",
    }
    chunks = iter([b'{"jsonrpc": "2.0", ' + b" " * padding, b'"id": 1, "method": "ping"}'])

    response = httpx.post(server.url, content=chunks, headers=headers, trust_env=False, timeout=60)

    assert (response.status_code, '"result"' in response.text) == (status, status == 200)


@pytest.mark.long
async def test_nothing_that_failed_during_an_outage_happens_later(
    proxy: LossyProxy, tmp_path: Path
) -> None:
    """A model repeats a call that has failed, so a late effect would be a second one."""
    calls: dict[str, dict[str, Any]] = {
        "memory_create": {"content": "x"},
        "task_enqueue": {"name": "review"},
        "plan_edit": {"plan": "p", "items": {"late": {}}},
        "message_send": {"to": "ada", "body": "x"},
    }
    url = f"{proxy.url}?ns=outage-{coordq.new_id()}"
    with MCPServerProcess(tmp_path, url, "--redis-timeout=0.3") as server:
        async with server.connect("ada") as call:
            await call("agent_register")
            await call("plan_edit", plan="p", items={"early": {}})
            proxy.refuse()
            proxy.cut()
            for tool, arguments in calls.items():
                assert (await call.error(tool, **arguments)).startswith("redis-unreachable")
            proxy.accept()

            async def works() -> bool:
                return not (await call.client.call_tool("plan_show", {})).is_error

            await wait_until_async(works)
            assert (await call("plan_show", plan="p"))["counts"] == {"todo": 1}
            assert await call("memory_search") == {"entries": []}
            assert await call("message_read") == {"messages": []}
            assert not (await call("task_claim"))["claimed"]


@pytest.mark.parametrize(
    ("options", "tokens", "expected"),
    [
        (["--http", "--host=0.0.0.0"], None, "without a token"),
        (["--http", "--allow-host=example.org"], None, "without a token"),
        (["--http", "--token-file=missing"], None, "cannot be read"),
        (["--http"], f"ada admin {'x' * 20}\n", "Line 1"),
        (["--http", "--me=ada"], None, "cannot be combined"),
        ([], None, "--port needs --http"),
    ],
)
def test_an_unsafe_or_senseless_server_does_not_start(
    shell: Shell, tmp_path: Path, options: list[str], tokens: str | None, expected: str
) -> None:
    """A mistake in the options must not leave the queue open to the network."""
    if tokens is not None:
        (tmp_path / "tokens").write_text(tokens)
        options = [*options, f"--token-file={tmp_path}/tokens"]

    result = shell("mcp", f"--port={free_port()}", *options)

    assert (result.exit_code, expected in result.stderr) == (2, True), result.stderr
    assert "x" * 20 not in result.stderr


async def test_only_the_operator_opens_the_tasks_of_workers(
    server: MCPServerProcess, client: Client
) -> None:
    """An agent chooses its own profile, so naming a task there cannot be enough."""
    agent = coordq.Agent("mailer")

    @agent.task
    def send_mail() -> None: ...

    @agent.task
    def draft_mail() -> None: ...

    await asyncio.to_thread(run_burst, client, agent)
    send_mail.enqueue(client)
    draft_mail.enqueue(client)
    async with server.connect() as call:
        await call("agent_register", agent="eve", tasks=["send_mail", "draft_mail"])

        assert (await call("task_claim", agent="eve"))["name"] == "draft_mail"
        assert not (await call("task_claim", agent="eve"))["claimed"]


@pytest.mark.long
async def test_plans_tasks_and_messages_work_on_a_cluster(cluster: Cluster, tmp_path: Path) -> None:
    """Names decide the shards, so several of each reach all nodes."""
    names = [f"name-{number}" for number in range(8)]
    with MCPServerProcess(tmp_path, f"{cluster.url}?ns=mcp-{coordq.new_id()}&shards=4") as server:
        async with server.connect() as call:
            for name in names:
                await call("agent_register", agent=name)
                await call("plan_edit", plan=name, items={"a": {}})
                await call("task_enqueue", name=name, unique=name)
                for source in ({"plan": name}, {}):
                    claim = await call("task_claim", agent=name, **source)
                    await call("task_finish", token=claim["token"], result=name)
                    assert (await call("task_result", id=claim["id"]))["result"] == name
                await call("message_send", to=name, body=name)
                pages = [(await call("message_read", agent=name))["messages"] for _ in range(2)]
                assert [[one["body"] for one in page] for page in pages] == [[name], []]
