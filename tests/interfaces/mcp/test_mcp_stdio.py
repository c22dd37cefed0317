"""`coordq mcp` over stdio: it keeps claims for as long as its client lives."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client
from tests.interfaces.mcp.support import command, over_stdio
from tests.pages import DOCS
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until, wait_until_async
from tests.work.claims.test_claimed_tasks import root
from tests.work.worker.process_tree import ProcessTree

pytestmark = pytest.mark.integration
ROOT = Path(__file__).parents[3]


class PlanClient(ProcessTree):
    ready_text = "claimed"

    def __init__(self, folder: Path, url: str, name: str, gate: Path) -> None:
        super().__init__(folder)
        self._arguments = [url, name, str(gate)]

    def command(self) -> list[str]:
        module = "tests.interfaces.mcp.plan_client"
        return [
            "/usr/bin/env",
            f"PYTHONPATH={ROOT}",
            sys.executable,
            "-um",
            module,
            *self._arguments,
        ]


def test_three_clients_finish_a_plan_once_although_one_is_killed(
    client: Client, url: str, tmp_path: Path
) -> None:
    """The killed client holds an item that others depend on, so the plan needs it to come back."""
    names = [f"item-{number}" for number in range(20)]
    with client.plans.open("release", me="planner") as plan, ExitStack() as running:
        for number, name in enumerate(names):
            plan.add(name, capabilities=["python"], after=[names[number % 3]] if number > 2 else [])
        plan.sync()
        agents = {
            name: PlanClient(tmp_path, url, name, tmp_path / "gate")
            for name in ("ada", "bob", "eve")
        }
        for one in agents.values():
            running.push(one.start(ready=False))
        for one in agents.values():
            one.wait_for("claimed")
        victim = agents.pop("eve")
        victim.signal(signal.SIGKILL)
        (tmp_path / "gate").touch()

        assert [one.wait(120) for one in agents.values()] == [0, 0]
        finishers = [
            (item, name)
            for name, one in agents.items()
            for item in re.findall(r"finished (\S+)", one.log())
        ]
        assert sorted(item for item, _ in finishers) == sorted(names)
        plan.refresh()
        for item, name in finishers:
            assert (plan[item].status, client.tasks.result(str(plan[item].task_id))) == (
                "done",
                name,
            )
        ((item, task_id),) = re.findall(r"claimed (\S+) as (\S+)", victim.log())
        assert plan[item].task_id == task_id
        assert client.agents.get("eve").state == "offline"


@pytest.mark.long
async def test_a_claim_outlives_its_lease_while_the_client_lives(client: Client, url: str) -> None:
    """A model may think for longer than any lease, and calls no tool meanwhile."""
    task = client.tasks.enqueue("review", capabilities=["python"])
    async with over_stdio(url, "--me", "ada") as call:
        await call("agent_register", capabilities=["python"])
        claim = await call("task_claim", lease=3)

        assert client.tasks.claim(me="bob", capabilities=["python"], wait=4) is None
        again = await call("task_claim")
        assert [one["token"] for one in again["unfinished"]] == [claim["token"]]
        await call("task_finish", token=claim["token"], result=1)
        assert "unfinished" not in await call("task_claim")
    assert (task.result(), task.describe().attempt) == (1, 1)


@pytest.mark.long
async def test_a_restarted_client_takes_over_its_claims(client: Client, url: str) -> None:
    """The server gives back exactly the claims that it renews, which shows without a wait."""
    task = client.tasks.enqueue("review")
    assert client.tasks.claim(me="ada", lease=3600)
    async with over_stdio(url) as call:
        assert len((await call("agent_register", agent="ada"))["unfinished"]) == 1
        assert task.describe().state == "running"

    assert task.describe().state == "ready"


@pytest.mark.long
async def test_a_client_is_not_reminded_of_a_task_that_it_was_told_to_stop(
    client: Client, url: str
) -> None:
    """The next renewal, which would notice it too, may be hours away."""
    task = client.tasks.enqueue("review")
    async with over_stdio(url, "--me", "ada") as call:
        await call("agent_register")
        claim = await call("task_claim", lease=3600)
        task.cancel()
        assert "task-cancelled" in await call.error("task_progress", token=claim["token"])
        assert "unfinished" not in await call("task_claim")


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=["term", "kill"])
def test_the_task_of_a_server_that_is_ended_goes_to_the_next_agent(
    client: Client, url: str, number: int
) -> None:
    """After SIGTERM it is given back; after SIGKILL, when its lease has passed."""
    task = client.tasks.enqueue("review")
    client.agents.register("ada")
    hello = {
        "protocolVersion": "2025-06-18",
        "capabilities": {},
        "clientInfo": {"name": "t", "version": "1"},
    }
    arguments = {"lease": 1 if number == signal.SIGKILL else 3600}
    requests: list[dict[str, Any]] = [
        {"id": 1, "method": "initialize", "params": hello},
        {"method": "notifications/initialized"},
        {"id": 2, "method": "tools/call", "params": {"name": "task_claim", "arguments": arguments}},
    ]
    pipe = subprocess.PIPE
    with subprocess.Popen(command(url, "--me=ada"), stdin=pipe, stdout=pipe, text=True) as server:
        assert server.stdin
        assert server.stdout
        for request in requests:
            print(json.dumps({"jsonrpc": "2.0", **request}), file=server.stdin, flush=True)
        answers = [json.loads(server.stdout.readline()) for _ in range(2)]
        assert answers[1]["result"]["structuredContent"]["id"] == task.id
        server.send_signal(number)
        assert server.wait(60) == (0 if number == signal.SIGTERM else -number)

    claimed = client.tasks.claim(me="bob", wait=60)
    assert claimed
    assert claimed.id == task.id


@pytest.mark.long
async def test_a_server_that_starts_without_redis_says_so_and_recovers(
    proxy: LossyProxy, namespace: str
) -> None:
    """Clients start a server once; if it exited, the tools would be gone for the whole session."""
    proxy.refuse()
    async with over_stdio(
        f"{proxy.url}?ns={namespace}", "--redis-timeout=0.2", "--read-only"
    ) as call:
        assert (await call.error("memory_search")).startswith("redis-unreachable")
        assert "--read-only" in await call.error("memory_create", content="x")
        assert "memory_create" not in await call.names()
        proxy.accept()

        async def works() -> bool:
            return not (await call.client.call_tool("memory_search", {})).is_error

        await wait_until_async(works)


@pytest.mark.long
@pytest.mark.parametrize("tool", ["task_claim", "message_read"])
async def test_what_a_cancelled_call_has_taken_is_given_back(
    client: Client, proxy: LossyProxy, namespace: str, tool: str
) -> None:
    """Users interrupt their agents, and clients time out, also while Redis is answering."""
    async with over_stdio(f"{proxy.url}?ns={namespace}", "--me=ada") as call:
        await call("agent_register")
        task = client.tasks.enqueue("review", {"text": "held back"})
        client.bus.publish("@ada", "held back")
        proxy.stall(b"held back")
        arguments = {"lease": 3600} if tool == "task_claim" else {}
        pending = asyncio.ensure_future(call(tool, wait=50, **arguments))
        await asyncio.to_thread(wait_until, lambda: proxy.stalled)
        pending.cancel()
        await asyncio.wait([pending])
        await call.names()  # the server has read the cancel before this request
        proxy.resume()

        assert "held back" in str(await call(tool, wait=20))
        assert (task.describe().attempt, task.describe().crashes) == (int(tool == "task_claim"), 0)


@pytest.mark.long
async def test_messages_are_acknowledged_by_the_next_call(client: Client, url: str) -> None:
    """A client that exits right after reading may never have seen the answer."""
    async with over_stdio(url, "--me=ada") as call:
        await call("agent_register")
        client.bus.publish("@ada", "stop")
        assert "stop" in str(await call("message_read", wait=50))

    async with over_stdio(url, "--me=ada") as call:
        assert (await call("agent_register"))["unread_messages"] == 1
        assert "stop" in str(await call("message_read", wait=50))
        assert "unread_messages" not in await call("agent_list")
        assert client.bus.channel("@ada").entries == 0


@pytest.mark.long
async def test_parallel_reads_return_each_message_once(client: Client, url: str) -> None:
    """Models often make several tool calls at the same time."""
    async with over_stdio(url, "--me=ada") as call:
        await call("agent_register")
        for number in range(12):
            client.bus.publish("@ada", number)
        read = []
        while len(read) < 12:
            answers = await asyncio.gather(*(call("message_read", limit=2) for _ in range(2)))
            read += [message["body"] for answer in answers for message in answer["messages"]]

        assert sorted(read) == list(range(12))


@pytest.mark.long
async def test_an_agent_goes_on_when_another_client_of_its_name_exits(
    url: str, client: Client
) -> None:
    """Users open a second window with the same configuration."""
    async with over_stdio(url, "--me=ada") as call:
        await call("agent_register", capabilities=["python"])
        async with over_stdio(url, "--me=ada") as other:
            assert "name-in-use" in await other.error("agent_register")
            await other("agent_register", agent="ada-2")
            await other("message_send", to="ada", body="hello")

        assert client.agents.get("ada").state == "external"
        assert (await call("message_read"))["messages"][0]["sender"] == "ada-2"


@pytest.mark.long
async def test_an_answer_with_half_a_surrogate_pair_does_not_end_the_server(url: str) -> None:
    """It cannot be written as UTF-8, and errors repeat what the caller has sent."""
    async with over_stdio(url) as call, asyncio.timeout(60):
        assert "?" in (await call("plan_edit", plan="p", start=r'["\ud800"]'))["not_started"]


@pytest.mark.long
def test_the_example_of_the_guide_works_through_its_plan(url: str) -> None:
    """The guide's program is the first thing that a user tries."""
    program = DOCS / "examples/agents/mcp_client.py"
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = os.environ | {"COORDQ_URL": url, "PATH": path}

    output = subprocess.check_output([sys.executable, program], env=environment, text=True)

    assert output.splitlines() == [
        "working on: Add the endpoint",
        "working on: Describe the endpoint",
        "{'done': 2}",
        "The endpoint for refunds needs an idempotency key.",
    ]


@pytest.mark.long
async def test_the_tools_that_read_need_no_right_to_write_in_redis(
    new_server: Callable[..., Server],
) -> None:
    """Nobody has copied the item's new status into the plan, and this server cannot either."""
    redis = new_server()
    redis.ask("ACL", "SETUSER", "viewer", "on", ">secret", "~*", "&*", "+@all", "-@write")
    with coordq.connect(redis.url) as client:
        with client.plans.open("p", me="ada") as plan:
            plan.update({"a": {}, "b": {"task": "build"}})
            claim, waiting = plan.claim("a"), plan.start("b")
        assert claim
        claim.finish("merged")
        one_node = coordq.Flow("f")
        one_node.task("a")
        flow = client.flows.run(one_node)
        client.memory.add("Fridays are busy.")

    async with over_stdio(redis.url.replace("//", "//viewer:secret@"), "--read-only") as call:
        assert (await call("plan_show", plan="p"))["counts"] == {"done": 1, "queued": 1}
        assert (await call("plan_show", plan="p", item="a"))["outcome"]["result"] == "merged"
        assert (await call("task_result", id=waiting.id))["state"] == "ready"
        assert (await call("task_result", id=flow.id))["nodes_left"] == 1
        assert (await call("memory_search", query="Fridays"))["entries"]
        assert await call("agent_list") == {"tasks": [], "agents": [], "has_more": False}


@pytest.mark.long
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
