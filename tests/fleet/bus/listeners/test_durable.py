"""Each delivery to a durable listener runs once, as a task of its sender's job."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import coordq
from coordq import Agent, Client, Context, SyncContext
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.errors import AskFailed, InvalidInput
from coordq.fleet.bus import keys as bus_keys
from coordq.testing import InProcessWorker
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until

lead, clerk, shop = Agent("lead"), Agent("clerk"), Agent("shop")
queue = Agent("queue")
happened: list[Any] = []


@dataclass
class Order:
    due: datetime


@queue.on(durable=True, ordered=True)
@clerk.on(durable=True, max_attempts=1)
async def file(ctx: Context, body: str) -> str:
    await ctx.step("begin", happened.append, f"begin {body}")
    if body.startswith("slow"):
        await ctx.wait_approval("go")
    if body == "broken":
        raise ValueError("no such drawer")
    await ctx.step("end", happened.append, f"end {body}")
    return body.upper()


@clerk.on(kind="story", durable=True)
def tell(ctx: SyncContext) -> str:
    ctx.reply("Once", last=False)
    ctx.sleep(0.01)
    ctx.step("more", lambda: ctx.reply("upon", last=False) and None)
    ctx.sleep(0.01)
    return "a time"


@clerk.on(kind="speak", durable=True)
def speak(ctx: SyncContext, body: str) -> None:
    ctx.step("first", lambda: ctx.session.say(f"{body} 1").turn)
    ctx.session.say(f"{body} 2")
    ctx.sleep(0.01)
    ctx.session.say(f"{body} 3")


@shop.on("orders.*", durable=True, limits=["stock:{item}"])
async def reserve(ctx: Context, item: str) -> list[Any]:
    await ctx.emit(item)
    message = ctx.message
    happened.append((ctx.task_id, ctx.job_id, ctx.tenant, message.sender, message.body))
    return [message.topic, message.hops]


@shop.on("due.at", durable=True)
async def zone(order: Order) -> str:
    return str(order.due.tzinfo)


@shop.on("audit.durable", durable=True, detached=True)
@shop.on("audit.plain", detached=True)
async def audit(ctx: Context) -> None:
    started = await ctx.client.tasks.enqueue("unknown")
    spec = (await started.describe()).spec
    happened.append((spec.job, spec.tenant, spec.inherited_budgets))


@shop.on("think.*", durable=True)
async def think(ctx: Context, body: str) -> None:
    await ctx.step("free", happened.append, "free")
    if body == "limited":
        await ctx.step.options(limits=["provider"])("paid", happened.append, "paid")
    if body == "endless":
        await ctx.step("paid", pay, ctx)
        await ctx.publish("think.on", body)


async def pay(ctx: Context) -> None:
    ctx.spend(1)


@lead.task
async def publish(ctx: Context, topic: str, body: Any, units: int = 0) -> None:
    ctx.spend(units)
    await ctx.sleep(0.01)
    await ctx.publish(topic, body)


@pytest.fixture(params=[1, 4], ids=["one shard", "four shards"])
def client(request: pytest.FixtureRequest, url: str) -> Iterator[Client]:
    happened.clear()
    with coordq.connect(f"{url}&shards={request.param}") as client:
        yield client


@pytest.fixture
def team(client: Client) -> Iterator[Client]:
    with InProcessWorker(client, lead, clerk, shop, queue):
        yield client


def has_happened(count: int) -> bool:
    return len(happened) >= count


def asking_task(client: Client) -> str:
    return wait_until(client.tasks.approvals, what="the approval")[0].task_id


def test_a_delivery_is_a_task_of_the_senders_job(team: Client) -> None:
    team.limits.set("stock", concurrency=1)
    body = {"item": "tea", "extra": 1}
    job = publish.options(tenant="acme", budget=5).enqueue(team, "orders.new", body)

    ((task_id, *seen),) = wait_until(lambda: happened, what="the listener")

    assert seen == [job.id, "acme", "lead", body]
    task = team.tasks.get(task_id)
    assert (task.name, task.spec.limits) == ("shop.reserve", ("stock:tea",))
    assert task.spec.inherited_budgets == (job.id,)
    assert team.bus.ask("orders.old", body) == ["orders.old", 0]


def test_a_model_keeps_its_time_zone(team: Client) -> None:
    order = Order(datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Oslo")))

    assert team.bus.ask("due.at", order) == "Europe/Oslo"


def test_a_suspended_delivery_keeps_its_place_in_an_ordered_mailbox(team: Client) -> None:
    team.bus.send("queue", "slow", expires=60)
    last = team.bus.send("queue", "next")
    task_id = asking_task(team)
    assert team.bus.ask("queue", "urgent", priority="critical") == "URGENT"

    team.tasks.approve(task_id)

    assert team.bus.delivery(last.id, wait=30).ended
    assert [one for one in happened if "urgent" not in one] == [
        *("begin slow", "end slow", "begin next", "end next")
    ]


def test_a_suspended_delivery_holds_up_no_other_by_default(team: Client) -> None:
    team.bus.send("clerk", "slow")
    asking_task(team)

    assert team.bus.ask("clerk", "next") == "NEXT"


def test_a_cancelled_delivery_frees_the_mailbox(team: Client) -> None:
    first = team.bus.send("queue", "slow")

    team.tasks.cancel(asking_task(team))

    assert team.bus.ask("queue", "next") == "NEXT"
    (group,) = team.bus.delivery(first.id).groups
    assert (group.state, "was cancelled" in group.reason) == ("dropped", True)


def test_a_failure_is_the_reply_and_one_dead_letter(team: Client) -> None:
    with pytest.raises(AskFailed, match="has failed: ValueError: no such drawer"):
        team.bus.ask("clerk", "broken")

    assert [task.name for task in team.dead_letters.list()] == ["clerk.file"]
    assert team.bus.dead_letters.list() == []


def test_the_delivery_log_has_no_text_of_a_failed_task(team: Client) -> None:
    """An erase would not find it there."""
    sent = team.bus.send("clerk", "broken")
    shard = shard_of(sent.id)
    key = f"{keys.root(team.namespace, shard)}bus:delivery-log"

    wait_until(lambda: b"has failed" in team.engine.execute(shard, "GET", key))

    assert b"drawer" not in team.engine.execute(shard, "GET", key)


def test_a_message_whose_task_is_gone_neither_blocks_nor_runs_again(client: Client) -> None:
    with InProcessWorker(client, queue):
        client.bus.send("queue", "slow")
        task_id = asking_task(client)
        client.bus.send("queue", "next")
    client.tasks.cancel(task_id, force=True)
    client.tasks.purge_results()

    with InProcessWorker(client, queue):
        wait_until(lambda: "end next" in happened)

    assert happened == ["begin slow", "begin next", "end next"]


def test_a_body_that_does_not_match_starts_no_task(team: Client) -> None:
    with pytest.raises(AskFailed, match="invalid-arguments"):
        team.bus.ask("clerk", {"not": "a string"})

    assert team.dead_letters.list() == []


def test_replays_repeat_no_part_of_an_answer(team: Client) -> None:
    parts = team.bus.ask_stream("clerk", None, kind="story")

    assert [(part.number, part.body) for part in parts] == [(1, "Once"), (2, "upon"), (3, "a time")]


def test_replays_repeat_no_turn_and_turns_keep_their_order(team: Client) -> None:
    session = team.sessions.open(participants=["clerk"], agent="me")
    session.say("a", kind="speak")
    session.say("b", kind="speak")

    assert session.ask("clerk", "last") == "LAST"
    said = [turn.body for turn in session.transcript() if turn.speaker == "clerk"]
    assert said == ["a 1", "a 2", "a 3", "b 1", "b 2", "b 3", "LAST"]


def test_a_listener_of_events_gets_none_about_its_own_tasks(client: Client) -> None:
    watcher = Agent("watcher")

    @watcher.on("task.succeeded", durable=True)
    async def note(name: str) -> None:
        happened.append(name)

    with InProcessWorker(client, lead, watcher):
        for count in (1, 2):
            publish.enqueue(client, "nobody.listens", None).result(30)
            wait_until(partial(has_happened, count), what="the event")

    assert happened == ["publish", "publish"]


@pytest.mark.parametrize("topic", ["audit.plain", "audit.durable"])
def test_a_detached_listener_keeps_only_the_tenant(team: Client, topic: str) -> None:
    job = publish.options(tenant="acme", budget=5).enqueue(team, topic, None)

    ((job_id, tenant, budgets),) = wait_until(lambda: happened, what="the audit")

    assert (job_id != job.id, tenant, budgets) == (True, "acme", ())


@pytest.mark.parametrize(("body", "units"), [("limited", 3), ("endless", 0)])
def test_the_senders_budget_stops_only_paid_steps(team: Client, body: str, units: int) -> None:
    publish.options(budget=3).enqueue(team, "think.first", body, units)

    (failed,) = wait_until(team.dead_letters.list, what="the budget to stop the listener")

    assert failed.error is not None
    assert "'paid'" in failed.error["message"]
    assert happened == ["free"] * (4 - units)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"limits": ["openai"]}, "needs durable=True"),
        ({"durable": True, "concurrency": 1}, "ordered=True"),
        ({"durable": True, "max_deliveries": 2}, "max_attempts="),
        ({"durable": True, "unique": "key"}, "no option 'unique'"),
        ({"durable": True, "max_attempts": 0}, "max_attempts"),
        ({"detached": "yes"}, "True or False"),
    ],
)
def test_options_are_checked(options: dict[str, Any], advice: str) -> None:
    async def listen() -> None: ...

    with pytest.raises(InvalidInput, match=advice):
        Agent("checked").on("a.b", **options)(listen)


def make_due(client: Client, group: str) -> None:
    """Brings forward the check that a consumer makes of a waiting message each minute."""
    for shard in range(client.engine.shards):
        key = bus_keys.in_flight(keys.root(client.engine.namespace, shard), group)
        for member in client.engine.execute(shard, "ZRANGE", key, 0, -1):
            client.engine.execute(shard, "ZADD", key, "XX", 0, member)


def test_a_deploy_from_durable_to_plain_loses_no_message(client: Client) -> None:
    with InProcessWorker(client, queue):
        client.bus.send("queue", "slow")
        task_id = asking_task(client)
    plain = Agent("queue")

    @plain.on(ordered=True)
    async def file(body: str) -> None:
        happened.append(f"plain {body}")

    client.bus.send("queue", "next")
    make_due(client, "@queue")
    with InProcessWorker(client, plain):
        wait_until(lambda: "plain next" in happened, what="both messages")

    assert happened == ["begin slow", "plain slow", "plain next"]
    assert client.tasks.get(task_id).state == "cancelled"


KILLED = """
    import asyncio, os, signal
    from pathlib import Path
    from coordq import Agent, Context
    from coordq.fleet.bus.listeners import durable

    HERE = Path(__file__).parent
    agent = Agent("fragile")

    def die_once(point):
        if not (HERE / point).exists():
            (HERE / point).touch()
            os.kill(os.getpid(), signal.SIGKILL)

    handle = durable.DurableListeners.handle

    async def handle_and_die(*args):
        decision = await handle(*args)
        die_once(f"before settlement {decision.action}")
        return decision

    durable.DurableListeners.handle = handle_and_die

    def work():
        with (HERE / "calls").open("a") as file:
            file.write("x")

    @agent.on(durable=True, visibility_timeout=1)
    async def answer(ctx: Context, body: str) -> str:
        if not any(HERE.glob("before settlement *")):
            await asyncio.Event().wait()  # The first kill would repeat a step that it interrupts.
        await ctx.step("work", work)
        await ctx.session.say("said")
        die_once("after the turn")
        return body
"""


@pytest.mark.integration
def test_a_delivery_runs_once_through_kills(
    new_worker: NewWorker, url: str, tmp_path: Path
) -> None:
    file = tmp_path / "fragile.py"
    file.write_text(textwrap.dedent(KILLED))
    new_worker(targets=(str(file),), processes=1)
    with coordq.connect(url) as client:
        session = client.sessions.open(participants=["fragile"], agent="me")

        assert session.ask("fragile", "one", timeout=90) == "one"
        assert session.ask("fragile", "two", timeout=90) == "two"

        said = [turn.body for turn in session.transcript() if turn.speaker == "fragile"]
    assert said == ["said", "one", "said", "two"]
    assert (tmp_path / "calls").read_text() == "xx"
    assert len(list(tmp_path.glob("before settlement *"))) == 2
