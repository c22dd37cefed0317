"""Steps take from limits before each attempt, and wait for them in order."""

from __future__ import annotations

import asyncio
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context
from coordq.base.ids import new_id, shard_of
from coordq.errors import InvalidInput, TaskFailed
from coordq.testing import FakeContext, InlineRunner, InProcessWorker, run_burst
from coordq.work.replay.steps import step_limits
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

YEARLY = "1000/365days"
SLOW_BUCKET = "1000/23h"
agent = Agent("caller")
called: list[str] = []
gates: defaultdict[str, threading.Event] = defaultdict(threading.Event)
running: list[str] = []
peaks: list[int] = []
loops: list[asyncio.AbstractEventLoop] = []


def call(ctx: Context[Any], name: str, spends: float | None = None) -> str:
    """A call to a provider. If its name begins with "held", it lasts until its gate opens."""
    running.append(name)
    peaks.append(len(running))
    try:
        if spends is not None:
            ctx.spend(spends)
        gate = gates[name]
        called.append(name)
        gate.wait(60 if name.startswith("held") else 0.005)
    finally:
        running.remove(name)
    if name == "refused" and called.count(name) == 1:
        raise coordq.RateLimited("1h")
    if name == "flaky" and ctx.attempt == 1:
        raise ConnectionError
    return name


@agent.task(backoff=Backoff.fixed(0))
async def ask(
    ctx: Context, name: str, spends: float | None = None, step: dict[str, Any] | None = None
) -> str:
    """Makes one limited call."""
    options: dict[str, Any] = {"limits": ["api"]} | (step or {})
    return await ctx.step.options(**options)("call", call, ctx, name, spends)


@agent.task(backoff=Backoff.fixed(0))
def ask_sync(
    ctx: Context[Client], name: str, spends: float | None = None, step: dict[str, Any] | None = None
) -> str:
    """Makes one limited call, and is replayed afterwards."""
    options: dict[str, Any] = {"limits": ["api"]} | (step or {})
    answer = ctx.step.options(**options)("call", call, ctx, name, spends)
    ctx.sleep(0.001)
    return answer


@agent.task
async def fan_out(ctx: Context, count: int, spends: float | None = None) -> int:
    """Makes limited calls in parallel."""
    step = ctx.step.options(limits=["api"], cost=100)
    calls = [step(f"call {number}", call, ctx, "any", spends) for number in range(count)]
    return len(await asyncio.gather(*calls))


@agent.task
def fan_out_sync(ctx: Context[Client], count: int) -> int:
    """Makes limited calls in two threads."""
    step = ctx.step.options(limits=["api"])
    with ThreadPoolExecutor(2) as pool:
        return len(list(pool.map(lambda n: step(f"call {n}", call, ctx, "any"), range(count))))


@agent.task
async def nested(ctx: Context, outer: dict[str, Any]) -> str:
    """Makes a limited call inside another step."""

    async def tool() -> str:
        called.append("tool")
        return await ctx.step.options(limits=["api"], cost=100)("call", call, ctx, "inner", 30)

    return await ctx.step.options(**outer)("tool", tool)


@agent.task
async def impatient(ctx: Context) -> str:
    """Gives up a wait by itself."""
    try:
        async with asyncio.timeout(0.3):
            return await ctx.step.options(limits=["api"])("call", call, ctx, "late")
    except TimeoutError:
        return "gave up"


@agent.task
async def leave_steps_behind(ctx: Context) -> None:
    """Starts three endless steps, and returns once each of them runs or waits for its limit."""

    async def work(key: str) -> None:
        await ctx.step.options(limits=["api"])(key, asyncio.sleep, 3600)

    loops.append(asyncio.get_running_loop())
    branches = [asyncio.create_task(work(key)) for key in "abc"]
    while True:
        limit = await ctx.client.limits.get("api")
        if limit.running + limit.waiting == len(branches):
            return


@agent.task
async def racing(ctx: Context) -> None:
    """Tries to bound a limited step with a durable wait."""
    step = ctx.step.options(limits=["api"])("call", call, ctx, "late")
    branches = [asyncio.ensure_future(ctx.wait_signal("stop")), asyncio.ensure_future(step)]
    await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)


@agent.task
async def beside_waits(ctx: Context) -> list[Any]:
    """Makes a limited call while it waits for an approval and a signal."""
    step = ctx.step.options(limits=["api"])("call", call, ctx, "late")
    approval, *others = await asyncio.gather(ctx.wait_approval("ok"), ctx.wait_signal("go"), step)
    return [approval.by, *others]


@agent.task
async def fickle(ctx: Context) -> None:
    """Proposes something else in each run."""
    step = ctx.step.options(limits=["api"])("call", call, ctx, "late")
    await asyncio.gather(ctx.wait_approval("ok", proposal=ctx.fence), step)


@agent.task
def beside_waits_sync(ctx: Context[Client]) -> list[Any]:
    """Does the same in threads."""
    with ThreadPoolExecutor() as pool:
        approval = pool.submit(ctx.wait_approval, "ok")
        signal = pool.submit(ctx.wait_signal, "go")
        answer = ctx.step.options(limits=["api"])("call", call, ctx, "late")
        return [approval.result().by, signal.result(), answer]


@agent.task
def crossing(ctx: Context[Client], name: str, outer: list[str], inner: str) -> str:
    """Asks for a limit while it holds another."""

    def tool() -> str:
        call(ctx, name)
        return ctx.step.options(limits=[inner])("call", call, ctx, "inner")

    return ctx.step.options(limits=outer)("tool", tool)


@agent.task
def plain(ctx: Context[Client], name: str, spends: float | None = None) -> str:
    """Makes a call without a step."""
    return call(ctx, name, spends)


def priced(ctx: Context[Client], price: float) -> None:
    """Pays a price for 30 tokens in a nested step, in a plain step and outside steps."""

    def tool() -> None:
        ctx.step.options(limits=["api"], cost=100)("call", ctx.spend, price, tokens=30)

    ctx.step.options(limits=["outer"], cost=100)("tool", tool)
    ctx.sleep(0.001)
    ctx.step("plain", ctx.spend, price, tokens=30)
    ctx.spend(price, tokens=30)


agent.task(priced)
agent.task(name="priced_isolated", isolation="process")(priced)


@agent.task
def priced_then_held(ctx: Context[Client], *, replays: bool) -> None:
    """Pays a price for 600 tokens, and then holds a call that expects as many."""
    step = ctx.step.options(limits=["api"], cost=600)
    step("first", ctx.spend, 0.5, tokens=600)
    if replays:
        ctx.sleep(0.001)
    step("second", call, ctx, "held")


both_kinds = pytest.mark.parametrize("task", ["ask", "ask_sync"])


@pytest.fixture(params=[1, 3], ids=["one shard", "three shards"])
def client(redis_url: str, namespace: str, request: pytest.FixtureRequest) -> Iterator[Client]:
    """A client with a worker that has four slots."""
    called.clear()
    gates.clear()
    peaks.clear()
    with (
        coordq.connect(f"{redis_url}?shards={request.param}", namespace=namespace) as made,
        InProcessWorker(made, agent, concurrency=4),
    ):
        made.limits.set("api", unlimited=True)
        yield made
        for gate in list(gates.values()):
            gate.set()


def start(client: Client, task: str, name: str, *, step: Any = None, **options: Any) -> Any:
    """Enqueues a call, and returns when it has begun or waits for a limit."""
    arguments = {"name": name, "spends": options.pop("spends", None)}
    handle = client.tasks.enqueue(task, arguments | ({"step": step} if step else {}), **options)
    wait_until(lambda: name in called or "waits for limit" in client.tasks.why(handle.id))
    return handle


def expect(client: Client, limit: str = "api", **state: Any) -> None:
    """Waits until the fields of a limit have these values."""
    wait_until(
        lambda: {name: getattr(client.limits.get(limit), name) for name in state} == state,
        what=f"{limit} to have {state}",
    )


@both_kinds
@pytest.mark.parametrize(("spends", "booked"), [(None, 300), (0, 0), (100, 100), (1500, 1500)])
def test_the_estimate_is_reserved_and_then_corrected(
    client: Client, task: str, spends: float | None, booked: float
) -> None:
    """The replay of the sync task takes nothing."""
    client.limits.set("api", quota=YEARLY, concurrency=5)
    handle = start(client, task, "held", step={"cost": 300}, spends=spends)
    expect(client, spent=300, running=1)

    gates["held"].set()
    handle.result(60)

    expect(client, spent=booked, running=0)


def test_each_attempt_pays(client: Client) -> None:
    """The provider may have counted the call that failed."""
    client.limits.set("api", quota=YEARLY, rate="5/day", window="sliding")

    start(client, "ask", "flaky", step={"cost": 300}).result(60)

    expect(client, spent=600, tokens=3)


@both_kinds
def test_long_waits_free_the_worker_and_use_no_attempt(client: Client, task: str) -> None:
    """More tasks wait behind a debt than the worker has slots, on all shards."""
    client.limits.set("api", quota=SLOW_BUCKET)
    start(client, task, "costly", spends=1500).result(60)
    handles = [start(client, task, f"call {n}", max_attempts=1) for n in range(6)]
    wait_until(lambda: all(handle.describe().state == "scheduled" for handle in handles))
    why = client.tasks.why(handles[1].id)
    assert "Step 'call' waits for limit 'api'" in why
    assert "number 2 of 6" in why
    assert called == ["costly"]

    client.limits.set("api", quota="5000/23h")

    assert [handle.result(50) for handle in handles] == [f"call {n}" for n in range(6)]
    assert len({shard_of(handle.id) for handle in handles}) == client.engine.shards
    expect(client, waiting=0)


@pytest.mark.parametrize("task", ["fan_out", "fan_out_sync"])
def test_parallel_steps_are_parked_together(client: Client, task: str) -> None:
    """Each of them has to learn that the run ends."""
    client.limits.pause("api")
    handle = client.tasks.enqueue(task, {"count": 3})
    wait_until(lambda: handle.describe().state == "scheduled")

    client.limits.resume("api")

    assert handle.result(50) == len(called) == 3


def test_a_bucket_refills(client: Client) -> None:
    """Three quotas take at least two periods."""
    client.limits.set("api", quota="400/0.2s")
    began = client.engine.execute(0, "TIME")

    assert client.tasks.run("fan_out", {"count": 12}, wait_timeout=60) == 12

    ended = client.engine.execute(0, "TIME")
    assert int(ended[0]) - int(began[0]) + (int(ended[1]) - int(began[1])) / 1e6 >= 0.399


@pytest.mark.parametrize("large", ["step", "task"])
@pytest.mark.parametrize("small", ["step", "task"])
def test_a_small_call_does_not_pass_a_large_one(client: Client, large: str, small: str) -> None:
    """But an urgent one does."""

    def begin(kind: str, name: str, cost: int, **options: Any) -> Any:
        if kind == "step":
            return start(client, "ask", name, step={"cost": cost}, **options)
        return start(client, "plain", name, limits=["api"], cost=cost, **options)

    client.limits.set("api", quota=SLOW_BUCKET)
    begin("step", "first", 500).result(60)
    handles = [begin(large, "large", 900), begin(small, "small", 10)]
    begin(small, "urgent", 10, priority="high").result(60)
    assert called == ["first", "urgent"]

    client.limits.set("api", quota="2000/23h")

    assert [handle.result(50) for handle in handles] == ["large", "small"]


def test_a_large_task_keeps_its_turn_in_a_bucket_of_all_shards(client: Client) -> None:
    """Small tasks of any shard wait behind it, until it is cancelled."""
    client.limits.set("task:plain", quota=SLOW_BUCKET)
    start(client, "plain", "first", cost=500).result(60)
    large = start(client, "plain", "large", cost=900, id=new_id(client.engine.shards - 1))
    small = [start(client, "plain", f"small {number}", cost=10) for number in range(6)]
    client.tasks.enqueue("ask", {"name": "later"}, delay=1.5).result(60)
    assert called == ["first", "later"]

    large.cancel()

    assert all(handle.result(80) for handle in small)


@pytest.mark.parametrize("limits", [[], ["api"]], ids=["steps", "task and steps"])
@pytest.mark.parametrize("permits", [1, 3])
def test_parallel_steps_keep_the_concurrency(
    client: Client, limits: list[str], permits: int
) -> None:
    """Tasks that hold all permits themselves lend them to their steps."""
    client.limits.set("api", concurrency=permits)

    handles = [client.tasks.enqueue("fan_out", {"count": 5}, limits=limits) for _ in range(3)]

    assert [handle.result(50) for handle in handles] == [5, 5, 5]
    assert max(peaks) <= permits
    assert len(called) == 15
    expect(client, running=0, waiting=0)


def test_steps_use_what_their_task_has_reserved(client: Client) -> None:
    """The task has taken the whole quota, and its spending is booked once."""
    client.limits.set("api", quota=YEARLY)

    handle = client.tasks.enqueue("fan_out", {"count": 4, "spends": 50}, limits=["api"], cost=1000)

    assert handle.result(50) == 4
    expect(client, spent=200)


@pytest.mark.parametrize(
    ("task", "price"), [("priced", 0.25), ("priced", 50), ("priced_isolated", 50)]
)
def test_the_budget_counts_the_price_and_each_limit_counts_tokens(
    client: Client, task: str, price: float
) -> None:
    """Redis keeps the highest total, so only a price above the tokens reveals every mix-up."""
    for name in ("api", "outer", "whole"):
        client.limits.set(name, quota=YEARLY)

    handle = client.tasks.enqueue(task, {"price": price}, limits=["whole"], cost=500, budget=200)
    handle.result(60)

    assert client.tasks.budgets(handle.id)[0].spent == 3 * price
    assert client.history.get(handle.id).cost == 3 * price
    assert sum(step.cost for step in client.tasks.steps(handle.id)) == 2 * price
    expect(client, "api", spent=30)
    expect(client, "outer", spent=30)
    expect(client, "whole", spent=90)


@pytest.mark.parametrize("replays", [False, True])
def test_tokens_and_not_prices_use_up_what_a_task_has_reserved(
    client: Client, *, replays: bool
) -> None:
    """Only 400 of the reserved tokens are left, so the second step takes 200 from the limit."""
    client.limits.set("api", quota="2000/365days")

    client.tasks.enqueue("priced_then_held", {"replays": replays}, limits=["api"], cost=1000)

    wait_until(lambda: "held" in called)
    expect(client, spent=1200)


def test_a_task_cannot_reserve_from_a_bucket_for_its_steps(client: Client) -> None:
    """Many such tasks could spend several quotas at once, after the bucket has refilled."""
    client.limits.set("api", quota=SLOW_BUCKET)

    with pytest.raises(TaskFailed, match=r"invalid-limit.*That quota refills"):
        client.tasks.enqueue("ask", {"name": "reserved"}, limits=["api"], cost=500).result(60)
    client.tasks.enqueue("ask", {"name": "plain"}, limits=["api"]).result(60)

    assert called == ["plain"]


def test_the_cost_of_a_task_stays_reserved_until_it_ends(client: Client) -> None:
    """Its first report must not let the next task in."""
    client.limits.set("api", quota=YEARLY)
    first = start(client, "plain", "held", spends=100, limits=["api"], cost=800, budget=5000)
    wait_until(lambda: client.tasks.budgets(first.id)[0].spent == 100)
    second = start(client, "plain", "second", limits=["api"], cost=800)
    expect(client, spent=800, waiting=1)

    gates["held"].set()

    second.result(60)
    expect(client, spent=900)


def test_an_inner_step_uses_the_permit_of_the_step_around_it(client: Client) -> None:
    """Its spending counts once."""
    client.limits.set("api", concurrency=1, quota=YEARLY)

    client.tasks.run("nested", {"outer": {"limits": ["api"]}}, wait_timeout=50)

    expect(client, spent=30, running=0)


@pytest.mark.long
def test_a_wait_inside_a_step_repeats_nothing_and_counts_for_no_timeout(client: Client) -> None:
    """Such runs cannot end, but another task gets their slots."""
    client.limits.pause("api")
    arguments = {"outer": {"timeout": 4}}
    handles = [client.tasks.enqueue("nested", arguments, timeout=4) for _ in range(4)]
    expect(client, waiting=4)
    client.tasks.enqueue("plain", {"name": "other"}, delay=4.2).result(60)

    client.limits.resume("api")

    assert [handle.result(50) for handle in handles] == ["inner"] * 4
    assert called.count("tool") == 4


@pytest.mark.long
def test_a_long_wait_does_not_use_up_a_short_timeout(client: Client) -> None:
    """The pause between two checks of the wait would grow beyond these timeouts."""
    client.limits.pause("api")
    client.tasks.enqueue("nested", {"outer": {}}, timeout=0.4, max_attempts=1)
    client.tasks.enqueue("nested", {"outer": {"timeout": 0.4, "max_attempts": 1}}, max_attempts=1)

    client.tasks.enqueue("plain", {"name": "other"}, delay=6).result(60)

    assert client.limits.get("api").waiting == 2
    client.limits.resume("api")


def test_a_timeout_of_the_handler_ends_the_wait(client: Client) -> None:
    """The run is not parked, where that timer could not fire."""
    client.limits.pause("api")

    assert client.tasks.run("impatient", wait_timeout=50) == "gave up"

    expect(client, waiting=0)


def test_a_wait_that_races_against_a_waiting_step_is_refused(client: Client) -> None:
    """As beside a running step, its signal would not be heard."""
    client.limits.pause("api")

    with pytest.raises(TaskFailed, match="races against"):
        client.tasks.run("racing", wait_timeout=20)


@pytest.mark.parametrize("task", ["beside_waits", "beside_waits_sync"])
def test_waits_can_be_answered_while_a_step_is_parked(client: Client, task: str) -> None:
    """With a daily quota, the person would only be asked the next day."""
    client.limits.pause("api")
    handle = client.tasks.enqueue(task)
    wait_until(lambda: handle.describe().state == "scheduled")

    client.tasks.approve(handle.id, by="ann")
    client.tasks.signal("go", 7)
    client.limits.resume("api")

    assert handle.result(50) == ["ann", 7, "late"]
    assert called == ["late"]


def test_a_changing_proposal_does_not_keep_a_step_from_being_parked(client: Client) -> None:
    """The task would be replayed without a pause."""
    client.limits.pause("api")

    handle = client.tasks.enqueue("fickle")

    wait_until(lambda: handle.describe().state == "scheduled")


def test_one_of_two_steps_that_wait_for_each_other_fails(client: Client) -> None:
    """One permit is held by a step, and the other by a task that cannot be parked."""
    client.limits.set("api", concurrency=1)
    first = client.tasks.enqueue("crossing", {"name": "held", "outer": ["api:a"], "inner": "api:b"})
    wait_until(lambda: called)
    arguments = {"name": "second", "outer": [], "inner": "api:a"}
    second = client.tasks.enqueue("crossing", arguments, limits=["api:b"])
    expect(client, "api:a", waiting=1)

    gates["held"].set()

    with pytest.raises(TaskFailed, match="would wait forever"):
        first.result(20)
    assert second.result(20) == "inner"


@pytest.mark.long
def test_many_waiting_steps_are_not_replayed_for_each_turn(client: Client) -> None:
    """All of them would ask again each time."""
    client.limits.set("api", rate="1/2.5s")
    handle = client.tasks.enqueue("fan_out", {"count": 200})
    fence = wait_until(lambda: handle.describe().fence)

    wait_until(lambda: len(called) >= 2)

    assert handle.describe().fence == fence
    handle.cancel()


def test_a_thread_keeps_its_permit_after_its_timeout(client: Client) -> None:
    """Its call is still running at the provider."""
    client.limits.set("api", concurrency=1)
    first = start(client, "ask", "held", step={"timeout": 0.05, "max_attempts": 1})
    wait_until(lambda: client.tasks.steps(first.id))
    second = start(client, "ask", "second")
    assert called == ["held"]

    gates["held"].set()

    assert second.result(50) == "second"


@both_kinds
def test_a_cancelled_task_makes_no_call_and_holds_up_nobody(client: Client, task: str) -> None:
    """One is cancelled while it waits in its worker, and one while it is parked."""
    client.limits.set("api", concurrency=1, quota=YEARLY)
    start(client, task, "held")
    waiting = start(client, task, "waiting")
    waiting.cancel()
    parked = start(client, task, "parked", step={"cost": 1000})
    wait_until(lambda: parked.describe().state == "scheduled")
    parked.cancel()
    wait_until(lambda: waiting.describe().state == parked.describe().state == "cancelled")
    last = start(client, task, "last")

    gates["held"].set()

    last.result(50)
    assert called == ["held", "last"]


def test_rate_limited_holds_back_the_other_steps(client: Client) -> None:
    """The refused call costs nothing, and the task's own limit stays open."""
    client.limits.set("api", quota=YEARLY)
    client.limits.set("own", concurrency=5)
    refused = start(client, "ask", "refused", step={"cost": 300}, limits=["own"])
    wait_until(
        lambda: refused.describe().state == "scheduled" and client.limits.get("api").paused_ms
    )

    other = start(client, "ask", "other")

    assert "paused for another" in client.tasks.why(other.id)
    expect(client, spent=0)
    expect(client, "own", paused_ms=0)


def test_a_bucket_keeps_the_estimate_of_a_refused_call(client: Client) -> None:
    """The refusal shows that it has had more than the provider's."""
    client.limits.set("api", quota=SLOW_BUCKET)

    start(client, "ask", "refused", step={"cost": 300})

    wait_until(lambda: client.limits.get("api").paused_ms)
    assert client.limits.get("api").spent > 290


def test_a_step_that_waits_for_one_limit_does_not_block_the_other(client: Client) -> None:
    """One customer's quota is used up, and the provider's only permit goes to the next."""
    client.limits.set("api", concurrency=1)
    client.limits.set("customer", quota=YEARLY)
    start(client, "ask", "held", step={"limits": ["api", "customer:a"], "cost": 1000})
    start(client, "ask", "blocked", step={"limits": ["api", "customer:a"]})
    other = start(client, "ask", "other", step={"limits": ["api", "customer:b"]})

    gates["held"].set()

    assert other.result(50) == "other"
    assert "blocked" not in called


def test_the_budget_is_checked_after_the_wait(client: Client) -> None:
    """All parallel steps have passed it before the first has spent anything."""
    client.limits.set("api", concurrency=1)

    with pytest.raises(TaskFailed, match="budget"):
        client.tasks.enqueue("fan_out", {"count": 8, "spends": 100}, budget=200).result(50)

    assert len(called) == 2
    expect(client, running=0)


@pytest.mark.parametrize("is_paused", [True, False], ids=["all wait", "one runs"])
def test_waiting_steps_leave_the_limit_before_their_worker_exits(
    redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch, *, is_paused: bool
) -> None:
    """The task ends while steps wait. They must not stay in line ahead of other tasks."""
    # Make sure that the worker exits before the steps' next periodic check.
    monkeypatch.setattr(step_limits, "TICK_S", 3600)
    with coordq.connect(redis_url, namespace=namespace) as client:
        client.limits.set("api", concurrency=1)
        if is_paused:
            client.limits.pause("api")
        handle = client.tasks.enqueue("leave_steps_behind")

        run_burst(client, agent)

        assert handle.describe().state == "succeeded"
        assert client.limits.get("api").waiting == 0
    # Python would log "Task was destroyed but it is pending!" for each of these.
    assert asyncio.all_tasks(loops.pop()) == set()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"quota": "100/min"}, "can never start"),
        ({"ordered": True}, "orders or cancels"),
        ({"concurrency": 1, "on_conflict": "skip"}, "orders or cancels"),
    ],
)
def test_a_step_that_waiting_cannot_help_is_refused(
    client: Client, settings: dict[str, Any], message: str
) -> None:
    """It is not retried, but goes on when the limit was changed."""
    client.limits.set("api", **settings)
    handle = client.tasks.enqueue("ask", {"name": "any", "step": {"cost": 101}})
    with pytest.raises(TaskFailed, match=message):
        handle.result(60)
    assert (handle.describe().reason, handle.describe().attempt) == ("invalid-limit", 1)

    client.limits.delete("api")
    client.tasks.retry(handle.id)

    assert handle.result(60) == "any"


@pytest.mark.parametrize(
    "options",
    [
        {"limits": "api"},
        {"limits": ["tenant:a"]},
        {"limits": ["account:{account}"]},
        {"limits": ["api"], "cost": -1},
        {"cost": 5},
    ],
    ids=str,
)
def test_invalid_options_are_refused(options: dict[str, Any]) -> None:
    """That needs no Redis."""
    with pytest.raises(InvalidInput):
        FakeContext().step.options(**options)


def test_tests_do_not_wait_for_limits() -> None:
    """A FakeContext has none, and an InlineRunner lets the time pass."""
    assert ask_sync(FakeContext(), "fake") == "fake"
    with InlineRunner(agent) as runner:
        runner.client.limits.set("api", quota="100/h")
        assert runner.client.tasks.run("fan_out", {"count": 3}, wait_timeout=50) == 3
