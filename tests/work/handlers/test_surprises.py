"""Calls that would silently lose work or money either work, are refused, or get a warning."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import coordq
from coordq import Agent, Client, Context, Flow
from coordq.errors import InvalidInput, TaskFailed, WaitTimeout
from coordq.testing import InProcessWorker, run_burst
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("how", ["attached", "detached", "after", "in a flow"])
def test_a_task_that_spawns_itself_gets_each_kept_signal_once(client: Client, how: str) -> None:
    """A chat would answer its old messages again. Another child does get the first one."""
    agent = Agent("a")
    heard: dict[str, list[str]] = {"chat": [], "log": []}

    @agent.task
    async def log(ctx: Context) -> None:
        heard["log"].append(await ctx.wait_signal("said"))

    @agent.task
    async def chat(ctx: Context, turns: int) -> None:
        await ctx.step("answer", heard["chat"].append, await ctx.wait_signal("said"))
        if turns > 1:
            other = await ctx.spawn(log)
            after = [other] if how == "after" else []
            await ctx.spawn(chat, {"turns": turns - 1}, after=after, detached=how == "detached")

    for text in "abc":
        client.tasks.signal("said", text, ttl=3600)
    if how == "in a flow":
        flow = Flow("talk")
        flow.task(chat, {"turns": 3})
        client.flows.run(flow)
    else:
        chat.enqueue(client, 3)
    with InProcessWorker(client, agent):
        wait_until(lambda: len(heard["chat"]) + len(heard["log"]) == 5)

    assert heard == {"chat": ["a", "b", "c"], "log": ["a", "a"]}


def test_a_task_with_kept_signals_cannot_spawn_itself_on_another_shard(sharded_url: str) -> None:
    """Its place in the signals means nothing there."""
    agent = Agent("a")

    @agent.task
    async def chat(ctx: Context) -> None:
        await ctx.wait_signal("said")
        await ctx.spawn(chat, limits=["model"])  # which puts it on shard 0

    with coordq.connect(sharded_url) as client, InProcessWorker(client, agent):
        client.tasks.signal("said", "a", ttl=3600)
        handle = chat.options(id=coordq.new_id(1)).enqueue(client)

        with pytest.raises(TaskFailed, match="continue_as_new"):
            handle.result(timeout=60)
        assert client.tasks.children(handle.id) == {}


def test_a_wait_for_a_flow_fails_at_once_and_says_why(client: Client) -> None:
    """The task must not be retried with an error that says that the flow was deleted."""
    agent = Agent("a")

    @agent.task
    async def follow(ctx: Context, flow_id: str) -> None:
        await ctx.wait_for(flow_id)

    flow = Flow("release")
    flow.approval("ship", "Ship it?")
    handle = follow.enqueue(client, client.flows.run(flow).id)

    run_burst(client, agent)

    with pytest.raises(TaskFailed, match="is the flow 'release'"):
        handle.result(timeout=0)


def test_a_declared_schedule_of_a_unique_task_needs_an_overlap() -> None:
    """Its runs hold no key, so they would run beside a task that does."""
    agent = Agent("a")

    def report() -> None: ...

    with pytest.raises(InvalidInput, match="overlap"):
        agent.task(schedule="5m", unique="report")(report)
    agent.task(schedule={"every": "5m", "overlap": "skip"}, unique="report")(report)
    assert list(agent.schedules) == ["report"]


def test_spending_that_no_budget_can_stop_is_logged(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """A budget is checked only before steps and spawns. A new cap that is used up is logged too."""
    agent = Agent("a")

    @agent.task(budget=100)
    async def ramble(ctx: Context, calls: int) -> None:
        for _ in range(calls):
            ctx.spend(150)

    ramble.enqueue(client, 1)
    run_burst(client, agent)
    assert caplog.messages == []

    handle = ramble.enqueue(client, 3)
    run_burst(client, agent)
    client.tasks.retry(handle.id, budget=200)

    unstoppable, too_low = caplog.messages
    assert "put the calls that cost something into ctx.step" in unstoppable
    assert "has already spent 450 units" in too_low


def test_a_spawn_key_cannot_take_the_child_of_a_repeated_one(client: Client) -> None:
    """The second child with the key "a" is stored as "a#2", so one of three would be missing."""
    agent = Agent("a")

    @agent.task
    async def fan_out(ctx: Context) -> None:
        for key in ("page#2", "a", "a", "a#2"):
            await ctx.spawn("job", key=key)

    handle = fan_out.enqueue(client)
    run_burst(client, agent)

    assert handle.describe().reason == "ambiguous-key"
    assert sorted(client.tasks.children(handle.id)) == ["a", "a#2", "page#2"]


def test_the_output_of_an_ended_task_needs_no_time(client: Client) -> None:
    """`result(timeout=0)` works for such a task too."""
    agent = Agent("a")

    @agent.task
    async def speak(ctx: Context) -> None:
        await ctx.emit("hello")

    handle = speak.enqueue(client)
    with pytest.raises(WaitTimeout):
        list(handle.stream(timeout=0))
    run_burst(client, agent)

    assert [item.kind for item in handle.stream(timeout=0)] == ["chunk", "end"]


DECLARATIONS = """
import coordq

agent = coordq.Agent("a")

@agent.task(batch=coordq.Batch(size=5))
def large(text: list[str]) -> None: ...

@agent.task(batch=coordq.Batch(size=4))
def small(text: list[str]) -> None: ...
"""


@pytest.mark.long
def test_a_worker_warns_of_declarations_without_effect(url: str, tmp_path: Path) -> None:
    """Batches would be smaller than declared."""
    (tmp_path / "app.py").write_text(DECLARATIONS)
    command = [sys.executable, "-m", "coordq", "--url", url, "worker", "app.py", "--burst", "-c4"]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)

    assert re.findall(r"task (\w+) gets batches of at most 4", done.stderr) == ["large"]
