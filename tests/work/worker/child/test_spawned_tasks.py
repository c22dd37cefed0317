"""Tests of tasks that enqueue other tasks: each is created once, however often its parent runs."""

from __future__ import annotations

import signal
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest

from coordq import Agent, Client, Context, Reject, connect
from coordq.base.ids import child_id, new_id
from coordq.errors import TaskFailed
from coordq.testing import InlineRunner, InProcessWorker, run_burst
from coordq.work.flows.flow import Flow
from tests.fixtures.processes import NewThreadWorker, NewWorker
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, succeed
from tests.work.worker.worker_process import started

pytestmark = pytest.mark.integration

AGENT = """
    import asyncio
    import os
    from pathlib import Path
    from coordq import Agent, Context

    agent = Agent("grower")

    @agent.task
    async def echo(text: str) -> str:
        return text

    @agent.task
    async def listing(n: int) -> list[str]:
        return [f"file {number}" for number in range(n)]

    @agent.task
    async def audit(file: str) -> str:
        return file.upper()

    @agent.task
    async def report(parts: list[str]) -> int:
        return len(parts)

    @agent.task
    async def note(path: str, word: str) -> None:
        with open(path, "a") as file:
            file.write(word + " ")

    @agent.task(max_attempts=1)
    async def risky(path: str) -> None:
        '''Fails as soon as a file exists.'''
        while not Path(path).exists():
            await asyncio.sleep(0.02)
        raise ValueError("no")

    @agent.task
    async def watch(ctx: Context, task: str) -> str:
        return await ctx.wait_for(task)

    @agent.task
    async def grow(ctx: Context, path: str) -> list:
        '''Spawns two tasks, waits for a file in between, and waits for both.'''
        first = await ctx.spawn("echo", {"text": "a"}, key="first")
        with open(path + ".started", "a") as file:
            file.write(f"{os.getpid()} {ctx.attempt} 0\\n")
        while not Path(path).exists():
            await asyncio.sleep(0.02)
        second = await ctx.spawn(echo, {"text": "b"}, after=[first])
        return [ctx.flow_id, *await ctx.wait_for([first, second])]

    @agent.task
    def in_order(ctx: Context, path: str) -> str:
        '''Spawns tasks that depend on each other.'''
        one = ctx.spawn(note, {"path": path, "word": "one"})
        two = ctx.spawn(note, {"path": path, "word": "two"}, after=[one])
        three = ctx.spawn(note, {"path": path, "word": "three"}, after=[one, two], delay=0.01)
        ctx.wait_for(three)
        return Path(path).read_text()
"""


def start_worker[W](new_worker: Callable[..., W], folder: Path, **settings: object) -> W:
    """Start a worker with the agent of this module."""
    file = folder / "grower.py"
    file.write_text(textwrap.dedent(AGENT))
    return new_worker(targets=(str(file),), **settings)


@pytest.mark.long
@pytest.mark.parametrize("where", ["in a flow", "alone"])
def test_repeated_run_spawns_its_tasks_only_once(
    new_worker: NewWorker, client: Client, tmp_path: Path, where: str
) -> None:
    """Their ids are derived from the id of the parent, so the next run finds them."""
    worker = start_worker(new_worker, tmp_path, concurrency=2)
    gate = tmp_path / "gate"
    if where == "in a flow":
        flow = Flow("growing")
        flow.task("grow", {"path": str(gate)}, key="grow")
        handle = client.flows.run(flow)
        maker = handle.describe().node("grow").id
    else:
        maker = client.tasks.enqueue("grow", {"path": str(gate)}).id
    wait_until(lambda: started(gate), what="the start")
    first = child_id(maker, "first")
    wait_until(lambda: client.tasks.get(first).state.ended, what="the end of the child")
    worker.signal(signal.SIGKILL, pid=started(gate)[0][0])
    wait_until(lambda: len(started(gate)) == 2, what="the second start")
    gate.touch()

    flow_id, *results = client.tasks.result(maker, timeout=60)

    assert results == ["a", "b"]
    assert flow_id == (handle.id if where == "in a flow" else None)
    ran = [event.kind for event in client.events() if event.subject == first]
    assert ran.count("running") == 1


def test_spawned_tasks_belong_to_the_flow(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """The flow waits for them, counts them, and knows them by their key."""
    start_worker(new_thread_worker, tmp_path, concurrency=1)
    gate = tmp_path / "gate"
    gate.touch()
    flow = Flow("growing")
    flow.task("grow", {"path": str(gate)}, key="grow")
    handle = client.flows.run(flow)

    results = handle.result(timeout=60)

    seen = handle.describe()
    assert results["grow"] == [handle.id, "a", "b"]
    assert (seen.state, seen.total, seen.succeeded) == ("succeeded", 3, 3)
    assert "first" in {node.key for node in seen.nodes}


def test_spawned_tasks_run_in_the_order_of_their_dependencies(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """Here the parent is in no flow, and runs in a thread."""
    start_worker(new_thread_worker, tmp_path)

    words = client.tasks.run("in_order", {"path": str(tmp_path / "words")}, wait_timeout=60)

    assert words == "one two three "


def test_every_worker_can_expand_a_map(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """A built-in task creates the nodes when the list is known."""
    start_worker(new_thread_worker, tmp_path)
    flow = Flow("audits")
    files = flow.task("listing", {"n": 30}, key="listing")
    audits = flow.map("audit", files, into="file", key="audit")
    audits.reduce("report", into="parts", key="report")

    handle = client.flows.run(flow)

    assert handle.result(timeout=60)["report"] == 30
    assert handle.describe().total == 33


def test_waiting_for_a_failed_task_returns_the_result_of_its_fallback(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """Also from outside the flow, and whether the fallback has started or not."""
    start_worker(new_thread_worker, tmp_path)
    gate = tmp_path / "gate"
    flow = Flow("fallbacks")
    flow.task("risky", {"path": str(gate)}, key="risky", fallback=[("echo", {"text": "instead"})])
    risky = client.flows.run(flow).describe().node("risky").id
    before = client.tasks.enqueue("watch", {"task": risky})
    wait_until(lambda: before.describe().state == "suspended", what="the suspension")

    gate.touch()

    assert before.result(timeout=60) == "instead"
    assert client.tasks.run("watch", {"task": risky}, wait_timeout=60) == "instead"


def test_a_debounced_child_that_waits_for_others_is_refused_for_its_key(client: Client) -> None:
    """Its delay is taken out before the options are checked, and must not be reported missing."""
    agent = Agent("indexer")

    @agent.task(unique="index", on_duplicate="debounce", delay=1)
    async def reindex() -> None: ...

    @agent.task(max_attempts=1)
    async def parent(ctx: Context) -> None:
        await ctx.spawn(reindex, after=[ctx.task_id])

    handle = parent.enqueue(client)
    run_burst(client, agent)

    with pytest.raises(TaskFailed, match="unique= cannot be combined with after="):
        handle.result(timeout=60)


def test_a_callback_that_is_retried_after_its_flow_can_spawn(client: Client) -> None:
    """The flow has ended with the callback's failure, and takes no more nodes."""
    agent = Agent("notifier")
    outages = [Reject("the directory is down")]

    @agent.task
    async def echo(text: str) -> str:
        return text

    @agent.task(max_attempts=1)
    async def notify(ctx: Context) -> object:
        if outages:
            raise outages.pop()
        return await ctx.wait_for(await ctx.spawn(echo, {"text": "sent"}))

    flow = Flow("report")
    flow.task(echo, {"text": "work"})
    flow.on_success(notify, key="notify")
    handle = client.flows.run(flow)
    run_burst(client, agent)
    callback_id = handle.describe().node("notify").id

    client.tasks.retry(callback_id)
    run_burst(client, agent)

    assert client.tasks.result(callback_id, timeout=60) == "sent"
    assert handle.describe().state == "succeeded"


def test_a_child_waits_only_for_those_tasks_of_other_shards_that_have_not_succeeded(
    sharded_url: str,
) -> None:
    """No script can look there, so the worker does. A missing task would never let it start."""
    own = Agent("own")

    @own.task(max_attempts=1)
    async def follow(ctx: Context, other: str) -> str:
        return await ctx.spawn("next", after=[other], detached=True)

    with connect(sharded_url) as client:
        done = client.tasks.enqueue("job", id=new_id(1)).id
        succeed(client, claim_task(client, shard=1))
        unfinished = client.tasks.enqueue("job", id=new_id(1)).id
        parents = [
            follow.options(id=new_id(0)).enqueue(client, other)
            for other in (done, unfinished, new_id(1))
        ]
        with InProcessWorker(client, own):
            children = [client.tasks.get(parent.result(60)) for parent in parents[:2]]
            with pytest.raises(TaskFailed, match="TaskNotFound"):
                parents[2].result(60)

    assert [child.state == "ready" for child in children] == [True, False]


@pytest.mark.parametrize("detached", [True, False])
def test_a_child_joins_the_flow_of_its_parent_unless_it_is_detached(*, detached: bool) -> None:
    """The flow does not wait for a detached one."""
    own = Agent("own")

    @own.task
    async def leaf() -> None: ...

    @own.task
    async def root(ctx: Context) -> str:
        return await ctx.spawn(leaf, detached=detached)

    flow = Flow("family")
    flow.task(root, key="root")
    with InlineRunner(own) as runner:
        runner.client.flows.run(flow).result()
        (child,) = (task for task in runner.enqueued if task.name == "leaf")

    assert bool(child.spec.flow) is not detached


@pytest.mark.parametrize("has_parent", [False, True])
def test_a_delayed_child_does_not_start_early(client: Client, *, has_parent: bool) -> None:
    """With `after`, the delay begins when the other task has succeeded."""
    agent = Agent("patient")

    @agent.task
    async def remind() -> None: ...

    @agent.task
    async def plan(ctx: Context) -> str:
        after = [await ctx.spawn(remind, key="first", detached=True)] if has_parent else []
        return await ctx.spawn(remind, key="later", after=after, delay="1h", detached=True)

    handle = plan.enqueue(client)
    run_burst(client, agent)

    assert client.tasks.get(handle.result(0)).state == "scheduled"
