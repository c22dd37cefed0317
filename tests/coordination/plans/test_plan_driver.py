"""A plan runs by itself, and its items are children of the task that runs it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Flow
from coordq.base.ids import shard_of
from coordq.coordination.plans import keys as plan_keys
from coordq.engine import keys
from coordq.errors import Conflict, NotFound, TaskFailed
from coordq.testing import InlineRunner, InProcessWorker
from tests.coordination.plans.plan_fleet import make_cycle
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

WITHOUT_POLLING_S = 50
"""Less than the snooze after which a driver would look without being woken."""
agent = Agent("team")
worked: list[str] = []
broken: set[str] = set()


async def pay(ctx: Context, name: str) -> None:
    """Does the work of an item."""
    if name in broken:
        raise ValueError(f"{name} is broken")
    worked.append(name)
    ctx.spend(100)


@agent.task(max_attempts=1)
async def work(ctx: Context, name: str) -> str | None:
    """An item. By its name, it may wait for a signal or edit the plan."""
    if name.startswith("held"):
        await ctx.wait_signal("go")
    await ctx.step("pay", pay, ctx, name)
    if name == "adds":
        async with await ctx.client.plans.open("release", me="worker") as plan:
            plan.add("added", **item("added"))
    if name == "review" and worked.count(name) < 3:
        async with await ctx.client.plans.open("release", me="worker") as plan:
            plan.update({"draft": {"status": "todo"}, "review": {"status": "todo"}})
    return ctx.tenant


@agent.task(on_full="force")
async def urgent() -> None:
    """An item that does not wait for room."""


@agent.task
async def filler() -> None:
    """A task that takes room in a queue."""


@agent.task
async def lead(ctx: Context) -> Any:
    """Runs the plan."""
    return await ctx.run_plan("release")


@agent.task
def lead_sync(ctx: Context[Client]) -> Any:
    """Runs the plan in a thread."""
    return ctx.run_plan("release")


def item(name: str, *after: str, **fields: Any) -> dict[str, Any]:
    """Returns the fields of an item with a task."""
    return {"task": "work", "args": {"name": name}, "after": after} | fields


def edit(client: Client, **items: dict[str, Any]) -> None:
    """Adds or changes items, and closes the plan again."""
    with client.plans.open("release", me="test") as plan:
        plan.update(items)


def expect(client: Client, **statuses: str) -> None:
    """Waits until items have these statuses."""
    with client.plans.open("release", me="test") as plan:

        def has_them() -> bool:
            plan.refresh()
            return {name: plan[name].status for name in statuses} == statuses

        wait_until(has_them, within=WITHOUT_POLLING_S, what=str(statuses))


@pytest.fixture(params=[1, 4], ids=["one shard", "four shards"])
def client(redis_url: str, namespace: str, request: pytest.FixtureRequest) -> Iterator[Client]:
    """A client with a worker that has only one slot."""
    worked.clear()
    broken.clear()
    with (
        coordq.connect(f"{redis_url}?shards={request.param}", namespace=namespace) as made,
        InProcessWorker(made, agent, concurrency=1),
    ):
        yield made


@pytest.mark.parametrize("task", ["lead", "lead_sync"])
def test_items_run_in_their_order_with_the_tenant_and_budget(client: Client, task: str) -> None:
    """The last one adds another just before its end, and the tenant has a single permit."""
    client.limits.set("tenant", concurrency=1)
    edit(client, c=item("adds", "b"), b=item("b", "a"), a=item("a"))

    handle = client.tasks.enqueue(task, tenant="acme", budget=1000)
    tasks = handle.result(WITHOUT_POLLING_S)

    assert worked == ["a", "b", "adds", "added"]
    assert [client.tasks.result(task_id) for task_id in tasks.values()] == ["acme"] * 4
    assert client.tasks.budgets(handle.id)[0].spent == 400
    (driver,) = client.tasks.children(handle.id).values()
    assert set(client.tasks.children(driver).values()) == set(tasks.values())


def test_a_waiting_plan_holds_no_worker_and_hears_of_edits_and_claims(client: Client) -> None:
    """A second run of it is refused."""
    edit(client, by_hand={}, last=item("last", "by_hand"), dropped=item("x", status="cancelled"))
    handle = client.plans.run("release")
    wait_until(lambda: "change their status: by_hand" in client.tasks.why(handle.id))
    with pytest.raises(Conflict, match=handle.id):
        client.plans.run("release")

    edit(client, new=item("new"))
    wait_until(lambda: worked == ["new"], within=WITHOUT_POLLING_S)
    with client.plans.open("release", me="ada") as plan:
        claim = plan.claim()
    assert claim is not None
    wait_until(lambda: f"under way: by_hand (task {claim.id})." in client.tasks.why(handle.id))
    claim.finish()

    assert set(handle.result(WITHOUT_POLLING_S)) == {"by_hand", "last", "new"}


def test_the_error_names_what_has_failed_and_what_can_never_start(client: Client) -> None:
    """All other items run first."""
    broken.add("bad")
    edit(client, bad=item("bad"), next=item("next", "bad"), lost=item("lost", "nowhere"))
    edit(client, x=item("x"), y=item("y"), odd=item("odd", options={"unique": "k"}))
    make_cycle(client, "release", "x", "y")
    edit(client, fine=item("fine"), later=item("later", "fine"))

    with pytest.raises(TaskFailed) as raised:
        client.tasks.enqueue("lead").result(WITHOUT_POLLING_S)

    for words in (
        "bad is broken",
        "Item odd cannot be started",
        "next can never start: it needs bad, which has failed",
        "lost can never start: it needs nowhere, which is not in the plan",
        "x can never start: it needs x, which waits for itself",
    ):
        assert words in str(raised.value)
    assert worked == ["fine", "later"]


def test_failed_items_only_run_again_on_request(client: Client) -> None:
    """And then once."""
    broken.add("b")
    edit(client, a=item("a"), b=item("b", "a"), c=item("c", "b"))
    for again in (False, True):
        with pytest.raises(TaskFailed, match="b is broken"):
            client.plans.run("release", again=again).result(WITHOUT_POLLING_S)
    broken.clear()
    with pytest.raises(TaskFailed, match="b is broken"):
        client.plans.run("release").result(WITHOUT_POLLING_S)

    client.plans.run("release", again=True).result(WITHOUT_POLLING_S)

    assert worked == ["a", "b", "c"]


@pytest.mark.parametrize("after", [("a",), ()], ids=["before a start", "in an item"])
def test_a_budget_stops_the_plan_until_it_is_raised(client: Client, after: tuple[str]) -> None:
    """Nothing is paid twice."""
    edit(client, a=item("a"), b=item("b", *after))
    handle = client.tasks.enqueue("lead", budget=100)
    with pytest.raises(TaskFailed, match="budget"):
        handle.result(WITHOUT_POLLING_S)
    assert worked == ["a"]

    client.tasks.retry(handle.id, budget=1000)

    handle.result(WITHOUT_POLLING_S)
    assert worked == ["a", "b"]


def test_items_are_cancelled_and_retried_with_their_orchestrator(client: Client) -> None:
    """Those that have not begun stay as they are."""
    edit(client, a=item("held"), b=item("b", "a"))
    handle = client.tasks.enqueue("lead")
    expect(client, a="blocked")
    (driver,) = client.tasks.children(handle.id).values()

    handle.cancel()
    expect(client, a="cancelled", b="todo")
    wait_until(lambda: handle.describe().state == client.tasks.get(driver).state == "cancelled")
    client.tasks.signal("go", ttl=600)
    client.tasks.retry(handle.id)

    handle.result(WITHOUT_POLLING_S)
    assert worked == ["held", "b"]


def test_items_are_cancelled_with_the_flow_of_their_orchestrator(client: Client) -> None:
    """They are no nodes of that flow."""
    edit(client, a=item("held"))
    flow = Flow("outer")
    flow.task(lead)
    handle = client.flows.run(flow)
    expect(client, a="blocked")

    handle.cancel()

    expect(client, a="cancelled")


def test_a_later_run_cannot_change_the_tenant_or_drop_the_budget(client: Client) -> None:
    """Another tenant would get the first one's results."""
    edit(client, a=item("a"))
    client.tasks.enqueue("lead", tenant="acme", budget=500).result(WITHOUT_POLLING_S)

    with pytest.raises(TaskFailed, match="another tenant"):
        client.tasks.enqueue("lead", tenant="rival", budget=500).result(WITHOUT_POLLING_S)
    with pytest.raises(Conflict, match="budget"):
        client.plans.run("release", tenant="acme")
    assert client.plans.run("release", tenant="acme", budget=1).result(WITHOUT_POLLING_S)


def test_why_leads_to_the_items_and_to_one_command_that_goes_on(client: Client) -> None:
    """The orchestrator alone would only fail again."""
    broken.add("held")
    edit(client, slow=item("held"))
    handle = client.tasks.enqueue("lead")
    wait_until(lambda: "way: slow" in client.tasks.why(handle.id))
    client.tasks.signal("go", ttl=600)
    wait_until(lambda: handle.describe().state == "failed")
    broken.clear()

    _, command = client.tasks.why(handle.id).split("`coordq retry ")
    for task_id in command.partition("`")[0].split():
        client.tasks.retry(task_id)

    assert list(handle.result(WITHOUT_POLLING_S)) == ["slow"]


def test_changes_that_come_too_late_for_a_task_are_refused(client: Client) -> None:
    """They would have no effect. A planner may still repeat what it has written."""
    edit(client, a=item("held"))
    client.plans.run("release")
    expect(client, a="blocked")

    edit(client, a=item("held", title="New"))
    for change in (item("other"), item("held", "b"), item("held", role="reviewer")):
        with pytest.raises(Conflict, match="has been started"):
            edit(client, a=change)


def test_a_full_queue_only_delays_its_items(client: Client) -> None:
    """The driver does not use up its attempts."""
    edit(client, **{name: item(name, options={"queue": "small"}) for name in "abc"})
    client.queues.set("small", max_backlog=1)

    with InProcessWorker(client, agent, queues=["small"]):
        handle = client.plans.run("release", max_attempts=1)
        handle.result(WITHOUT_POLLING_S)

    assert sorted(worked) == ["a", "b", "c"]
    assert len(client.tasks.children(handle.id)) == 3


def test_an_item_whose_task_declares_force_enters_a_full_queue(client: Client) -> None:
    """What a task declares holds however it is enqueued."""
    edit(client, a={"task": "urgent", "options": {"queue": "small"}})
    client.queues.set("small", max_backlog=1)
    client.tasks.enqueue("filler", queue="small", delay="1d")

    with InProcessWorker(client, agent, queues=["small"]):
        assert set(client.plans.run("release").result(WITHOUT_POLLING_S)) == {"a"}


def test_an_item_that_ends_its_cancel_after_the_retry_goes_on(client: Client) -> None:
    """An agent outside the workers holds it meanwhile."""
    edit(client, a=item("a", options={"queue": "outside"}))
    handle = client.plans.run("release")
    held: Any = wait_until(
        lambda: client.tasks.claim(me="ada", queues=["outside"], allow_declared=["work"], lease=600)
    )
    handle.cancel()
    wait_until(lambda: handle.describe().state.ended and client.tasks.get(held.id).cancel_requested)
    edit(client, b=item("b"))
    client.tasks.retry(handle.id)
    wait_until(lambda: worked == ["b"], within=WITHOUT_POLLING_S)

    client.tasks.cancel(held.id, force=True)

    with InProcessWorker(client, agent, queues=["outside"]):
        assert handle.result(WITHOUT_POLLING_S)["a"] == held.id


@pytest.mark.long
def test_again_waits_for_room_in_a_queue(client: Client) -> None:
    """The other items start meanwhile."""
    edit(client, a=item("a", options={"queue": "small"}), b=item("b"))
    with client.plans.open("release", me="test") as plan:
        plan.start("a").cancel()
    client.queues.set("small", max_backlog=1)
    client.tasks.enqueue("filler", queue="small")

    handle = client.plans.run("release", again=True, max_attempts=1)
    wait_until(lambda: worked == ["b"] and handle.describe().state == "scheduled")

    with InProcessWorker(client, agent, queues=["small"]):
        assert set(handle.result(WITHOUT_POLLING_S)) == {"a", "b"}


def test_the_results_of_early_items_outlive_a_long_plan(client: Client) -> None:
    """The defaults of other tasks and flows are over within a day."""
    edit(client, a=item("a"), b=item("b", options={"result_ttl": 900}), c=item("c"))

    tasks = client.plans.run("release", tenant="acme").result(WITHOUT_POLLING_S)

    assert [client.tasks.get(tasks[name]).spec.result_ttl for name in "ab"] == [90 * 86_400, 900]
    assert client.tasks.result(tasks["c"]) == "acme"


def test_why_says_what_a_suspended_item_waits_for(client: Client) -> None:
    """Nobody would answer an item that is only called "under way"."""
    edit(client, a=item("held"))
    handle = client.tasks.enqueue("lead")

    wait_until(lambda: "signal" in client.tasks.why(handle.id), within=WITHOUT_POLLING_S)


def test_a_damaged_task_fails_the_plan_until_it_is_detached(client: Client) -> None:
    """Its item looks ready, but no start has an effect."""
    edit(client, a=item("a"), b=item("b"))
    with client.plans.open("release", me="test") as plan:
        shard = shard_of(plan.start("b").id)
        item_tasks_key = plan_keys.plan_item_tasks(keys.root(client.namespace, shard), "release")
        client.engine.execute(shard, "HSET", item_tasks_key, "item:a", "junk")

        with pytest.raises(TaskFailed, match=r"plan\.detach\('a'\)"):
            client.plans.run("release").result(WITHOUT_POLLING_S)
        plan.detach("a")

    assert set(client.plans.run("release").result(WITHOUT_POLLING_S)) == {"a", "b"}


def test_an_empty_a_missing_and_a_deleted_plan(client: Client) -> None:
    """None of them leaves a task that waits for ever."""
    with pytest.raises(NotFound):
        client.plans.run("release")
    edit(client)
    assert client.plans.run("release").result(WITHOUT_POLLING_S) == {}
    edit(client, by_hand={})
    handle = client.plans.run("release")
    wait_until(lambda: handle.describe().state == "scheduled")

    client.plans.delete("release")

    with pytest.raises(TaskFailed, match="release"):
        handle.result(WITHOUT_POLLING_S)


def test_a_plan_runs_in_a_test_without_a_worker() -> None:
    """An InlineRunner has one task at a time."""
    broken.clear()
    with InlineRunner(agent) as runner:
        edit(runner.client, a=item("a"), b=item("b", "a"))
        assert set(runner.client.tasks.run("lead")) == {"a", "b"}


def test_an_item_cannot_name_another_tenant(client: Client) -> None:
    """Any agent may edit the plan."""
    rival = {"options": {"tenant": "rival"}}
    edit(client, task=item("task", **rival), own=item("own"))

    with pytest.raises(TaskFailed, match="cannot have the tenant 'rival'"):
        client.plans.run("release", tenant="acme").result(WITHOUT_POLLING_S)

    assert worked == ["own"]


def test_a_worker_without_loro_leaves_the_plan_to_others(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`why` says what to install."""
    edit(client, a=item("a"))
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "loro", None)
        handle = client.tasks.enqueue("lead")
        wait_until(lambda: "coordq[plans]" in client.tasks.why(handle.id))

    assert handle.result(WITHOUT_POLLING_S)


def test_a_review_sends_the_draft_and_itself_back(client: Client) -> None:
    """It does so twice, just before its end. The draft is reopened after the plan's end too."""
    edit(client, draft=item("draft"), review=item("review", "draft"), ship=item("ship", "review"))

    client.plans.run("release").result(WITHOUT_POLLING_S)
    assert worked == ["draft", "review"] * 3 + ["ship"]

    worked.clear()
    edit(client, draft=item("again", status="todo"), mail=item("mail", "ship", priority="high"))
    client.plans.run("release").result(WITHOUT_POLLING_S)
    assert worked == ["again", "mail"]


@pytest.mark.long
def test_ready_items_start_in_the_order_of_the_plan(client: Client) -> None:
    """The driver starts them concurrently, in more than one round."""
    names = [f"i{number}" for number in range(130)]
    edit(client, **{name: item(name) for name in names}, urgent=item("urgent", priority="high"))

    client.plans.run("release").result(60)

    assert list(client.plans.get("release")._tasks) == ["urgent", *names]
