"""Items that carry tasks: each is started once, and the item follows it."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from typing import Any

import pytest

import coordq
from coordq import Client, Flow, Plan
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans.tasks import calls as item_calls
from coordq.coordination.plans.tasks._sync.item_tasks import ItemTasks
from coordq.coordination.plans.tasks._sync.parent import ItemParent
from coordq.coordination.plans.tasks.model import ItemStart
from coordq.engine import keys, scripts
from coordq.errors import Conflict, CoordqError, QueueFull, ReadOnly
from coordq.work.tasks.calls.claim import ClaimRequest
from coordq.work.tasks.calls.claim import claim as claim_call
from tests.fixtures.commands import end
from tests.lost_reply import ENGINES
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client without workers."""
    with coordq.connect(redis_url, namespace=namespace) as client:
        yield client


@pytest.fixture
def plan(client: Client) -> Plan:
    """An empty plan."""
    return client.plans.open("release", me="ada")


def followed(plan: Plan, item: str = "a") -> tuple[str, float, str | None]:
    """Status, progress and assignee of an item, as they are now."""
    plan.refresh()
    return plan[item].status, plan[item].progress, plan[item].assignee or None


def claim(client: Client, **skills: Any) -> Any:
    """The next task, claimed by bob."""
    task = client.tasks.claim(me="bob", **skills)
    assert task is not None
    return task


def test_the_task_has_what_the_item_says(plan: Plan) -> None:
    """Options of the call win over the item's."""
    plan.add("a", task="build", args={"n": 1}, role="coder", capabilities=["rust"], estimate="2m")
    plan["a"].update(priority="high", options={"queue": "ci", "timeout": "5s", "max_attempts": 2})

    task = plan.start("a", max_attempts=3).describe()

    assert isinstance(task, coordq.Task)
    assert (task.spec.route, task.args, task.priority) == ("build@coder+rust", {"n": 1}, "high")
    assert (task.queue, task.spec.timeout_ms, task.max_attempts) == ("ci", 5000, 3)
    assert (task.spec.estimate_ms, plan["a"].task_id, plan["a"].status) == (
        120_000,
        task.id,
        "queued",
    )


@pytest.mark.integration
def test_an_item_follows_its_task_also_through_a_retry(client: Client, plan: Plan) -> None:
    """A failure is not the last word: dead letters can be retried."""
    plan.add("a", task="build")
    handle = plan.start("a")
    claim(client).release()
    assert followed(plan) == ("queued", 0, None)
    task = claim(client)
    task.progress(42, 100)
    assert followed(plan) == ("running", 40, "bob")
    task.fail("no disk", retry=False)
    assert followed(plan) == ("failed", 40, "bob")

    client.tasks.retry(handle.id)
    claim(client).finish()

    wait_until(lambda: plan["a"].status == "done", what="the item follows by itself")
    assert followed(plan) == ("done", 100, "bob")


def test_the_outcome_outlives_replicas_and_records(
    client: Client, plan: Plan, redis_server: Server
) -> None:
    """Nobody had the plan open while it ran. It is done all the same, and does not run twice."""
    plan.add("a", task="build")
    task_id = plan.start("a").id
    plan.close()
    claim(client).finish()
    assert redis_server.ask("PEXPIREAT", f"{keys.root(client.namespace, 0)}t:{task_id}", 1)

    later = client.plans.open("release", me="cy")

    assert (later["a"].status, later["a"].progress) == ("done", 100)
    assert (later.start("a").id, later.start("a").created) == (task_id, False)


@pytest.mark.integration
def test_replicas_that_start_at_once_make_one_task(client: Client, plan: Plan) -> None:
    """Also when they start it again; the losers leave nothing behind, and there is no conflict."""
    plan.add("a", task="build")
    plan.sync()
    replicas = [client.plans.open("release", me=f"agent-{number}") for number in range(4)]
    barrier = Barrier(len(replicas))

    def start(replica: Plan) -> Any:
        barrier.wait()
        return replica.start("a", again=True)

    for count in (1, 2):
        with ThreadPoolExecutor(len(replicas)) as pool:
            handles = list(pool.map(start, replicas))
        assert len({one.id for one in handles}) == sum(one.created for one in handles) == 1
        assert len(client.tasks.list()) == count
        claim(client).finish()
    assert {followed(one) for one in replicas} == {("done", 100, "bob")}
    assert not plan.conflicts()


@pytest.mark.integration
def test_a_starter_that_is_killed_midway_leaves_one_task(
    client: Client, plan: Plan, redis_url: str
) -> None:
    """The process kills itself when the script has answered, before it can edit the item."""
    plan.add("a", task="build")
    plan.sync()
    program = f"""
import os, sys, coordq
def kill_after_script(frame, event, value):
    call = frame.f_locals.get("call") if event == "return" and frame.f_code.co_name == "run" else 0
    if getattr(call, "script", "") == "plan_tasks/start_task":
        os.kill(os.getpid(), 9)
plan = coordq.connect({redis_url!r}, namespace={client.namespace!r}).plans.open("release", me="x")
sys.setprofile(kill_after_script)
plan.start("a")
"""
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == -9

    assert followed(plan)[0] == "queued"
    assert not plan.start("a").created
    assert [one.id for one in client.tasks.list()] == [plan["a"].task_id]


@pytest.mark.parametrize("engine", ENGINES)
def test_each_script_has_one_effect_after_a_lost_reply(
    client: Client, plan: Plan, redis_server: Server, proxy: LossyProxy, engine: str
) -> None:
    """The caller still learns that it was the one that started the task."""
    tasks = ItemTasks(client.engine, plan.name, 0)
    plan.close()
    request, child = (tasks.task_request("build", None, {}) for _ in range(2))
    client.tasks.enqueue("lead")
    (lead,) = client.engine.run(
        claim_call(0, ClaimRequest("w/0:a", "1", 1, "default", " lead "))
    ).claims
    calls: list[Any] = [
        tasks.start_task_call(ItemStart("a", "w#1"), request),
        tasks.start_task_call(
            ItemStart("b", "w#2"), child, parent=ItemParent(client.engine, lead, 0)
        ),
        item_calls.detach(0, plan.name, "a", request.id, removed=True),
        item_calls.get_tasks(0, plan.name, ["a", "b"]),
        item_calls.count_changes(0, plan.name, lead.id, wake_after=0),
        item_calls.finish(0, plan.name, lead.id, 0),
    ]
    replies = []
    for call in calls:
        proxy.drop_reply(redis_server.ask("SCRIPT", "LOAD", scripts.load(call.script).source))
        replies.append(ENGINES[engine](proxy.url, client.namespace, call))

    assert {call.script for call in calls} == {
        one for one in scripts.names() if "plan_tasks/" in one
    }
    assert (proxy.dropped, replies[0].created, replies[1].created) == (6, True, True)
    assert (list(client.tasks.children(lead.id).values()), replies[4]) == (
        [child.id],
        0,
    )
    assert [task.id for task in replies[3]] == [child.id]
    assert len(client.tasks.list(state="ready")) == 2


@pytest.mark.integration
def test_following_makes_few_edits_and_no_conflicts(client: Client, plan: Plan) -> None:
    """200 reports and two replicas that look after each of them give 20 values."""
    plan.add("a", task="build")
    plan.start("a")
    other, task = client.plans.open("release", me="cy"), claim(client)
    for done in range(200):
        task.progress(done, 200)
        (plan, other)[done % 2].refresh()
    task.finish()
    plan.refresh()

    values = [one.value for one in plan.history("a") if one.field == "progress" and one.value]
    assert set(values) == set(range(5, 101, 5))
    assert len(values) <= 2 * 20
    assert not plan.conflicts()


def test_the_task_decides_until_the_item_is_detached(client: Client, plan: Plan) -> None:
    """An edit that arrives late cannot leave a finished item running for ever."""
    plan.add("a", task="build")
    plan.sync()
    late = client.plans.open("release", me="cy")
    late.go_offline()
    end(client, plan.start("a").id, "succeeded")
    assert followed(plan)[0] == followed(plan)[0] == "done"
    for _ in range(20):  # so that its status wins the merge
        late.counter("ticks").add()
    late["a"].update(status="running")
    late.close()
    assert followed(plan)[0] == "done"

    assert (plan.detach("a"), plan.detach("a")) == (True, False)
    plan["a"].update(status="review")

    assert (followed(plan)[0], plan["a"].task_id) == ("review", None)
    assert plan.start("a").created


def test_a_start_that_redis_has_lost_can_be_repeated(
    client: Client, plan: Plan, redis_server: Server
) -> None:
    """A failover loses the task together with its entry; the item must not stay queued."""
    plan.add("a", task="build")
    task_id, root = plan.start("a").id, keys.root(client.namespace, 0)
    lost = (plan_keys.plan_item_tasks(root, "release"), plan_keys.plan_starts(root, "release"))
    redis_server.ask("DEL", f"{root}t:{task_id}", *lost)

    assert followed(plan)[0] == "todo"
    assert plan.start("a").created


def test_a_refused_start_changes_nothing(client: Client, plan: Plan) -> None:
    """Neither an item that must wait nor one whose queue is full counts as started."""
    client.queues.set("default", max_backlog=1)
    plan.add("a", task="build")
    plan.add("b", task="build")
    plan.add("c", task="build", after=["a"])
    plan.start("a")
    with pytest.raises(QueueFull):
        plan.start("b", on_full="reject")
    with pytest.raises(Conflict, match="comes after a"):
        plan.start("c")
    assert followed(plan, "b")[0] == "todo"

    claim(client).finish()

    assert plan.start("c").created


@pytest.mark.integration
@pytest.mark.parametrize("damage", [b"", b"\xff" * 30, b"v" * 22 + b" build 0"], ids=str)
def test_a_damaged_task_harms_only_its_item(
    client: Client, plan: Plan, redis_server: Server, damage: bytes
) -> None:
    """It is not started twice either, until somebody detaches it."""
    for item in "ab":
        plan.add(item, task="build")
        plan.start(item)
    key = plan_keys.plan_item_tasks(keys.root(client.namespace, 0), "release")
    redis_server.ask("HSET", key, "item:b", damage)
    claim(client).finish()

    assert plan.progress().done == 1
    with pytest.raises(CoordqError, match=r"plan\.detach"):
        plan.start("b")
    assert plan.detach("b")
    assert plan.start("b").created


def test_a_deleted_plan_leaves_no_tasks(client: Client, plan: Plan, redis_server: Server) -> None:
    """A task that ends later does not bring a key back."""
    plan.add("a", task="build")
    plan.start("a")
    plan.close()
    client.plans.delete("release")
    claim(client).finish()

    assert not redis_server.ask("KEYS", f"{keys.root(client.namespace, 0)}plan*release")


def test_a_reader_sees_outcomes_while_the_fleet_is_read_only(client: Client, plan: Plan) -> None:
    """It cannot send what it has followed, which is no error. It can start nothing."""
    plan.add("a", task="build")
    plan.start("a")
    plan.close()
    claim(client).finish()
    client.fleet.set_read_only(on=True)

    with client.plans.open("release", me="cy") as reader:
        assert reader.progress().done == 1
        with pytest.raises(ReadOnly):
            reader.start("a", again=True)


def test_an_item_that_is_removed_meanwhile_loses_its_task(client: Client, plan: Plan) -> None:
    """What others have followed is no conflict, and a new item of that id starts anew."""
    plan.add("a", task="build")
    plan.start("a")
    plan.go_offline()
    plan.remove("a")
    claim(client).finish()
    client.plans.open("release", me="cy").close()
    plan.go_online()
    plan.refresh()

    assert not plan.conflicts()
    assert plan.start(plan.add("a", task="build")).created


def test_delays_and_blockers_of_tasks_put_milestones_at_risk(client: Client, plan: Plan) -> None:
    """A replica that is offline still answers, from its items."""
    for item, delay in (("a", 0), ("b", 7200)):
        plan.start(plan.add(item, task="build", estimate=1), delay=delay)
        plan.set_milestone(item, needs=[item], by=time.time() + 3600)
    claim(client).progress(1, 2, blockers=["no key"])

    blocked, delayed = plan.milestones()

    assert (blocked.reasons, delayed.status) == (("a is blocked: no key",), "late")
    plan.go_offline()
    assert plan.milestones()[0].reasons == ("a is blocked",)


def test_a_forecast_prefers_history_to_estimates(client: Client, plan: Plan) -> None:
    """Tasks of plans add to the history, as those of flows do."""
    plan.add("a", task="build", estimate="10h")
    plan.add("b", task="build", estimate="10h", after=["a"])
    plan.set_milestone("beta", needs=["b"], by=time.time() + 15 * 3600)
    assert plan.milestones()[0].status == "late"

    end(client, plan.start("a").id, "succeeded")

    assert plan.milestones()[0].status == "on-time"


@pytest.mark.parametrize("engine", ["shards", "fake"])
async def test_the_async_client_on_other_engines(
    redis_url: str, namespace: str, engine: str
) -> None:
    """Tasks are on the shard of their plan."""
    url = f"fake://{namespace}" if engine == "fake" else f"{redis_url}?shards=4"
    async with coordq.connect_async(url, namespace=namespace) as client:
        plan = await client.plans.open("release", me="ada")
        plan.add("a", task="build")
        plan.add("b", task="build")
        await (await plan.start("a")).cancel()
        await plan.start("b")
        assert await plan.claim(plan.add("c"))

        assert (await plan.progress()).statuses == {"cancelled": 1, "queued": 1, "running": 1}


def starts(options: Any = None, /, **fields: Any) -> Callable[[Plan], object]:
    """Adds an item and starts it."""
    return lambda plan: plan.start(plan.add("x", **fields), **(options or {}))


BAD_INPUTS: list[tuple[str, str, Callable[[Any], object]]] = [
    ("plan-item-not-found", "'x'", lambda plan: plan.start("x")),
    ("invalid-plan-edit", "names no task", starts()),
    ("invalid-plan-edit", "flow", lambda plan: plan.add("b", flow={"name": "f"})),
    ("invalid-name", "two words", starts(task="two words")),
    ("invalid-plan-edit", "args", starts(task="t", args=[1])),
    ("invalid-option", "timeout", starts(task="t", options={"timeot": 1})),
    ("invalid-option", "unique='k'", starts({"unique": "k"}, task="t")),
    ("invalid-option", "on_full='shed'", starts({"on_full": "shed"}, task="t")),
    ("invalid-option", "again=", starts({"again": "yes"}, task="t")),
    ("invalid-option", "flow", starts({"flow": Flow("f")}, task="t")),
    ("invalid-plan-edit", "needs=", lambda plan: plan.set_milestone("m", needs=[])),
    ("invalid-plan-edit", "needs=", lambda plan: plan.set_milestone("m", needs="a")),
    ("invalid-plan-edit", "name", lambda plan: plan.set_milestone(" ", needs=["a"])),
    ("plan-item-not-found", "'x'", lambda plan: plan.set_milestone("m", needs=["x"])),
    ("invalid-time", "by='soon'", lambda plan: plan.set_milestone("m", needs=["a"], by="soon")),
    ("not-found", "no milestone 'm'", lambda plan: plan.remove_milestone("m")),
]


@pytest.mark.integration
@pytest.mark.parametrize(("code", "text", "call"), BAD_INPUTS)
def test_bad_input_is_refused(
    client: Client, plan: Plan, code: str, text: str, call: Callable[[Plan], object]
) -> None:
    """With a code and a message, and nothing is enqueued."""
    plan.add("a")
    with pytest.raises(CoordqError, match=text) as raised:
        call(plan)

    assert (raised.value.code, client.tasks.list()) == (code, [])


def test_a_milestone_keeps_its_date_when_its_items_change(client: Client) -> None:
    """Without the date, it could never be late."""
    with client.plans.open("dates", me="ada") as plan:
        plan.add("a")
        plan.add("b")
        plan.set_milestone("beta", needs=["a"], by=1e9)

        plan.set_milestone("beta", needs=["a", "b"])
        assert plan.milestones()[0].at_risk
        plan.set_milestone("beta", needs=["a", "b"], by=None)
        assert not plan.milestones()[0].at_risk
