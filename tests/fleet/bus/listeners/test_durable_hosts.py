"""Durable listeners in tests, rehearsals, stand-ins, isolated processes and deploys."""

from __future__ import annotations

import os
import runpy
from collections.abc import Callable
from pathlib import Path

import pytest

from coordq import Agent, Client, Context
from coordq.errors import AgentNotFound
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.testing import InProcessWorker, rehearse
from tests.fixtures.processes import NewWorker
from tests.fleet.bus.listeners.test_durable import make_due
from tests.pages import DOCS
from tests.waiting import wait_until

pytestmark = pytest.mark.integration
HAGGLE = str(DOCS / "examples/agents/haggle.py")
ISOLATED = """
import os
import coordq

lead = coordq.Agent("lead", task_defaults={"isolation": "process"})
clerk = coordq.Agent("clerk", task_defaults={"isolation": "process"})

@lead.task
def run(ctx: coordq.SyncContext):
    session = ctx.client.sessions.open(participants=["clerk"], order="round-robin", first_turn=1)
    said = [turn.body for turn in ctx.wait_for(session)]
    return [said, ctx.ask("clerk", "pid")]

@clerk.on(kind="your-turn", durable=True)
async def count(ctx: coordq.Context, body: int):
    await ctx.session.say(body + 1, close=True)
    await ctx.sleep(0.01)

@clerk.on(durable=True)
def answer(ctx: coordq.SyncContext, body: str):
    ctx.reply(ctx.message.sender, last=False)
    ctx.sleep(0.01)
    return os.getpid()
"""
ASKER = """
import coordq

lead, clerk = coordq.Agent("lead"), coordq.Agent("clerk")

@lead.task(max_attempts=1)
async def run(ctx: coordq.Context):
    return await ctx.ask("clerk", None, timeout="1d")

@clerk.on(durable=True)
async def answer(ctx: coordq.Context):
    return (await ctx.wait_approval("go")).value
"""
CARELESS = """
from pathlib import Path
import coordq

lead, clerk = coordq.Agent("lead"), coordq.Agent("clerk")

@lead.task
async def run(ctx: coordq.Context):
    return await ctx.ask("clerk", "refund")

@clerk.on(durable=True)
def answer(ctx: coordq.SyncContext, body: str):
    with Path(__file__).with_name("ledger").open("a") as ledger:
        ledger.write(body)
    ctx.sleep(1)
    return "done"
"""


def test_the_worker_fixture_runs_a_session(coordq_worker: Callable[..., None]) -> None:
    example = runpy.run_path(HAGGLE)
    coordq_worker(example["market"], example["buyer"], example["seller"])

    assert example["haggle"].delay(100).result(60)[-1] == "buyer: Deal."


@pytest.mark.usefixtures("coordq_runner")
def test_the_runner_starts_no_durable_listener() -> None:
    example = runpy.run_path(str(DOCS / "examples/agents/support_desk.py"))

    with pytest.raises(AgentNotFound, match="payments"):
        example["complain"].delay(17)


@pytest.mark.long
def test_a_rehearsal_checks_the_task_of_a_listener(tmp_path: Path) -> None:
    (file := tmp_path / "careless.py").write_text(CARELESS)

    report = rehearse(file, "run", {})

    assert [(fault.kind, fault.file) for fault in report.faults] == [("effect", str(file))], report


@pytest.mark.long
def test_isolated_tasks_speak_ask_and_answer(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    (file := tmp_path / "isolated.py").write_text(ISOLATED)
    worker = new_worker(targets=(str(file),), processes=1)

    said, pid = client.tasks.enqueue("run").result(60)

    assert said == [1, 2]
    assert pid not in {os.getpid(), *worker.children()[-1:]}
    parts = client.bus.ask_stream("clerk", "pid", sender="me", timeout=60)
    assert [part.body for part in parts][:-1] == ["me"]


@pytest.mark.long
def test_a_task_without_steps_asks_again_after_a_cancel(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    (file := tmp_path / "asker.py").write_text(ASKER)
    new_worker(targets=(str(file),), processes=1)
    handle = client.tasks.enqueue("run")
    wait_until(client.tasks.approvals, what="the question")
    wait_until(lambda: handle.describe().state == "suspended", what="the suspension")
    handle.cancel()
    wait_until(lambda: not client.tasks.approvals(), what="the withdrawal")
    wait_until(lambda: handle.describe().state == "cancelled", what="the cancel")

    client.tasks.retry(handle.id)

    (request,) = wait_until(client.tasks.approvals, what="the second question")
    client.tasks.approve(request.task_id, value=42)
    assert handle.result(60) == 42


def test_the_task_of_a_stand_in_outlasts_the_return_of_the_agent(client: Client) -> None:
    ann, bob = Agent("ann"), Agent("bob")
    happened = []

    async def read(ctx: Context, body: str) -> str:
        await ctx.step("read", happened.append, f"{ctx.agent} {body}")
        if body == "slow":
            await ctx.wait_approval("go")
        return ctx.agent

    for agent in (ann, bob):
        agent.on(durable=True)(read)
    client.bus.add_group(ConsumerGroup("@ann"))
    client.agents.register("ann", ttl=1)
    with InProcessWorker(client, bob):
        client.agents.set_stand_in("ann", "bob")
        assert client.bus.ask("ann", "quick", timeout=60) == "bob"
        sent = client.bus.send("ann", "slow")
        (request,) = wait_until(client.tasks.approvals, what="the approval")
    client.agents.set_stand_in("ann", None)
    make_due(client, "@ann")
    with InProcessWorker(client, ann, bob):
        assert client.bus.ask("ann", "who") == "ann"
        client.tasks.approve(request.task_id)
        assert client.bus.delivery(sent.id, wait=30).ended

    assert [one for one in happened if "slow" in one] == ["bob slow"]
    assert client.tasks.get(request.task_id).state == "succeeded"


def test_a_deploy_from_plain_to_durable_loses_no_message(client: Client) -> None:
    old, new = Agent("clerk"), Agent("clerk")
    happened = []

    @old.on()
    async def file(body: str) -> str:
        happened.append(f"plain {body}")
        return "plain"

    async def durable_file(ctx: Context, body: str) -> str:
        await ctx.step("file", happened.append, f"durable {body}")
        return "durable"

    durable_file.__name__ = "file"
    new.on(durable=True)(durable_file)
    with InProcessWorker(client, old), InProcessWorker(client, new):
        sent = [client.bus.send("clerk", str(number)) for number in range(40)]
        assert all(client.bus.delivery(one.id, wait=30).ended for one in sent)
    assert sorted(int(one.split()[1]) for one in happened) == [*range(40)]
    waiting = client.bus.send("clerk", "waiting")
    with InProcessWorker(client, new):
        assert client.bus.delivery(waiting.id, wait=30).ended

    assert happened[40:] == ["durable waiting"]
    assert client.bus.dead_letters.list() == []
