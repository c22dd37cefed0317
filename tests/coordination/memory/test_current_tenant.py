"""The memory takes its tenant from the running task, however a handler reaches it."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.coordination.plans.services import PlanSnapshotter
from coordq.errors import WaitTimeout
from coordq.testing import FakeContext, InProcessWorker
from tests.coordination.memory.test_tiers import Tiers, each_store
from tests.coordination.memory.test_tiers import store as store  # noqa: PLC0414 - a fixture
from tests.coordination.memory.test_tiers import tiers as tiers  # noqa: PLC0414 - a fixture
from tests.coordination.memory.work_history_support import claim, record_all, run_round
from tests.coordination.memory.work_history_support import client_fixture as client_fixture  # noqa: PLC0414 - a fixture
from tests.fixtures.processes import NewWorker
from tests.raising import raises_code
from tests.waiting import wait_until


def scopes_by_content(client: Client) -> dict[str, str]:
    """What an operator sees."""
    return {entry.content: entry.scope for entry in client.memory.list("*").entries}


def test_each_way_into_the_memory_has_the_tenant_of_the_task(client: Client) -> None:
    """Hooks and dependencies have no `ctx.memory`, and a view may be older than the task."""
    old_view = client.memory.using(me="ada")

    class Remember(coordq.Middleware):
        def after_enqueue(self, task: coordq.OutgoingTask, handle: Any) -> None:
            client.memory.add("after_enqueue")

        async def before_run(self, ctx: coordq.Context, args: Any) -> None:
            await ctx.client.memory.add("before_run")

        async def after_run(self, ctx: coordq.Context, **_: Any) -> None:
            await ctx.client.memory.add("after_run")

        async def on_error(self, ctx: coordq.Context, **_: Any) -> None:
            await ctx.client.memory.add("on_error")

        async def on_retry(self, ctx: coordq.Context, **_: Any) -> None:
            await ctx.client.memory.add("on_retry")

        def on_end(self, task: coordq.Task) -> None:
            coordq.get_client().memory.add("on_end")

    def dependency() -> None:
        client.memory.add("dependency")

    agent = coordq.Agent("clerk", middleware=[Remember()])

    @agent.task(backoff=coordq.Backoff.fixed(0))
    def file_away(ctx: coordq.SyncContext) -> None:
        ctx.client.memory.consensus("sync handler", {"for": 1})
        if ctx.attempt == 1:
            raise ValueError

    @agent.task
    async def learn(ctx: coordq.Context, _: None = coordq.Depends(dependency)) -> None:
        await ctx.client.memory.add("async handler")
        await ctx.step("remember", old_view.add, "step")
        await asyncio.to_thread(client.memory.add, "to_thread")
        await file_away.delay_async()
        await ctx.publish("learned", None)

    @agent.on("learned")
    async def listen(ctx: coordq.Context) -> None:
        await ctx.client.memory.add("listener")

    ways = {"after_enqueue", "before_run", "after_run", "on_error", "on_retry", "on_end"}
    ways |= {"dependency", "sync handler", "async handler", "step", "to_thread", "listener"}
    with InProcessWorker(client, agent):
        client.tasks.enqueue("learn", tenant="acme").result(60)
        wait_until(lambda: scopes_by_content(client).keys() >= ways)

    assert scopes_by_content(client) == dict.fromkeys(ways, "tenant:acme")


@pytest.mark.integration
@each_store
def test_teams_and_agents_are_inside_their_tenant(tiers: Tiers) -> None:
    """In each tier, for searches, lists, exports and erasure. One name begins with the other."""
    views = {
        name: tiers.memory.using(me="ada", team="ops", tenant=name) for name in ("a", "ab", "")
    }
    for name, view in views.items():
        view.add(f"note of {name}", scope="agent")
        view.add(f"note of {name}", scope="team:ops")
    tiers.maintain(warm=0)
    for name, view in views.items():
        view.add(f"note of {name}", scope="agent", ttl=600, type="working")
        view.add(f"note of {name}")
    own = {"tenant:a", "tenant:a/agent:ada", "tenant:a/team:ops"}

    memory = views["a"]
    for found in (
        memory.search("note"),
        memory.search("note", scope="*"),
        memory.list("*").entries,
    ):
        assert len(found) == 5
        assert {entry.scope for entry in found} == {"global", *own}
    assert memory.scopes().keys() == {"global", *own}
    other_agent = tiers.memory.using(me="bob", tenant="a")
    assert {entry.scope for entry in other_agent.search("note")} == {"global", "tenant:a"}
    assert {json.loads(line)["scope"] for line in tiers.memory.export("tenant:a")} == own

    assert tiers.memory.forget_scope("tenant:a") == 4
    assert {entry.content for entry in tiers.memory.list("*").entries} == {"note of ab", "note of "}


def test_an_id_or_a_scope_does_not_reach_another_tenant(client: Client) -> None:
    """Both may come from a model."""
    acme, globex = (client.memory.using(tenant=name) for name in ("acme", "globex"))
    secret = acme.add("secret")
    task = client.tasks.enqueue("bill", tenant="acme")
    claim(client, "bob").fail("blocked", retry=False)

    for call in (globex.get, globex.supersede):
        with raises_code("memory-entry-not-found"):
            call(secret.id)
    assert not globex.forget(secret.id)
    assert not globex.forget(task.id)
    with raises_code("invalid-option", match="outside the current tenant"):
        globex.search(scope="tenant:acme/agent:ada")
    with raises_code("invalid-option", match="outside the current tenant"):
        globex.forget_scope("tenant:acme")
    with raises_code("invalid-memory-entry", match="outside the current tenant"):
        globex.import_(acme.export())

    assert acme.forget(secret.id)
    assert acme.forget(task.id)


def test_a_tenant_shares_only_what_it_calls_global(client: Client) -> None:
    """A correction takes the old entry's scope, and an imported line needs none."""
    acme = client.memory.using(tenant="acme")
    shared = acme.add("Ships from Leeds", scope="global")

    with raises_code("shared-memory-entry", match='scope="global"'):
        acme.supersede(shared.id, "Ships from our secret depot")
    with raises_code("shared-memory-entry"):
        acme.forget(shared.id)
    with raises_code("shared-memory-entry"):
        acme.forget_scope("global")
    acme.import_(['{"content": "Our prices"}'])
    acme.supersede(shared.id, "Ships from York", scope="global")

    assert scopes_by_content(client) == {"Our prices": "tenant:acme", "Ships from York": "global"}


def test_a_batch_of_several_tenants_must_choose_a_task(client: Client) -> None:
    """Neither the first task's tenant nor the global scope would be right."""
    agent = coordq.Agent("clerk")

    @agent.task(batch=coordq.Batch(2, 60), max_attempts=1)
    async def learn(ctx: coordq.Context, texts: list[str]) -> None:
        for memory in (ctx.memory, ctx.client.memory):
            with raises_code("unknown-tenant"):
                await memory.add("everything")
        with raises_code("unknown-tenant"):
            await ctx.client.tasks.enqueue("follow_up")
        await ctx.client.tasks.enqueue("follow_up", tenant="a")
        for task, text in zip(ctx.tasks, texts, strict=True):
            await task.memory.add(text)

    with InProcessWorker(client, agent):
        handles = [client.tasks.enqueue("learn", {"texts": one}, tenant=one) for one in ("a", "b")]
        for handle in handles:
            handle.result(60)

    assert scopes_by_content(client) == {"a": "tenant:a", "b": "tenant:b"}


HELPERS = """
import asyncio, multiprocessing, threading
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
import coordq

agent = coordq.Agent("clerk")
threads = ThreadPoolExecutor(1)
forks = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
notes = asyncio.Queue()

@agent.task(queue="unserved")
def child() -> None: ...

def outcome(call, *args):
    try:
        return call(*args)
    except coordq.CoordqError as error:
        return error.code

def remember(text, memory=None):
    memory = memory or coordq.get_client().memory
    return memory.get(memory.add(text).id).scope

def enqueue():
    return child.delay().describe().spec.tenant

def in_pool(ctx: coordq.SyncContext):
    return [threads.submit(remember, ctx.task_id).result(), threads.submit(enqueue).result()]

agent.task(in_pool)
agent.task(name="isolated", isolation="process")(in_pool)

@agent.task
def in_thread(ctx: coordq.SyncContext):
    found = []
    calls = [lambda: remember("a"), enqueue, lambda: remember("b", ctx.memory)]
    thread = threading.Thread(target=lambda: found.extend(map(outcome, calls)))
    thread.start()
    thread.join()
    return found

@agent.task
def in_fork():
    return forks.submit(outcome, remember, "c").result()

async def write_notes():
    while True:
        answer = await notes.get()
        answer.set_result(await asyncio.to_thread(outcome, remember, "d"))

@agent.task
async def start_writer():
    global writer
    writer = asyncio.create_task(write_notes())

@agent.task
async def use_writer():
    notes.put_nowait(answer := asyncio.get_running_loop().create_future())
    return await answer
"""


def test_a_helper_has_the_tenant_of_its_caller_or_is_refused(
    client: Client, new_worker: NewWorker, tmp_path: Path
) -> None:
    """A helper that tasks share must not keep the tenant of its first user, nor lose it."""
    (tmp_path / "helpers.py").write_text(HELPERS)
    new_worker(targets=[str(tmp_path / "helpers.py")], queues=(("default", None),))

    def run(name: str, tenant: str | None) -> object:
        return client.tasks.enqueue(name, tenant=tenant, max_attempts=1).result(60)

    assert run("in_thread", None) == ["global", "", "global"]
    for name, tenant in [("in_pool", "acme"), ("in_pool", "globex"), ("isolated", "acme")]:
        assert run(name, tenant) == [f"tenant:{tenant}", tenant]
    assert run("in_thread", "acme") == ["unknown-tenant", "unknown-tenant", "tenant:acme"]
    assert [run("in_fork", tenant) for tenant in ("acme", "globex")] == ["unknown-tenant"] * 2
    run("start_writer", "acme")
    assert run("use_writer", "globex") == "unknown-tenant"


PROGRAMS = """
import asyncio, os, shlex, subprocess, sys
import coordq

agent = coordq.Agent("programs")

def add(text):
    return [sys.executable, "-m", "coordq", "memory", "add", text]

@agent.task
def own(text: str, options: dict):
    subprocess.run(add(text), text=True, check=True, **options)

agent.task(name="isolated", isolation="process")(own.__wrapped__)

@agent.task
async def from_asyncio(text: str):
    await (await asyncio.create_subprocess_exec(*add(text))).wait()

@agent.task
def shared(text: str, env: dict):
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
    return subprocess.Popen(add(text), env=os.environ | env, text=True, **pipes).communicate()[1]

@agent.task
def search(text: str):
    command = [sys.executable, "-m", "coordq", "memory", "search", text, "--json"]
    return subprocess.check_output(command, text=True)

@agent.task
def system(text: str):
    return os.system(shlex.join(add(text)))
"""


@pytest.mark.long
def test_a_program_has_the_tenant_of_its_task_or_is_refused(
    client: Client, new_worker: NewWorker, tmp_path: Path
) -> None:
    (tmp_path / "programs.py").write_text(PROGRAMS)
    new_worker(targets=[str(tmp_path / "programs.py")], queues=(("default", None),))

    def run(name: str, tenant: str | None, text: str, **args: Any) -> Any:
        handle = client.tasks.enqueue(name, {"text": text, **args}, tenant=tenant, max_attempts=1)
        return handle.result(60)

    run("own", "acme", "input", options={"input": "prompt", "start_new_session": True})
    run("isolated", "globex", "isolated", options={})
    run("from_asyncio", "acme", "asyncio")
    run("own", None, "no tenant", options={})
    run("shared", "acme", "chosen", env={"COORDQ_TENANT": "acme"})
    assert "several tasks" in run("shared", "acme", "helper", env={})
    assert run("system", "acme", "system") != 0
    assert "tenant:acme" in run("search", "acme", "asyncio")
    assert "tenant:acme" not in run("search", "globex", "asyncio")

    assert scopes_by_content(client) == {
        **dict.fromkeys(("input", "asyncio", "chosen"), "tenant:acme"),
        "isolated": "tenant:globex",
        "no tenant": "global",
    }


def test_a_shared_program_can_wait_for_a_task_whose_tenant_it_names(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COORDQ_TENANT", "?")

    with raises_code("unknown-tenant"):
        client.tasks.run("report", {}, wait_timeout=0.01)
    with pytest.raises(WaitTimeout):
        client.tasks.run("report", {}, tenant="acme", wait_timeout=0.01)
    with pytest.raises(WaitTimeout):
        client.tasks.enqueue("report", {}, tenant="acme").result(0.01)


@pytest.mark.parametrize("tenant", ["*", "acme/team:sales"])
def test_the_tenant_in_the_environment_must_be_a_name(
    client: Client, monkeypatch: pytest.MonkeyPatch, tenant: str
) -> None:
    monkeypatch.setenv("COORDQ_TENANT", tenant)

    with raises_code("invalid-name"):
        client.memory.add("a note")


def test_a_fake_context_gives_its_tenant_to_the_client(client: Client) -> None:
    """A user's test must show what a worker would do."""
    agent = coordq.Agent("clerk")

    @agent.task
    def learn(ctx: coordq.SyncContext) -> str:
        ctx.client.memory.add("note")
        return ctx.client.tasks.enqueue("other").describe().spec.tenant

    assert learn(FakeContext(tenant="acme", client=client)) == "acme"
    assert scopes_by_content(client) == {"note": "tenant:acme"}


def test_a_rule_keeps_an_agents_events_inside_the_tenant(client: Client) -> None:
    """The agent finds them when it works for that tenant, and only then."""
    client.memory.set_rule("own", scope="agent")
    client.tasks.enqueue("bill", tenant="acme")
    claim(client, "bob").fail("blocked", retry=False)
    record_all(client)

    (entry,) = client.memory.using(me="bob", tenant="acme").search()
    assert entry.scope == "tenant:acme/agent:bob"


def test_snapshots_of_a_plan_belong_to_the_tenant_that_ran_it(client: Client) -> None:
    """The leader takes them outside any task, and they hold the titles of the items."""
    pytest.importorskip("loro")
    agent = coordq.Agent("clerk")

    @agent.task
    def write() -> None: ...

    with client.plans.open("merger", me="ada") as plan:
        plan.add("offer", title="Buy Initech", task="write")
    with InProcessWorker(client, agent):
        client.plans.run("merger", tenant="acme").result(60)
    run_round(client, PlanSnapshotter())

    assert client.memory.using(tenant="globex").plan_snapshots("merger") == []
    assert [entry.scope for entry in client.memory.plan_snapshots("merger")] == ["tenant:acme"]
