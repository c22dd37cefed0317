"""Which tools a caller of MCP gets, what it hears from them, and what a session keeps."""

from __future__ import annotations

import asyncio
import re
from contextlib import AsyncExitStack
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.coordination.memory.work_history.model import REFINED_TAG
from coordq.interfaces.mcp.answer_size import CONTENT_MAX, PART_BYTES, cut_to, encode, fit, part_of
from coordq.interfaces.mcp.context import POLL_S, StdioSession, ToolContext
from coordq.interfaces.mcp.runner import TOOLS, ToolRunner
from coordq.interfaces.mcp.tool import shortened
from coordq.testing import run_burst
from tests.fixtures.commands import end
from tests.interfaces.mcp.in_process import CALLERS, ToolCaller, tools
from tests.raising import raises_code

READING = "memory_search memory_search_expert_consensus task_result task_list task_why agent_list"
WRITING = "memory_create memory_create_refinement_trace memory_forget task_enqueue"


async def test_a_caller_is_offered_only_the_tools_that_it_may_call(url: str) -> None:
    """Agents, messages and plans belong to no tenant."""

    def offered(call: ToolCaller) -> set[str]:
        return {tool.name for tool in call.runner.tools_for(call.caller)}

    async with tools(url, "ada") as ada, tools(url, "ada", read_only=True) as limited:
        assert offered(ada) == offered(ada.of("narrow")) == set(TOOLS)
        assert offered(ada.of("viewer")) == offered(limited) == {*READING.split(), "plan_show"}
        assert offered(ada.of("acme")) == {*READING.split(), *WRITING.split(), "task_cancel"}
        assert "without a tenant" in await ada.of("acme").error("plan_show")
        assert "--read-only" in await limited.error("task_enqueue", name="a")


async def test_a_token_lists_only_its_own_tasks(url: str, client: Client) -> None:
    """It hears neither of other tasks, nor of holders, nor of the mail of an agent of its name."""
    own = client.tasks.enqueue("scan", tenant="acme", queue="own").id
    unlisted = client.tasks.enqueue("pay", tenant="acme").id
    foreign = client.tasks.enqueue("scan", tenant="rival").id
    client.tasks.claim(me="hand", queues=["own"])
    with client.bus.subscribe("@acme"):
        client.bus.publish("@acme", "hello")
    task = {"id": own, "name": "scan", "state": "running", "queue": "own"}
    async with tools(url, "ada") as ada:
        acme, narrow = ada.of("acme"), ada.of("narrow")
        for call, expected in [(acme, {own, unlisted}), (narrow, {own, foreign})]:
            assert {one["id"] for one in (await call("task_list"))["tasks"]} == expected
        assert await acme("task_list", name="scan") == {"tasks": [task], "has_more": False}
        assert await ada("task_list", queue="own") == {"tasks": [task | {"holder": "hand"}]}

        cursor = (await ada("task_list", limit=2))["cursor"]
        assert len((await ada("task_list", cursor=cursor))["tasks"]) == 1
        assert list((await acme("task_list", limit=1)).items())[1:] == [("has_more", True)]
        assert "takes no `cursor`" in await acme.error("task_list", cursor=cursor)
        client.tasks.enqueue("pay")
        later = (await narrow("task_enqueue", name="scan", delay=600))["id"]
        assert await narrow("task_result", id=later) == {"state": "scheduled"}
        assert await narrow("task_list", name="pay", limit=1) == {"tasks": [], "has_more": False}
        for tool in ("task_result", "task_why", "task_cancel"):
            assert (await acme.error(tool, id=foreign)).startswith("task-not-found")


async def test_a_restricted_token_hears_neither_exceptions_nor_explanations(
    url: str, client: Client
) -> None:
    """They can name hosts, and the tasks of others."""
    flow = coordq.Flow("scans")
    flow.task("scan", queue="flow")
    flow.task("scan", key="again", queue="flow")
    flow_id = client.flows.run(flow).id
    failed = client.tasks.enqueue("scan", max_attempts=1).id
    end(client, failed, "failed", "db.internal")
    async with tools(url, "ada") as ada:
        narrow = ada.of("narrow")
        waiting = {"state": "running", "nodes": 2, "nodes_left": 2}
        assert await narrow("task_result", id=flow_id) == waiting
        assert await narrow("task_why", id=flow_id) == {"why": "Its state is running.", **waiting}
        assert list(await ada("task_result", id=flow_id, wait=0.001)) == [*waiting, "why"]
        whole = await ada("task_result", id=failed)
        assert (list(whole), "db.internal" in whole["error"]) == (["state", "error"], True)
        assert re.match(r"The task failed", (await narrow("task_result", id=failed))["error"])

        while claim := client.tasks.claim(me="hand", queues=["flow"]):
            claim.finish(1)
        assert (await narrow("task_result", id=flow_id))["result"] == {"scan": 1, "again": 1}

        await (await ada.runner.client()).close()
        assert "error id" in await narrow.error("task_list")


@pytest.mark.integration
async def test_a_token_finds_and_claims_only_its_tasks(url: str, client: Client) -> None:
    """An agent chooses its own profile, so only the operator opens the tasks of workers."""
    agent = coordq.Agent("clerk")

    @agent.task
    async def pay() -> None:
        """Pays after a scan."""

    @agent.task
    async def scan() -> None: ...

    run_burst(client, agent)
    client.agents.register("helper", tasks=["scan", "pay"], ttl=600)
    pay.enqueue(client)
    scan.enqueue(client)

    async def found(call: ToolCaller, **arguments: Any) -> tuple[list[str], int, bool]:
        answer = await call("agent_list", **arguments)
        names = [task["name"] for task in answer["tasks"]]
        return names, len(answer["agents"]), answer["has_more"]

    async with tools(url, "ada") as ada, tools(url, "narrow", claimable=["*"]) as narrow:
        assert await found(ada, query="scan", limit=2) == (["scan", "pay"], 1, False)
        assert await found(ada, limit=1) == (["pay"], 1, True)
        assert await found(ada, query="AFTER scan") == (["pay"], 1, False)
        assert await found(ada.of("acme"), limit=2) == (["pay", "scan"], 0, False)
        assert await found(ada.of("acme"), limit=1) == (["pay"], 0, True)
        assert "pay" not in str(await narrow("agent_list"))

        for call in (ada, narrow):
            await call("agent_register", tasks=["scan", "pay"])
        assert await found(narrow, limit=1) == (["scan"], 1, True)
        assert not (await ada("task_claim"))["claimed"]
        assert [(await narrow("task_claim")).get("name") for _ in range(2)] == ["scan", None]


async def test_a_claim_token_serves_only_its_holder(url: str, client: Client) -> None:
    """It is no secret: it consists of the task's id, a time and the lease."""
    client.tasks.enqueue("review", {"pr": 1})
    async with tools(url, "ada") as ada:
        await ada("agent_register")
        claim = await ada("task_claim", queues=[], lease=90)
        token = claim["token"]
        assert "every 90 seconds" in claim["note"]
        assert "last_error" not in claim
        for other in ("bob", "shared"):
            assert "permission-denied" in await ada.of(other).error("task_finish", token=token)
        for fields in ({"message": "reading"}, {"done": 2}):
            await ada("task_progress", token=token, **fields)
        assert (await ada("task_result", id=claim["id"]))["progress"]["message"] == "reading"
        assert "needs the name" in await ada.error("task_claim", item="a")

        await ada("task_fail", token=token, release=True)
        assert "permission" not in await ada.of("shared").error("task_finish", token=token)
        assert "task_claim with queues=['default']" in await ada.error("task_claim", token=token)
        again = (await ada("task_claim"))["token"]
        assert "To keep your work" not in await ada.error("task_finish", token=token)
        assert await ada("task_fail", token=again, error="no access") == {"state": "retrying"}


async def test_a_restricted_token_gets_no_solution_that_was_recorded_from_a_task(
    url: str, client: Client
) -> None:
    """Such an entry can have the arguments and the result of any task."""
    client.memory.add("The disk is full, so delete /secret", tags=[REFINED_TAG])
    found = []
    async with tools(url) as shared:
        for call in (shared.of("ada"), shared.of("narrow")):
            client.tasks.enqueue("scan")
            await call("agent_register")
            token = (await call("task_claim"))["token"]
            answer = await call("task_progress", token=token, blockers=["the disk is full"])
            found.append(("secret" in str(answer), "secret" in str(await call("memory_search"))))

    assert found == [(True, True), (False, False)]


async def test_a_session_keeps_its_claims_and_gives_them_back(url: str, client: Client) -> None:
    """Over stdio the server knows its one client, and when that ends."""
    tasks = [client.tasks.enqueue("review") for _ in range(4)]
    earlier = client.tasks.claim(me="coder", lease=600)
    assert earlier
    async with tools(url, stdio_as="") as call:
        session = call.runner.session
        assert session
        registered = await call("agent_register", agent="coder")
        (adopted,) = registered["unfinished"]
        assert (registered["namespace"], list(session.claims)) == (
            client.namespace,
            [adopted["token"]],
        )
        for _ in range(2):
            await call("agent_register", agent="second")
        await call("message_send", agent="second", to="coder", body=1)
        finished, cancelled, held = [await call("task_claim", agent="coder") for _ in range(3)]
        assert held["note"] == "It is yours until you end it or exit."
        assert client.tasks.get(held["id"]).worker == "coder"

        await call("task_progress", token=held["token"])
        await call.error("task_fail", token=held["token"])  # an error that leaves the claim alone
        await call("task_finish", token=finished["token"])
        client.tasks.cancel(cancelled["id"])
        await call.error("task_progress", token=cancelled["token"])
        assert list(session.claims) == [adopted["token"], held["token"]]

    assert [task.describe().state for task in tasks] == ["ready", "succeeded", "cancelled", "ready"]
    assert client.agents.get("coder").state == "offline"


@pytest.mark.parametrize("tool", ["task_claim", "message_read"])
async def test_a_call_that_its_client_has_cancelled_takes_nothing(
    url: str, client: Client, tool: str
) -> None:
    """Nobody would read the answer. The same request id of another caller is another call."""

    async def cancelled_by(caller: str, request_id: int) -> str:
        pending = asyncio.ensure_future(ada(tool))
        await asyncio.sleep(0)  # the call has begun, and its tool has not
        ada.runner.cancel(CALLERS[caller], request_id)
        return str(await pending)

    async with tools(url, "ada") as ada:
        await ada("agent_register")
        for caller, request_id in [("bob", 1), ("ada", 2)]:
            client.tasks.enqueue("review", {"text": f"for {caller}"})
            client.bus.publish("@ada", f"for {caller}")
            assert f"for {caller}" not in await cancelled_by("ada", 1)
            assert f"for {caller}" in await cancelled_by(caller, request_id)


async def test_a_message_goes_to_an_agent_a_topic_or_all(url: str, client: Client) -> None:
    """A read that waits returns as soon as there is one."""
    async with tools(url, "ada") as ada:
        await ada("agent_register")
        with client.bus.subscribe("news", group="readers"):
            for to, receivers in {"topic:news": 1, "@ada": 1, "*": 0}.items():  # all but itself
                assert (await ada("message_send", to=to, body=1))["receivers"] == receivers
        assert len((await ada("message_read", wait=50))["messages"]) == 1
        assert await ada("message_read", wait=0.001) == {"messages": []}

        message_id = (await ada("message_send", to="ada", body="x" * CONTENT_MAX))["id"]
        for cursor, part in [("other/2", 1), (f"{message_id}/x", 1), (f"{message_id}/2", 2)]:
            assert (await ada("message_read", cursor=cursor))["messages"][0]["part"] == part


async def test_the_log_names_who_called_and_keeps_contents_out(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Idle agents ask all day, so calls that find nothing are left out."""
    caplog.set_level("INFO", "coordq.access")
    async with tools(url, "bob") as bob:
        assert list(await bob("agent_register")) == ["agent"]
        await bob("task_claim")
        await bob("message_read")
        task = (await bob("task_enqueue", name="pay", args={"card": "4242"}))["id"]
        token = (await bob("task_claim"))["token"]
        await bob.of("viewer").error("task_cancel", id=task)
        await bob.error("task_fail", token=token)

    assert [message.replace(task, "ID") for message in caplog.messages] == [
        "'bob' called agent_register {'agent': 'bob'}: ok",
        "'bob' called task_enqueue {'id': 'ID', 'name': 'pay'}: ok",
        "'bob' called task_claim {'id': 'ID', 'name': 'pay'}: ok",
        "'viewer' called task_cancel {}: permission-denied",
        "'bob' called task_fail {'id': 'ID'}: invalid-arguments",
    ]


async def test_a_wait_goes_on_until_there_is_something_or_the_call_is_cancelled(url: str) -> None:
    """It asks in short rounds, so that it notices a cancel."""
    rounds = []

    async def take(wait_s: float) -> bool:
        rounds.append(wait_s)
        if len(rounds) == 4:
            ctx.cancelled.set()
        return len(rounds) == 2

    async with coordq.connect_async(url) as client:
        ctx = ToolContext(client, CALLERS["ada"], None, asyncio.Event(), AsyncExitStack())
        assert [await ctx.wait_for(take, 3600) for _ in range(2)] == [True, False]

    assert rounds == [POLL_S] * 4


async def test_a_name_that_a_program_uses_needs_resume_while_it_is_online(
    url: str, client: Client
) -> None:
    """Programs register agents without reserving their names."""
    for name in ("online", "offline", "ada"):
        client.agents.register(name, ttl=600)
    client.agents.unregister("offline")
    async with tools(url) as call:
        await call("agent_register", agent="offline")
        await call.of("ada")("agent_register")  # its token says who it is
        await call("agent_register", agent="online", resume=True)
        await call.error("agent_register", agent="online", resume=True, role="not valid")
        assert "name-in-use" in await call.error("agent_register", agent="online")


async def test_a_lost_item_of_a_plan_is_claimed_again_by_its_name(url: str) -> None:
    """Its queue would give the agent any item of any plan."""
    async with tools(url, "ada") as ada:
        await ada("agent_register")
        await ada("plan_edit", plan="p", items={"api": {}})
        token = (await ada("task_claim", plan="p"))["token"]
        await ada("task_fail", token=token, release=True)

        assert "plan='p' and item='api'" in await ada.error("task_progress", token=token)


@pytest.mark.parametrize(("stdio_as", "is_shown"), [(None, False), ("", True)])
async def test_only_a_client_on_this_machine_hears_the_text_of_a_bug(
    stdio_as: str | None, *, is_shown: bool
) -> None:
    """An exception can name addresses and keys."""

    async def connect() -> coordq.AsyncClient:
        raise OSError("db.internal")

    runner = ToolRunner(connect, read_only=False)
    runner.session = None if stdio_as is None else StdioSession(stdio_as)
    error = await ToolCaller(runner, CALLERS["ada"]).error("task_list")
    await runner.close()

    assert (error[:4], "db.internal" in error) == ("bug:", is_shown)


def test_a_tool_describes_its_arguments_and_parses_only_lists_and_objects() -> None:
    """Text that looks like JSON is still text."""
    described = TOOLS["task_result"].schema["properties"]
    checked = TOOLS["memory_create"].check({"content": "[1]", "tags": '["a"]', "data": {"a": 1}})

    assert described["id"]["description"] == "The id of a task or a flow."
    assert described["wait"]["description"] == "Seconds to wait. At most 50."
    assert (checked["content"], checked["tags"], checked["data"]) == ("[1]", ["a"], {"a": 1})


def test_what_fits_exactly_is_not_cut() -> None:
    """A model would ask for a rest that does not exist."""
    answer = {"a": "x" * (CONTENT_MAX - len('{"a":""}'))}
    assert fit(answer, "") == answer
    assert cut_to("abc", 5) == shortened("abc", 3) == "abc"
    assert cut_to(list(range(1000)), 600)[-1].startswith("[cut: ")
    assert len(encode(cut_to(list(range(1000)), 599))) <= 599
    assert isinstance(cut_to(list(range(1000)), 599), str)
    assert cut_to("x" * 1000, 600).startswith("x" * 500)
    assert list(cut_to({"a": "x" * 1000}, 600)) == ["a"]
    whole = "x" * (PART_BYTES - len('""'))
    assert part_of(whole, 1)["parts"] == 1
    for number in (0, 2):
        with raises_code("invalid-arguments"):
            part_of(whole, number)
