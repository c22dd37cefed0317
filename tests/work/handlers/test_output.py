"""Readers of a task's output get the exact text, whenever they come and however often it runs."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import runpy
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context, OutputItem
from coordq.base.ids import new_id, shard_of
from coordq.engine import keys
from coordq.errors import ClientClosed, PayloadTooLarge, TaskNotFound, WaitTimeout
from coordq.testing import FakeContext, InProcessWorker
from coordq.work.journal.model import WriteLabel
from coordq.work.journal.output import watcher
from tests.pages import DOCS
from tests.raising import raises_code
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.journal.output_helpers import emit_call

pytestmark = pytest.mark.integration

agent = Agent("speaker")
deployed: list[Callable[[Any], Any]] = []


@agent.task(backoff=Backoff.fixed(0), max_attempts=3)
async def speak(ctx: Context) -> Any:
    """Runs the deployed handler."""
    return await deployed[0](ctx)


@agent.task(backoff=Backoff.fixed(0), max_attempts=3)
def speak_sync(ctx: Context[Client]) -> Any:
    """Runs the deployed sync handler."""
    return deployed[0](ctx)


@agent.task
async def branch(ctx: Context, path: str) -> None:
    """Emits around two children, which their unique keys spread over the shards."""
    await ctx.emit(f"<{path}")
    for name in "ab" if len(path) < 2 else "":
        await ctx.wait_for(await ctx.spawn("branch", {"path": path + name}, unique=path + name))
    await ctx.emit(">")


@agent.task(isolation="process", backoff=Backoff.fixed(0))
def crash_once(ctx: Context[Client], marker: str) -> None:
    """Its process dies in a step, which emits nothing in the next run."""

    def write() -> None:
        if not Path(marker).exists():
            ctx.emit("lost")
            ctx.step("send the chunk", int)
            Path(marker).touch()
            os._exit(1)

    ctx.emit("a")
    ctx.step("write", write)
    ctx.emit("b")


@pytest.fixture
def client(redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client with a worker. Its readers never look again by themselves: they must be woken."""
    monkeypatch.setattr(watcher, "BLOCK_S", 600)
    with (
        coordq.connect(f"{redis_url}?shards=4", namespace=namespace) as made,
        InProcessWorker(made, agent),
    ):
        yield made


def start(client: Client, handler: Callable[[Any], Any], **options: Any) -> coordq.TaskHandle[Any]:
    """Deploy a handler, and enqueue its task."""
    deployed[:] = [handler]
    name = "speak" if inspect.iscoroutinefunction(handler) else "speak_sync"
    return client.tasks.enqueue(name, **options)


def text(items: Iterable[OutputItem]) -> str:
    """What a reader shows in the end."""
    shown: list[OutputItem] = []
    for item in items:
        if item.kind == "drop":
            own = item.task_id, item.step
            shown = [o for o in shown if (o.task_id, o.step) != own or o.index < item.index]
        elif item.kind == "chunk":
            shown.append(item)
    return "".join(one.chunk for one in shown)


def read(handle: coordq.TaskHandle[Any]) -> list[OutputItem]:
    """All items, which a late reader gets too, from each cursor."""
    items = list(handle.stream(timeout=30))
    for at, cursor in enumerate([None, *(one.cursor for one in items[:-1])]):
        assert list(handle.stream(after=cursor, timeout=30)) == items[at:]
    return items


def test_steps_that_emit_do_not_count_as_waits(client: Client) -> None:
    """A task may have more steps than waits."""

    async def handler(ctx: Context) -> None:
        await asyncio.gather(*[ctx.step("say", say, ctx) for _ in range(1010)])
        await ctx.sleep(0.01)

    async def say(ctx: Context) -> None:
        await ctx.emit("a")

    handle = start(client, handler)

    handle.result(60)
    assert text(handle.stream(timeout=30)) == "a" * 1010


@pytest.mark.quick
def test_a_step_that_runs_again_replaces_its_chunks_and_a_replay_repeats_none(
    client: Client,
) -> None:
    """Stored inner steps keep theirs; an unfinished one loses them, even if it is not called."""
    tries = []

    async def handler(ctx: Context) -> None:
        async def say(word: str) -> None:
            await ctx.emit(word)
            assert word != "half"

        async def outer() -> None:
            await ctx.step("inner", say, "inner ")
            tries.append(ctx.fence)
            await ctx.emit(f"try{len(tries)} ")
            if len(tries) == 1:
                await ctx.step("broken", say, "half")

        await ctx.emit("title ")
        await ctx.step("outer", outer)
        await ctx.sleep(0.01)
        await ctx.emit("end")

    items = read(start(client, handler))

    assert text(items) == "title inner try2 end"
    sent = [one.chunk for one in items if one.kind == "chunk"]
    assert sent == ["title ", "inner ", "try1 ", "half", "try2 ", "end"]
    assert (items[1].step, items[-1].state) == ("outer#1/inner#1", "succeeded")


def test_a_step_that_fails_or_is_cancelled_loses_its_chunks(client: Client) -> None:
    """A reader must not see half an answer before that of the fallback."""

    async def handler(ctx: Context) -> None:
        async def say(timeout: asyncio.Timeout | None) -> None:
            await ctx.emit("wrong")
            assert timeout is not None
            timeout.reschedule(0)
            await asyncio.Event().wait()

        with suppress(AssertionError):
            await ctx.step.options(max_attempts=1)("say", say, None)
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                await ctx.step("say", say, timeout)
        await ctx.step("fallback", asyncio.sleep, 0)

    kinds = [item.kind for item in read(start(client, handler))]
    assert kinds == ["chunk", "drop", "chunk", "drop", "end"]


@pytest.mark.parametrize(
    ("second", "items"), [("abc", 3), ("abcd", 4), ("axc", 6), ("a", 4), ("", 4)]
)
def test_outside_steps_the_last_run_counts(client: Client, second: str, items: int) -> None:
    """Only what differs is sent again."""

    async def handler(ctx: Context) -> None:
        for letter in "abc" if ctx.attempt == 1 else second:
            await ctx.emit(letter)
        assert ctx.attempt > 1

    found = read(start(client, handler))

    assert (text(found), len(found) - 1) == (second, items)


def test_a_handler_that_continues_from_a_checkpoint_keeps_its_earlier_chunks(
    client: Client,
) -> None:
    """It skips them, which is not the same as emitting something else."""

    async def handler(ctx: Context) -> None:
        await ctx.emit("#")
        for number in range(ctx.state or 0, 4):
            await ctx.emit(str(number))
            assert number != ctx.attempt or number == 3
            await ctx.checkpoint(number + 1)

    assert [one.chunk for one in read(start(client, handler))[:-1]] == list("#0123")


@pytest.mark.long
def test_the_chunks_of_a_crashed_process_are_dropped(client: Client, tmp_path: Path) -> None:
    """The next process learns from Redis which steps have emitted."""
    items = read(client.tasks.enqueue("crash_once", {"marker": str(tmp_path / "crashed")}))

    assert (text(items), items[1].chunk) == ("ab", "lost")


@pytest.mark.quick
def test_one_cursor_covers_descendants_on_all_shards(client: Client) -> None:
    """They are spawned while the reader waits; another reader reconnects after each item."""
    handle = client.tasks.enqueue("branch", {"path": ""})
    live = list(handle.stream(children=True, timeout=30))
    resumed: list[OutputItem] = []
    while not resumed or resumed[-1].kind != "end":
        cursor = resumed[-1].cursor if resumed else None
        resumed.append(next(handle.stream(after=cursor, children=True, timeout=30)))

    for items in live, resumed:
        ids = {one.task_id for one in items}
        texts = sorted(text(one for one in items if one.task_id == task_id) for task_id in ids)
        assert texts == ["<>", "<a>", "<aa>", "<ab>", "<b>", "<ba>", "<bb>"]
        assert len(set(map(shard_of, ids))) > 1
    assert text(handle.stream()) == "<>"


def test_a_child_that_has_expired_is_an_error(client: Client) -> None:
    """Its output would be missing without a word."""
    handle = client.tasks.enqueue("branch", {"path": "a"})
    handle.result(30)
    child, _ = client.tasks.children(handle.id).values()
    root = keys.root(client.namespace, shard_of(child))
    client.engine.execute(shard_of(child), "DEL", keys.task(root, child))

    with raises_code("output-lost"):
        list(handle.stream(children=True, timeout=30))


def wait_for_reader(client: Client, task_id: str) -> None:
    """Wait until a reader has asked to be woken."""
    shard = shard_of(task_id)
    key = f"{keys.root(client.namespace, shard)}output-readers:{task_id}"
    wait_until(lambda: client.engine.execute(shard, "EXISTS", key), what="a waiting reader")


@pytest.mark.parametrize("state", ["succeeded", "failed", "cancelled"])
def test_the_stream_of_a_silent_task_ends_with_it(client: Client, state: str) -> None:
    """The reader learns how."""

    async def handler(ctx: Context) -> None:
        await ctx.wait_approval("go")

    handle = start(client, handler)
    wait_until(lambda: client.tasks.approvals(handle.id), what="a request")
    end = {"succeeded": "approve", "failed": "reject", "cancelled": "cancel"}[state]
    with ThreadPoolExecutor() as pool:
        items = pool.submit(list, handle.stream(timeout=30))
        wait_for_reader(client, handle.id)
        getattr(client.tasks, end)(handle.id)

    assert [(one.kind, one.state) for one in items.result()] == [("end", state)]


def test_a_requeued_dead_letter_continues_and_its_output_expires_with_it(client: Client) -> None:
    """Also when the last run has stored nothing new."""
    mended = threading.Event()

    async def handler(ctx: Context) -> None:
        await ctx.emit("a")
        assert mended.is_set()
        await ctx.emit("b")

    handle = start(client, handler)
    shard = shard_of(handle.id)
    key = f"{keys.root(client.namespace, shard)}output:{handle.id}"
    first = read(handle)
    assert (first[-1].state, client.engine.execute(shard, "TTL", key)) == ("failed", -1)
    mended.set()
    client.tasks.retry(handle.id)

    assert text(handle.stream(after=first[-1].cursor, timeout=30)) == "b"
    assert 0 < client.engine.execute(shard, "TTL", key) <= 600


def test_the_handle_of_a_task_function_streams(client: Client, namespace: str) -> None:
    """`task.enqueue(client)` returns a handle of its own kind, with both clients."""
    handle = branch.enqueue(client, "x")
    items = list(handle.stream(timeout=30))
    assert text(items) == "<x>"
    assert "<xa" in text(handle.stream(after=items[0].cursor, children=True, timeout=30))

    async def read_async() -> str:
        url = client.engine.address.with_shards
        async with await coordq.connect_async(url, namespace=namespace) as other:
            handle = await branch.enqueue(other, "yz")
            return text([item async for item in handle.stream(timeout=30)])

    assert asyncio.run(read_async()) == "<yz>"


@pytest.mark.quick
def test_a_reader_behind_the_bound_gets_an_error(client: Client) -> None:
    """One that is within it reads on, page after page."""

    async def handler(ctx: Context) -> None:
        for _ in range(150):
            await ctx.emit("x" * 60_000)

    handle = start(client, handler)
    handle.result(30)

    with raises_code("output-lost"):
        next(handle.stream())
    assert len(text(handle.stream(after=f"{handle.id[-8:]}20"))) == 130 * 60_000


@pytest.mark.quick
def test_a_write_counts_once_and_only_under_its_claim(client: Client) -> None:
    """A repeated or delayed call must not drop the chunks that came after it."""
    handle = client.tasks.enqueue("manual", queue="nobody")
    claim = client.tasks.claim(handle.id, me="test")
    first, second, third = (
        emit_call(claim.key, WriteLabel(n + 1, n), "s#1", n, b"%d" % n) for n in range(3)
    )

    with ThreadPoolExecutor() as pool:
        for call in first, second, first:
            assert set(pool.map(client.engine.run, [call] * 8)) == {1}
    assert not client.engine.run(emit_call(f"{handle.id}|1", WriteLabel(9), "s#1", 0, b'"stale"'))
    client.engine.run(third)

    assert [one.chunk for one in islice(handle.stream(), 3)] == [0, 1, 2]
    with pytest.raises(WaitTimeout):
        list(handle.stream(timeout=0.05))


def test_bad_input_is_refused(client: Client) -> None:
    """A cursor of another task would skip chunks."""
    handle = client.tasks.enqueue("branch", {"path": "aa"})
    other = client.tasks.enqueue("branch", {"path": "bb"})
    for cursor in "7", next(other.stream()).cursor:
        with raises_code("invalid-cursor"):
            next(handle.stream(after=cursor))
    with pytest.raises(TaskNotFound):
        next(client.tasks.stream(new_id(0)))
    with pytest.raises(PayloadTooLarge):
        FakeContext().emit("x" * 70_000)  # type: ignore[unused-coroutine]


def test_a_fake_context_records_chunks() -> None:
    """Also those of steps."""
    ctx = FakeContext()

    ctx.emit({"a": 1})  # type: ignore[unused-coroutine]
    ctx.step("say", ctx.emit, None)  # type: ignore[unused-coroutine]

    assert ctx.emitted == [{"a": 1}, None]


def test_closing_the_client_ends_its_readers(redis_url: str, namespace: str) -> None:
    """Otherwise their threads would wait for ever."""
    with ThreadPoolExecutor() as pool, coordq.connect(redis_url, namespace=namespace) as client:
        handle = client.tasks.enqueue("nobody")
        items = pool.submit(list, handle.stream(timeout=30))
        wait_for_reader(client, handle.id)

    assert isinstance(items.exception(), ClientClosed)


def test_hundreds_of_readers_share_connections_and_survive_a_restart(
    new_server: Callable[..., Server],
) -> None:
    """One of them has stopped reading, and holds up nobody."""
    server = new_server(appendonly="yes", appendfsync="always")

    async def main() -> None:
        async with await coordq.connect_async(server.url) as client:
            handles = await client.tasks.enqueue_many([("manual", {})] * 150)
            claims = [await client.tasks.claim(one.id, me="test") for one in handles]
            streams = [one.stream(timeout=60) for one in handles * 2]
            for at in range(2):
                waiting = asyncio.gather(*map(anext, streams[at:]))
                if at:
                    await asyncio.to_thread(server.restart)
                for claim in claims:
                    await client.engine.run(
                        emit_call(claim.key, WriteLabel(at + 1, at), "", at, b"%d" % at)
                    )
                assert {one.chunk for one in await waiting} == {at}
                assert 1 <= str(server.ask("CLIENT", "LIST")).count("coordq-output") <= 2

    asyncio.run(main())


async def test_the_endpoint_of_the_guide(
    url: str, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It continues after Last-Event-ID."""
    pytest.importorskip("fastapi")
    httpx = pytest.importorskip("httpx")
    monkeypatch.setenv("COORDQ_URL", url)
    app = runpy.run_path(str(DOCS / "examples/agents/stream_web.py"))["app"]
    agent = runpy.run_path(str(DOCS / "examples/agents/answers.py"))["agent"]
    web = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app")
    path = f"/runs/{client.tasks.enqueue('answer', {'question': '?'}).id}/output"

    with InProcessWorker(client, agent):
        async with web, app.router.lifespan_context(app):
            events = (await web.get(path)).text.split("\n\n")
            rest = await web.get(path, headers={"Last-Event-ID": events[1].split()[1]})
            assert (await web.get(f"/runs/{'0' * 22}/output")).status_code == 404
            assert (await web.get(path, headers={"Last-Event-ID": "junk"})).status_code == 400
            lost = await web.get(path, headers={"Last-Event-ID": events[1].split()[1][:8] + "999"})

    assert lost.text == 'data: {"kind": "end", "error": "output-lost"}\n\n'
    assert rest.text.split("\n\n") == events[2:]
    assert json.loads(events[-2].partition("data: ")[2])["state"] == "succeeded"
