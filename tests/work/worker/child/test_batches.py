"""Tests of batches: one call of a handler for many tasks, each with an outcome of its own."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, assert_type

import pytest

from coordq import Client
from coordq.errors import CoordqError, InvalidArguments
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.batch import Batch
from coordq.work.handlers.context import Context
from coordq.work.handlers.middleware import Middleware
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.control_exceptions import Reject, Retry, Snooze
from coordq.work.worker.child.running.executor import Executor
from tests.claims import RecordingReporter, claim_of, error_of, executed
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until


@dataclass
class Page:
    url: str
    depth: int = 1


LONG = Batch(size=3, delay=60)


def ends(
    agent: Agent,
    claims: list[Claim],
    *,
    meanwhile: Callable[[Executor], object] = lambda _: None,
    **settings: Any,
) -> list[TaskOutcome | None]:
    """Run all claims at once, and return their outcomes; `meanwhile` may stop some of them."""

    async def steps(executor: Executor) -> list[TaskOutcome | None]:
        runs = [asyncio.create_task(executor.run(claim)) for claim in claims]
        await asyncio.sleep(0)
        meanwhile(executor)
        return list(await asyncio.gather(*runs))

    result: list[TaskOutcome | None] = executed(agent, steps, **settings)
    return result


def bodies(outcomes: list[TaskOutcome | None]) -> list[Any]:
    """Return the results of those that succeeded, and the outcomes of the others."""
    return [json.loads(one.body) if one and one.kind == "succeeded" else one for one in outcomes]


def batched(fn: Callable[..., Any], batch: Batch = LONG, **options: Any) -> tuple[Agent, Any]:
    """Return an agent with one task that takes batches, and the task."""
    agent = Agent("a", **{key: options.pop(key) for key in ("middleware",) if key in options})
    return agent, agent.task(batch=batch, **options)(fn)


def test_full_batch_is_one_call_with_a_result_for_each_task() -> None:
    """A full batch does not wait for its delay."""
    calls: list[list[int]] = []

    async def double(n: list[int]) -> list[int]:
        calls.append(n)
        return [2 * one for one in n]

    agent, task = batched(double)
    claims = [claim_of(task, n=n) for n in range(6)]

    assert bodies(ends(agent, claims)) == [0, 2, 4, 6, 8, 10]
    assert calls == [[0, 1, 2], [3, 4, 5]]


def test_incomplete_batch_is_called_after_its_delay() -> None:
    """A delay of 0 still collects all tasks that were claimed together."""
    calls: list[int] = []

    def count(n: list[int]) -> list[int]:
        calls.append(len(n))
        return n

    agent, task = batched(count, Batch(size=100, delay=0))

    assert bodies(ends(agent, [claim_of(task, n=n) for n in range(5)])) == [0, 1, 2, 3, 4]
    assert calls == [5]


def test_batch_is_limited_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A task that does not fit starts the next batch, and a full one does not wait."""
    monkeypatch.setattr("coordq.work.handlers.batch.DELAY_MAX_S", 3600)
    calls: list[list[int]] = []

    async def sizes(text: list[str]) -> list[int]:
        calls.append([len(one) for one in text])
        return calls[-1]

    agent, task = batched(sizes, Batch(size=100, delay=3600, bytes=100))
    claims = [claim_of(task, text="x" * size) for size in (40, 10, 40, 300)]

    assert bodies(ends(agent, claims)) == [40, 10, 40, 300]
    assert calls == [[40, 10], [40], [300]]


def test_batch_does_not_wait_for_more_tasks_than_slots() -> None:
    """A worker with four slots never holds a hundred tasks."""

    async def count(n: list[int]) -> list[int]:
        return [len(n)] * len(n)

    agent, task = batched(count, Batch(size=100, delay=60))

    assert bodies(ends(agent, [claim_of(task, n=n) for n in range(4)], slots=4)) == [4] * 4


def test_arguments_of_each_task_are_validated_separately() -> None:
    """An invalid one becomes a dead letter without affecting the others."""

    async def visit(page: list[Page], tag: list[str]) -> list[str]:
        return [f"{one.url}:{one.depth}:{name}" for one, name in zip(page, tag, strict=True)]

    agent, task = batched(visit, Batch(size=2, delay=60))
    claims = [
        claim_of(task, page={"url": "a"}, tag="x"),
        claim_of(task, page={"depth": 1}, tag="y"),
        claim_of(task, page={"url": "b", "depth": 2}, tag="z"),
    ]
    first, wrong, last = ends(agent, claims)

    assert bodies([first, last]) == ["a:1:x", "b:2:z"]
    assert error_of(wrong)["reason"] == "invalid-arguments"


def test_result_none_applies_to_all() -> None:
    """A handler without a result need not build a list."""

    async def index(n: list[int]) -> None: ...

    agent, task = batched(index)

    assert bodies(ends(agent, [claim_of(task, n=n) for n in range(3)])) == [None] * 3


def test_one_exception_fails_all_tasks_of_the_batch() -> None:
    """Each has its own number of attempts left."""

    async def fail(n: list[int]) -> None:
        raise ValueError(f"no {n[0]}")

    agent, task = batched(fail)
    claims = [claim_of(task, n=1, attempt=attempt) for attempt in (1, 8, 9)]
    outcomes = ends(agent, claims)

    assert [one and one.kind for one in outcomes] == ["retry", "retry", "failed"]
    assert {error_of(one)["message"] for one in outcomes} == {"no 1"}
    assert all('raise ValueError(f"no' in error_of(one)["traceback"] for one in outcomes)


def test_results_may_contain_exceptions() -> None:
    """An exception in the list is the outcome of its task; the others succeed."""

    async def mixed(n: list[int]) -> list[Any]:
        return [n[0], Retry(9), Reject("bad"), Snooze(3), KeyError("gone")]

    agent, task = batched(mixed, Batch(size=5, delay=60))
    outcomes = ends(agent, [claim_of(task, n=n) for n in range(5)])

    assert [one and (one.kind, one.delay_ms) for one in outcomes[:4]] == [
        ("succeeded", 0),
        ("retry", 9000),
        ("failed", 0),
        ("snooze", 3000),
    ]
    assert error_of(outcomes[4])["type"] == "KeyError"


@pytest.mark.parametrize("wrong", [[1], [1, 2, 3, 4], "abc", {"a": 1}, 7])
def test_wrong_number_of_results_fails_all_without_retry(wrong: Any) -> None:
    """Results cannot be assigned to tasks, and another attempt would not help."""

    async def some(n: list[int]) -> Any:
        return wrong if n else None

    agent, task = batched(some)
    outcomes = ends(agent, [claim_of(task, n=n) for n in range(3)])

    assert {error_of(one)["reason"] for one in outcomes} == {"result-count"}
    assert {one and one.kind for one in outcomes} == {"failed"}


def test_task_that_is_stopped_before_the_call_leaves_the_batch() -> None:
    """The other tasks of the batch are not affected."""
    calls: list[list[int]] = []

    async def note(n: list[int]) -> None:
        calls.append(n)

    agent, task = batched(note, Batch(size=100, delay=0.05))
    claims = [claim_of(task, n=n) for n in range(3)]
    outcomes = ends(agent, claims, meanwhile=lambda it: it.cancel(claims[1].key))

    assert [one and one.kind for one in outcomes] == ["succeeded", "cancelled", "succeeded"]
    assert calls == [[0, 2]]


def test_task_that_is_stopped_during_the_call_does_not_stop_the_others() -> None:
    """Its context is cancelled, and it keeps its limits while the call still works on it."""
    inside, go = asyncio.Event(), asyncio.Event()
    seen: list[list[bool]] = []

    async def wait(ctx: Context, n: list[int]) -> list[int]:
        inside.set()
        await go.wait()
        seen.append([one.cancelled for one in ctx.tasks] + [ctx.cancelled])
        return n

    agent, task = batched(wait)
    claims = [claim_of(task, n=n) for n in range(3)]

    async def steps(executor: Executor) -> list[TaskOutcome | None]:
        runs = [asyncio.create_task(executor.run(claim)) for claim in claims]
        await inside.wait()
        executor.cancel(claims[0].key, "shutdown")
        for _ in range(10):
            await asyncio.sleep(0)
        assert not runs[0].done()
        go.set()
        return await asyncio.gather(*runs)

    outcomes = executed(agent, steps)

    assert [one and one.kind for one in outcomes] == ["release", "succeeded", "succeeded"]
    assert seen == [[True, False, False, False]]


def test_call_is_cancelled_when_all_its_tasks_have_ended() -> None:
    """Here all of them reach their timeout."""
    stopped: list[bool] = []

    async def forever(ctx: Context, n: list[int]) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            stopped.append(ctx.cancelled and len(n) == 3)

    agent, task = batched(forever, timeout=0.05)
    outcomes = ends(agent, [claim_of(task, n=n) for n in range(3)])

    assert {error_of(one)["reason"] for one in outcomes} == {"timeout"}
    assert stopped == [True]


def test_handler_of_a_batch_reports_for_all_tasks_or_for_one() -> None:
    """Ids, fences and attempts belong to each task; costs are divided evenly."""
    reporter = RecordingReporter()

    async def look(ctx: Context, n: list[int]) -> list[str]:
        ctx.progress(1, 2)
        ctx.tasks[1].log("mine")
        ctx.spend(3)
        ctx.tasks[0].spend(1)
        with pytest.raises(CoordqError, match="checkpoint"):
            await ctx.checkpoint(1)
        return [one.task_id for one, _ in zip(ctx.tasks, n, strict=True)]

    agent, task = batched(look)
    claims = [claim_of(task, n=n) for n in range(3)]
    outcomes = ends(agent, claims, reporter=reporter)

    assert bodies(outcomes) == [claim.id for claim in claims]
    assert [who for who, what in reporter.reports if what != "mine"] == [
        claim.id for claim in claims
    ]
    assert [who for who, what in reporter.reports if what == "mine"] == [claims[1].id]
    assert [one and one.units for one in outcomes] == [2, 1, 1]


def test_tasks_of_a_single_run_contain_the_run_itself() -> None:
    """So the same code works with and without batches."""
    agent = Agent("a")

    @agent.task
    async def alone(ctx: Context) -> list[str]:
        return [one.task_id for one in ctx.tasks]

    claim = claim_of(alone)

    assert bodies(ends(agent, [claim])) == [[claim.id]]


def test_middleware_runs_once_for_the_call_and_once_for_each_dead_letter() -> None:
    """A batch is one run, but each task has its own end."""
    said: list[Any] = []

    class Notes(Middleware):
        def before_run(self, ctx: Context, args: Any) -> None:
            said.append(args)

        def on_error(self, ctx: Context, *, error: Any, will_retry: bool) -> None:
            said.append(ctx.task_id)

    async def fail(n: list[int]) -> None:
        raise ValueError(f"no {n[0]}")

    agent, task = batched(fail, middleware=[Notes()], max_attempts=1)
    claims = [claim_of(task, n=n) for n in range(3)]
    ends(agent, claims)

    assert said == [{"n": [0, 1, 2]}, *(claim.id for claim in claims)]


def test_sync_handler_takes_batches_in_a_thread() -> None:
    """A batch must not block the event loop either."""

    def where(n: list[int]) -> list[bool]:
        return [threading.current_thread() is threading.main_thread()] * len(n)

    agent, task = batched(where)

    assert bodies(ends(agent, [claim_of(task, n=n) for n in range(3)])) == [False] * 3


def test_producer_passes_one_item() -> None:
    """The signature is that of a single task."""

    async def length(text: list[str]) -> list[int | Retry] | None: ...

    _, task = batched(length)

    assert task.item("abc")[1] == {"text": "abc"}
    assert task.handler.load_result(3) == 3
    with pytest.raises(InvalidArguments, match="text"):
        task.item(["abc"])


def test_type_checker_knows_the_signature_of_one_item() -> None:
    """Producers enqueue single tasks, not lists."""
    agent = Agent("a")

    @agent.task(batch=Batch())
    async def embed(text: list[str]) -> list[int]:
        return [len(one) for one in text]

    @agent.task(batch=Batch())
    def index(ctx: Context, text: list[str]) -> None:
        ctx.log(str(text))

    assert_type(embed, TaskFunction[[str], int])
    assert_type(index, TaskFunction[[str], None])


def test_worker_runs_batches(new_worker: NewWorker, client: Client, tmp_path: Any) -> None:
    """The same holds in a real worker, with its own processes."""
    (tmp_path / "batches.py").write_text(
        "from coordq import Agent, Batch, Context, Reject\n"
        "agent = Agent('batches')\n"
        "@agent.task(batch=Batch(size=10, delay=0.2))\n"
        "async def label(ctx: Context, n: list[int]) -> list:\n"
        "    return [Reject('odd') if one == 3 else [one, len(n)] for one in n]\n"
    )
    new_worker(targets=(str(tmp_path / "batches.py"),), concurrency=40)

    handles = client.tasks.enqueue_many([("label", {"n": n}) for n in range(20)])

    results = [handle.result(timeout=60) for n, handle in enumerate(handles) if n != 3]
    assert [n for n, _ in results] == [n for n in range(20) if n != 3]
    assert max(size for _, size in results) > 1
    wait_until(lambda: handles[3].describe().state.ended, what="the end of the odd one")
    assert handles[3].describe().reason == "rejected: odd"
