"""A step runs once, and every run of its task gets the same result."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import date
from functools import partial
from typing import Any

import pytest
from pydantic import BaseModel, field_serializer

import coordq
from coordq import Agent, Backoff, Client, Context
from coordq.errors import Conflict, TaskFailed, TaskNotFound
from coordq.testing import InProcessWorker
from tests.approvals import approve_pending
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

agent = Agent("writer")
calls: list[Any] = []
"""What the steps have paid for."""
deployed: list[Callable[[Context], Any]] = []


class Draft(BaseModel):
    """A result that JSON alone does not restore."""

    text: str
    due: date


async def pay(what: Any) -> Any:
    """A call that costs money."""
    calls.append(what)
    return what


def write(text: str) -> Draft:
    """A blocking call whose result differs each time."""
    calls.append(text)
    return Draft(text=f"{text} {len(calls)}", due=date(2030, 1, 2))


@agent.task(backoff=Backoff.fixed(0), max_attempts=3)
async def run(ctx: Context) -> Any:
    """Runs the deployed handler."""
    return await deployed[0](ctx)


@agent.task(backoff=Backoff.fixed(0), max_attempts=3)
def run_sync(ctx: Context[Client]) -> Any:
    """Runs the deployed sync handler."""
    return deployed[0](ctx)  # type: ignore[arg-type]


@agent.task(max_attempts=1)
async def child(n: int = 0) -> int:
    """Fails for a negative number."""
    calls.append(f"child {n}")
    assert n >= 0
    return n


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client with a worker."""
    calls.clear()
    with coordq.connect(redis_url, namespace=namespace) as made, InProcessWorker(made, agent):
        yield made


def start(client: Client, handler: Callable[[Any], Any], **options: Any) -> coordq.TaskHandle[Any]:
    """Deploy a handler, and enqueue its task."""
    deployed[:] = [handler]
    name = "run" if inspect.iscoroutinefunction(handler) else "run_sync"
    return client.tasks.enqueue(name, **options)


def next_request(client: Client, task_id: str) -> coordq.ApprovalRequest:
    """Wait until a task asks for an approval."""
    return wait_until(lambda: client.tasks.approvals(task_id), what="a request")[0]


def failure(handle: coordq.TaskHandle[Any]) -> tuple[str | None, int, str]:
    """Reason, attempt and message of a task that must fail."""
    with pytest.raises(TaskFailed) as raised:
        handle.result(30)
    task = handle.describe()
    return task.reason, task.attempt, str(raised.value)


@pytest.mark.quick
def test_a_step_runs_once_and_has_the_same_typed_result_in_each_run(client: Client) -> None:
    """Across a retry and a wait; its record says how long it took, when, and at what cost."""
    seen = []

    async def priced(ctx: Context) -> tuple[int, str]:
        ctx.spend(30)
        return await pay(1), ctx.idempotency_key

    async def handler(ctx: Context) -> None:
        drafts = [await ctx.step("write", partial(write, text)) for text in "aa"]
        seen.append(drafts)
        if ctx.attempt == 1:
            raise ConnectionError
        assert (await ctx.step("priced", priced, ctx))[1] != ctx.idempotency_key
        await ctx.sleep(0.01)

    handle = start(client, handler)
    handle.result(30)

    assert calls == ["a", "a", 1]
    assert seen == [[Draft(text=f"a {n}", due=date(2030, 1, 2)) for n in (1, 2)]] * 3
    steps = client.tasks.steps(handle.id)
    facts = [(step.key, step.occurrence, step.attempt, step.cost) for step in steps]
    assert facts == [("write", 1, 1, 0), ("write", 2, 1, 0), ("priced", 1, 1, 30)]
    assert steps[0].result == {"text": "a 1", "due": "2030-01-02"}
    assert all(step.duration_ms > 0 for step in steps)
    assert 0 < steps[0].ended_ms <= steps[1].ended_ms <= steps[2].ended_ms


def create() -> Draft | threading.Thread:
    """Like the method of an SDK, which may also return a stream."""
    return write("a")


def create_later() -> Awaitable[Draft]:
    """Is not async itself."""
    return asyncio.to_thread(write, "a")


@agent.task
def create_task() -> Draft:
    """A task's function may be called directly."""
    return write("a")


@pytest.mark.parametrize("fn", [create, create_later, create_task])
def test_the_type_of_a_result_is_found_in_other_annotations(client: Client, fn: Any) -> None:
    """The call is paid for by then, so its result must not be refused."""

    async def handler(ctx: Context) -> str:
        return type(await ctx.step("write", fn)).__name__

    assert start(client, handler).result(30) == "Draft"


def test_steps_of_a_sync_handler_may_run_in_threads(client: Client) -> None:
    """The barrier shows that they run at the same time."""
    together = threading.Barrier(3, timeout=30)

    def meet(text: str) -> Draft:
        together.wait()
        return write(text)

    def handler(ctx: Context[Client]) -> list[str]:
        with ThreadPoolExecutor(3) as pool:
            drafts = list(pool.map(lambda text: ctx.step(text, meet, text), "abc"))
        ctx.sleep(0.01)
        return [draft.text[0] for draft in drafts]

    assert start(client, handler).result(30) == sorted(calls) == ["a", "b", "c"]


async def with_gather(*branches: Awaitable[Any]) -> None:
    """Leaves the other branches running when one raises."""
    await asyncio.gather(*branches)


async def with_group(*branches: Any) -> None:
    """Cancels the other branches when one raises."""
    async with asyncio.TaskGroup() as group:
        for branch in branches:
            group.create_task(branch)


async def with_tasks(*branches: Any) -> None:
    """Awaits the last branch itself."""
    tasks = [asyncio.create_task(branch) for branch in branches[:-1]]
    await branches[-1]
    await asyncio.wait(tasks)


@pytest.mark.quick
@pytest.mark.parametrize("parallel", [with_gather, with_group, with_tasks])
def test_a_wait_stores_running_steps_and_stops_other_work(client: Client, parallel: Any) -> None:
    """Nothing that runs beside a wait is paid twice."""

    async def slow(what: str, turns: int) -> None:
        calls.append(what)
        for _ in range(turns):
            await asyncio.sleep(0.001)

    async def chain(ctx: Context, name: str, turns: int) -> None:
        for number in "12":
            await ctx.step(name, slow, name + number, turns)

    async def unprotected(ctx: Context) -> None:
        if ctx.state is None and not approved.is_set():
            try:
                await asyncio.Event().wait()
            finally:
                calls.append("stopped")

    async def handler(ctx: Context) -> None:
        chains = chain(ctx, "a", 5), chain(ctx, "b", 50)
        await parallel(*chains, unprotected(ctx), ctx.wait_approval("send"))

    approved = threading.Event()
    handle = start(client, handler)
    next_request(client, handle.id)
    assert {step.key for step in client.tasks.steps(handle.id)} == {"a", "b"}
    wait_until(lambda: "stopped" in calls)
    approved.set()
    client.tasks.approve(handle.id)

    handle.result(30)
    assert sorted(calls) == ["a1", "a2", "b1", "b2", "stopped"]


def test_long_keys_are_told_apart_by_their_ends(client: Client) -> None:
    """A key may be made from a URL."""

    async def handler(ctx: Context) -> list[str]:
        ends = "ab"[:: -1 if calls else 1]
        results = await asyncio.gather(*[ctx.step("x" * 5000 + end, pay, end) for end in ends])
        assert results == list(ends)
        await ctx.sleep(0.01)
        return calls

    assert sorted(start(client, handler).result(30)) == ["a", "b"]


def test_an_error_lets_the_running_steps_finish(client: Client) -> None:
    """Only the step that failed runs again."""

    async def fetch(ctx: Context, n: int) -> int:
        await pay(n)
        if n == 0 and ctx.attempt == 1:
            raise ConnectionError
        await asyncio.sleep(0.05)
        return n

    async def handler(ctx: Context) -> list[int]:
        return await asyncio.gather(*[ctx.step("fetch", fetch, ctx, n) for n in range(3)])

    assert start(client, handler).result(30) == [0, 1, 2]
    assert calls == [0, 1, 2, 0]


def test_what_a_step_spawns_and_publishes_does_not_shift_later_calls(client: Client) -> None:
    """A later run skips the calls inside the step. A failed step keeps its inner steps."""
    subscription = client.bus.subscribe("news", group="readers")

    async def outer(ctx: Context) -> str:
        await ctx.step("inner", pay, "inner")
        await ctx.publish("news", "inside")
        task_id: str = await ctx.spawn(child, {"n": 1})
        assert ctx.attempt > 1
        return task_id

    async def handler(ctx: Context) -> Any:
        first = await ctx.step("outer", outer, ctx)
        await ctx.publish("news", "outside")
        second = await ctx.spawn(child, {"n": 2})
        await ctx.sleep(0.01)
        return await ctx.wait_for([first, second])

    handle = start(client, handler)

    assert handle.result(30) == [1, 2]
    assert sorted(calls) == ["child 1", "child 2", "inner"]
    with subscription:
        assert [one.body for one in subscription.receive_many(10, 1)] == ["inside", "outside"]
    children = client.tasks.children(handle.id)
    assert list(children) == ["outer#1/child", "child"]
    assert {client.tasks.get(one).spec.parent for one in children.values()} == {handle.id}


async def same_key_in_branches(ctx: Context) -> None:
    """Which branch comes first may differ in the next run."""

    async def branch(n: int) -> None:
        await ctx.step("ask", pay, n)

    await with_group(branch(1), branch(2))


async def caught_same_key(ctx: Context) -> None:
    """The result would lack a branch."""
    await asyncio.gather(same_key_in_branches(ctx), return_exceptions=True)


async def caught_inside_a_step(ctx: Context) -> None:
    """The next run would replay the step's outcome, and never see the mistake."""
    await asyncio.gather(ctx.step("all", caught_same_key, ctx), return_exceptions=True)
    if ctx.attempt == 1:
        raise coordq.Retry


async def same_key_across_checkpoints(ctx: Context) -> None:
    """A run that continues from the checkpoint would take the second step for the first."""
    for n in range(ctx.state or 0, 2):
        await ctx.step("ask", pay, n)
        await ctx.checkpoint(n + 1)


async def wait_inside(ctx: Context) -> None:
    """The wait would throw away the step's work."""
    await ctx.step("ask", ctx.sleep, 1)


async def untyped_model(ctx: Context) -> None:
    """Nothing says how to read it back."""
    await ctx.step("ask", lambda: write("a"))


async def approval_without_key(ctx: Context) -> None:
    """After a deploy it might answer another request."""
    await ctx.wait_approval()


async def dead_child(ctx: Context) -> None:
    """The child stays a dead letter."""
    await with_group(ctx.wait_for(await ctx.spawn(child, {"n": -1})))


async def rejection_in_a_branch(ctx: Context) -> None:
    """The group wraps the exception."""

    async def check() -> None:
        raise coordq.Reject("spam")

    await with_group(ctx.step("check", check))


async def expired_approval(ctx: Context) -> None:
    """It stays expired."""
    await ctx.wait_approval("send", timeout=0.01)


async def caught_empty_key(ctx: Context) -> None:
    """It would go on without the approval."""
    with suppress(Exception):
        await ctx.wait_first(approvals=[""])


async def invalid_option(ctx: Context) -> None:
    """It would be as wrong the next time."""
    await ctx.step.options(max_attempts=0)("pay", pay, 1)


async def large_proposal(ctx: Context) -> None:
    """It would be as large the next time."""
    await ctx.wait_approval("send", proposal="x" * 300_000)


@pytest.mark.parametrize(
    ("handler", "reason", "advice"),
    [
        (same_key_in_branches, "ambiguous-key", 'such as f"ask {item}"'),
        (caught_same_key, "ambiguous-key", "a key of its own"),
        (same_key_across_checkpoints, "ambiguous-key", "before and after a checkpoint"),
        (wait_inside, "inside-step", "Call it in the handler"),
        (untyped_model, "result-not-json", "Annotate"),
        (approval_without_key, "ambiguous-key", "needs a key"),
        (dead_child, "task-failed", ""),
        (rejection_in_a_branch, "rejected: spam", "spam"),
        (expired_approval, "wait-expired", "timed out"),
        pytest.param(caught_empty_key, "ambiguous-key", "a key", marks=pytest.mark.integration),
        pytest.param(
            invalid_option, "invalid-option", "max_attempts", marks=pytest.mark.integration
        ),
        (large_proposal, "payload-too-large", "proposal"),
    ],
)
def test_what_a_retry_cannot_repair_ends_the_task_at_once(
    client: Client, handler: Any, reason: str, advice: str
) -> None:
    """The error says what to write instead."""
    found, attempt, message = failure(start(client, handler))

    assert (found, attempt) == (reason, 1)
    assert advice in message


def test_a_replay_meets_a_mistake_that_a_step_has_caught(client: Client) -> None:
    """It must not get that step's incomplete result."""
    assert failure(start(client, caught_inside_a_step))[0] == "ambiguous-key"


def test_after_a_caught_mistake_a_handler_can_only_clean_up(client: Client) -> None:
    """Other steps would act on an incomplete result."""
    done: list[str] = []

    async def handler(ctx: Context) -> None:
        try:
            await same_key_in_branches(ctx)
        except ExceptionGroup:
            await ctx.step("refund", done.append, "refund")
        await ctx.step("send", done.append, "send")

    assert failure(start(client, handler))[0] == "ambiguous-key"
    assert done == ["refund"]


def test_a_requeued_dead_letter_continues_after_its_last_step(client: Client) -> None:
    """A rejection is not retried, and is asked again after the requeue."""

    async def handler(ctx: Context) -> Any:
        draft = await ctx.step("write", write, "a")
        approval = await ctx.wait_approval("publish", proposal=draft, timeout=3600)
        return [draft.text, approval.by, approval.note, approval.value]

    handle = start(client, handler, tenant="acme")
    request = next_request(client, handle.id)
    assert (request.key, request.tenant) == ("publish", "acme")
    assert request.proposal == {"text": "a 1", "due": "2030-01-02"}
    assert request.deadline_ms == request.since_ms + 3_600_000
    client.tasks.reject(handle.id, request=request.id)
    assert failure(handle)[:2] == ("approval-rejected", 1)
    assert client.tasks.approvals() == []

    client.tasks.retry(handle.id)
    request = next_request(client, handle.id)
    client.tasks.approve(handle.id, request=request.id, by="ann", note="EU only", value=3)

    assert handle.result(30) == ["a 1", "ann", "EU only", 3]


@pytest.mark.quick
def test_another_proposal_is_another_request(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """Neither the stored approval nor a late click applies to it."""
    drafts = ["first", "second", "second"]

    async def handler(ctx: Context) -> str:
        await ctx.wait_approval("publish", proposal=(draft := drafts.pop(0)))
        return draft

    handle = start(client, handler)
    first = next_request(client, handle.id)
    client.tasks.approve(handle.id, request=first.id)
    second = next_request(client, handle.id)

    with pytest.raises(Conflict, match="read it again"):
        client.tasks.approve(handle.id, request=first.id)
    client.tasks.approve(handle.id, request=second.id)
    assert handle.result(30) == second.proposal == "second"
    assert "Compute the proposal in ctx.step" in caplog.text


def test_a_proposal_is_what_the_person_sees(client: Client) -> None:
    """Also where only a serializer can read a field. The order of keys does not matter."""

    class Table:
        def __init__(self, name: str) -> None:
            self.name = name

    class Drop(BaseModel, arbitrary_types_allowed=True):
        table: Table

        @field_serializer("table")
        def _name(self, table: Table) -> str:
            return table.name

    async def handler(ctx: Context) -> None:
        items = [("a", 1), ("drop", Drop(table=Table(f"t{ctx.attempt}")))]
        calls.append(None)
        await ctx.wait_approval("drop", proposal=dict(items[:: (-1) ** len(calls)]))
        assert ctx.attempt == 2

    handle = start(client, handler)
    for name in "t1", "t2":
        assert next_request(client, handle.id).proposal["drop"] == {"table": name}
        approve_pending(client, handle.id)
    handle.result(30)


def test_steps_live_as_long_as_their_task(client: Client) -> None:
    """That is a day, unless result_ttl says otherwise."""

    async def handler(ctx: Context) -> None:
        for n in range(steps):
            await ctx.step("pay", pay, n)
        await ctx.wait_for(await ctx.spawn(child))

    for options, seconds, steps in [({}, 86_400, 3), ({"result_ttl": 600}, 600, 1)]:
        handle = start(client, handler, **options)
        handle.result(60)
        keys = client.engine.execute(0, "KEYS", f"*{client.namespace}*:{handle.id}")
        left = {key.split(b":")[-2]: client.engine.execute(0, "TTL", key) for key in keys}

        left.pop(b"job-log", None)  # The supervisor deletes it once the job's members are gone.
        assert left.keys() == {b"t", b"journal", b"spawned"}
        assert all(seconds - 100 < one <= seconds for one in left.values())
        assert [step.result for step in client.tasks.steps(handle.id)] == list(range(steps))
    with pytest.raises(TaskNotFound):
        client.tasks.steps(coordq.new_id())


def test_a_paid_response_is_kept_although_its_sdk_would_not_validate_it(client: Client) -> None:
    """Providers add values before their SDKs know them."""
    completion = pytest.importorskip("openai.types.chat").ChatCompletion
    choice = {"finish_reason": "new", "index": 0, "message": {"role": "assistant", "content": "hi"}}
    response = completion.construct(id="1", choices=[choice], provider="other")

    def ask() -> Any:
        calls.append("ask")
        return response

    ask.__annotations__["return"] = completion

    async def handler(ctx: Context) -> Any:
        calls.append(await ctx.step("ask", ask))
        if ctx.attempt == 1:
            raise coordq.Retry
        return calls[-1].choices[0].message.content

    assert start(client, handler).result(60) == "hi"
    assert calls == ["ask", response, response]


def test_an_invalid_model_that_would_change_is_still_refused(client: Client) -> None:
    """Its date would come back as text."""

    def incomplete() -> Draft:
        fields: Any = {"due": date(2030, 1, 2)}
        return Draft.model_construct(**fields)

    async def handler(ctx: Context) -> None:
        await ctx.step("write", incomplete)

    assert failure(start(client, handler))[0] == "result-not-json"
