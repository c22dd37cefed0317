"""A job has one stream, which every reader gets in the same order."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context, OutputItem
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.codes import JOBS, KEPT_RESULTS
from coordq.errors import WaitTimeout
from coordq.testing import InProcessWorker
from coordq.work.jobs import keys as job_keys
from coordq.work.jobs.calls import expire_logs
from coordq.work.tasks.shards._sync.api import flush_outboxes
from tests.raising import raises_code
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.full_redis.test_making_room import take_all_that_can_go

pytestmark = pytest.mark.integration

SHARDS = 4
host, bull, bear = Agent("host"), Agent("bull"), Agent("bear")
may_answer = threading.Event()


@bull.task
async def speak(ctx: Context, text: str) -> None:
    await ctx.emit(text)


@bear.task(backoff=Backoff.fixed(0))
async def stumble(ctx: Context) -> None:
    await ctx.emit(f"attempt {ctx.attempt}")
    if ctx.attempt == 1:
        raise RuntimeError("once")


@host.task
async def moderate(ctx: Context, speakers: int) -> None:
    """The unique keys spread the speakers over the shards."""
    await ctx.emit("welcome")
    for number in range(speakers):
        await ctx.wait_for(
            await ctx.spawn("speak", {"text": f"s{number}"}, unique=f"{ctx.task_id}{number}")
        )
        await ctx.emit(f"thanks {number}")


@host.task
async def crowd(ctx: Context, size: int) -> None:
    for number in range(size):
        await ctx.spawn("speak", {"text": str(number)}, unique=f"{ctx.task_id}{number}")


@host.task
async def interview(ctx: Context) -> None:
    await ctx.emit("first")
    await asyncio.sleep(0.02)  # The first chunk is on its way, so the second waits for a batch.
    await ctx.emit("second")
    await ctx.emit(await ctx.ask("bear", "why?"))


@host.task
async def start_debate(ctx: Context, *, is_silent: bool = True) -> None:
    if not is_silent:
        await ctx.emit("begin")
    await ctx.publish("to.bull", 1)


@bull.on("to.bull")
async def bull_argues(ctx: Context) -> None:
    turn = ctx.message.body
    assert await asyncio.to_thread(may_answer.wait, 60)
    await ctx.publish("to.bear", turn + 1)


@bear.on("to.bear")
async def bear_argues(ctx: Context) -> None:
    turn = ctx.message.body
    if turn < 4:
        await ctx.publish("to.bull", turn + 1)
    else:
        await ctx.client.tasks.enqueue("speak", {"text": "done"})


@bear.on()
async def bear_answers(ctx: Context) -> str | None:
    if ctx.message.turn and ctx.message.kind == "say":
        assert await asyncio.to_thread(may_answer.wait, 60)
        await ctx.session.say("between us", to="bull")
    return "because" if ctx.message.kind == "ask" else None


@bull.on()
async def bull_listens() -> None:
    pass


@host.on()
async def host_listens() -> None:
    pass


@host.task
async def open_session(ctx: Context) -> None:
    session = await ctx.client.sessions.open(agent="host", participants=["bull", "bear"])
    await session.ask("bear", "ready?")
    await session.say("go")


@host.task
async def ask_twice(ctx: Context) -> None:
    await asyncio.gather(ctx.wait_approval("a"), ctx.wait_approval("b"))


@host.task
async def delegate(ctx: Context, name: str) -> None:
    await ctx.spawn(name)


@host.task
async def tell_nobody(ctx: Context) -> None:
    await ctx.publish("unread", "hello")


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    may_answer.set()
    with (
        coordq.connect(f"{redis_url}?shards={SHARDS}", namespace=namespace) as made,
        InProcessWorker(made, host, bull, bear),
    ):
        yield made
        may_answer.set()


def start(client: Client, task: str, **args: Any) -> coordq.Job:
    return client.jobs.get(client.tasks.enqueue(task, args).id)


def said(items: Iterable[OutputItem]) -> list[tuple[str, str, Any]]:
    """The kind, agent and content of each item."""
    return [
        (one.kind, one.agent, one.message.body if one.message else one.chunk or one.key or one.name)
        for one in items
    ]


def read(job: coordq.Job) -> list[OutputItem]:
    """The items of a live reader. A late one gets the same, from the start and from each cursor."""
    live = list(job.stream(timeout=20))
    for at, cursor in enumerate([None, *(one.cursor for one in live[:-1])]):
        late = list(job.stream(after=cursor, timeout=20))
        assert said(late) == said(live[at:])
        assert [one.time_ms for one in late] == [one.time_ms for one in live[at:]]
    json.dumps([one.to_json() for one in live])
    return live


def logs_of(client: Client, job_id: str) -> list[tuple[int, str]]:
    names = [job_keys.job_log(keys.root(client.namespace, n), job_id) for n in range(SHARDS)]
    return [one for one in enumerate(names) if client.engine.execute(one[0], "EXISTS", one[1])]


def expire_task(client: Client, task_id: str) -> None:
    root = keys.root(client.namespace, shard_of(task_id))
    client.engine.execute(
        shard_of(task_id), "DEL", keys.task(root, task_id), keys.output(root, task_id)
    )


def review_logs(client: Client, job_id: str) -> None:
    """Does what workers do when a job's logs have been quiet for a day."""
    for shard, _ in logs_of(client, job_id):
        index = job_keys.job_logs(keys.root(client.namespace, shard))
        client.engine.execute(shard, "ZADD", index, 0, job_id)
        client.engine.run(expire_logs(shard))
    for shard in [*range(SHARDS)] * 2:
        flush_outboxes(client.engine, shard)


@pytest.mark.quick
def test_speakers_on_all_shards_are_in_order(client: Client) -> None:
    job = start(client, "moderate", speakers=5)

    items = read(job)

    expected = [("chunk", "host", "welcome")]
    for n in range(5):
        expected += ("start", "bull", "speak"), ("chunk", "bull", f"s{n}")
        expected.append(("chunk", "host", f"thanks {n}"))
    assert said(items) == [*expected, ("end", "", "")]
    assert items[-1].state == "succeeded"
    assert all(one.time_ms > 0 for one in items[:-1])
    with_children = client.tasks.stream(job.id, children=True, timeout=20)
    assert said(with_children)[:-1] == [one for one in expected if one[0] == "chunk"]


def test_the_cursor_does_not_grow_with_the_job(client: Client) -> None:
    job = start(client, "crowd", size=200)

    live = list(job.stream(timeout=60))

    assert sorted(int(one.chunk) for one in live if one.kind == "chunk") == list(range(200))
    assert said(job.stream(timeout=20)) == said(live)
    assert max(len(one.cursor) for one in live) < 25 * (SHARDS + 2)


def test_a_question_follows_the_chunks_before_it(client: Client) -> None:
    items = read(start(client, "interview"))

    assert said(items)[:-1] == [
        ("chunk", "host", "first"),
        ("chunk", "host", "second"),
        ("message", "host", "why?"),
        ("message", "bear", "because"),
        ("chunk", "host", "because"),
    ]
    question, reply = items[2].message, items[3].message
    assert question
    assert reply
    assert (reply.kind, reply.correlation_id) == ("reply", question.id)


@bear.on("review", durable=True)
async def review(ctx: Context) -> str:
    await ctx.emit("reading")
    return "fine"


@host.task
async def ask_for_review(ctx: Context) -> None:
    await ctx.ask("topic:review", "draft")


def test_a_durable_listener_is_a_member(client: Client) -> None:
    assert said(read(start(client, "ask_for_review")))[:-1] == [
        ("message", "host", "draft"),
        ("start", "bear", "bear.review"),
        ("chunk", "bear", "reading"),
        ("message", "bear", "fine"),
    ]


@host.task
async def spawn_in_order(ctx: Context) -> None:
    for key in ("researcher", "writer", "ed"):
        await ctx.spawn("speak", {"text": key}, key=key)


def test_children_are_listed_in_the_order_of_their_spawns(client: Client) -> None:
    job = start(client, "spawn_in_order")
    client.tasks.result(job.id, timeout=20)

    assert [key.partition("#")[0] for key in client.tasks.children(job.id)] == [
        "researcher",
        "writer",
        "ed",
    ]


def test_a_retry_drops_chunks_and_is_no_second_start(client: Client) -> None:
    kinds = [one.kind for one in read(start(client, "delegate", name="stumble"))]

    assert kinds == ["start", "chunk", "drop", "chunk", "end"]


DEBATE = [
    *[("message", "host", 1), ("message", "bull", 2), ("message", "bear", 3)],
    *[("message", "bull", 4), ("start", "bull", "speak"), ("chunk", "bull", "done")],
    ("end", "", ""),
]


def test_a_debate_outlives_its_first_task(client: Client) -> None:
    may_answer.clear()
    job = start(client, "start_debate")
    client.tasks.result(job.id, timeout=20)
    expire_task(client, job.id)

    with pytest.raises(WaitTimeout):
        list(job.stream(timeout=0.5))
    may_answer.set()

    assert said(read(job)) == DEBATE


def test_chunks_that_expired_with_the_first_task_are_reported(client: Client) -> None:
    """A reader that has read them continues."""
    job = start(client, "start_debate", is_silent=False)
    client.tasks.result(job.id, timeout=20)
    items = list(job.stream(timeout=20))
    expire_task(client, job.id)

    assert said(job.stream(after=items[1].cursor, timeout=20)) == DEBATE[1:]
    with raises_code("output-lost"):
        list(job.stream(timeout=20))


def test_a_session_keeps_the_stream_open_while_a_participant_is_busy(client: Client) -> None:
    may_answer.clear()
    job = start(client, "open_session")
    client.tasks.result(job.id, timeout=20)

    with pytest.raises(WaitTimeout):
        list(job.stream(timeout=0.5))
    may_answer.set()

    turns = [(one.agent, one.message.body, one.recipients) for one in read(job) if one.message]
    assert turns == [
        ("host", "ready?", ("bear",)),
        ("bear", "because", ()),
        ("host", "go", None),
        ("bear", "between us", ("bull",)),
    ]


def test_a_message_that_nobody_reads_holds_the_end_only_for_a_while(client: Client) -> None:
    client.bus.add_group(coordq.ConsumerGroup("absent", ("unread",)))
    job = start(client, "tell_nobody")
    client.tasks.result(job.id, timeout=20)
    with pytest.raises(WaitTimeout):
        list(job.stream(timeout=0.5))

    ((shard, _),) = logs_of(client, job.id)
    key = job_keys.job_messages(keys.root(client.namespace, shard), job.id)
    assert 0 < client.engine.execute(shard, "PTTL", key) <= JOBS.MESSAGE_WAIT_MS
    client.engine.execute(shard, "DEL", key)

    assert said(read(job)) == [("message", "host", "hello"), ("end", "", "")]


def test_each_approval_request_is_there_once(client: Client) -> None:
    job = start(client, "delegate", name="ask_twice")
    items = job.stream(timeout=20)
    _, *requests = [next(items) for _ in range(3)]

    for request in requests:
        (asked,) = (
            one for one in client.tasks.approvals(request.task_id) if one.key == request.key
        )
        assert asked.id == request.request_id
        client.tasks.approve(request.task_id, key=request.key)
        if request is requests[0]:
            wait_until(lambda: client.tasks.get(requests[0].task_id).state == "suspended")

    assert sorted(said(requests)) == [("approval", "host", "a"), ("approval", "host", "b")]
    assert [one.kind for one in items] == ["end"]


def test_a_flow_is_a_job(client: Client) -> None:
    flow = coordq.Flow("pair")
    first = flow.task("speak", {"text": "one"}, key="one")
    flow.task("speak", {"text": "two"}, key="two", after=[first])

    items = read(client.jobs.get(client.flows.run(flow).id))

    assert [one.chunk for one in items if one.kind == "chunk"] == ["one", "two"]
    assert items[-1].state == "succeeded"


def test_a_task_that_causes_nothing_has_no_log(client: Client) -> None:
    job = start(client, "speak", text="alone")

    assert said(read(job)) == [("chunk", "bull", "alone"), ("end", "", "")]
    assert logs_of(client, job.id) == []


def test_logs_are_deleted_after_the_first_task_and_readers_are_told(client: Client) -> None:
    job = start(client, "crowd", size=12)
    items = list(job.stream(timeout=20))

    review_logs(client, job.id)
    assert said(job.stream(timeout=20)) == said(items)
    expire_task(client, job.id)
    review_logs(client, job.id)

    wait_until(lambda: not logs_of(client, job.id))
    for cursor in (None, items[0].cursor):
        with raises_code("output-lost"):
            list(job.stream(after=cursor, timeout=20))


def test_a_full_redis_clears_the_logs_of_quiet_jobs(new_server: Callable[..., Server]) -> None:
    server = new_server()
    with coordq.connect(server.url) as client:
        with InProcessWorker(client, host, bull):
            ended = start(client, "crowd", size=2)
            *_, last, _ = ended.stream(timeout=20)
            waiting = start(client, "delegate", name="ask_twice")
            wait_until(client.tasks.approvals)
            began_ms = client.engine.now_ms()
            recent = start(client, "crowd", size=2)
            items = said(read(recent))
        index = job_keys.job_logs(keys.root(client.namespace, 0))
        for job in ended, waiting:
            client.engine.execute(0, "ZADD", index, "XX", began_ms - 5000, job.id)

        take_all_that_can_go(server, client)

        if client.engine.now_ms() - began_ms < 5000:  # unless the machine has frozen
            assert said(read(recent)) == items
        with raises_code("output-lost"):
            list(ended.stream(timeout=20))
        assert [one.kind for one in ended.stream(after=last.cursor, timeout=20)] == ["end"]
        with raises_code("output-lost"):
            next(waiting.stream(timeout=20))


def test_a_busy_shard_keeps_logs_only_as_long_as_it_promises_results(client: Client) -> None:
    job = start(client, "crowd", size=12)
    list(job.stream(timeout=20))
    expire_task(client, job.id)
    an_hour_ago_ms = client.engine.now_ms() - 3_600_000

    def clean_up(*, written: int) -> None:
        for shard in range(client.engine.shards):
            index = job_keys.job_logs(keys.root(client.namespace, shard))
            client.engine.execute(shard, "ZADD", index, "XX", an_hour_ago_ms, job.id)
            client.engine.execute(shard, "INCRBY", f"{index}:written", written)
            client.engine.run(expire_logs(shard))

    clean_up(written=0)
    assert logs_of(client, job.id)
    clean_up(written=KEPT_RESULTS.BYTES_MAX)
    wait_until(lambda: not logs_of(client, job.id))


@host.task
async def flood(ctx: Context) -> None:
    for _ in range(JOBS.LOG_BYTES_MAX // 1_000_000 + 2):
        await ctx.publish("ignored", "x" * 1_000_000)


@bear.on("ignored")
async def ignore() -> None:
    pass


@host.task
async def publish_in_bulk(ctx: Context) -> None:
    await ctx.client.bus.publish_many([("ignored", number) for number in range(300)])


def test_a_batch_that_takes_several_calls_is_logged_once(client: Client) -> None:
    items = start(client, "publish_in_bulk").stream(timeout=60)

    assert [one.message.body for one in items if one.message] == list(range(300))


@pytest.mark.long
def test_a_log_is_bounded(client: Client) -> None:
    job = start(client, "flood")
    client.tasks.result(job.id, timeout=60)

    ((shard, key),) = logs_of(client, job.id)
    assert client.engine.execute(shard, "XLEN", key) <= JOBS.LOG_BYTES_MAX // 1_000_000 + 1
    with raises_code("output-lost"):
        list(job.stream(timeout=20))


def test_output_without_times_and_agents_is_still_read(client: Client) -> None:
    """The older format of the output looks like this."""
    job = start(client, "delegate", name="stumble")
    list(job.stream(timeout=20))
    key = keys.output(keys.root(client.namespace, shard_of(job.id)), job.id)
    client.engine.execute(shard_of(job.id), "XADD", key, "2-90", "items", '[1,"7",["",0,"a","b"]]')

    items = list(client.tasks.stream(job.id, after=f"{job.id[-8:]}1r7", children=True, timeout=20))

    assert (items[0].chunk, items[0].agent, items[0].time_ms) == ("b", "", 0)
    assert [one.kind for one in items[1:]] == ["chunk", "drop", "chunk", "end"]


async def test_the_async_client_and_a_bad_cursor(client: Client, redis_url: str) -> None:
    job_id = start(client, "moderate", speakers=1).id
    async with await coordq.connect_async(redis_url, namespace=client.namespace) as other:
        job = await other.jobs.get(job_id)

        assert len([one async for one in job.stream(timeout=20)]) == 5
        with raises_code("invalid-cursor"):
            job.stream(after="nonsense")
