"""Tasks for one named agent, and agents that share a task's name in one worker."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coordq import Agent, Batch, Client, Context, Flow
from coordq.errors import Conflict, InvalidInput, InvalidOption
from coordq.testing import InlineRunner, InProcessWorker
from coordq.work.worker.child.startup.loader import load
from tests.waiting import wait_until
from tests.work.worker.caching_worker import caching_worker

pytestmark = pytest.mark.integration

NAMES = ["rita", "ravi", "rosa"]


def reviewer(name: str, **options: Any) -> Agent:
    agent = Agent(name, role="reviewer", capabilities={"text", f"{name}-skill"})

    @agent.task(**options)  # type: ignore[untyped-decorator]
    async def review(ctx: Context) -> str:
        began = await ctx.step("begin", lambda: name)
        await ctx.sleep(0.01)
        return name if began == name else "two agents"

    @agent.task(batch=Batch(size=3, delay=0.05))
    def skim(part: list[int]) -> list[str]:
        return [name] * len(part)

    @agent.task
    async def ask(ctx: Context) -> Any:
        return await ctx.wait_for([await ctx.spawn("review", assignee=one) for one in NAMES])

    return agent


def test_the_agent_that_a_task_asks_for_runs_it(client: Client) -> None:
    """Neither a batch nor the built-in nodes of a flow may mix agents up."""
    flow = Flow("reviews", assignee="ravi")
    parts = flow.task("skim", {"part": 1})
    flow.synthesize("vote", [parts])
    with InProcessWorker(client, *map(reviewer, NAMES)):
        skims = [client.tasks.enqueue("skim", {"part": 1}, assignee=name) for name in NAMES]
        skilled = [client.tasks.enqueue("review", capabilities=[f"{one}-skill"]) for one in NAMES]

        assert [task.result(timeout=60) for task in skims + skilled] == NAMES * 2
        assert client.tasks.enqueue("ask", assignee="rosa").result(timeout=60) == NAMES
        assert client.flows.run(flow).result(timeout=60)["vote"]["majority"] == "ravi"


def test_an_inline_runner_respects_assignees() -> None:
    """Tests of applications must see the routing of production."""
    with InlineRunner(*map(reviewer, NAMES)) as runner:
        assert runner.client.tasks.enqueue("ask").result(timeout=60) == NAMES


def test_a_task_gets_the_options_that_its_assignee_declares(client: Client) -> None:
    """Capabilities that are declared later must not replace the assignee, who is stored there."""
    tasks = [client.tasks.enqueue("review", assignee=name) for name in NAMES]
    agents = [reviewer(name, queue=name, capabilities=["text"]) for name in NAMES]
    with InProcessWorker(client, *agents):
        assert [task.result(timeout=60) for task in tasks] == NAMES
    assert [client.tasks.get(task.id).queue for task in tasks] == NAMES


def test_a_task_waits_for_its_absent_assignee(client: Client) -> None:
    """An agent outside workers may take it, although another agent declares the task."""
    with InProcessWorker(client, reviewer("rita")):
        task = client.tasks.enqueue("review", assignee="bo")
        wait_until(lambda: "assigned to the agent 'bo'" in str(client.tasks.why(task.id)))

        assert client.tasks.claim(me="cy") is None
        claimed = client.tasks.claim(me="bo")
        assert claimed is not None
        assert claimed.id == task.id
    with pytest.raises(InvalidOption, match="assignee="):
        client.tasks.enqueue("review", capabilities=["only-for:bo"])


def test_a_claim_by_id_respects_the_assignee(client: Client) -> None:
    """It does not go through the routes."""
    task = client.tasks.enqueue("review", role="reviewer", assignee="bo")

    with pytest.raises(Conflict, match="assigned to bo"):
        client.tasks.claim(task.id, me="bob")
    assert client.tasks.claim(task.id, me="bo").id == task.id


def test_an_orchestrator_names_the_absent_assignee_that_it_waits_for(client: Client) -> None:
    """Its id is the only one that its caller has."""
    lead = Agent("lead")

    @lead.task
    async def release(ctx: Context) -> None:
        await ctx.run_plan("p")

    with client.plans.open("p", me="lead") as plan:
        plan.add("a", task="review", assignee="rosa")
    with InProcessWorker(client, lead, reviewer("rita"), reviewer("ravi")):
        ids = [client.tasks.enqueue(name).id for name in ("ask", "release")]

        wait_until(lambda: all("the agent 'rosa'" in client.tasks.why(one) for one in ids))


def test_records_name_the_agent_that_ran_a_task(client: Client) -> None:
    """The name of the worker does not tell which of its agents it was."""
    with InProcessWorker(client, *map(reviewer, NAMES)), client.plans.open("p", me="lead") as plan:
        wait_until(lambda: len(client.agents.list()) == len(NAMES))
        items = [plan.add(f"part{part}", task="review") for part in range(8)]
        runs = [plan.start(item) for item in items]
        ran = [run.result(timeout=60) for run in runs]
        plan.refresh()

        assert [item.assignee for item in items] == ran
        records = client.memory.track_records()
        assert {one.agent: len(one.outcomes) for one in records} == {n: ran.count(n) for n in ran}


def test_an_item_keeps_a_chosen_assignee_and_no_other(client: Client) -> None:
    """The same field says who should do an item, and who has done it."""

    def do_as(name: str) -> None:
        claimed = client.tasks.claim(me=name)
        assert claimed is not None
        claimed.release()
        plan.refresh()
        claimed = client.tasks.claim(me=name)
        assert claimed is not None
        claimed.finish()
        plan.refresh()

    with client.plans.open("p", me="lead") as plan:
        item = plan.add("a", task="write")
        for name in ("ada", "bo"):
            plan.trim()
            plan.start(item, again=True)
            do_as(name)
            assert (item.assignee, item.is_assigned) == (name, False)

        item.update(assignee="bo")
        for _ in range(2):
            plan.trim()
            plan.start(item, again=True)
            assert client.tasks.claim(me="ada") is None
            with pytest.raises(Conflict, match="assignee cannot change"):
                item.update(assignee="ada")
            do_as("bo")

        item.update(assignee="ada")
        plan.start(item, again=True)
        assert client.tasks.claim(me="bo") is None
        do_as("ada")


def test_an_isolated_task_runs_as_its_assignee(client: Client, tmp_path: Path) -> None:
    """Its process loads all agents of the file anew."""
    file = tmp_path / "isolated_reviewers.py"
    file.write_text(
        "import coordq\n"
        "def review(ctx: coordq.Context): return ctx.agent\n"
        "rita, ravi = coordq.Agent('rita'), coordq.Agent('ravi')\n"
        "for agent in rita, ravi: agent.task(isolation='process')(review)\n"
    )
    with InProcessWorker(client, *load([str(file)])):
        assert client.tasks.enqueue("review", assignee="ravi").result(timeout=60) == "ravi"


def test_unrelated_functions_cannot_share_a_name(client: Client) -> None:
    """Half of the calls would go to the wrong one."""
    shop = Agent("shop", role="clerk")

    @shop.task
    def review(order: int) -> None: ...

    with pytest.raises(InvalidInput, match="already defined"):
        InProcessWorker(client, reviewer("rita"), shop)


def test_a_task_with_a_shared_name_can_wait_in_memory(client: Client) -> None:
    """Real workers cache waiting runs, which an InProcessWorker does not."""
    with caching_worker(client, *map(reviewer, NAMES)):
        assert client.tasks.enqueue("ask", max_attempts=1).result(timeout=60) == NAMES
