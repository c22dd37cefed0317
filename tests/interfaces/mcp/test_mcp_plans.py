"""What agents need in order to work through a plan when not everything goes well."""

from __future__ import annotations

import asyncio

import pytest

from coordq import Agent, Client
from coordq.testing import run_burst
from tests.interfaces.mcp.in_process import tools

pytestmark = pytest.mark.integration


async def test_an_item_that_has_ended_is_repeated_by_setting_it_to_todo(
    url: str,
) -> None:
    """The task must not silently overwrite a status that the tool has accepted."""
    async with tools(url, "ada") as call:
        await call("agent_register")
        items = {"a": {}, "b": {"task": "build", "options": {"queue": "none"}}}
        task_id = (await call("plan_edit", plan="again", items=items, start=["b"]))["started"]["b"]
        first = await call("task_claim", plan="again")
        early = {"a": {"status": "done"}, "c": {}}
        assert "task_finish" in await call.error("plan_edit", plan="again", items=early)
        await call("task_fail", token=first["token"], error="unclear", retry=False)
        await call("task_cancel", id=task_id)

        refused = await call("plan_edit", plan="again", start=["b"])
        assert "set it to todo" in refused["not_started"]["b"]["message"]

        todo = {"a": {"status": "todo"}, "b": {"status": "todo"}}
        edited = await call("plan_edit", plan="again", items=todo, start=["b"])
        assert edited["started"]["b"] != task_id
        assert (await call("plan_show", plan="again"))["counts"] == {"todo": 1, "queued": 1}
        assert "assignee" not in await call("plan_show", plan="again", item="a")
        assert (await call("task_claim", plan="again"))["item"]["id"] == "a"


async def test_results_and_errors_of_items_reach_the_next_agent(url: str, client: Client) -> None:
    """They are kept for months, since a plan takes longer than the ten minutes of other tasks."""
    items = {"a": {}, "b": {"after": ["a"]}, "c": {"task": "build", "options": {"queue": "none"}}}
    async with tools(url, "ada") as call:
        await call("agent_register")
        edited = await call("plan_edit", plan="results", items=items, start=["c"])
        first = await call("task_claim", plan="results")
        await call("task_finish", token=first["token"], result={"table": "refunds"})
        for task_id in first["id"], edited["started"]["c"]:
            assert client.tasks.get(task_id).spec.result_ttl == 90 * 86_400

        second = await call("task_claim", plan="results")
        assert second["earlier_items"]["a"]["result"] == {"table": "refunds"}
        client.tasks.claimed(second["token"]).fail("no access", delay=0)
        third = await call("task_claim", plan="results")
        assert third["last_error"] == "no access"
        await call("task_fail", token=third["token"], error="still none", retry=False)
        shown = await call("plan_show", plan="results", item="b")
        assert "still none" in shown["outcome"]["error"]


async def test_an_agent_that_gets_no_item_is_told_why(url: str) -> None:
    """Most of these items never become free by waiting."""
    items = {
        "late": {"after": ["held"]},
        "held": {},
        "odd": {"status": "blocked"},
        "job": {"task": "build"},
        "rust": {"capabilities": ["rust"]},
    }
    expected = {
        "held": "You have it",
        "odd": "status is blocked",
        "job": "`start` of plan_edit",
        "rust": "needs the capability rust",
        "late": "after held (running)",
    }
    async with tools(url, "ada") as call:
        await call("agent_register")
        await call("plan_edit", plan="stuck", items=items)
        await call("task_claim", plan="stuck")
        reasons = (await call("task_claim", plan="stuck"))["reasons"]
        assert [name for name, text in expected.items() if text not in reasons[name]] == []
        assert list(reasons)[-1] == "late"
        assert "rust" in await call.error("task_claim", plan="stuck", item="rust")
        await call("plan_edit", plan="stuck", items=dict.fromkeys(items))
        assert (await call("task_claim", plan="stuck"))["note"] == "No item is left to do."


async def test_a_rejection_is_one_call_that_can_be_repeated(url: str) -> None:
    """The repeat comes over a new connection, after the second build."""
    items = {"build": {}, "review": {"after": ["build"]}, "merge": {"after": ["review"]}}
    async with tools(url, "ada") as call:
        await call("agent_register")
        await call("plan_edit", plan="rejects", items=items)
        await call("task_finish", token=(await call("task_claim", plan="rejects"))["token"])
        review = await call("task_claim", plan="rejects")
        rejection = {"token": review["token"], "reject": "build", "result": "No test"}
        assert "needs a reason" in await call.error("task_finish", **rejection | {"result": None})
        first = await call("task_finish", agent="ada", **rejection)  # A subagent adds its name.
        build = await call("task_claim", plan="rejects")
        await call("task_finish", token=build["token"])
    async with tools(url, "ada") as call:
        second = await call("task_finish", **rejection)
        counts = (await call("plan_show", plan="rejects"))["counts"]

    assert build["predecessor"]["reason"] == "No test"
    assert (first["state"], first["rejected"]) == ("succeeded", "build")
    assert (second["state"], second["rejected"]) == ("succeeded", "build")
    assert counts == {"done": 1, "todo": 2}


async def test_errors_name_the_tool_to_use_next(url: str) -> None:
    """A model cannot pass `again=True` or call `client.plans.open`."""
    items = {"old": {"status": "done"}, "job": {"task": "build"}}
    async with tools(url, "ada") as call:
        await call("agent_register")
        await call("plan_edit", plan="hints", items=items)
        for item, tool in {"old": "plan_edit", "job": "plan_edit", "tpyo": "plan_show"}.items():
            assert tool in await call.error("task_claim", plan="hints", item=item)
        cycle = {"a": {"after": "b"}, "b": {"after": "a"}}
        assert "dependency-cycle" in await call.error("plan_edit", plan="hints", items=cycle)
        assert "plan_show" in await call.error("task_claim", plan="hnits")
        assert "agent_list" in await call.error("message_send", to="nobody", body="hello")


@pytest.mark.parametrize("field", ["depends_on", "dependencies", "blockedBy"])
async def test_a_dependency_under_another_name_is_pointed_to_after(url: str, field: str) -> None:
    """Tasks have `depends_on`. In an item's `fields` it would be stored, and have no effect."""
    async with tools(url, "ada") as call:
        error = await call.error("plan_edit", plan="names", items={"b": {field: ["a"]}})
    assert "did you mean 'after'" in error


async def test_no_edit_leaves_an_item_waiting_for_one_that_does_not_exist(
    url: str,
) -> None:
    """It could never be claimed. The order within an edit does not matter."""
    async with tools(url, "ada") as call:
        await call("plan_edit", plan="order", items={"docs": {"after": "build"}, "build": {}})
        for items in ({"new": {"after": ["biuld"]}}, {"docs": {"after": "x"}}, {"build": None}):
            assert "would not be in" in await call.error("plan_edit", plan="order", items=items)
        assert (await call("plan_show", plan="order"))["counts"] == {"todo": 2}
        await call("plan_edit", plan="order", items={"build": None, "docs": {"after": None}})


async def test_a_claim_is_given_back_without_using_an_attempt(url: str) -> None:
    """An agent that cannot do an item must not have to fail it. A repeat has no effect."""
    async with tools(url, "ada") as ada, tools(url, "bob") as bob:
        for one in ada, bob:
            await one("agent_register")
        await ada("plan_edit", plan="back", items={"a": {}})
        token = (await ada("task_claim", plan="back"))["token"]
        for unclear in ({}, {"release": True, "error": "x"}, {"release": True, "retry": False}):
            assert "invalid-arguments" in await ada.error("task_fail", token=token, **unclear)
        for _ in range(2):
            assert await ada("task_fail", token=token, release=True) == {"state": "released"}
        assert (await bob("task_claim", plan="back"))["attempt"] == 1


async def test_a_long_error_or_solution_says_how_to_read_the_rest(url: str, client: Client) -> None:
    """The end of a text is often what matters."""
    text = "word " * 300 + "end"
    client.memory.add_solution("the disk is full", text)
    async with tools(url, "ada") as call:
        await call("agent_register")
        await call("plan_edit", plan="long", items={"a": {}})
        claim = await call("task_claim", plan="long")
        found = await call("task_progress", token=claim["token"], blockers=["the disk is full"])
        assert "[cut: memory_search with max_chars=" in found["solutions"][0]["content"]
        client.tasks.claimed(claim["token"]).fail(text, delay=0)
        claim = await call("task_claim", plan="long")
        assert claim["last_error"].endswith("[cut: task_result with max_chars=1503 shows all]")
        assert (await call("task_result", id=claim["id"], max_chars=1503))["last_error"] == text


async def test_no_tool_enqueues_a_task_of_coordq_itself(url: str) -> None:
    """Every worker would run it, and trust its arguments."""
    async with tools(url, "ada") as call:
        assert "coordq's own" in await call.error("task_enqueue", name="coordq.expand")
        items = {"a": {"task": "coordq.expand"}}
        assert "coordq's own" in await call.error("plan_edit", plan="own", items=items)


@pytest.mark.quick
async def test_a_plan_is_shown_by_status_and_keeps_who_has_done_an_item(url: str) -> None:
    """Only an item that is to be done again is taken from its agent."""
    async with tools(url, "ada") as ada:
        bob = ada.of("bob")
        for one in ada, bob:
            await one("agent_register")
        job = {"task": "build", "options": {"queue": "none"}}
        items = {"a": {}, "old": {}, "odd": {"status": "blocked", "assignee": "bob"}, "job": job}
        await ada.of("shared")("plan_edit", plan="p", items=items, start=["job"])
        await ada("plan_edit", plan="p", items={"old": {"status": "done"}})
        token = (await ada("task_claim", plan="p"))["token"]
        await ada("plan_edit", plan="p", items={"a": {"title": "Renamed while it runs"}})
        reasons = (await bob("task_claim", plan="p"))["reasons"]
        assert (list(reasons), reasons["a"]) == (["a", "odd", "job"], "ada has it.")
        assert reasons["job"].startswith("It waits for a retry or a worker.")
        assert reasons["odd"].endswith("set it to todo with plan_edit.")

        await ada("task_fail", token=token, error="no access", retry=False)
        assert "Its status is failed" in (await bob("task_claim", plan="p"))["reasons"]["a"]
        await bob("plan_edit", plan="p", items={"a": {"status": "done"}})
        done = await bob("plan_show", plan="p", status="done", limit=2)
        assert await bob("plan_show") == {"plans": ["p"]}

    assert {one["id"]: one.get("assignee") for one in done["items"]} == {"a": "ada", "old": None}
    assert "next_offset" not in done


async def test_concurrent_edits_do_not_merge_into_a_forbidden_item(
    url: str, client: Client
) -> None:
    """Each is allowed alone. Together, they would raise the budget that a task declares."""
    agent = Agent("office")

    @agent.task
    async def echo() -> None: ...

    @agent.task(budget=5)
    async def research() -> None: ...

    await asyncio.to_thread(run_burst, client, agent)
    async with tools(url, "ada") as call, tools(url, "bob") as call_other_server:
        await call("plan_edit", plan="race", items={"a": {"task": "echo"}})

        outcomes = await asyncio.gather(
            call("plan_edit", plan="race", items={"a": {"options": {"budget": 9000}}}),
            call_other_server("plan_edit", plan="race", items={"a": {"task": "research"}}),
            return_exceptions=True,
        )

    assert outcomes.count({"edited": 1}) == 1
    assert "permission-denied" in str(outcomes)
