"""A lead waits for its team over MCP, and a restricted token stays out of a tenant's plan."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.errors import InvalidInput, TaskFailed
from coordq.testing import InProcessWorker
from tests.fixtures.commands import Shell
from tests.interfaces.mcp.in_process import tools

pytestmark = pytest.mark.integration

agent = coordq.Agent("app")


@agent.task
async def scan(ctx: coordq.Context) -> str:
    return f"as {ctx.tenant}"


@pytest.mark.parametrize("tool", ["plan_show", "task_claim", "task_result"])
@pytest.mark.parametrize("to", ["ada", "*"])
async def test_a_new_message_ends_one_waiting_call(url: str, tool: str, to: str) -> None:
    """The second call waits for the task, although the message is still unread."""
    async with tools(url, "ada") as ada, tools(url, "bob") as bob:
        await ada("agent_register")
        await bob("plan_edit", plan="p", items={"a": {"assignee": "bob"}, "b": {"after": ["a"]}})
        await bob("agent_register")
        claim = await bob("task_claim", plan="p")
        arguments = {"id": claim["id"]} if tool == "task_result" else {"plan": "p"}
        for _ in range(2):
            await bob("message_send", to=to, body="stop")
            answer = await asyncio.wait_for(ada(tool, wait=50, **arguments), 40)
            assert answer["unread_messages"]

        waiting = asyncio.ensure_future(ada(tool, wait=50, **arguments))
        await ada(tool, wait=1.2, **arguments)
        assert not waiting.done()
        await bob("task_finish", token=claim["token"], result="built")

        assert "built" in str(await waiting)


async def test_the_lead_gets_the_blocker_with_the_event(url: str) -> None:
    """A token that may only read can wait too."""
    async with tools(url, "ada") as ada:
        lead = ada.of("viewer")
        await ada("agent_register")
        await ada("plan_edit", plan="p", items={"a": {}})
        cursor = (await lead("plan_show", plan="p"))["cursor"]
        token = (await ada("task_claim", plan="p"))["token"]
        assert "events" not in await lead("plan_show", plan="p", cursor=cursor, wait=0.1)
        await ada("task_progress", token=token, blockers=["Which style?"])

        answer = await lead("plan_show", plan="p", cursor=cursor, wait=50)

        assert answer["events"] == [
            {"item": "a", "kind": "blocked", "agent": "ada", "blockers": ["Which style?"]}
        ]
        assert answer["outcomes"]["a"]["progress"]["blockers"] == ["Which style?"]
        assert "events" not in await lead("plan_show", plan="p", cursor=answer["cursor"])


async def test_messages_have_a_time_and_a_sender_learns_of_an_offline_receiver(
    url: str, client: Client, shell: Shell
) -> None:
    """The receiver has registered from a shell."""
    shell.line("agent", "register", "sam", "--ttl", "1h")
    async with tools(url, "ada") as ada:
        await ada("agent_register")
        assert "note" not in await ada("message_send", to="sam", body="one")
        client.agents.unregister("sam")
        assert "sam is offline" in (await ada("message_send", to="sam", body="two"))["note"]
        assert "sam is offline" in shell("bus", "publish", "@sam", "--text", "three").stderr
        shell.line("bus", "publish", "@ada", "--text", "hello")

        (message,) = (await ada("message_read"))["messages"]

    assert {"sent_at", "age"} <= message.keys()
    read = shell("bus", "tail", "@sam", "--group", "@sam", "--count", "3").stdout
    assert [line.split()[-1] for line in read.splitlines()] == ["one", "two", "three"]


@pytest.mark.parametrize("how", ["run", "start", "option"])
async def test_a_restricted_token_cannot_use_the_plan_of_a_tenant(
    url: str, client: Client, how: str
) -> None:
    """No worker runs the plan yet. A token without restrictions still can."""
    with client.plans.open("p", me="lead") as plan:
        options = {"tenant": "acme"} if how == "option" else {}
        plan.update(
            {
                "job": {"task": "scan", "options": options},
                "manual": {"options": options},
                "free": {},
            }
        )
        claim = plan.claim("manual")
        assert claim
        if how == "start":
            plan.start("job", tenant="acme")
    if how == "run":
        client.plans.run("p", tenant="acme")
    calls: list[tuple[str, dict[str, Any]]] = [
        ("plan_show", {}),
        ("plan_show", {"item": "job", "cursor": "0-0"}),
        ("plan_edit", {"items": {"extra": {"task": "scan"}}}),
        ("plan_edit", {"start": ["job"]}),
        ("task_claim", {}),
    ]
    async with tools(url, "narrow") as narrow:
        await narrow("agent_register")

        for tool, arguments in calls:
            assert "runs for a tenant" in await narrow.error(tool, plan="p", **arguments)

        assert await narrow("plan_show") == {"plans": []}
        assert "task-not-found" in await narrow.error("task_cancel", id=claim.id)
        assert (await narrow("task_list", queue="plan-items"))["tasks"] == []
        assert len((await narrow.of("ada")("plan_show", plan="p"))["items"]) == 3


async def test_a_plan_that_a_restricted_token_has_edited_runs_for_no_tenant(
    url: str, client: Client
) -> None:
    """That holds after a trim, until somebody has checked the plan."""
    async with InProcessWorker(client, agent), tools(url, "narrow") as narrow:
        await narrow("plan_edit", plan="p", items={"extra": {"task": "scan"}})
        with client.plans.open("p", me="lead") as plan:
            plan.trim()

            with pytest.raises(InvalidInput, match="restricted token 'narrow'"):
                plan.start("extra", tenant="acme")
            with pytest.raises(TaskFailed, match="restricted token 'narrow'"):
                await asyncio.to_thread(client.plans.run("p", tenant="acme").result, 60)

            plan.register("restricted-editor").set("")
        task_ids = await asyncio.to_thread(client.plans.run("p", tenant="acme").result, 60)

    assert client.tasks.result(task_ids["extra"]) == "as acme"


async def test_a_claim_of_a_restricted_token_closes_the_plan_to_tenants(
    url: str, client: Client
) -> None:
    """The tenant's task would read the token's result. Its claim is listed while no tenant runs."""
    with client.plans.open("p", me="lead") as plan:
        plan.update({"gate": {}, "job": {"task": "scan", "after": ["gate"]}})
        plan.sync()
        async with tools(url, "narrow") as narrow:
            await narrow("agent_register")
            await narrow("task_finish", token=(await narrow("task_claim", plan="p"))["token"])
            assert len((await narrow("task_list", queue="plan-items"))["tasks"]) == 1

        with pytest.raises(InvalidInput, match="restricted token 'narrow'"):
            plan.start("job", tenant="acme")


async def test_a_reviewer_is_told_what_its_edit_repeats(url: str) -> None:
    """The lead gets the result of the rejecting review, and a failed plan says that it is stuck."""
    rejection = {"build": {"status": "todo", "reason": "No test"}}
    async with tools(url, "ada") as ada:
        await ada("agent_register")
        await ada("plan_edit", plan="p", items={"build": {}, "review": {"after": ["build"]}})
        await ada("task_finish", token=(await ada("task_claim", plan="p"))["token"])
        review = await ada("task_claim", plan="p")
        cursor = (await ada("plan_show", plan="p"))["cursor"]

        by_other = await ada.of("bob")("plan_edit", plan="p", items=rejection)
        by_holder = await ada("plan_edit", plan="p", items=rejection)
        await ada("task_finish", token=review["token"], result="rejected")

        assert "ada holds review: if that is you" in by_other["note"]
        assert by_holder["note"] == "These items will be repeated: review."
        news = await ada("plan_show", plan="p", cursor=cursor)
        assert news["outcomes"]["review"]["result"] == "rejected"
        build = await ada("task_claim", plan="p")
        await ada("task_fail", token=build["token"], error="Impossible", retry=False)
        assert "cannot continue" in (await ada("task_claim", plan="p"))["note"]
