"""What the tools of MCP do and refuse."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.coordination.memory.records import ExpertVote
from coordq.errors import AskFailed
from coordq.testing import InProcessWorker, run_burst
from tests.interfaces.mcp.in_process import tools
from tests.waiting import wait_until_async


async def test_a_task_with_a_module_path_is_found_by_its_uuid(url: str, client: Client) -> None:
    """An application may know only the UUID that it has stored."""
    handle = client.tasks.enqueue("shop.exports.start", queue="by-uuid")

    async with tools(url) as call:
        assert (await call("task_result", id=str(handle.uuid)))["state"] == "ready"
        assert (await call("task_cancel", id=str(handle.uuid)))["state"] == "cancelled"


async def test_registering_again_keeps_the_fields_that_are_left_out(
    url: str, client: Client
) -> None:
    """Without its capabilities, a restarted agent would claim tasks of any kind."""
    async with tools(url) as call:
        await call("agent_register", agent="again", role="coder", capabilities=["python"])
        answer = await call("agent_register", agent="again", role="", resume=True)

    agent = client.agents.get("again")
    assert (agent.role, set(agent.capabilities)) == ("", {"python"})
    assert answer["kept"] == {"capabilities": ["python"]}


async def test_memory_is_stored_found_and_forgotten(url: str, client: Client) -> None:
    """Every filter of the tool must reach the search, and an agent's own scope stays its own."""
    async with tools(url, "ada") as ada, tools(url, "bob") as bob:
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


async def test_decisions_are_found_by_their_agreement(url: str, client: Client) -> None:
    """An agent needs the dissent as well as the decision."""
    votes = [ExpertVote(name, agrees=True) for name in ("ada", "bob")]
    votes.append(ExpertVote("eve", agrees=False, reason="too slow"))
    client.memory.consensus("Use Postgres", votes, "We know it")
    async with tools(url) as call:
        data = {"votes": {"for": 1, "against": 3}}
        await call("memory_create", content="Use files", type="expert_consensus", data=data)
        assert len((await call("memory_search_expert_consensus"))["decisions"]) == 2
        (one,) = (await call("memory_search_expert_consensus", min_agreement=0.6))["decisions"]

    assert (one["decision"], one["rationale"]) == ("Use Postgres", "We know it")
    assert (one["votes_for"], one["votes_against"], one["agreement"]) == (2, 1, 0.667)
    assert (one["participants"], one["dissent"]) == (["ada", "bob", "eve"], {"eve": "too slow"})


@pytest.mark.parametrize("tool", ["memory_search", "memory_search_expert_consensus"])
async def test_a_search_with_the_scope_read_counts_no_use(
    url: str, client: Client, tool: str
) -> None:
    """Uses decide which entries stay in Redis, and a reader must not change that."""
    added = client.memory.consensus(f"Ask with {tool}", {"for": 1}, "", tags=[tool])
    async with tools(url, "viewer") as viewer, tools(url, "ada", read_only=True) as ada:
        for call in (viewer, ada):
            assert added.id in str(await call(tool, tags=[tool]))
    assert [one.uses for one in client.memory.search(tags=[tool], count_use=False)] == [0]


async def test_one_agent_does_the_task_of_another(url: str) -> None:
    """A task must go all the way from one coding agent to another, and back."""
    async with tools(url, "ada") as ada, tools(url, "bob") as bob:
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


async def test_a_client_finds_the_queue_of_a_task(url: str, client: Client) -> None:
    """It cannot see the decorator, and nobody serves the default queue."""
    agent = coordq.Agent("mailer")

    @agent.task(queue="mail")
    async def send_mail() -> str:
        return "sent"

    with InProcessWorker(client, agent, queues=["mail"]):
        async with tools(url) as call:

            async def listed() -> Any:
                return (await call("agent_list", query="send_mail"))["agents"]

            (mailer,) = await wait_until_async(listed)
            (queue,) = mailer["queues"]
            task = (await call("task_enqueue", name="send_mail", queue=queue))["id"]
            assert (await call("task_result", id=task, wait=50))["result"] == "sent"


async def test_a_refused_token_leaves_the_lease_of_its_owner_alone(
    url: str, client: Client
) -> None:
    """A token names its lease, so another agent could shorten that and then take the task."""
    task = client.tasks.enqueue("review", queue="q6")
    claim = client.tasks.claim(me="ada", queues=["q6"], lease=3600)
    assert claim
    async with tools(url, "bob") as bob:
        refusal = await bob.error("task_progress", token=f"{claim.id}.{claim.fence}.100")
    assert refusal.startswith("permission-denied")
    assert (task.describe().lease_left_ms or 0) > 1_000_000


async def test_a_cancelled_task_stops_its_agent(url: str) -> None:
    """An agent that did not hear of it would go on paying for its model."""
    async with tools(url, "ada") as call:
        await call("agent_register")
        task = (await call("task_enqueue", name="review", queue="q3"))["id"]
        claim = await call("task_claim", queues=["q3"])
        assert await call("task_cancel", id=task) == {"state": "running"}
        assert (await call.error("task_progress", token=claim["token"])).startswith(
            "task-cancelled"
        )
        assert (await call("task_result", id=task))["state"] == "cancelled"


@pytest.mark.integration
async def test_a_flow_passes_results_on_and_waits_for_a_person(url: str) -> None:
    """An approval node must not be something that an agent can claim and finish."""
    audit, release = coordq.Flow("audit", queue="q4"), coordq.Flow("release", queue="q4")
    audit.task("report", {"found": audit.task("scan")})
    release.approval("ship", "Ship?")
    with coordq.connect(url) as client:
        first, second = client.flows.run(audit).id, client.flows.run(release).id
    async with tools(url, "ada") as call:
        await call("agent_register")
        assert (await call("task_result", id=first))["nodes_left"] == 2
        for expected, result in (({}, [1, 2]), ({"found": [1, 2]}, "fine")):
            claim = await call("task_claim", queues=["q4"])
            assert claim["args"] == expected
            await call("task_finish", token=claim["token"], result=result)
        assert (await call("task_result", id=first))["result"] == {"report": "fine"}

        assert not (await call("task_claim", queues=["q4", "default"]))["claimed"]
        assert "approv" in (await call("task_why", id=second))["why"]
        assert await call("task_cancel", id=second) == {"state": "cancelled"}
        assert (await call("task_result", id=second))["state"] == "cancelled"


async def test_messages_wait_in_the_mailbox_and_are_read_once(url: str) -> None:
    """Each read is a new subscription, which must neither skip nor repeat what it prefetched."""
    async with tools(url) as call, coordq.connect_async(url) as client:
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


async def test_a_plan_is_edited_shown_and_started(url: str, client: Client) -> None:
    """An edit with one wrong item must not leave the others half applied."""
    items = {
        "api": {"title": "API", "capabilities": ["rust"]},
        "docs": {"after": ["api"]},
        "build": {"task": "build", "options": {"queue": "q5"}},
        "old": {},
    }
    async with tools(url, "ada") as call:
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


async def test_lists_in_strings_and_nulls_are_understood(url: str, client: Client) -> None:
    """Some clients and models send them."""
    async with tools(url) as call:
        stored = await call("memory_create", content="quirks", tags='["a", "b"]', type=None)
    assert client.memory.get(stored["id"]).tags == ("a", "b")


async def test_the_result_names_the_step_that_is_retrying(url: str, client: Client) -> None:
    """A model has no `coordq show` to read the traceback with."""
    agent = coordq.Agent("stepper")

    def fetch() -> None:
        raise ConnectionError("no answer")

    @agent.task(queue="steps", backoff=coordq.Backoff.sequence([3600]))
    async def job(ctx: coordq.Context) -> None:
        await ctx.step("prepare", list)
        await ctx.step("fetch", fetch)

    task_id = job.enqueue(client).id
    run_burst(client, agent, queues=["steps"])
    async with tools(url, "ada") as call:
        answer = await call("task_result", id=task_id)

    (step,) = answer["failed_steps"]
    assert "Step 'fetch' is retrying" in answer["why"]
    assert step["errors"] == ["ConnectionError: no answer"]
    assert "in fetch" in step["last_traceback"]


async def test_a_wrong_call_says_why_and_changes_nothing(
    url: str, stored: Callable[[], object]
) -> None:
    """A model can correct only a call whose error it can read."""
    cases: list[tuple[str, str, dict[str, Any], str]] = [
        ("viewer", "memory_create", {"content": "x"}, "permission-denied.*scope write"),
        ("viewer", "task_claim", {}, "permission-denied"),
        ("ada", "message_read", {"agent": "bob"}, "permission-denied.*belongs to agent 'ada'"),
        ("ada", "message_send", {"agent": "bob", "to": "*", "body": 1}, "permission-denied"),
        ("shared", "task_claim", {}, "invalid-arguments.*agent_register"),
        ("shared", "task_claim", {"agent": "nobody"}, "agent-not-found.*agent_register"),
        ("shared", "agent_register", {"agent": "a b"}, "invalid-agent"),
        ("shared", "agent_register", {"agent": "a:b"}, "invalid-arguments.*without ':'"),
        ("shared", "agent_register", {}, "invalid-arguments.*give a name"),
        ("ada", "memory_create", {"content": None}, "invalid-arguments.*valid string"),
        ("ada", "task_result", {"id": "x", "part": -1}, "invalid-arguments.*part"),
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
        ("ada", "plan_edit", {"plan": "new", "items": {"a": {"flow": {}}}}, "invalid-plan-edit"),
        ("ada", "message_send", {"to": "nobody", "body": "x"}, "agent-not-found"),
        ("ada", "plan_show", {"plan": "nothing"}, "plan-not-found"),
        ("ada", "plan_edit", {"plan": "new", "items": {"a": {"titel": 1}}}, "invalid-plan-edit"),
    ]
    before = stored()
    async with tools(url) as call:
        for caller, tool, arguments, expected in cases:
            assert re.match(expected, await call.of(caller).error(tool, **arguments))
    assert stored() == before


async def test_a_subagent_is_not_taken_for_its_lead(url: str) -> None:
    """In opencode they share one connection, and the subagent would take the lead's messages."""
    async with tools(url, stdio_as="") as call:
        await call("agent_register", agent="lead")
        await call("plan_edit", plan="shared", items={"review": {"role": "reviewer"}})
        task = await call("task_enqueue", name="unserved", queue="unserved")
        await call("agent_register", agent="rita", role="reviewer")
        await call("message_send", to="lead", body="For the lead", agent="rita")
        trace = {"iterations": 1, "final_result": 1, "success": True, "duration_ms": 1}
        as_an_agent: dict[str, dict[str, Any]] = {
            "agent_register": {"role": "reviewer"},
            "task_claim": {"plan": "shared"},
            "task_result": {"id": task["id"], "wait": 0.01},
            "plan_show": {"plan": "shared", "wait": 0.01},
            "plan_edit": {"plan": "shared", "items": {"more": {}}},
            "message_read": {},
            "message_send": {"to": "lead", "body": "From whom?"},
            "memory_create": {"content": "A secret", "scope": "agent"},
            "memory_create_refinement_trace": {"task_id": task["id"], **trace},
            "memory_search": {},
            "memory_forget": {"id": task["id"]},
        }
        as_anybody: dict[str, dict[str, Any]] = {
            "agent_list": {},
            "task_result": {"id": task["id"]},
            "plan_show": {"plan": "shared"},
            "memory_search": {"scope": "team:reviewers"},
            "memory_search_expert_consensus": {},
        }

        for tool, arguments in as_an_agent.items():
            assert "your name as `agent`" in await call.error(tool, **arguments), tool
        for tool, arguments in as_anybody.items():
            assert "unread_messages" not in await call(tool, **arguments), tool

        await call("agent_register", agent="lead", role="planner")
        assert (await call("plan_show", agent="lead"))["unread_messages"] == 1
        claim = await call("task_claim", plan="shared", agent="rita")
        assert await call("task_finish", token=claim["token"]) == {"state": "succeeded"}
