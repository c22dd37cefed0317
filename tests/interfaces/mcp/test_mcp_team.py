"""Several coding agents on one plan: their names, their mail, and work that changes hands."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import coordq
from coordq import Client
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.errors import InvalidInput, Refused
from coordq.interfaces.mcp import names
from coordq.interfaces.mcp.answer_size import ANSWER_MAX, encode
from coordq.testing import run_burst
from tests.interfaces.mcp.support import TOKENS, MCPServerProcess, over_stdio
from tests.work.claims.test_claimed_tasks import root

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def team_url(redis_url: str) -> str:
    return f"{redis_url}?ns=team-{coordq.new_id()}&shards=3"


@pytest.fixture(scope="module")
def fleet(team_url: str) -> Iterator[Client]:
    with coordq.connect(team_url) as client:
        yield client


@pytest.fixture(scope="module")
def server(team_url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MCPServerProcess]:
    folder = tmp_path_factory.mktemp("team")
    with MCPServerProcess(folder, team_url, "--allow-claim=draft_*") as server:
        yield server
        assert "Traceback" not in server.log()


async def test_one_of_many_clients_gets_a_name(url: str) -> None:
    """Agents with the same instructions start together, and choose the same name."""
    async with coordq.connect_async(url) as client:
        attempts = [names.reserve(client, "coder", names.new_stdio_owner(), 60) for _ in range(20)]
        outcomes = await asyncio.gather(*attempts, return_exceptions=True)

    assert sum(isinstance(outcome, Refused) for outcome in outcomes) == 19


async def test_a_name_in_use_is_refused_over_http(server: MCPServerProcess, fleet: Client) -> None:
    """With a shared token, only the client knows whether it is the one that has registered."""
    fleet.agents.register("program", ttl=600)
    async with server.connect() as shared, server.connect("ada") as ada:
        await shared("agent_register", agent="coder", role="lead")
        await ada("agent_register")

        for name in ("coder", "program", "program"):
            assert "name-in-use" in await shared.error("agent_register", agent=name)
        assert fleet.agents.get("coder").role == "lead"
        await shared("agent_register", agent="coder", resume=True)
        assert "name-in-use" in await shared.error("agent_register", agent="ada", resume=True)
        assert "name-in-use" in await shared.error("message_read", agent="ada")


async def test_a_name_and_its_work_return_after_a_restart(url: str, client: Client) -> None:
    """A second client gets neither while the first lives, and both as soon as it was killed."""
    async with over_stdio(url) as second:
        async with over_stdio(url) as first:
            registered = await first("agent_register", agent="coder")
            assert registered["namespace"] == client.namespace
            await first("plan_edit", plan="p", items={"api": {}})
            token = (await first("task_claim", plan="p"))["token"]
            assert "name-in-use" in await second.error("agent_register", agent="coder", resume=True)
            assert "name-in-use" in await second.error("message_read", agent="coder")
            owner = client.engine.execute(0, "GET", f"{root(client)}agent-owner:coder")
            os.kill(int(owner.split()[1]), signal.SIGKILL)
        (held,) = (await second("agent_register", agent="coder"))["unfinished"]
        assert held["token"] == token
        await second("task_progress", token=token, message="on branch api")

    async with over_stdio(url) as third:
        await third("agent_register", agent="coder")
        advice = await third.error("task_finish", token=token)
        assert "call task_claim with plan='p' and item='api'" in advice
        claim = await third("task_claim", plan="p", item="api")
        assert claim["predecessor"]["note"] == "on branch api"


async def test_an_item_changes_hands_with_its_note(server: MCPServerProcess, fleet: Client) -> None:
    """Assignments are followed, a forgotten token is found, and nothing expires over a weekend."""
    items = {"free": {}, "bobs": {"assignee": "bob"}, "adas": {"assignee": "ada"}}
    async with server.connect("ada") as ada, server.connect("bob") as bob:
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
    server: MCPServerProcess, fleet: Client
) -> None:
    """A message that had no room in many answers must not become a dead letter."""
    bodies = [f"{number} {'x' * 30_000}" for number in range(12)]
    bodies.insert(3, "語" * 70_000)
    async with server.connect() as call:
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


async def test_large_arguments_and_results_come_in_parts(
    server: MCPServerProcess, fleet: Client
) -> None:
    """What an answer leaves out can still be read."""
    value = {"patch": "x" * 60_000}
    fleet.tasks.enqueue("a", value, queue="large")
    async with server.connect() as call:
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


async def test_only_the_operator_opens_the_tasks_of_workers(
    server: MCPServerProcess, fleet: Client
) -> None:
    """An agent chooses its own profile, so naming a task there cannot be enough."""
    agent = coordq.Agent("mailer")

    @agent.task
    def send_mail() -> None: ...

    @agent.task
    def draft_mail() -> None: ...

    await asyncio.to_thread(run_burst, fleet, agent)
    send_mail.enqueue(fleet)
    draft_mail.enqueue(fleet)
    async with server.connect() as call:
        await call("agent_register", agent="eve", tasks=["send_mail", "draft_mail"])

        assert (await call("task_claim", agent="eve"))["name"] == "draft_mail"
        assert not (await call("task_claim", agent="eve"))["claimed"]


async def test_a_token_lists_only_its_own_tasks(tmp_path: Path, url: str, client: Client) -> None:
    """It hears neither of other tasks, nor of the mail of an agent that has its name."""
    own = client.tasks.enqueue("a", tenant="shop")
    client.tasks.enqueue("b", tenant="shop")
    client.tasks.enqueue("a", tenant="rival")
    client.tasks.enqueue("a")
    with client.bus.subscribe("@ada"):
        client.bus.send("ada", "hello")
    server = MCPServerProcess(tmp_path, url)
    (tmp_path / "tokens.txt").write_text(f"ada read {TOKENS['ada']} tenant=shop tasks=a")
    with server:
        async with server.connect("ada") as call:
            listed = await call("task_list")

    task = {"id": own.id, "name": "a", "state": "ready", "queue": "default"}
    assert listed == {"tasks": [task], "has_more": False}
