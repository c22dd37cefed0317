"""Several coding agents on one plan: their names, their mail, and work that changes hands."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator

import pytest

import coordq
from coordq import Client
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.errors import InvalidInput, Refused
from coordq.interfaces.mcp import names
from coordq.interfaces.mcp.answer_size import ANSWER_MAX, encode
from tests.interfaces.mcp.in_process import tools
from tests.work.claims.test_claimed_tasks import root

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def team_url(redis_url: str) -> str:
    return f"{redis_url}?ns=team-{coordq.new_id()}&shards=3"


@pytest.fixture(scope="module")
def fleet(team_url: str) -> Iterator[Client]:
    with coordq.connect(team_url) as client:
        yield client


async def test_one_of_many_clients_gets_a_name(url: str) -> None:
    """Agents with the same instructions start together, and choose the same name."""
    async with coordq.connect_async(url) as client:
        attempts = [names.reserve(client, "coder", names.new_stdio_owner(), 60) for _ in range(20)]
        outcomes = await asyncio.gather(*attempts, return_exceptions=True)

    assert sum(isinstance(outcome, Refused) for outcome in outcomes) == 19


async def test_a_name_in_use_is_refused_over_http(team_url: str, fleet: Client) -> None:
    """With a shared token, only the client knows whether it is the one that has registered."""
    fleet.agents.register("program", ttl=600)
    async with tools(team_url) as shared, tools(team_url, "ada") as ada:
        await shared("agent_register", agent="coder", role="lead")
        await ada("agent_register")

        for name in ("coder", "program", "program"):
            assert "name-in-use" in await shared.error("agent_register", agent=name)
        assert fleet.agents.get("coder").role == "lead"
        await shared("agent_register", agent="coder", resume=True)
        assert "name-in-use" in await shared.error("agent_register", agent="ada", resume=True)
        assert "name-in-use" in await shared.error("message_read", agent="ada")


async def test_an_item_changes_hands_with_its_note(team_url: str, fleet: Client) -> None:
    """Assignments are followed, a forgotten token is found, and nothing expires over a weekend."""
    items = {"free": {}, "bobs": {"assignee": "bob"}, "adas": {"assignee": "ada"}}
    async with tools(team_url, "ada") as ada, tools(team_url, "bob") as bob:
        await ada("agent_register")
        await bob("agent_register")
        await ada("plan_edit", plan="hands", items=items)
        own, free, nothing = [await ada("task_claim", plan="hands") for _ in range(3)]
        assert (own["item"]["id"], free["item"]["id"]) == ("adas", "free")
        assert "assigned to bob" in nothing["reasons"]["bobs"]
        assert nothing["reasons"]["adas"].startswith("You have it")
        assert {one["token"] for one in nothing["unfinished"]} == {own["token"], free["token"]}
        listed = await bob("task_list", state="running", queue="plan-items")
        assert [task["holder"] for task in listed["tasks"]] == ["ada", "ada"]

        await ada("task_progress", token=own["token"], done=65, total=100)
        await ada("task_progress", token=own["token"], message="testing")
        for _ in range(2):
            await ada("task_fail", token=own["token"], release=True, note="see branch refunds")
        assert "assigned to ada" in await bob.error("task_claim", plan="hands", item="adas")
        await bob("plan_edit", plan="hands", items={"adas": {"assignee": None}})
        taken = await bob("task_claim", plan="hands", item="adas")
        left = taken["predecessor"]
        assert (left["agent"], left["note"], left["done"]) == ("ada", "see branch refunds", 65)
        await bob("task_finish", token=taken["token"])
        await ada("task_finish", token=free["token"])
        edit = {"bobs": {"status": "completed"}}
        assert "Use 'done'" in await bob.error("plan_edit", plan="hands", items=edit)

    with fleet.plans.open("hands", me="cy") as plan, pytest.raises(InvalidInput, match="'done'"):
        plan["bobs"].update(status="completed")
    prefix = root(fleet, own["id"])
    for key in (f"{prefix}t:{own['id']}", keys.progress(prefix, own["id"])):
        assert fleet.engine.execute(shard_of(own["id"]), "TTL", key) > 30 * 86_400


async def test_mail_is_announced_and_arrives_whole_in_small_answers(
    team_url: str, fleet: Client
) -> None:
    """A message that had no room in many answers must not become a dead letter."""
    bodies = [f"{number} {'x' * 30_000}" for number in range(12)]
    bodies.insert(3, "語" * 70_000)
    async with tools(team_url) as call:
        await call("agent_register", agent="reader")
        fleet.tasks.enqueue("a", queue="mail")
        token = (await call("task_claim", agent="reader", queues=["mail"]))["token"]
        fleet.bus.broadcast("stop")
        assert (await call("task_progress", token=token))["unread_messages"] == 1
        assert "unread_messages" not in await call("message_read", agent="reader")
        for body in bodies:
            fleet.bus.send("reader", body)

        received: list[str] = []
        text = ""
        answer = await call("task_progress", token=token)
        while "unread_messages" in answer:
            assert answer["unread_messages"] == len(bodies) - len(received)
            answer = await call("message_read", agent="reader", cursor=answer.get("cursor"))
            assert len(encode(answer)) <= ANSWER_MAX
            (message,) = answer["messages"]
            text += message.get("text", "")
            if "cursor" not in answer:
                received.append(message.get("body") or json.loads(text))
        assert "unread_messages" not in await call("task_finish", token=token)

    assert [body[:3] for body in received] == [body[:3] for body in bodies]
    assert received == bodies


async def test_large_arguments_and_results_come_in_parts(team_url: str, fleet: Client) -> None:
    """What an answer leaves out can still be read."""
    value = {"patch": "x" * 60_000}
    fleet.tasks.enqueue("a", value, queue="large")
    async with tools(team_url) as call:
        await call("agent_register", agent="patcher")
        claim = await call("task_claim", agent="patcher", queues=["large"])
        args = [await call("task_claim", token=claim["token"], part=part) for part in (1, 2, 3)]
        await call("task_finish", token=claim["token"], result=value)
        cut, *result = [
            await call("task_result", id=claim["id"], max_chars=10**6, part=part)
            for part in range(4)
        ]

    assert all("cut" in one and len(encode(one)) <= ANSWER_MAX for one in (claim, cut))
    assert json.loads("".join(part["text"] for part in args)) == value
    assert json.loads("".join(part["text"] for part in result))["result"] == value


async def test_a_client_gets_the_mail_of_whom_it_replaces_but_not_its_own_broadcast(
    url: str, client: Client
) -> None:
    """The rules are those of workers."""
    async with tools(url, "ada") as ada, tools(url, "bob") as bob:
        await ada("agent_register")
        await bob("agent_register")
        await ada("message_send", to="*", body="hands off")
        client.bus.send("bob", "unread")
        client.agents.set_stand_in("bob", "ada")

        answer = await ada("message_read", wait=30)

    assert [message["body"] for message in answer["messages"]] == ["unread"]
    assert "unread_messages" not in answer


async def test_only_its_assignee_can_claim_a_task(url: str, client: Client) -> None:
    """The other agent fits as well, and asks first."""
    async with tools(url, "ada") as ada, tools(url, "bob") as bob:
        await ada("agent_register")
        await bob("agent_register")
        task = await ada("task_enqueue", name="review", assignee="bob")

        assert "token" not in await ada("task_claim")
        assert "token" in await bob("task_claim")
    assert client.tasks.get(task["id"]).spec.assignee == "bob"
