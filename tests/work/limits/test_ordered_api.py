"""Ordered limits as users see them: settings, refusals, explanations and real handlers."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context, Flow
from coordq.base.ids import shard_of
from coordq.errors import Conflict, NotFound, TaskFailed
from coordq.testing import InProcessWorker, run_burst
from coordq.work.limits import calls
from coordq.work.limits.calls import delete_limit
from coordq.work.limits.model import make_limit
from coordq.work.tasks.catalog import late_declarations
from tests.fixtures.commands import Shell
from tests.raising import raises_code
from tests.work.limits.test_ordered_keys import claimed, run_all
from tests.work.replay.waits.wait_helpers import suspend, wait
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import edit_record

pytestmark = pytest.mark.integration

KEY = ("chat:7",)


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client of the namespace of the fixture `shard`."""
    with coordq.connect(redis_url, namespace=namespace) as opened:
        yield opened


@pytest.fixture
def sharded(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client of four shards, with the ordered limit `chat`."""
    with coordq.connect(f"{redis_url}?shards=4", namespace=namespace) as opened:
        opened.limits.set("chat", ordered=True)
        yield opened


def enqueue(client: Client, **options: Any) -> str:
    return client.tasks.enqueue("job", **{"limits": KEY, **options}).id


def declare_key(shard: ShardClient) -> None:
    """Declares the key for tasks that were enqueued by name without it."""
    declaration = late_declarations.make_declaration("job", {"limits": KEY}, agent="a")
    shard.run(late_declarations.declare(shard.shard, [declaration]))
    while shard.run(late_declarations.sweep(shard.shard)) != "done":
        pass


# -- settings ----------------------------------------------------------------------------------


def test_the_command_line_orders_a_limit(client: Client, shell: Shell) -> None:
    """The setting needs no concurrency beside it."""
    view = json.loads(shell("queue", "limit", "set", "chat", "--ordered", "--json").stdout)

    assert view["limit"]["ordered"] is True
    assert client.limits.get("chat:7").limit == make_limit("chat", ordered=True)


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("chat", {"ordered": "yes"}),
        ("chat", {"ordered": True, "concurrency": 2}),
        ("chat", {"ordered": True, "concurrency": 1, "on_conflict": "skip"}),
        ("tenant", {"ordered": True}),
        ("queue:mail", {"ordered": True}),
    ],
)
def test_settings_that_contradict_an_order_are_refused(name: str, settings: Any) -> None:
    """None of them may be ignored silently."""
    with raises_code("invalid-limit"):
        make_limit(name, **settings)


@pytest.mark.quick
def test_tasks_that_are_older_than_the_limit_are_ordered(
    client: Client, shard: ShardClient
) -> None:
    """Producers may start before the code that sets the limit."""
    ids = [enqueue(client), enqueue(client, delay=600), enqueue(client, priority="critical")]
    client.limits.set("chat", ordered=True)
    ids.append(enqueue(client, priority="critical"))

    assert run_all(shard) == ids[:1]
    shard.make_due(ids[1])
    assert run_all(shard) == ids[1:]


def test_a_second_call_orders_the_tasks_that_the_first_has_left(
    client: Client, shard: ShardClient
) -> None:
    """The first has stored the setting, and then has died or is still reading the tasks."""
    older = enqueue(client, delay=600)
    shard.run(calls.set_limit(0, make_limit("chat", ordered=True), shards=1))

    client.limits.set("chat", ordered=True)
    younger = enqueue(client)

    assert run_all(shard) == []
    shard.make_due(older)
    assert run_all(shard) == [older, younger]


def test_an_older_task_waits_for_one_that_runs_already(client: Client, shard: ShardClient) -> None:
    """The younger one started without any limit, and so without a permit."""
    client.limits.set("chat", unlimited=True)
    older, younger = enqueue(client, queue="other"), enqueue(client)
    running = shard.claim_only()
    client.limits.set("chat", ordered=True)

    assert claimed(shard, "other") == []
    shard.finish_one(running, "release", b"shutdown")
    assert run_all(shard, "default other") == [older, younger]


def test_tasks_that_wait_for_a_permit_keep_their_turn(client: Client, shard: ShardClient) -> None:
    """A limit of one permit becomes ordered while it is in use."""
    client.limits.set("chat", concurrency=1)
    ids = [enqueue(client) for _ in range(3)]
    (running,) = shard.claim(10).claims
    client.limits.set("chat", ordered=True)
    shard.finish_one(running, "retry", delay_ms=60_000)

    assert claimed(shard) == []
    shard.make_due(running.id)
    assert run_all(shard) == ids


def test_a_claim_orders_what_an_interrupted_call_left(client: Client, shard: ShardClient) -> None:
    """The caller of `set` has died after it had stored the limit."""
    ids = [enqueue(client) for _ in range(3)]
    shard.run(calls.set_limit(0, make_limit("chat", ordered=True)))
    (running,) = shard.claim(10).claims
    shard.finish_one(running, "retry", delay_ms=60_000)

    assert claimed(shard) == []
    shard.make_due(running.id)
    assert run_all(shard) == ids


@pytest.mark.parametrize("settings", [None, {"concurrency": 5, "ordered": False}])
def test_tasks_start_when_their_limit_is_no_longer_ordered(
    client: Client, shard: ShardClient, settings: Any
) -> None:
    """Nothing else would release them while the first task waits."""
    client.limits.set("chat", ordered=True)
    enqueue(client, delay=600)
    behind = [enqueue(client), enqueue(client)]
    if settings:
        client.limits.set("chat", **settings)
    else:
        client.limits.delete("chat")

    assert claimed(shard) == behind


def test_a_key_is_ordered_again_when_its_own_limit_is_deleted(
    client: Client, shard: ShardClient
) -> None:
    """The general limit then applies to tasks that have no place yet."""
    client.limits.set("chat", ordered=True)
    client.limits.set("chat:7", concurrency=5)
    enqueue(client, delay=600)
    enqueue(client)
    client.limits.delete("chat:7")

    assert claimed(shard) == []


def test_an_interrupted_delete_can_be_repeated(client: Client, shard: ShardClient) -> None:
    """The first call has only removed the definition."""
    client.limits.set("chat", ordered=True)
    client.limits.set("chat:7", concurrency=5)
    enqueue(client, delay=600)
    enqueue(client)
    shard.run(delete_limit(0, "chat:7"))

    with pytest.raises(NotFound):
        client.limits.delete("chat:7")

    assert claimed(shard) == []


def test_tasks_are_ordered_by_a_late_declaration(client: Client, shard: ShardClient) -> None:
    """They were enqueued by name before the first worker started."""
    client.limits.set("chat", ordered=True)
    ids = [client.tasks.enqueue("job", delay=delay).id for delay in (600, 0, 0)]
    declare_key(shard)
    ids.append(client.tasks.enqueue("job").id)

    assert claimed(shard) == []
    shard.make_due(ids[0])
    assert run_all(shard) == ids


def test_no_task_overtakes_one_whose_key_is_being_filled(
    client: Client, shard: ShardClient
) -> None:
    """Workers fill the keys of tasks that are older than their declaration, in any order."""
    client.limits.set("chat", ordered=True)
    ids = [client.tasks.enqueue("job").id for _ in range(3)]
    for task_id in ids:
        edit_record(shard, task_id, b" G=-", b" V=x")
    ids.append(enqueue(client))
    first, *others = shard.claim(10).claims
    assert len(others) == 2

    for claim in others:
        shard.finish_one(claim, "set-limits", b"chat:7")
    assert claimed(shard) == []
    shard.finish_one(first, "set-limits", b"chat:7")
    assert run_all(shard) == ids


def test_keys_from_arguments_order_tasks_that_came_before_any_worker(client: Client) -> None:
    """The worker gives them back with their keys, each to the front of the queue."""
    client.limits.set("chat", ordered=True)
    agent = Agent("a")
    started: list[int] = []

    @agent.task(limits=["chat:{chat_id}"])
    async def job(chat_id: int, number: int) -> None:
        assert chat_id == 7
        started.append(number)

    for number in range(20):
        client.tasks.enqueue("job", {"chat_id": 7, "number": number})
    last = job.enqueue(client, 7, 20)
    with InProcessWorker(client, agent):
        last.result(timeout=60)
    assert started == list(range(21))


# -- refusals ----------------------------------------------------------------------------------


def test_a_task_has_at_most_one_ordered_key(client: Client, shard: ShardClient) -> None:
    """The other tasks of its call are not refused with it."""
    client.limits.set("chat", ordered=True)
    items: Any = [("job", {}, {"limits": ["chat:1", "chat:2"]}), ("job", {}, {"limits": KEY})]

    with raises_code("cannot-order", match="also has the ordered key chat:2"):
        client.tasks.enqueue_many(items)
    assert shard.queue().ready == 1


def test_a_flow_and_depends_on_are_refused(client: Client, shard: ShardClient) -> None:
    """The ordered task is on the second page of its flow, and the first page is deleted."""
    client.limits.set("chat", ordered=True)
    flow = Flow("f")
    node = flow.task("job")
    for _ in range(120):
        node = flow.task("job", after=[node])
    flow.task("job", key="last", after=[node], limits=KEY)

    with raises_code("cannot-order", match="part of a flow"):
        client.flows.run(flow)
    with raises_code("cannot-order", match="depends on other tasks"):
        enqueue(client, depends_on=shard.enqueue())
    assert shard.queue().waiting == 0
    assert client.flows.list() == []


def test_a_map_over_a_result_fails_at_once(client: Client) -> None:
    """Its tasks are made only when the flow runs, and no retry could help."""
    client.limits.set("chat", ordered=True)
    agent = Agent("a")

    @agent.task
    async def numbers() -> list[int]:
        return [1]

    flow = Flow("f")
    flow.map("job", flow.task(numbers), into="number", limits=KEY)
    client.flows.run(flow)
    run_burst(client, agent)

    (dead,) = client.tasks.list(state="failed")
    assert dead.attempt == 1
    assert "part of a flow" in str(dead.error)


def test_a_limit_is_not_ordered_over_a_task_that_cannot_be(client: Client) -> None:
    """That task would become a dead letter."""
    dependent = enqueue(client, depends_on=client.tasks.enqueue("job"))

    with raises_code("cannot-order", match=dependent):
        client.limits.set("chat", ordered=True)
    assert client.limits.list() == []
    client.tasks.cancel(dependent)
    client.limits.set("chat", ordered=True)


def test_the_check_before_a_limit_is_ordered_changes_no_task(
    client: Client, shard: ShardClient
) -> None:
    """A later page may still refuse the limit."""
    task_id = enqueue(client)
    before = shard.dump()

    assert shard.run(calls.find_order_refusal(0, "chat", [task_id])) is None
    assert shard.dump() == before


def test_a_task_that_cannot_be_ordered_keeps_no_other_from_its_place(
    client: Client, shard: ShardClient
) -> None:
    """It was enqueued between the check and the change of the limit."""
    older = enqueue(client, delay=600)
    dependent = enqueue(client, depends_on=older)
    shard.run(calls.set_limit(0, make_limit("chat", ordered=True), shards=1))

    shard.run(calls.order_tasks("chat", [dependent, older]))
    enqueue(client)

    assert run_all(shard) == []


def test_what_chooses_its_own_shard_is_refused(sharded: Client) -> None:
    """For each unique key, although some of them belong to shard 0."""
    for number in range(8):
        with raises_code("cannot-order", match="unique key"):
            enqueue(sharded, unique=str(number))
    with raises_code("cannot-order", match="not on shard 0"):
        enqueue(sharded, id=coordq.new_id(2))
    with raises_code("cannot-order", match="Schedule 'daily'"):
        sharded.schedules.add("daily", "job", every=60, limits=KEY)
    assert sharded.tasks.list() == []


def test_a_schedule_that_is_older_than_the_order_enqueues_nothing(sharded: Client) -> None:
    """The check in `add` could not know of the order, so the script has to refuse."""
    sharded.schedules.add("daily", "job", every=60, limits=["report:1"])
    sharded.limits.set("report", ordered=True)

    with raises_code("cannot-order", match="its schedule"):
        sharded.schedules.trigger("daily")
    assert sharded.tasks.list() == []


def test_a_task_that_may_get_an_ordered_key_stays_on_its_shard(sharded: Client) -> None:
    """In a first deployment, tasks may be enqueued by name before any worker has declared them."""
    handles = [sharded.tasks.enqueue("job") for _ in range(3)]
    handles += sharded.tasks.enqueue_many([("job", {})] * 3, max_attempts=1)

    assert {shard_of(handle.id) for handle in handles} == {0}


def test_a_task_that_gets_its_key_too_late_is_a_dead_letter(sharded: Client) -> None:
    """It is on another shard, where it would run out of order."""
    task_id = sharded.tasks.enqueue("job", id=coordq.new_id(2)).id
    shard = ShardClient(sharded.engine, 2)
    declare_key(shard)

    assert claimed(shard) == []
    assert shard.task(task_id).reason == "cannot-order"


# -- handlers ----------------------------------------------------------------------------------


@pytest.mark.quick
def test_a_message_does_not_overtake_a_retry_or_a_wait(sharded: Client) -> None:
    """The children of a task on another shard are ordered too."""
    agent = Agent("a")
    answered: list[int] = []

    @agent.task(limits=KEY, backoff=Backoff.fixed(0.02))
    async def answer(ctx: Context, number: int) -> None:
        if number == 0 and ctx.attempt == 1:
            raise RuntimeError("overloaded")
        if number == 1:
            await ctx.sleep(0.02)
        answered.append(number)

    @agent.task
    async def send(ctx: Context) -> list[str]:
        children = [await ctx.spawn(answer, {"number": number}) for number in range(3)]
        await ctx.wait_for(children)
        return children

    with InProcessWorker(sharded, agent):
        children = send.options(id=coordq.new_id(3)).enqueue(sharded).result(timeout=60)
    assert answered == [0, 1, 2]
    assert set(map(shard_of, children)) == {0}


@pytest.mark.parametrize("helpers", [0, 1])
def test_a_task_cannot_wait_for_its_own_key(client: Client, helpers: int) -> None:
    """Directly, or through a child without a key. The task behind it runs when it has failed."""
    client.limits.set("chat", ordered=True)
    agent = Agent("a")

    @agent.task
    async def job(ctx: Context, depth: int) -> None:
        if depth >= 0:
            limits = () if depth > 0 else KEY
            await ctx.wait_for(await ctx.spawn("job", {"depth": depth - 1}, limits=limits))

    with InProcessWorker(client, agent):
        first = job.options(limits=KEY, max_attempts=1).enqueue(client, helpers)
        with pytest.raises(TaskFailed, match="keeps the ordered key chat:7"):
            first.result(timeout=60)
        job.options(limits=KEY).enqueue(client, -1).result(timeout=60)


def test_two_keys_cannot_wait_for_each_other(client: Client, shard: ShardClient) -> None:
    """Each first task waits for the second one of the other key."""
    client.limits.set("chat", ordered=True)
    for key in ("chat:1", "chat:2"):
        shard.enqueue(limits=(key,))
    seconds = [shard.enqueue(limits=(key,)) for key in ("chat:2", "chat:1")]

    statuses = []
    for claim, awaited in zip(shard.claim(10).claims, seconds, strict=True):
        wait = json.dumps({"kind": "tasks", "key": "k", "ids": [awaited]}).encode()
        statuses.append(shard.finish_one(claim, "suspend", wait))
    assert statuses == ["ok", "dependency-cycle"]


def test_a_rewound_task_goes_behind_the_others(client: Client) -> None:
    """It had ended, and so lost its place."""
    client.limits.set("chat", ordered=True)
    agent = Agent("a")
    steps: list[str] = []

    @agent.task(limits=KEY)
    async def job(ctx: Context, text: str) -> None:
        await ctx.step("note", steps.append, text)

    first = job.enqueue(client, "first")
    run_burst(client, agent)
    job.enqueue(client, "second")
    client.tasks.retry(first.id, from_step="note")
    run_burst(client, agent)
    assert steps == ["first", "second", "first"]


@pytest.mark.quick
def test_why_names_the_task_in_front(client: Client, shard: ShardClient) -> None:
    """It also says what that one waits for."""
    client.limits.set("chat", ordered=True)
    first, _second, third = (enqueue(client) for _ in range(3))
    shard.finish_one(shard.claim_only(), "retry", delay_ms=60_000)

    assert client.tasks.why(third).startswith(
        f"It waits in the ordered key 'chat:7', behind task {first} (job) and 1 more. "
        "About that task: Attempt 1"
    )
    assert client.tasks.why(first).endswith("until it has ended, and 2 tasks are behind it.")


def test_a_call_that_could_overtake_an_undeclared_task_is_warned(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """Its key is known only when a worker picks it up, and the priority decides when that is."""
    client.tasks.enqueue("before-any-order", priority="high")
    client.limits.set("chat", ordered=True)
    client.tasks.enqueue("in-order")
    client.tasks.enqueue("with-its-key", priority="high", limits=KEY)
    assert not caplog.records

    client.tasks.enqueue("overtaking", priority="high")

    assert "No worker has declared task 'overtaking' yet" in caplog.text


@pytest.mark.parametrize("link", ["wait", "depends_on"])
def test_a_task_cannot_wait_for_one_that_waits_for_its_key(
    client: Client, shard: ShardClient, link: str
) -> None:
    """The task in between has no key. The error has the whole way round."""
    client.limits.set("chat", ordered=True)
    first, behind = enqueue(client), enqueue(client)
    held = shard.claim_only()
    if link == "wait":
        between = shard.enqueue()
        suspend(shard, shard.claim_only(), wait("tasks", ids=(behind,)))
    else:
        between = client.tasks.enqueue("job", depends_on=behind).id

    assert suspend(shard, held, wait("tasks", ids=(between,))) == "dependency-cycle"
    assert (shard.task(first).error or {})["path"] == [between, behind, first]


def test_a_task_may_wait_for_one_whose_other_parent_is_gone(
    client: Client, shard: ShardClient
) -> None:
    """The search for a cycle ends at tasks without a key, and at those that have ended."""
    client.limits.set("chat", ordered=True)
    enqueue(client)
    held = shard.claim_only()
    parents = [shard.enqueue(), shard.enqueue()]
    between = client.tasks.enqueue("job", depends_on=parents).id
    shard.finish_one(shard.claim_only())
    shard.execute("DEL", shard.key(f"t:{parents[0]}"))
    shard.audit_at_end = False

    assert suspend(shard, held, wait("tasks", ids=(between,))) == "ok"


def test_a_key_with_a_limit_of_its_own_is_not_ordered_with_the_others(
    client: Client, shard: ShardClient
) -> None:
    """Its tasks may be of a kind that could not be ordered."""
    client.limits.set("chat:7", concurrency=5)
    dependent = enqueue(client, depends_on=shard.enqueue(delay=600))
    ids = [enqueue(client), enqueue(client)]

    client.limits.set("chat", ordered=True)

    assert claimed(shard) == ids
    assert shard.state(dependent) == "waiting"


def test_a_single_key_is_not_ordered_over_a_task_that_cannot_be(
    client: Client, shard: ShardClient
) -> None:
    """As the limit of all keys is not."""
    enqueue(client, depends_on=shard.enqueue())

    with raises_code("cannot-order"):
        client.limits.set("chat:7", ordered=True)


def test_a_claim_fails_a_task_that_an_interrupted_call_could_not_have_ordered(
    client: Client, shard: ShardClient
) -> None:
    """Running it might overtake others, and it must not block the key."""
    unfit = enqueue(client, limits=["chat:7", "chat:8"])
    other = enqueue(client)
    shard.run(calls.set_limit(0, make_limit("chat", ordered=True)))

    with pytest.raises(Conflict):
        shard.claim_by_id(unfit)
    assert claimed(shard) == [other]
    assert shard.task(unfit).reason == "cannot-order"


def test_a_key_does_not_wait_for_a_task_whose_worker_died_while_filling_it(
    client: Client, shard: ShardClient
) -> None:
    """Nobody may ever take that task again."""
    client.limits.set("chat", ordered=True)
    older = client.tasks.enqueue("gone").id
    edit_record(shard, older, b" G=-", b" V=x")
    shard.release(shard.claim_only(served=["gone"]), reason="crash")
    younger = enqueue(client)

    assert claimed(shard) == [younger]
