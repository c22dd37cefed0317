"""What the tools of `coordq mcp` do and refuse, through the SDK's client over HTTP."""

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
from coordq.coordination.memory.records import ExpertVote
from coordq.errors import AskFailed
from coordq.testing import InProcessWorker, run_burst
from tests.fixtures.commands import Shell
from tests.interfaces.mcp.support import TOKENS, MCPServerProcess
from tests.pages import read_page
from tests.proxy import LossyProxy
from tests.servers import free_port
from tests.waiting import wait_until_async

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def namespace() -> str:
    """One for the module, like its server. Each test has its own queues, plans and tags."""
    return f"mcp-{coordq.new_id()}"


@pytest.fixture(scope="module")
def server(
    redis_url: str, namespace: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[MCPServerProcess]:
    url, options = f"{redis_url}?ns={namespace}", "--allow-host=agents.example.org"
    with MCPServerProcess(tmp_path_factory.mktemp("mcp"), url, options) as server:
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

    assert [one.name for one in tools] == re.findall(r"(?m)^\| `(\w+)`", read_page("agents/mcp"))
    assert not [one for one in tools if re.search("approv|reject|signal", one.name)]
    assert reading == [
        one.name for one in tools if one.annotations and one.annotations.read_only_hint
    ]
    assert all(one.description for one in tools)


async def test_a_task_with_a_module_path_is_found_by_its_uuid(
    server: MCPServerProcess, client: Client
) -> None:
    """An application may know only the UUID that it has stored."""
    handle = client.tasks.enqueue("shop.exports.start", queue="by-uuid")

    async with server.connect() as call:
        assert (await call("task_result", id=str(handle.uuid)))["state"] == "ready"
        assert (await call("task_cancel", id=str(handle.uuid)))["state"] == "cancelled"


async def test_registering_again_keeps_the_fields_that_are_left_out(
    server: MCPServerProcess, client: Client
) -> None:
    """Without its capabilities, a restarted agent would claim tasks of any kind."""
    async with server.connect() as call:
        await call("agent_register", agent="again", role="coder", capabilities=["python"])
        answer = await call("agent_register", agent="again", role="", resume=True)

    agent = client.agents.get("again")
    assert (agent.role, set(agent.capabilities)) == ("", {"python"})
    assert answer["kept"] == {"capabilities": ["python"]}


async def test_memory_is_stored_found_and_forgotten(
    server: MCPServerProcess, client: Client
) -> None:
    """Every filter of the tool must reach the search, and an agent's own scope stays its own."""
    async with server.connect("ada") as ada, server.connect("bob") as bob:
        fact = {
            "content": "The cache fills up on Fridays. " * 10,
            "type": "semantic",
            "tags": ["m"],
        }
        stored = await ada("memory_create", **fact, importance=0.9)
        await ada("memory_create", content="My cache notes", tags=["m"], scope="agent")

        (entry,) = (await bob("memory_search", query="cache", tags=["m"], max_chars=9))["entries"]
        assert (entry["id"], entry["author"]) == (stored["id"], "ada")
        assert entry["content"] == "The cache... [cut: max_chars=310 shows all]"
        assert len((await ada("memory_search", tags=["m"]))["entries"]) == 2
        for only in ({"type": "semantic"}, {"min_importance": 0.8}, {"limit": 1}):
            assert len((await ada("memory_search", tags=["m"], **only))["entries"]) == 1
        assert await bob("memory_forget", id=stored["id"]) == {"forgotten": True}
        assert await bob("memory_search", tags=["m"]) == {"entries": []}

        trace = {
            "task_id": "t1",
            "iterations": ["slow", {"ms": 3}],
            "final_result": [1],
            "success": True,
            "duration_ms": 5,
        }
        stored = await ada("memory_create_refinement_trace", **trace)
    assert client.memory.get(stored["id"]).data == trace | {"iteration_count": 2}


async def test_decisions_are_found_by_their_agreement(
    server: MCPServerProcess, client: Client
) -> None:
    """An agent needs the dissent as well as the decision."""
    votes = [ExpertVote(name, agrees=True) for name in ("ada", "bob")]
    votes.append(ExpertVote("eve", agrees=False, reason="too slow"))
    client.memory.consensus("Use Postgres", votes, "We know it")
    async with server.connect() as call:
        data = {"votes": {"for": 1, "against": 3}}
        await call("memory_create", content="Use files", type="expert_consensus", data=data)
        assert len((await call("memory_search_expert_consensus"))["decisions"]) == 2
        (one,) = (await call("memory_search_expert_consensus", min_agreement=0.6))["decisions"]

    assert (one["decision"], one["rationale"]) == ("Use Postgres", "We know it")
    assert (one["votes_for"], one["votes_against"], one["agreement"]) == (2, 1, 0.667)
    assert (one["participants"], one["dissent"]) == (["ada", "bob", "eve"], {"eve": "too slow"})


@pytest.mark.parametrize("tool", ["memory_search", "memory_search_expert_consensus"])
async def test_a_search_with_the_scope_read_counts_no_use(
    server: MCPServerProcess, client: Client, tool: str
) -> None:
    """Uses decide which entries stay in Redis, and a reader must not change that."""
    added = client.memory.consensus(f"Ask with {tool}", {"for": 1}, "", tags=[tool])
    async with server.connect("viewer") as viewer:
        assert added.id in str(await viewer(tool, tags=[tool]))
    assert [one.uses for one in client.memory.search(tags=[tool], count_use=False)] == [0]
    client.memory.forget(added.id)


async def test_one_agent_does_the_task_of_another(server: MCPServerProcess) -> None:
    """A task must go all the way from one coding agent to another, and back."""
    async with server.connect("ada") as ada, server.connect("bob") as bob:
        wanted = {"name": "review", "args": {"pr": 17}, "capabilities": ["python"], "queue": "q1"}
        task = (await ada("task_enqueue", **wanted, unique="pr-17"))["id"]
        assert await ada("task_enqueue", **wanted, unique="pr-17") == {"id": task, "created": False}
        assert "python" in (await ada("task_why", id=task))["why"]
        await bob("agent_register", capabilities=["rust"])
        assert not (await bob("task_claim", queues=["q1"]))["claimed"]
        await bob("agent_register", capabilities=["python"])
        listed = await ada("agent_list", query="python")
        assert {"name": "bob", "capabilities": ["python"]} in listed["agents"]

        claim = await bob("task_claim", queues=["q1"])
        assert (claim["id"], claim["args"]) == (task, {"pr": 17})
        await bob("task_progress", token=claim["token"], done=1, total=2, message="reading")
        running = await ada("task_result", id=task)
        assert (running["state"], running["progress"]["message"]) == ("running", "reading")
        assert (await ada.error("task_finish", token=claim["token"])).startswith(
            "permission-denied"
        )
        waiting = asyncio.ensure_future(ada("task_result", id=task, wait=50))
        for _ in range(2):
            await bob("task_finish", token=claim["token"], result='{"text": "not parsed"}')
        assert await waiting == {"state": "succeeded", "result": '{"text": "not parsed"}'}


async def test_a_client_finds_the_queue_of_a_task(server: MCPServerProcess, client: Client) -> None:
    """It cannot see the decorator, and nobody serves the default queue."""
    agent = coordq.Agent("mailer")

    @agent.task(queue="mail")
    async def send_mail() -> str:
        return "sent"

    with InProcessWorker(client, agent, queues=["mail"]):
        async with server.connect() as call:

            async def listed() -> Any:
                return (await call("agent_list", query="send_mail"))["agents"]

            (mailer,) = await wait_until_async(listed)
            (queue,) = mailer["queues"]
            task = (await call("task_enqueue", name="send_mail", queue=queue))["id"]
            assert (await call("task_result", id=task, wait=50))["result"] == "sent"
    client.catalog.delete("send_mail")  # the other tests use names that no worker declares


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
        assert (task.get().lease_left_ms or 0) > 100_000
        failed = await call("task_fail", token=second["token"], error="no access", retry=False)
        assert failed == {"state": "failed"}
        assert "no access" in (await call("task_result", id=task.id))["error"]


async def test_a_refused_token_leaves_the_lease_of_its_owner_alone(
    server: MCPServerProcess, client: Client
) -> None:
    """A token names its lease, so another agent could shorten that and then take the task."""
    task = client.tasks.enqueue("review", queue="q6")
    claim = client.tasks.claim(me="ada", queues=["q6"], lease=3600)
    assert claim
    async with server.connect("bob") as bob:
        refusal = await bob.error("task_progress", token=f"{claim.id}.{claim.fence}.100")
    assert refusal.startswith("permission-denied")
    assert (task.get().lease_left_ms or 0) > 1_000_000


async def test_a_cancelled_task_stops_its_agent(server: MCPServerProcess) -> None:
    """An agent that did not hear of it would go on paying for its model."""
    async with server.connect("ada") as call:
        await call("agent_register")
        task = (await call("task_enqueue", name="review", queue="q3"))["id"]
        claim = await call("task_claim", queues=["q3"])
        assert await call("task_cancel", id=task) == {"state": "running"}
        assert (await call.error("task_progress", token=claim["token"])).startswith(
            "task-cancelled"
        )
        assert (await call("task_result", id=task))["state"] == "cancelled"


async def test_a_flow_passes_results_on_and_waits_for_a_person(server: MCPServerProcess) -> None:
    """An approval node must not be something that an agent can claim and finish."""
    nodes = {"scan": {}, "report": {"inputs": {"found": "scan"}}}
    flow = {"name": "audit", "options": {"queue": "q4"}, "tasks": nodes}
    async with server.connect("ada") as call:
        await call("agent_register")
        first = (await call("flow_run", flow=flow))["id"]
        assert (await call("task_result", id=first))["nodes_left"] == 2
        for expected, result in (({}, [1, 2]), ({"found": [1, 2]}, "fine")):
            claim = await call("task_claim", queues=["q4"])
            assert claim["args"] == expected
            await call("task_finish", token=claim["token"], result=result)
        assert (await call("task_result", id=first))["result"] == {"report": "fine"}

        second = (await call("flow_run", flow=flow | {"tasks": {"ship": {"approval": "Ship?"}}}))[
            "id"
        ]
        assert not (await call("task_claim", queues=["q4", "default"]))["claimed"]
        assert "approv" in (await call("task_why", id=second))["why"]
        assert await call("task_cancel", id=second) == {"state": "cancelled"}
        assert (await call("task_result", id=second))["state"] == "cancelled"


async def test_messages_wait_in_the_mailbox_and_are_read_once(
    server: MCPServerProcess, url: str
) -> None:
    """Each read is a new subscription, which must neither skip nor repeat what it prefetched."""
    async with server.connect() as call, coordq.connect_async(url) as client:
        await call("agent_register", agent="reader")
        for number in range(3):
            await call("message_send", agent="writer", to="reader", body={"n": number})
        pages = [await call("message_read", agent="reader", limit=2) for _ in range(3)]
        assert [[one["body"]["n"] for one in page["messages"]] for page in pages] == [
            [0, 1],
            [2],
            [],
        ]
        assert pages[0]["messages"][0]["sender"] == "writer"

        question = asyncio.ensure_future(client.bus.ask("reader", "How deep?"))
        assert (await call("message_read", agent="reader", wait=50))["messages"][0]["kind"] == "ask"
        with pytest.raises(AskFailed, match="MCP client"):
            await question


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


async def test_a_plan_is_edited_shown_and_started(server: MCPServerProcess, client: Client) -> None:
    """An edit with one wrong item must not leave the others half applied."""
    items = {
        "api": {"title": "API", "capabilities": ["rust"]},
        "docs": {"after": ["api"]},
        "build": {"task": "build", "options": {"queue": "q5"}},
        "old": {},
    }
    async with server.connect("ada") as call:
        edited = await call("plan_edit", plan="p1", items=items, start=["build", "nothing"])
        assert client.tasks.get(edited["started"]["build"]).name == "build"
        assert edited["not_started"]["nothing"]["code"] == "plan-item-not-found"
        await call("plan_edit", plan="p1", items={"old": None, "docs": {"title": "Docs"}})
        wrong = {"api": {"title": "Changed"}, "docs": {"titel": "x"}}
        assert "did you mean 'title'" in await call.error("plan_edit", plan="p1", items=wrong)

        page = await call("plan_show", plan="p1", limit=2)
        assert (page["counts"], page["next_offset"]) == ({"todo": 2, "queued": 1}, 2)
        assert [one["title"] for one in page["items"]] == ["API", "Docs"]
        assert (await call("plan_show", plan="p1", item="api"))["capabilities"] == ["rust"]
        await call("agent_register", capabilities=["python"])
        assert not (await call("task_claim", plan="p1"))["claimed"]
        assert (await call.error("task_claim", plan="p1", item="docs")).startswith("conflict")


@pytest.mark.parametrize(
    ("caller", "tool", "arguments", "expected"),
    [
        ("viewer", "memory_create", {"content": "x"}, "permission-denied.*scope write"),
        ("viewer", "task_claim", {}, "permission-denied"),
        ("ada", "message_read", {"agent": "bob"}, "permission-denied.*belongs to agent 'ada'"),
        ("ada", "message_send", {"agent": "bob", "to": "*", "body": 1}, "permission-denied"),
        ("shared", "task_claim", {}, "invalid-arguments.*agent_register"),
        ("shared", "task_claim", {"agent": "nobody"}, "agent-not-found.*agent_register"),
        ("shared", "agent_register", {"agent": "a b"}, "invalid-agent"),
        ("shared", "agent_register", {"agent": "a:b"}, "invalid-"),
        ("ada", "memory_create", {}, "invalid-arguments.*content: Field required"),
        (
            "ada",
            "memory_create",
            {"content": "x", "importance": 2},
            "invalid-arguments.*importance",
        ),
        ("ada", "memory_create", {"content": "x", "tags": "one"}, "invalid-arguments.*tags"),
        ("ada", "memory_search", {"qeury": "x"}, "invalid-arguments.*did you mean 'query'"),
        ("ada", "memory_create", {"content": "x" * 1_100_000}, "payload-too-large"),
        ("ada", "task_enqueue", {"name": "a", "args": {"a": "x" * 1_100_000}}, "payload-too-large"),
        ("ada", "task_result", {"id": "nonsense"}, "task-not-found"),
        ("ada", "task_finish", {"token": "nonsense"}, "invalid-option"),
        ("ada", "flow_run", {"flow": {"tasks": {"a": {"after": "b"}}}}, "invalid-flow"),
        ("ada", "message_send", {"to": "nobody", "body": "x"}, "agent-not-found"),
        ("ada", "plan_show", {"plan": "nothing"}, "plan-not-found"),
        ("ada", "plan_edit", {"plan": "new", "items": {"a": {"titel": 1}}}, "invalid-plan-edit"),
    ],
)
async def test_a_wrong_call_says_why_and_changes_nothing(
    server: MCPServerProcess,
    stored: Callable[[], object],
    *,
    caller: str,
    tool: str,
    arguments: dict[str, Any],
    expected: str,
) -> None:
    """A model can correct only a call whose error it can read."""
    before = stored()
    async with server.connect(caller) as call:
        assert re.match(expected, await call.error(tool, **arguments))
    assert stored() == before


async def test_lists_in_strings_and_nulls_are_understood(
    server: MCPServerProcess, client: Client
) -> None:
    """Some clients and models send them."""
    async with server.connect() as call:
        stored = await call("memory_create", content="quirks", tags='["a", "b"]', type=None)
    assert client.memory.get(stored["id"]).tags == ("a", "b")


@pytest.mark.parametrize(
    ("headers", "padding", "status", "code"),
    [
        ({"Authorization": ""}, 0, 401, "invalid-token"),
        ({"Authorization": "Bearer wrong"}, 0, 401, "invalid-token"),
        ({"Authorization": f"Basic {TOKENS['ada']}"}, 0, 401, "invalid-token"),
        ({"Host": "evil.example"}, 0, 421, "foreign-host"),
        ({"Host": "localhost.evil.example"}, 0, 421, "foreign-host"),
        ({"Origin": "http://evil.example"}, 0, 403, "foreign-origin"),
        ({"Origin": "http://localhost:1"}, 0, 403, "foreign-origin"),
        ({"Origin": "null"}, 0, 403, "foreign-origin"),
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
        (["--http"], "# nobody\n", "has no token"),
        (["--http"], "ada write short\n", "Line 1"),
        (["--http"], f"ada admin {'x' * 20}\n", "Line 1"),
        (["--http"], f"ada read {'x' * 20}\nbob write {'x' * 20}\n", "Line 2"),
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


async def test_the_result_names_the_step_that_is_retrying(
    server: MCPServerProcess, client: Client
) -> None:
    """A model has no `coordq show` to read the traceback with."""
    agent = coordq.Agent("stepper")

    def fetch() -> None:
        raise ConnectionError("no answer")

    @agent.task(queue="steps", backoff=coordq.Backoff.sequence([3600]))
    async def job(ctx: coordq.Context) -> None:
        await ctx.step("fetch", fetch)

    task_id = job.enqueue(client).id
    run_burst(client, agent, queues=["steps"])
    async with server.connect("ada") as call:
        answer = await call("task_result", id=task_id)

    (step,) = answer["failed_steps"]
    assert "Step 'fetch' is retrying" in answer["why"]
    assert step["errors"] == ["ConnectionError: no answer"]
    assert "in fetch" in step["last_traceback"]
