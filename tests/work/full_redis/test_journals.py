"""A full Redis deletes the journals and output of succeeded tasks, and keeps their results."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from pydantic import SecretStr

import coordq
from coordq.engine import keys
from coordq.engine.call import make_room
from coordq.errors import Conflict, NotFound
from coordq.interfaces.checks._sync.memory_parts import read_memory_parts
from coordq.testing import InProcessWorker
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewSupervisor
from tests.interfaces.dashboard.dashboard_process import DashboardProcess
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.full_redis.test_making_room import take_all_that_can_go, used_bytes
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

agent = coordq.Agent("app")


@agent.task(max_attempts=1)
async def answer(ctx: coordq.Context, size: int = 1, *, fails: bool = False) -> int:
    await ctx.step("fetch", lambda: "x" * size)
    await ctx.emit("text")
    if fails:
        raise ValueError
    return size


@agent.task
async def secret(ctx: coordq.Context, key: SecretStr) -> int:
    return await ctx.step("measure", len, key.get_secret_value())


@agent.task
async def only_streams(ctx: coordq.Context) -> None:
    await ctx.emit("text")


@agent.task
async def parent(ctx: coordq.Context, *, pauses: bool = True) -> int:
    child = await ctx.spawn(answer)
    await ctx.wait_for(child)
    if pauses:
        await ctx.wait_approval("go")
    return int(await ctx.wait_for(child))


@agent.task
async def grandparent(ctx: coordq.Context) -> None:
    await ctx.wait_for(await ctx.spawn(parent, {"pauses": False}))
    await ctx.wait_approval("go")


@agent.task
async def coordinator(ctx: coordq.Context, *, spawns: bool = True) -> None:
    if spawns:
        await ctx.wait_for(await ctx.spawn(answer))
        await ctx.continue_as_new({"spawns": False})
    await ctx.wait_approval("go")


@agent.task
async def fan_out(ctx: coordq.Context, count: int) -> None:
    for child in [await ctx.spawn(answer) for _ in range(count)]:
        await ctx.wait_for(child)
    await ctx.wait_approval("go")


@agent.task
async def long_answer(ctx: coordq.Context, number: int) -> int:
    """Stores about 30 kB of steps and 50 kB of output."""
    for page in range(4):
        await ctx.step(f"page-{page}", lambda: os.urandom(3500).hex())
    for index in range(25):
        await ctx.emit(f"{number} {index} ".ljust(2000, "x"))
    return number


class SlowHook(coordq.Middleware):
    async def on_end(self, task: coordq.Task) -> None:
        await asyncio.Event().wait()


hooked = coordq.Agent("hooked", middleware=[SlowHook()])


@hooked.task
async def watched(ctx: coordq.Context) -> int:
    return await ctx.step("measure", len, "text")


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    return new_server()


@pytest.fixture
def client(server: Server) -> Iterator[coordq.Client]:
    with coordq.connect(server.url) as client:
        yield client
        server.config(maxmemory="0")
        ShardClient(client.engine).audit()


def move_ends(client: coordq.Client, by_ms: int, *, in_lists: bool = True, only: str = "*") -> None:
    """Moves the end of each succeeded task in time, in its record and in the lists of journals."""
    shard = ShardClient(client.engine)
    for key in shard.execute("KEYS", keys.task(shard.root, only)):
        fields = shard.execute("GET", key).split(b" ")
        if fields[0].startswith(b"s"):
            fields[4] = b"%d" % (int(fields[4]) + by_ms)
            shard.execute("SET", key, b" ".join(fields), "KEEPTTL")
    if in_lists:
        move_list(client, "journals", by_ms)


def move_list(client: coordq.Client, kind: str, by_ms: int) -> None:
    shard = ShardClient(client.engine)
    for key in shard.execute("KEYS", shard.key(f"spare-{kind}:*")):
        entries = shard.execute("XRANGE", key, "-", "+")
        shard.execute("DEL", key)
        for entry_id, values in entries:
            ms, serial = entry_id.split(b"-")
            shard.execute("XADD", key, b"%d-%s" % (int(ms) + by_ms, serial), *values)


def test_the_oldest_journals_and_output_make_room(server: Server, client: coordq.Client) -> None:
    """Only as many go as are needed, and their age counts instead of their result TTL."""
    handles = []
    with InProcessWorker(client, agent):
        for ttl in ("2d", "10m", "1h") * 10:
            handles.append(client.tasks.enqueue("answer", {"size": 900_000}, result_ttl=ttl))
            handles[-1].result(60)
    move_ends(client, -6000)
    server.config(maxmemory=str(used_bytes(client) - 11_000_000))  # more than its buffers may free

    client.tasks.enqueue("answer")

    deleted = [handle.describe().journal_deleted for handle in handles]
    assert deleted == sorted(deleted, reverse=True)
    assert (deleted[0], deleted[-1]) == (True, False)
    assert len(server.ask("KEYS", "*:output:*")) == deleted.count(False)
    assert {handle.result(60) for handle in handles} == {900_000}


def test_later_readers_are_told_why_the_data_is_gone(server: Server, client: coordq.Client) -> None:
    """What a task never had is still read as empty."""
    with InProcessWorker(client, agent):
        both, streamed = client.tasks.enqueue("answer"), client.tasks.enqueue("only_streams")
        with_steps = client.tasks.enqueue("secret", {"key": "sesame"})
        assert [one.result(60) for one in (both, streamed, with_steps)] == [1, None, 6]
    cursor = next(both.stream()).cursor
    move_ends(client, -6000)

    take_all_that_can_go(server, client)

    readers: list[tuple[Callable[[], object], str]] = [
        (lambda: client.tasks.steps(both.id), "journal-deleted"),
        (lambda: client.tasks.steps(with_steps.id), "journal-deleted"),
        (lambda: client.tasks.journal(both.id), "journal-deleted"),
        (lambda: list(both.stream()), "output-lost"),
        (lambda: list(both.stream(after=cursor)), "output-lost"),
        (lambda: list(streamed.stream()), "output-lost"),
    ]
    for read, code in readers:
        with pytest.raises(NotFound, match="Redis was nearly full") as raised:
            read()
        assert raised.value.code == code
    with pytest.raises(Conflict, match="to make room in a full Redis"):
        client.tasks.retry(both.id, from_step="fetch")
    assert client.tasks.steps(streamed.id) == []
    assert [item.kind for item in with_steps.stream()] == ["end"]


@pytest.mark.long
def test_show_and_the_dashboard_still_display_the_task(
    server: Server, client: coordq.Client
) -> None:
    """They read the steps of the task, and the dashboard those of its children too."""
    pytest.importorskip("jinja2")
    pytest.importorskip("uvicorn")
    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("parent", {"pauses": False})
        streamed = client.tasks.enqueue("answer")
        assert handle.result(60) == streamed.result(60)
    move_ends(client, -6000)

    take_all_that_can_go(server, client)

    assert "deleted to free memory" in Shell(server.url, client.namespace)("show", handle.id).stdout
    followed = Shell(server.url, client.namespace)("result", streamed.id, "--follow")
    assert (followed.stdout, "Redis was nearly full" in followed.stderr) == ("1\n", True)
    with DashboardProcess(server.url) as dashboard:
        page = dashboard.content(f"/tasks/show?id={handle.id}", dashboard.cookie())
    assert "Deleted to free memory." in page


def test_recent_and_unsuccessful_tasks_keep_everything(
    server: Server, client: coordq.Client
) -> None:
    """A task that has succeeded again after a rewind is recent, although it was listed long ago."""
    with InProcessWorker(client, agent):
        failed = client.tasks.enqueue("answer", {"fails": True})
        recent = client.tasks.enqueue("answer")
        wait_until(lambda: failed.describe().state.ended and recent.describe().state.ended)
    move_ends(client, -6000)
    move_ends(client, 600_000, in_lists=False)  # It is still recent on a slow machine.

    take_all_that_can_go(server, client)

    for handle in (failed, recent):
        assert len(client.tasks.steps(handle.id)) == 1
        assert next(handle.stream()).chunk == "text"


def test_what_unfinished_tasks_need_stays_until_they_end(
    server: Server, client: coordq.Client
) -> None:
    """That is a parent's child, a node of a running flow, and a task whose hook has not run."""
    flow = coordq.Flow("paused")
    flow.task("parent", after=[flow.task("answer")])
    with InProcessWorker(client, agent, hooked, drain_timeout=0):
        waiting, with_hook = client.tasks.enqueue("parent"), client.tasks.enqueue("watched")
        running_flow = client.flows.run(flow)
        with_hook.result(60)
        wait_until(lambda: len(client.tasks.approvals()) == 2)
    needed = client.tasks.list(name="answer", state="succeeded")
    move_ends(client, -6000)

    take_all_that_can_go(server, client)

    assert [len(client.tasks.steps(task.id)) for task in (*needed, with_hook)] == [1] * 4
    with InProcessWorker(client, agent):
        for request in client.tasks.approvals():
            client.tasks.approve(request.task_id)
        waiting.result(60)
        running_flow.result(60)
    move_ends(client, -6000)
    take_all_that_can_go(server, client)
    assert [client.tasks.get(task.id).journal_deleted for task in needed] == [True] * 3


def test_the_output_of_descendants_stays_as_long_as_that_of_their_ancestor(
    server: Server, client: coordq.Client
) -> None:
    """A reader with `children=True` gets all of it, although the descendants ended long before."""
    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("grandparent")
        wait_until(client.tasks.approvals)
    move_ends(client, -6000)
    take_all_that_can_go(server, client)
    with InProcessWorker(client, agent):
        client.tasks.approve(handle.id)
        handle.result(60)
    move_ends(client, 600_000, in_lists=False, only=handle.id)  # It is recent on a slow machine.

    take_all_that_can_go(server, client)

    assert [item.chunk for item in handle.stream(children=True) if item.kind == "chunk"] == ["text"]


def test_a_parent_that_never_ends_does_not_keep_the_journals_of_its_earlier_rounds(
    server: Server, client: coordq.Client
) -> None:
    """continue_as_new releases the children."""
    with InProcessWorker(client, agent):
        client.tasks.enqueue("coordinator")
        wait_until(client.tasks.approvals)
    (child,) = client.tasks.list(name="answer", state="succeeded")
    move_ends(client, -6000)

    take_all_that_can_go(server, client)

    assert client.tasks.get(child.id).journal_deleted


def test_many_needed_journals_do_not_hide_one_that_can_go(
    server: Server, client: coordq.Client
) -> None:
    """One call examines only a page of the postponed tasks."""
    with InProcessWorker(client, agent):
        client.tasks.enqueue("fan_out", {"count": 120})
        wait_until(client.tasks.approvals)
        last = client.tasks.enqueue("parent")
        wait_until(lambda: client.tasks.approvals(last.id))
    move_ends(client, -6000)
    server.config(maxmemory="1")
    while client.engine.run(make_room(0)).has_deleted:
        pass
    server.config(maxmemory="0")
    (child_id,) = client.tasks.children(last.id).values()
    with InProcessWorker(client, agent):
        client.tasks.approve(last.id)
        last.result(60)
    move_ends(client, -6000, in_lists=False)
    move_list(client, "postponed", -61_000)

    take_all_that_can_go(server, client)

    assert client.tasks.get(child_id).journal_deleted


def test_a_result_lives_as_long_without_its_journal(server: Server, client: coordq.Client) -> None:
    """The default lifetime depends on the steps, and is set again when a waiter lets go."""
    waiter = coordq.Agent("waiter")

    @waiter.task
    async def wait(ctx: coordq.Context, task_id: str) -> None:
        await ctx.wait_for(task_id)

    with InProcessWorker(client, agent, waiter):
        handle = client.tasks.enqueue("answer")
        handle.result(60)
        move_ends(client, -3_600_000)
        take_all_that_can_go(server, client)

        client.tasks.run("wait", {"task_id": handle.id}, timeout=60)

    assert handle.result(60) == 1
    assert handle.describe().journal_deleted


def test_a_rewind_that_races_for_the_journal(server: Server, client: coordq.Client) -> None:
    """A task is either ready with its steps, or succeeded without them."""
    with InProcessWorker(client, agent):
        handles = [client.tasks.enqueue("answer") for _ in range(20)]
        assert [handle.result(60) for handle in handles]
    move_ends(client, -6000)
    server.config(maxmemory="1")

    def rewind(task_id: str) -> None:
        with suppress(Conflict, NotFound):
            client.tasks.retry(task_id, from_step="fetch")

    with ThreadPoolExecutor(4) as pool:
        rewinds = pool.map(rewind, [handle.id for handle in handles])
        next(rewinds)
        wait_until(lambda: not client.engine.run(make_room(0)).has_deleted)
        list(rewinds)

    outcomes = {
        (task.state.value, task.journal_deleted) for task in (one.describe() for one in handles)
    }
    assert outcomes <= {("ready", False), ("succeeded", True)}


@pytest.mark.long
def test_doctor_measures_finished_runs_within_a_fifth(
    server: Server, client: coordq.Client
) -> None:
    """A few large steps and chunks among many small ones make up most of each run."""
    uneven = coordq.Agent("uneven")

    @uneven.task
    async def run(ctx: coordq.Context) -> None:
        for number in range(40):
            text = "x" * (40_000 if number == 20 else 100)
            await ctx.emit(await ctx.step("fetch", str, text))

    with InProcessWorker(client, uneven):
        for handle in client.tasks.enqueue_many([("run", {})] * 10):
            handle.result(60)
    sizes = {part.kind: part.size for part in read_memory_parts(client.engine, [0], 0)}

    task_keys = server.ask("KEYS", "*:" + "[0-9a-v]" * 22)
    exact = sum(server.ask("MEMORY", "USAGE", key, "SAMPLES", 0) for key in task_keys)
    assert sizes["results"] == pytest.approx(exact, rel=0.2)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_ten_thousand_streamed_runs_fit_into_100_megabytes(
    new_server: Callable[..., Server], new_supervisor: NewSupervisor, namespace: str
) -> None:
    """They store 800 MB. No enqueue is rejected, and each chunk and each result can be read."""
    server = new_server(maxmemory="100mb")
    new_supervisor(server.url)

    async def run(client: coordq.AsyncClient, number: int) -> str:
        handle = await client.tasks.enqueue("long_answer", {"number": number})
        items = [item async for item in handle.stream(timeout=300) if item.kind == "chunk"]
        assert [item.chunk.rstrip("x") for item in items] == [f"{number} {n} " for n in range(25)]
        return handle.id

    async def run_batches() -> list[str]:
        ids: list[str] = []
        async with coordq.connect_async(server.url, namespace=namespace) as client:
            for first in range(0, 10_000, 50):
                # A run's 80 kB stay for five seconds, so a fast machine could fill Redis with
                # recent runs alone. At most 100 runs a second need 40 MB.
                pace = asyncio.create_task(asyncio.sleep(0.5))
                ids += await asyncio.gather(*(run(client, n) for n in range(first, first + 50)))
                await pace
        return ids

    with coordq.connect(server.url, namespace=namespace) as client:
        with InProcessWorker(client, agent, concurrency=50):
            ids = asyncio.run(run_batches())
        tasks = [client.tasks.get(task_id) for task_id in ids]

    assert [task.result for task in tasks] == list(range(10_000))
    assert tasks[0].journal_deleted
