"""Tests that workers register their agents, answer pings for them, and unregister them."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import textwrap
from pathlib import Path

import pytest

from coordq import Client, connect
from coordq.engine.async_engine import open_async_engine
from coordq.errors import InvalidOption
from coordq.fleet.agents.services import AgentMonitor
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from tests.fixtures.processes import NewWorker
from tests.fleet.agents.agent_states import state, wait_until_hosted
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient

CRITIC = """
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.context import Context

    agent = Agent(
        "critic",
        role="reviewer",
        capabilities={"python"},
        persona={"role": "a careful reviewer", "voice": "short", "limits": ["no code"]},
        interests="tests and types",
        weight=2,
        stand_ins=["tester"],
    )

    @agent.task
    async def who(ctx: Context) -> str:
        return ctx.persona.prompt() if ctx.persona else "nobody"

    @agent.task(isolation="process")
    def who_apart(ctx: Context) -> str:
        return ctx.persona.voice if ctx.persona else "nobody"
"""


@pytest.fixture
def both(tmp_path: Path) -> tuple[str, ...]:
    """The targets of a worker with two agents."""
    file = tmp_path / "critic.py"
    file.write_text(textwrap.dedent(CRITIC))
    return str(tmp_path / "tester.py"), str(file)


def test_worker_registers_and_unregisters_its_agents(
    new_worker: NewWorker, client: Client, both: tuple[str, ...]
) -> None:
    """The whole definition is published, and stays when the worker has ended."""
    worker = new_worker(targets=both, concurrency=3)
    wait_until(lambda: state(client, "critic") and client.agents.get("critic").version, what="it")
    wait_until_hosted(client, "critic", "tester")
    view = client.agents.get("critic")

    worker.signal(signal.SIGTERM)
    assert worker.wait() == 0

    assert (view.role, view.capabilities, view.tasks) == (
        "reviewer",
        frozenset({"python"}),
        frozenset({"who", "who_apart"}),
    )
    assert (view.weight, view.stand_ins, view.slots) == (2, ("tester",), 3)
    assert view.persona["voice"] == "short"
    assert [one.name for one in client.agents.find(text="types", state="all")] == ["critic"]
    assert {state(client, "critic"), state(client, "tester")} == {"offline"}
    kinds = [
        event.kind for event in ShardClient(client.engine).events() if event.subject == "critic"
    ]
    assert kinds == ["agent-registered", "agent-left"]


@pytest.mark.long
def test_handler_receives_the_persona_of_its_agent(
    new_worker: NewWorker, client: Client, both: tuple[str, ...]
) -> None:
    """In the worker, and in a process of its own."""
    new_worker(targets=both)

    assert client.tasks.run("who", timeout=20) == (
        "You are a careful reviewer.\nYour voice: short.\nYour limits: no code."
    )
    assert client.tasks.run("who_apart", timeout=20) == "short"


@pytest.mark.long
def test_ping_is_answered_by_every_child_with_the_agent(
    new_worker: NewWorker, client: Client
) -> None:
    """The answer comes from the event loop that runs the handlers."""
    new_worker(processes=2)
    wait_until_hosted(client, "tester")
    client.agents.register("ann")

    pings = {ping.name: ping for ping in client.fleet.ping(timeout=60)}

    tester = pings["tester"]
    assert (tester.ok, tester.replies, tester.silent) == (True, 2, ())
    assert tester.best_ms is not None
    assert tester.worst_ms is not None
    assert 0 < tester.best_ms <= tester.worst_ms
    assert (pings["ann"].state, pings["ann"].replies, pings["ann"].silent) == ("external", 0, ())


@pytest.mark.long
def test_ping_reports_a_stopped_child_as_silent(new_worker: NewWorker, client: Client) -> None:
    """Its parent still sends heartbeats, which says nothing about the child."""
    worker = new_worker(processes=2, stall_after_s=600.0)
    wait_until_hosted(client, "tester")
    served = re.search(r"child (\d+) \(pid (\d+)\) serves", worker.log())
    assert served is not None
    number, stopped = served[1], int(served[2])
    os.kill(stopped, signal.SIGSTOP)
    try:
        (ping,) = client.fleet.ping(timeout=6.0)
    finally:
        os.kill(stopped, signal.SIGCONT)

    assert (ping.ok, ping.replies) == (False, 1)
    assert [one.rpartition("/")[2] for one in ping.silent] == [number]


@pytest.mark.parametrize("timeout", [0, -1, 61, "soon", True, float("nan")])
def test_ping_refuses_an_invalid_timeout(client: Client, timeout: float) -> None:
    """The mistake is told before anybody is asked."""
    with pytest.raises(InvalidOption):
        client.fleet.ping(timeout)


def test_async_client_pings_an_empty_fleet(redis_url: str, namespace: str) -> None:
    """Nobody there is an answer, not an error."""
    from coordq import connect_async

    async def ask() -> tuple[object, ...]:
        async with await connect_async(redis_url, namespace=namespace) as client:
            return await client.fleet.ping()

    assert asyncio.run(ask()) == ()


def test_leader_notices_crashed_agents(redis_url: str, client: Client) -> None:
    """It also activates a stand-in that was offline itself until then."""
    shard = ShardClient(client.engine)
    client.agents.register("ann", stand_ins=["bob"])
    client.agents.register("bob")
    shard.execute("HSET", shard.key("external-agents"), "ann", "1 30000 ")
    monitor = AgentMonitor()

    async def check() -> float:
        async with await open_async_engine(redis_url, namespace=client.namespace) as engine:
            await engine.run(publish_epoch(0, 7))
            return await monitor.run_once(LeadershipTerm(engine, name="s", epoch=7))

    pause_s = asyncio.run(check())
    shard.execute("HSET", shard.key("offline-agents"), "ann", 1)
    asyncio.run(check())

    assert (pause_s, monitor.counts["left"], monitor.counts["stand_ins"]) == (2.0, 1, 1)
    assert client.agents.stand_ins()["ann"].by == "bob"


@pytest.mark.long
def test_worker_that_was_declared_dead_registers_again(
    new_worker: NewWorker, client: Client, redis_url: str
) -> None:
    """It returns with a new incarnation."""
    shard = ShardClient(client.engine)
    new_worker(beat_s=0.2)
    wait_until_hosted(client, "tester")
    wait_until(
        lambda: shard.execute("ZCARD", shard.key("agent-workers")) == 1, what="the registration"
    )

    shard.execute("DEL", shard.key("agent-workers"), shard.key("worker-agents"))
    (worker,) = shard.execute("ZRANGE", shard.key("workers"), 0, -1)
    shard.execute("ZREM", shard.key("workers"), worker)
    shard.execute("DEL", shard.key(f"worker:{worker.decode()}"))

    wait_until(
        lambda: shard.execute("ZCARD", shard.key("agent-workers")) == 1, what="it to come back"
    )
    with connect(redis_url, namespace=client.namespace) as other:
        wait_until_hosted(other, "tester")
