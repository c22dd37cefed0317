"""A task that has ended runs again from one of its steps."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from itertools import islice
from typing import Any

import pytest

import coordq
from coordq import Client, Context
from coordq.base.ids import shard_of
from coordq.errors import BudgetExceeded, Conflict, InvalidOption
from coordq.testing import InProcessWorker
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.shards._sync.api import flush_outboxes
from tests.fixtures.commands import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

Body = Callable[[Context], Awaitable[Any]]


class App:
    """Runs the functions of a test as handlers, and notes the calls of their steps."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.tasks = client.tasks
        self.bodies: dict[str, Body] = {"two_steps": self.two_steps}
        self.keys: dict[str, list[str]] = defaultdict(list)
        """By step: the idempotency key of each call."""
        self.agent = coordq.Agent("a")

        @self.agent.task(max_attempts=1)
        async def run(ctx: Context, body: str = "two_steps") -> Any:
            return await self.bodies[body](ctx)

    async def step(self, ctx: Context, key: str) -> int:
        """Returns the number of the step's call. The first call of `flaky` fails."""

        async def call() -> int:
            self.keys[key].append(ctx.idempotency_key)
            if key == "flaky" and len(self.keys[key]) == 1:
                raise ConnectionError("no answer")
            await ctx.emit(f"{key} {len(self.keys[key])}")
            ctx.spend(1)
            return len(self.keys[key])

        return await ctx.step(key, call)

    async def two_steps(self, ctx: Context) -> list[int]:
        """Fails in its first run."""
        return [await self.step(ctx, "first"), await self.step(ctx, "flaky")]

    def start(self, body: Body, until: str, **options: Any) -> str:
        """Runs a function until its task is in a state, and returns the task's id."""
        self.bodies["main"] = body
        task_id = self.tasks.enqueue("run", {"body": "main"}, **options).id
        self.wait(task_id, until)
        return task_id

    def wait(self, task_id: str, state: str) -> None:
        """Waits for a state of a task."""
        wait_until(lambda: self.tasks.get(task_id).state == state)

    def flush_outboxes(self) -> None:
        """Passes on what the shards have for each other."""
        for shard in range(self.client.engine.shards):
            flush_outboxes(self.client.engine, shard)

    def rewind(self, task_id: str, step: str, **options: Any) -> Any:
        """Returns the result after a rewind."""
        self.tasks.retry(task_id, from_step=step, **options)
        return self.tasks.result(task_id, timeout=60)


@pytest.fixture
def app(url: str, request: pytest.FixtureRequest) -> Iterator[App]:
    """An application with a worker. Its parameter is the number of shards."""
    with coordq.connect(f"{url}&shards={getattr(request, 'param', 1)}") as client:
        app = App(client)
        with InProcessWorker(client, app.agent):
            yield app


@pytest.mark.quick
@pytest.mark.parametrize("continues", [False, True])
def test_dropped_steps_get_new_keys_and_lose_their_output(app: App, *, continues: bool) -> None:
    """The second run takes another way, so nothing replaces the chunk of `old`."""

    async def body(ctx: Context) -> None:
        await app.step(ctx, "kept")
        if await app.step(ctx, "choose") == 1:
            await app.step(ctx, "old")
            await ctx.emit("outside")

    async def continue_with_body(ctx: Context) -> None:
        await ctx.continue_as_new({"body": "body"})

    app.bodies["body"] = body
    task_id = app.start(continue_with_body if continues else body, "succeeded", budget=3)
    preview = app.tasks.preview_retry(task_id, from_step="choose")
    app.rewind(task_id, "choose", budget=9)
    app.rewind(task_id, "choose")

    assert (preview.kept_steps, preview.steps) == (("kept",), ("choose", "old"))
    assert (len(app.keys["kept"]), len(set(app.keys["choose"]))) == (1, 3)
    assert app.tasks.budgets(task_id)[0].spent == 5
    last_chunks = {item.step: item.chunk for item in list(app.tasks.stream(task_id))[:-1]}
    assert [chunk for chunk in last_chunks.values() if chunk] == ["kept 1", "choose 3"]


@pytest.mark.quick
def test_a_compensated_saga_needs_a_rewind(app: App, shell: Shell) -> None:
    """A plain retry keeps the handled failure, and says what to do instead."""

    async def body(ctx: Context) -> list[int]:
        try:
            return await app.two_steps(ctx)
        except ConnectionError:
            await app.step(ctx, "undo")
            raise

    task_id = app.start(body, "failed")
    assert "--from STEP" in app.tasks.why(task_id)
    assert "--from STEP" in shell("retry", task_id).stderr
    app.wait(task_id, "failed")
    assert "first, flaky, undo" in shell("retry", task_id, "--from", "first", "--dry-run").stdout

    assert shell.json("retry", task_id, "--from", "first")[0]["steps"] == ["first", "flaky", "undo"]
    assert app.tasks.result(task_id, timeout=60) == [2, 2]


def test_compensations_that_a_budget_has_stopped_need_no_rewind(app: App) -> None:
    """A rewind would repeat what is not undone yet, so it is advised only afterwards."""

    async def body(ctx: Context) -> str:
        try:
            for key in ("hotel", "car", "flight"):
                await app.step(ctx, key)
        except BudgetExceeded:
            await app.step(ctx, "undo car")
            await app.step(ctx, "undo hotel")
            raise
        return "booked"

    task_id = app.start(body, "failed", budget=2)
    assert not app.keys["undo hotel"]
    assert "--from STEP" not in app.tasks.why(task_id)

    app.tasks.retry(task_id, budget=4)
    app.wait(task_id, "failed")
    assert (len(app.keys["undo car"]), len(app.keys["undo hotel"])) == (1, 1)
    assert "--from STEP --budget UNITS" in app.tasks.why(task_id)
    assert app.rewind(task_id, "hotel", budget=9) == "booked"


def test_a_fallback_before_the_end_of_the_budget_needs_no_rewind(app: App) -> None:
    """The failure that the handler has acted on is not what has stopped the task."""

    async def body(ctx: Context) -> int:
        with suppress(ConnectionError):
            await app.step(ctx, "flaky")
        await app.step(ctx, "fallback")
        return await app.step(ctx, "last")

    task_id = app.start(body, "failed", budget=1)
    assert "--from STEP" not in app.tasks.why(task_id)
    app.tasks.retry(task_id, budget=2)
    assert app.tasks.result(task_id, timeout=60) == 1


def test_an_error_stays_unless_the_rewind_goes_before_its_clean_up(app: App) -> None:
    """Otherwise the run would go on with a sandbox that was deleted."""

    async def body(ctx: Context) -> int:
        await app.step(ctx, "create")
        try:
            assert app.keys["delete"]
            return await app.step(ctx, "use")
        finally:
            await app.step(ctx, "delete")

    task_id = app.start(body, "failed")
    assert "--from STEP" in app.tasks.why(task_id)
    app.tasks.retry(task_id, from_step="delete")
    app.wait(task_id, "failed")

    assert app.rewind(task_id, "create") == 1


def test_a_cancelled_task_goes_back_before_its_clean_up(app: App) -> None:
    """A plain retry cannot continue it, since its sandbox is gone."""

    async def body(ctx: Context) -> int:
        sandbox = await app.step(ctx, "create")
        try:
            if sandbox == 1:
                await ctx.wait_approval("go")
        finally:
            await app.step(ctx, "delete")
        return sandbox

    task_id = app.start(body, "suspended")
    app.tasks.cancel(task_id)
    app.wait(task_id, "cancelled")

    assert "--from STEP" in app.tasks.why(task_id)
    assert app.rewind(task_id, "create") == 2


def test_a_failure_beside_the_step_keeps_its_key(app: App) -> None:
    """It was not dropped, and its payment may have gone through."""

    async def body(ctx: Context) -> None:
        failing = asyncio.ensure_future(app.step(ctx, "flaky"))

        async def end_later() -> None:
            await asyncio.wait([failing])

        await asyncio.gather(failing, ctx.step("later", end_later), return_exceptions=True)
        await failing

    app.rewind(app.start(body, "failed"), "later")

    first, second = app.keys["flaky"]
    assert first == second


def test_approvals_are_asked_again_and_no_signal_comes_twice(app: App) -> None:
    """A success deletes the checkpoint, which knows the signals that the task has had."""

    async def body(ctx: Context) -> list[int]:
        before = await ctx.wait_signal("news")
        await app.step(ctx, "draft")
        await ctx.wait_approval("send")
        return [before, await ctx.wait_signal("news")]

    for number in (1, 2, 3):
        app.tasks.signal("news", number, ttl=600)
    task_id = app.start(body, "suspended")
    (old,) = app.tasks.approvals()
    app.tasks.approve(task_id)
    app.wait(task_id, "succeeded")
    waits = app.tasks.preview_retry(task_id, from_step="draft").waits
    app.tasks.retry(task_id, from_step="draft")
    app.wait(task_id, "suspended")

    with pytest.raises(Conflict):
        app.tasks.approve(task_id, request=old.id)
    app.tasks.approve(task_id, request=app.tasks.approvals()[0].id)
    assert app.tasks.result(task_id, timeout=60) == [1, 3]
    assert waits == ("approval send", "signal news")


@pytest.mark.parametrize(("step", "state"), [("first", 2), ("flaky", 1)])
def test_only_a_later_checkpoint_is_dropped(app: App, step: str, state: int) -> None:
    """It would let the handler skip the step."""

    async def body(ctx: Context) -> Any:
        if ctx.state is None:
            await ctx.checkpoint(await app.step(ctx, "first"))
        await app.step(ctx, "flaky")
        return ctx.state

    assert app.rewind(app.start(body, "failed"), step) == state


def test_a_name_must_mean_one_step(app: App) -> None:
    """An inner step takes the step around it along, and an outer one all that are inside."""

    async def body(ctx: Context) -> Any:
        await app.step(ctx, "page")
        await app.step(ctx, "page")
        return await ctx.step("outer", app.two_steps, ctx)

    task_id = app.start(body, "failed")
    with pytest.raises(InvalidOption, match="page#1, page#2"):
        app.rewind(task_id, "page")
    with pytest.raises(InvalidOption, match="did you mean 'outer'"):
        app.rewind(task_id, "outr")

    assert app.rewind(task_id, "outer/flaky") == [1, 2]
    assert app.rewind(task_id, "outer") == [2, 3]


@pytest.mark.quick
@pytest.mark.parametrize("app", [4], indirect=True)
def test_dropped_children_are_cancelled_and_replaced(app: App) -> None:
    """Their unique keys put them on other shards, and must be free for the new ones."""

    async def body(ctx: Context) -> Any:
        kept = await ctx.spawn("run", {"body": "child"}, key="kept", unique="kept")
        plan = await app.step(ctx, "plan")
        for key in "abcdef":
            await ctx.spawn("idle", {"plan": plan}, key=key, unique=key, queue="idle")
        return await ctx.wait_for(kept)

    app.bodies["child"] = lambda ctx: app.step(ctx, "child")
    task_id = app.start(body, "succeeded")
    old = app.tasks.children(task_id)
    assert app.rewind(task_id, "plan") == 1
    new = app.tasks.children(task_id)

    assert new.keys() == old.keys()
    assert new.pop("kept") == old.pop("kept")
    assert len(set(map(shard_of, old.values()))) > 1
    assert {app.tasks.get(child).state for child in old.values()} == {"cancelled"}
    assert [app.tasks.get(child).args for child in new.values()] == [{"plan": 2}] * 6


@pytest.mark.quick
def test_a_child_is_rewound_until_its_parent_has_gone_on(app: App) -> None:
    """A parent that only failed with it asks for its outcome again."""

    async def body(ctx: Context) -> Any:
        return await ctx.wait_for(await ctx.spawn("run"))

    parent = app.start(body, "failed")
    (child,) = app.tasks.children(parent).values()
    app.rewind(child, "first")
    app.tasks.retry(parent)

    assert app.tasks.result(parent, timeout=60) == [2, 2]
    with pytest.raises(Conflict, match="has used its outcome"):
        app.rewind(child, "first")


def test_a_task_whose_dependent_has_run_is_refused(app: App) -> None:
    """By then, no key links the two."""

    async def body(ctx: Context) -> None:
        await app.step(ctx, "first")
        await ctx.wait_approval("go")

    app.bodies["next"] = lambda ctx: app.step(ctx, "next")
    task_id = app.start(body, "suspended")
    dependent = app.tasks.enqueue("run", {"body": "next"}, depends_on=[task_id])
    with pytest.raises(Conflict, match="it is suspended"):
        app.rewind(task_id, "first")
    app.tasks.approve(task_id)
    dependent.result(60)

    with pytest.raises(Conflict, match="has used its outcome"):
        app.rewind(task_id, "first")


@pytest.mark.quick
@pytest.mark.parametrize("app", [pytest.param(1, marks=pytest.mark.integration), 4], indirect=True)
@pytest.mark.parametrize("user", ["late dependent", "continued parent", "plan"])
def test_a_use_that_leaves_no_link_is_noticed(app: App, user: str) -> None:
    """None of them is listed with the task afterwards, or has its outcome in a journal."""
    ids = []

    async def parent(ctx: Context) -> None:
        ids.append(await ctx.spawn("run", {"body": "used"}, unique="used"))
        await ctx.wait_for(ids[0])
        await ctx.continue_as_new({"body": "nothing"})

    app.bodies["used"] = lambda ctx: app.step(ctx, "first")
    app.bodies["nothing"] = lambda _: asyncio.sleep(0)
    if user == "continued parent":
        app.start(parent, "succeeded")
    elif user == "plan":
        plan = app.client.plans.open("p", me="ada")
        ids.append(plan.start(plan.add("a", task="run", args={"body": "used"})).id)
        app.wait(ids[0], "succeeded")
    else:
        ids.append(app.start(app.bodies["used"], "succeeded"))
        app.start(app.bodies["nothing"], "succeeded", depends_on=ids)
    app.flush_outboxes()

    with pytest.raises(Conflict, match="has used its outcome"):
        app.rewind(ids[0], "first")


@pytest.mark.quick
@pytest.mark.parametrize("app", [4], indirect=True)
def test_a_success_is_rewound_without_repeating_messages(app: App) -> None:
    """The shards of the topics remember them until the task is deleted."""
    topics = [f"topic{number}" for number in range(8)]
    execute = app.client.engine.execute

    async def body(ctx: Context) -> None:
        for topic in topics:
            await ctx.publish(topic, "before")
        if await app.step(ctx, "last") == 2:
            for topic in topics:
                await ctx.publish(topic, "after")

    with app.client.bus.subscribe(*topics, group="g") as messages:
        task_id = app.start(body, "succeeded")
        app.flush_outboxes()
        # As after five minutes.
        execute(0, "DEL", *execute(0, "KEYS", f"*{app.client.namespace}*bus:call-nonce:*"))
        app.rewind(task_id, "last")
        bodies = [message.body for message in islice(messages, 16)]

    assert sorted(bodies) == ["after"] * 8 + ["before"] * 8
    assert Audit(app.client.engine).run().findings == []


def test_tasks_below_an_ended_child_are_cancelled(app: App) -> None:
    """The new child spawns them again."""

    async def body(ctx: Context) -> Any:
        await app.step(ctx, "plan")
        return await ctx.wait_for(await ctx.spawn("run", {"body": "child"}))

    app.bodies["child"] = lambda ctx: ctx.spawn("idle", queue="idle")
    task_id = app.start(body, "succeeded")
    old = app.tasks.result(task_id)
    new = app.rewind(task_id, "plan")

    assert (app.tasks.get(old).state, app.tasks.get(new).state) == ("cancelled", "ready")


def test_a_kept_child_is_cancelled_with_its_rewound_parent(app: App) -> None:
    """The parent's success had released it."""

    async def body(ctx: Context) -> None:
        await ctx.spawn("idle", queue="idle")
        if await app.step(ctx, "plan") == 2:
            await ctx.wait_approval("go")

    task_id = app.start(body, "succeeded")
    app.tasks.retry(task_id, from_step="plan")
    app.wait(task_id, "suspended")
    app.tasks.cancel(task_id)

    assert app.tasks.get(app.tasks.children(task_id)["idle"]).state == "cancelled"


def test_a_failed_flow_goes_on_without_the_dropped_child(app: App) -> None:
    """The failure of the old child must not fail the flow again."""

    async def body(ctx: Context) -> None:
        plan = await app.step(ctx, "plan")
        await ctx.spawn("run", key="child")
        assert plan > 1

    app.bodies |= {"main": body, "next": lambda ctx: app.step(ctx, "next")}
    flow = coordq.Flow("f")
    node = flow.task("run", {"body": "main"}, key="main")
    flow.task("run", {"body": "next"}, key="next", after=[node])
    flow_id = app.client.flows.run(flow).id
    wait_until(lambda: app.client.flows.get(flow_id).state == "failed")
    task_id = app.client.flows.get(flow_id).node("main").id
    app.rewind(task_id, "plan")
    app.client.flows.result(flow_id, timeout=60)

    assert (len(app.keys["next"]), len(app.keys["flaky"])) == (1, 2)
    with pytest.raises(Conflict, match="its flow"):
        app.rewind(task_id, "plan")


@pytest.mark.parametrize("has_fallback", [False, True])
@pytest.mark.parametrize(
    "edges",
    [("success",), ("failure",), ("success", "success"), ("success", "always")],
    ids="-".join,
)
def test_a_failed_node_is_rewound_unless_the_scripts_have_started_another(
    app: App, edges: tuple[Any, ...], *, has_fallback: bool
) -> None:
    """`consumers.py` follows the edges as the scripts do, and must not drift from them."""
    flow = coordq.Flow("f")
    fallback: Any = ("run", {"body": "other"}) if has_fallback else ()
    node = flow.task("run", key="main", fallback=fallback)
    for number, on in enumerate(edges):
        node = flow.task("run", {"body": "other"}, key=f"n{number}", after=node, on=on)
    flow.approval("go")  # it keeps the flow from ending
    app.bodies["other"] = lambda ctx: app.step(ctx, "other")
    handle = app.client.flows.run(flow)
    wait_until(
        lambda: all(node.ended or node.kind == "approval" for node in handle.describe().nodes)
    )
    was_used = bool(app.keys["other"])

    with pytest.raises(Conflict, match="has used its outcome") if was_used else nullcontext():
        app.tasks.retry(handle.describe().node("main").id, from_step="first")


def test_one_of_several_rewinds_at_once_wins(app: App) -> None:
    """Two people may confirm the same preview."""
    task_id = app.start(app.two_steps, "failed")
    version = app.tasks.preview_retry(task_id, from_step="first").version

    def rewind(_: int) -> Any:
        with suppress(Conflict):
            return app.rewind(task_id, "first", expected_version=version)

    with ThreadPoolExecutor(6) as pool:
        assert list(filter(None, pool.map(rewind, range(6)))) == [[2, 2]]


def test_why_and_show_name_the_step_that_is_retrying(app: App, shell: Shell) -> None:
    """The task itself has used no attempt, but is not merely delayed."""
    backoff = coordq.Backoff.sequence([3600])
    task_id = app.start(app.two_steps, "scheduled", max_attempts=5, backoff=backoff)
    shown = shell("show", task_id).stdout

    assert "Step 'flaky' is retrying: attempt 1 of 5 failed" in app.tasks.why(task_id)
    assert "attempt 1: ConnectionError: no answer" in shown
    assert shown.count('raise ConnectionError("no answer")') == 1
    assert "0 of 5" not in shown


def test_a_cancel_after_a_rewind_reaches_the_child_of_a_kept_step(app: App) -> None:
    """No replay comes to its spawn."""
    children: list[str] = []

    async def body(ctx: Context) -> None:
        async def delegate() -> None:
            children.append(await ctx.spawn("idle", queue="idle"))

        await ctx.step("delegate", delegate)
        if await app.step(ctx, "plan") == 2:
            await ctx.wait_approval("go")

    task_id = app.start(body, "succeeded")
    app.tasks.retry(task_id, from_step="plan")
    app.wait(task_id, "suspended")
    app.tasks.cancel(task_id)

    app.wait(children[0], "cancelled")


@pytest.mark.parametrize("from_step", ["quote", "rate"])
def test_a_later_step_is_dropped_although_a_branch_ran_beside_it(app: App, from_step: str) -> None:
    """`pay` begins before the first branch does, so its entry does not name what it follows."""

    async def body(ctx: Context) -> int:
        price = await ctx.step("quote", app.step, ctx, "rate")
        log = asyncio.ensure_future(ctx.step("log", asyncio.sleep, 0.01))
        paid: int = await ctx.step("pay", asyncio.sleep, 0.01, price)
        await log
        return paid

    task_id = app.start(body, "succeeded")

    assert app.tasks.preview_retry(task_id, from_step=from_step).kept_steps == ()
    assert app.rewind(task_id, from_step) == 2


def test_a_parallel_step_that_needed_two_attempts_is_kept(app: App) -> None:
    async def pay(ctx: Context) -> None:
        if ctx.attempt == 1:
            raise coordq.Retry(after=0.3)

    async def body(ctx: Context) -> None:
        await asyncio.gather(
            ctx.step.options(max_attempts=2)("pay", pay, ctx), ctx.step("check", int)
        )

    task_id = app.start(body, "succeeded")

    assert app.tasks.preview_retry(task_id, from_step="check").kept_steps == ("pay",)


@pytest.mark.parametrize("replays_a_step", [False, True])
def test_a_step_that_got_a_dropped_result_from_a_checkpoint_is_dropped(
    app: App, *, replays_a_step: bool
) -> None:
    """The run that pays skips `quote`, so the last outcome that it has received is an older one."""

    async def body(ctx: Context) -> int:
        if replays_a_step:
            await app.step(ctx, "login")
        if ctx.state is None:
            price, _ = await asyncio.gather(app.step(ctx, "quote"), app.step(ctx, "stock"))
            await ctx.checkpoint(price)
            raise coordq.Snooze(0)
        paid: int
        paid, _ = await asyncio.gather(ctx.step("pay", int, ctx.state), ctx.step("log", int))
        return paid

    task_id = app.start(body, "succeeded")

    assert {"pay", "log"} <= set(app.tasks.preview_retry(task_id, from_step="quote").steps)
    assert app.rewind(task_id, "quote") == 2


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_step_that_a_failure_has_interrupted_keeps_its_key(app: App, *, is_nested: bool) -> None:
    """It may have had its effect, and would not run again if it had finished."""

    async def body(ctx: Context) -> None:
        has_booked = asyncio.Event()

        async def book() -> None:
            app.keys["book"].append(ctx.idempotency_key)
            has_booked.set()
            if len(app.keys["book"]) == 1:
                await asyncio.Event().wait()

        async def book_in_a_step() -> None:
            await ctx.step("inner", book)

        async def refund() -> None:
            await has_booked.wait()
            if len(app.keys["book"]) == 1:
                raise ConnectionError("no answer")

        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.step("book", book_in_a_step if is_nested else book))
            group.create_task(ctx.step("refund", refund))

    task_id = app.start(body, "failed")

    app.rewind(task_id, "refund")

    first, second = app.keys["book"]
    assert first == second
