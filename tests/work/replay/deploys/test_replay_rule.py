"""A replay that leaves its journal stops before any new call, and one that does not goes on."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest

from coordq import Backoff, Client, Context, Snooze, SyncContext
from coordq.engine.codes import DUE
from coordq.errors import ApprovalRejected, InvalidInput, WaitExpired
from coordq.testing import FakeContext, InProcessWorker
from tests.approvals import approve_pending
from tests.waiting import wait_until
from tests.work.replay.deploys.releases import begin, problem_of, release, run
from tests.work.replay.generated_handlers import run_to_end
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def following(calls: str, done: list[str], *, is_sync: bool = False) -> Callable[..., Any]:
    """Returns a handler that makes calls such as "step:draft approval:send sleep"."""

    async def make_calls(ctx: Any) -> None:
        for call in calls.split():
            kind, _, key = call.partition(":")
            result = {
                "step": lambda key: ctx.step(key, done.append, key),
                "approval": ctx.wait_approval,
                "sleep": lambda key: ctx.sleep(0.001, key=key),
                "nap": lambda key: ctx.sleep(0, key=key),
                "spawn": lambda key: ctx.spawn("other", {"text": key}, key="child"),
            }[kind](key)
            if not is_sync:
                await result

    def sync_handler(ctx: SyncContext) -> None:
        run_to_end(make_calls(ctx))

    async def async_handler(ctx: Context) -> None:
        await make_calls(ctx)

    return sync_handler if is_sync else async_handler


def until_approval(client: Client, handler: Callable[..., Any]) -> Any:
    """Runs a task through its sleeps, until it asks for an approval."""
    handle = client.tasks.enqueue("job")
    with InProcessWorker(client, release(handler)):
        next(task for task in handle.follow(timeout=60) if client.tasks.approvals(task.id))
    return handle


@pytest.mark.quick
@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("approval:ok", "", "the approval 'ok' next, but the handler returned"),
        ("approval:ok step:pay", "step:pay", "but the handler asked for the step 'pay'"),
        ("step:a approval:ok", "step:b step:a approval:ok", "the step 'a' next"),
        ("step:a step:b approval:ok", "step:b step:a approval:ok", "the step 'a' next"),
        ("step:a step:b approval:ok", "step:a approval:ok", "asked for the approval 'ok'"),
        ("step:a step:a approval:ok", "step:a approval:ok step:a", "the step 'a#2' next"),
        ("sleep approval:ok", "approval:ok sleep step:delete", "the sleep next"),
        ("sleep:a approval:ok", "sleep:b approval:ok", "asked for the sleep 'b'"),
        ("spawn:a approval:ok", "spawn:b approval:ok", "the child 'child' with another task"),
    ],
)
@pytest.mark.parametrize("is_sync", [False, pytest.param(True, marks=pytest.mark.integration)])
def test_a_changed_path_is_held_until_its_code_is_back(
    client: Client, old: str, new: str, problem: str, *, is_sync: bool
) -> None:
    """The new code has no effect, and the old one finishes the task without a command."""
    done: list[str] = []
    handle = until_approval(client, following(old, done, is_sync=is_sync))
    client.tasks.approve(handle.id)
    before = list(done)

    held = run(client, handle, following(new, done, is_sync=is_sync))
    assert problem in problem_of(held)
    assert (held.state, held.attempt, held.reason) == ("scheduled", 0, "journal-mismatch")
    assert done == before

    finished = run(client, handle, following(old, done, is_sync=is_sync))
    assert (finished.state, finished.held) == ("succeeded", False)
    assert done == [call.removeprefix("step:") for call in old.split() if call.startswith("step")]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("step:a approval:ok step:b", "step:a approval:ok step:c step:d", ["a", "c", "d"]),
        ("sleep:a approval:ok", "nap:a approval:ok step:b", ["b"]),
    ],
)
def test_what_the_run_has_not_reached_may_change(
    client: Client, old: str, new: str, expected: list[str]
) -> None:
    """So may the length of a sleep, which is often computed."""
    done: list[str] = []
    handle = until_approval(client, following(old, done))
    client.tasks.approve(handle.id)

    assert run(client, handle, following(new, done)).state == "succeeded"
    assert done == expected


@pytest.mark.quick
def test_no_clean_up_runs_and_the_stop_cannot_be_caught(client: Client) -> None:
    """The task has not failed, so its sandbox has to stay."""
    done: list[str] = []

    async def new(ctx: Context) -> None:
        try:
            await ctx.step("pay", done.append, "pay")
        except BaseException:  # noqa: BLE001 - the mistake
            with suppress(BaseException):
                await ctx.step("fallback", done.append, "fallback")
        finally:
            with suppress(BaseException):
                await ctx.step("delete", done.append, "delete")

    handle = begin(client, following("approval:refund", done))
    client.tasks.reject(handle.id, by="ann")

    assert problem_of(run(client, handle, new)) == (
        "The journal has the approval 'refund' (rejected by ann) next, but the handler asked for "
        "the step 'pay'"
    )
    assert done == []


def test_a_handler_without_a_context_cannot_finish_a_task_with_a_journal(client: Client) -> None:
    """It would otherwise succeed past the rejection."""

    async def new() -> None:
        pass

    handle = begin(client, following("approval:refund", []))
    client.tasks.reject(handle.id)

    assert problem_of(run(client, handle, new)).endswith("the handler returned")


def test_a_failure_that_an_earlier_run_has_handled_makes_no_dead_letter(client: Client) -> None:
    """The code without the `except` is as far from the journal as one that returns."""

    async def forgiving(ctx: Context) -> None:
        with suppress(ApprovalRejected):
            await ctx.wait_approval("first")
        await ctx.wait_approval("second")

    handle = begin(client, forgiving)
    client.tasks.reject(handle.id)
    run(client, handle, forgiving)
    approve_pending(client, handle.id)

    held = run(client, handle, following("approval:first", []))
    assert problem_of(held).endswith("the handler ended with ApprovalRejected")
    assert run(client, handle, forgiving).state == "succeeded"


@pytest.mark.parametrize("fails_first", [False, True])
def test_a_retry_does_not_erase_a_rejection(client: Client, *, fails_first: bool) -> None:
    """Neither that of a held task, nor that of the dead letter which the rejection has made."""
    done: list[str] = []
    with_approval, without = following("approval:ok step:pay", done), following("step:pay", done)
    handle = begin(client, with_approval)
    client.tasks.reject(handle.id)
    run(client, handle, with_approval if fails_first else without)

    client.tasks.retry(handle.id)

    assert "rejected" in problem_of(run(client, handle, without))
    assert run(client, handle, with_approval).state == ("suspended" if fails_first else "failed")
    assert done == []


@pytest.mark.parametrize("is_first_of_several", [False, True])
def test_a_rejection_stands_if_nobody_answers_after_a_retry(
    client: Client, *, is_first_of_several: bool
) -> None:
    """The handler takes silence for consent, and the person has already said no."""

    async def handler(ctx: Context) -> str:
        if is_first_of_several:
            await ctx.wait_first(approvals=["refund"], timeout="1h")
        else:
            with suppress(WaitExpired):
                await ctx.wait_approval("refund", timeout="1h")
        return "paid"

    handle = begin(client, handler)
    client.tasks.reject(handle.id, by="ann")
    handle.cancel()
    client.tasks.retry(handle.id)
    assert run(client, handle, handler).state == "suspended"

    ShardClient(client.engine, 0).make_due(DUE.WAIT_TIMEOUT + handle.id)

    task = run(client, handle, handler)
    assert task.state == "failed"
    assert "ann rejected" in str(task.error)


@dataclass
class Verdict:
    """A result that is more than plain JSON."""

    is_safe: bool


def returning(value: Any, hint: Any, *, is_inner: bool = False) -> Callable[..., Any]:
    """Returns a handler whose step has this result and return type."""

    async def moderate() -> Any:
        return value

    moderate.__annotations__ = {"return": hint}

    async def handler(ctx: Context) -> None:
        async def outer() -> None:
            await ctx.step("moderate", moderate)
            if ctx.attempt == 1:
                raise OSError

        if is_inner:
            await ctx.step.options(backoff=Backoff.fixed(3600))("outer", outer)
        else:
            await ctx.step("moderate", moderate)
            await ctx.wait_approval("publish")

    return handler


@pytest.mark.parametrize(
    ("value", "old", "new", "fits"),
    [
        ("unsafe", str, bool, False),
        ("unsafe", Any, list[str], False),
        ("unsafe", str, Verdict, False),
        (None, str | None, str, False),
        (1, int, float, True),
        ("unsafe", str, str | None, True),
        (None, str, str, True),  # the annotation has been wrong all along
    ],
)
def test_a_stored_result_has_to_fit_its_type(
    client: Client, value: Any, old: Any, new: Any, *, fits: bool
) -> None:
    """The text "unsafe" would be true for a step that now returns a bool."""
    handle = begin(client, returning(value, old))
    client.tasks.approve(handle.id)

    task = run(client, handle, returning(value, new))

    assert (task.state, task.held) == (("succeeded", False) if fits else ("scheduled", True))


def test_the_result_of_an_inner_step_has_to_fit_too(client: Client) -> None:
    """The outer step keeps its attempts."""
    handle = client.tasks.enqueue("job")
    run(client, handle, returning("unsafe", str, is_inner=True))
    client.tasks.retry(handle.id)

    held = run(client, handle, returning("unsafe", bool, is_inner=True))

    assert "the step 'outer/moderate' does not match" in problem_of(held)
    assert [step.key for step in client.tasks.steps(handle.id)] == ["outer#1/moderate"]


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("has_inner_step", [False, True])
def test_a_step_without_an_outcome_counts(client: Client, *, has_inner_step: bool) -> None:
    """Its failed attempt, or a step inside it, may have paid."""
    attempts: list[str] = []

    def version(key: str) -> Callable[..., Any]:
        async def handler(ctx: Context) -> None:
            async def pay() -> None:
                attempts.append(key)
                if has_inner_step:
                    await ctx.step("card", str)
                if len(attempts) == 1:
                    raise Snooze(0.001) if has_inner_step else OSError

            if key == "issue #1/pay" and len(attempts) == 1:
                raise Snooze(0.001)  # leaves the task to the next release
            await ctx.step(key.removesuffix("!"), pay)

        return handler

    handle = client.tasks.enqueue("job")
    with InProcessWorker(client, release(version("issue #1/pay"))):
        wait_until(lambda: attempts)
    with InProcessWorker(client, release(version("charge"))):
        wait_until(lambda: handle.describe().held)

    assert run(client, handle, version("issue #1/pay!")).state == "succeeded"
    assert attempts == ["issue #1/pay", "issue #1/pay!"]


def asking_in_parallel(keys: str, done: list[str], *, is_sync: bool) -> Callable[..., Any]:
    """Returns a handler that pays when all its approvals have been given."""

    async def async_handler(ctx: Context) -> None:
        await asyncio.gather(*map(ctx.wait_approval, keys))
        await ctx.step("pay", done.append, "pay")

    def sync_handler(ctx: SyncContext) -> None:
        with ThreadPoolExecutor(len(keys)) as pool:
            list(pool.map(ctx.wait_approval, keys))
        ctx.step("pay", done.append, "pay")

    return sync_handler if is_sync else async_handler


@pytest.mark.quick
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("is_sync", [False, True])
def test_parallel_approvals_keep_their_answers(client: Client, *, is_sync: bool) -> None:
    """The second answer is not in the journal yet, and the third comes while the task is held."""
    done: list[str] = []
    handle = begin(client, asking_in_parallel("abc", done, is_sync=is_sync))
    wait_until(lambda: len(client.tasks.approvals(handle.id)) == 3)
    client.tasks.approve(handle.id, key="a")
    client.tasks.approve(handle.id, key="b")

    held = run(client, handle, asking_in_parallel("a", done, is_sync=is_sync))
    assert "the approval 'b' next" in problem_of(held)
    client.tasks.reject(handle.id, key="c")

    assert run(client, handle, asking_in_parallel("abc", done, is_sync=is_sync)).state == "failed"
    assert done == []


@pytest.mark.usefixtures("impatient")
def test_a_kept_rejection_outlasts_the_end_of_its_task(client: Client) -> None:
    """The task is cancelled before a run has read the second answer."""
    done: list[str] = []
    handle = begin(client, asking_in_parallel("ab", done, is_sync=False))
    client.tasks.approve(handle.id, key="a")
    client.tasks.reject(handle.id, key="b")
    handle.cancel()

    client.tasks.retry(handle.id)

    held = run(client, handle, asking_in_parallel("a", done, is_sync=False))
    assert "the approval 'b'" in problem_of(held)
    assert run(client, handle, asking_in_parallel("ab", done, is_sync=False)).state == "failed"
    assert done == []


@pytest.mark.parametrize("from_step", [None, "check"])
def test_a_kept_signal_is_there_for_a_retry_but_not_for_a_rewind(
    client: Client, from_step: str | None
) -> None:
    """Nobody sends a veto twice, so the retry would pay once its wait had timed out."""

    async def handler(ctx: Context) -> Any:
        await ctx.step("check", str)
        return (await asyncio.gather(ctx.wait_approval("refund"), ctx.wait_signal("veto")))[1]

    handle = begin(client, handler)
    client.tasks.approve(handle.id)
    client.tasks.signal("veto", "fraud")
    handle.cancel(force=True)
    assert "veto" in str(client.tasks.preview_retry(handle.id, from_step="check"))

    client.tasks.retry(handle.id, from_step=from_step)

    if from_step:
        run(client, handle, handler)
        approve_pending(client, handle.id)
    assert run(client, handle, handler).result == (None if from_step else "fraud")


def test_a_wait_without_an_answer_may_be_removed(client: Client) -> None:
    """Nothing has come of it yet."""
    done: list[str] = []
    handle = begin(client, asking_in_parallel("ab", done, is_sync=False))
    client.tasks.approve(handle.id, key="a")

    assert run(client, handle, asking_in_parallel("a", done, is_sync=False)).state == "succeeded"


@pytest.mark.usefixtures("impatient")
def test_a_replay_waits_for_a_branch_that_works_outside_steps(client: Client) -> None:
    """Also if the handler does not await that branch yet."""

    async def handler(ctx: Context) -> None:
        async def slow() -> None:
            await asyncio.sleep(0.07)
            await ctx.step("slow", str)
            has_stored.set()

        has_stored = asyncio.Event()
        branch = asyncio.create_task(slow())
        await ctx.step("first", has_stored.wait)
        await branch
        await ctx.wait_approval("ok")

    handle = begin(client, handler)
    client.tasks.approve(handle.id)

    assert run(client, handle, handler).state == "succeeded"


def test_calls_that_answer_an_outside_error_are_optional(client: Client) -> None:
    """The next run may not have that error. But it must not go past a rejection."""
    outages = [OSError(), OSError()]

    async def handler(ctx: Context) -> None:
        try:
            if outages:
                raise outages.pop()
        except OSError:
            await ctx.step("report", str)
            await ctx.wait_approval("go on")
        await ctx.step("pay", str)

    handles = [client.tasks.enqueue("job") for _ in range(2)]
    run(client, handles[0], handler)
    outages += [OSError(), OSError()]
    client.tasks.approve(handles[0].id)
    run(client, handles[0], handler)
    outages.clear()
    client.tasks.reject(handles[1].id)

    assert "rejected" in problem_of(run(client, handles[1], handler))
    assert handles[0].describe().state == "succeeded"


def test_an_outside_error_during_a_replay_holds_the_task_only_for_a_while(client: Client) -> None:
    """Its `finally` step must not run, and the same worker may succeed a second later."""
    outages: list[Exception] = []
    done: list[str] = []

    async def handler(ctx: Context) -> None:
        try:
            if outages:
                raise outages.pop()
            await ctx.wait_approval("merge")
            await ctx.step("merge", done.append, "merge")
        finally:
            await ctx.step("delete", done.append, "delete")

    handle = begin(client, handler)
    outages.append(ConnectionError())
    client.tasks.approve(handle.id)
    with InProcessWorker(client, release(handler)):
        handle.result(timeout=60)

    assert done == ["merge", "delete"]


def test_the_calls_before_a_checkpoint_are_free_once_it_is_read(client: Client) -> None:
    """But a checkpoint that a replay makes again does not cover what came after it."""
    done: list[str] = []

    def version(calls: str, state: str) -> Callable[..., Any]:
        async def handler(ctx: Context) -> Any:
            earlier = ctx.state
            if earlier is None:
                await ctx.step("load", str)
            await ctx.checkpoint(state)
            await following(calls, done)(ctx)
            return earlier

        return handler

    with_approvals = version("approval:a approval:b", "old")
    handle = begin(client, with_approvals)
    client.tasks.approve(handle.id)
    run(client, handle, with_approvals)
    approve_pending(client, handle.id)

    for _ in range(2):
        held = run(client, handle, version("approval:b step:pay", "new"))
        assert "the approval 'a' next" in problem_of(held)
    assert (run(client, handle, with_approvals).result, done) == ("old", [])


# ctx.patched


@pytest.mark.parametrize("is_sync", [False, pytest.param(True, marks=pytest.mark.integration)])
def test_patched_keeps_the_old_path_for_tasks_that_have_passed_it(
    client: Client, *, is_sync: bool
) -> None:
    """A task keeps its answer when it comes to the patch again, and the patch can be deleted."""

    async def program(ctx: Any) -> list[bool]:
        async def use(result: Any) -> Any:
            return result if is_sync else await result

        await use(ctx.wait_approval("first"))
        if is_new := await use(ctx.patched("review")):
            await use(ctx.step("review", str))
        await use(ctx.wait_approval("second"))
        return [is_new, await use(ctx.patched("review"))]

    def sync_handler(ctx: SyncContext) -> Any:
        return run_to_end(program(ctx))

    async def async_handler(ctx: Context) -> Any:
        return await program(ctx)

    new = sync_handler if is_sync else async_handler
    old = following("approval:first approval:second", [])
    past, before, last = (begin(client, old) for _ in range(3))
    client.tasks.approve(past.id)
    run(client, past, old)
    for handle in (past, before, last):
        approve_pending(client, handle.id)
    run(client, past, new)
    approve_pending(client, before.id)

    assert run(client, before, new).result == [True, True]
    assert past.describe().result == [False, False]
    approve_pending(client, last.id)
    without_patch = following("approval:first step:review approval:second", [])
    assert run(client, last, without_patch).state == "succeeded"


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_patched_follows_the_code_that_has_gone_on_from_it(
    client: Client, *, is_rolled_back: bool
) -> None:
    """A rollback may interrupt the first step of the new path, which then has stored nothing."""
    interruptions = [Snooze(3600)]

    async def new(ctx: Context) -> bool:
        if is_new := await ctx.patched("review"):
            if interruptions:
                raise interruptions.pop()
            await ctx.step("review", str)
        await following("step:draft approval:send", [])(ctx)
        return is_new

    handle = client.tasks.enqueue("job")
    run(client, handle, new)
    client.tasks.retry(handle.id)
    run(client, handle, following("step:draft approval:send", []) if is_rolled_back else new)
    client.tasks.approve(handle.id)

    assert run(client, handle, new).result is (not is_rolled_back)


@pytest.mark.parametrize(("keys", "expected"), [("", True), ("w", False)])
def test_patched_looks_at_its_own_branch(client: Client, keys: str, *, expected: bool) -> None:
    """The entries of other branches are not this one's, but its open wait is."""
    is_deployed = False

    async def branch(ctx: Context) -> bool:
        await ctx.step("first", str)
        is_new = is_deployed and await ctx.patched("review")
        for key in keys:
            await ctx.wait_approval(key)
        return is_new

    async def handler(ctx: Context) -> Any:
        return await asyncio.gather(branch(ctx), following("step:x step:y approval:z", [])(ctx))

    handle = begin(client, handler)
    is_deployed = True
    for key in f"z{keys}":
        client.tasks.approve(handle.id, key=key)
        run(client, handle, handler)

    assert handle.describe().result == [expected, None]


async def test_patched_is_true_in_a_unit_test_and_refuses_mistakes() -> None:
    """The body of a step may change anyway."""
    ctx = FakeContext()

    assert await ctx.patched("review") is True
    with pytest.raises(InvalidInput, match="needs the name"):
        await ctx.patched("")
    with pytest.raises(InvalidInput, match="inside the step"):
        await ctx.step("outer", lambda: ctx.patched("review"))


def test_patched_is_false_before_the_wait_at_which_a_task_was_cancelled(client: Client) -> None:
    """The new step would get the cancel outside the `try`, and nothing would be cleaned up."""
    done: list[str] = []

    async def patched(ctx: Context) -> None:
        await ctx.step("create", str)
        if await ctx.patched("scan"):
            await ctx.step("scan", str)
        try:
            await ctx.wait_approval("merge")
        finally:
            await ctx.step.options(cleanup=True)("delete", done.append, "deleted")

    async def original(ctx: Context) -> None:
        await ctx.step("create", str)
        await ctx.wait_approval("merge")

    handle = begin(client, original)
    handle.cancel()

    assert (run(client, handle, patched).state, done) == ("cancelled", ["deleted"])


def test_a_cancelled_task_does_not_succeed_because_its_wait_was_removed(client: Client) -> None:
    """Whatever depends on it would go on."""
    original = following("step:draft approval:a approval:b", [])
    handle = begin(client, original)
    client.tasks.approve(handle.id)
    run(client, handle, original)
    handle.cancel()

    assert run(client, handle, following("step:draft approval:a", [])).state == "cancelled"


@pytest.mark.parametrize("ending", ["cancels", "leaves", "returns", "is approved"])
def test_a_rejection_that_is_asked_again_loses_no_race(client: Client, ending: str) -> None:
    """Only a person can overrule it."""

    async def handler(ctx: Context) -> str:
        waits = [ctx.wait_approval("veto"), ctx.wait_signal("deadline")]
        racing = [asyncio.ensure_future(wait) for wait in waits]
        done, pending = await asyncio.wait(racing, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
        if ending != "leaves":
            pending.pop().cancel()
        return "paid" if ending == "returns" else await ctx.step("pay", str, "paid")

    handle = begin(client, handler)
    client.tasks.reject(handle.id, by="ann")
    assert run(client, handle, handler).state == "failed"
    client.tasks.retry(handle.id)
    assert run(client, handle, handler).state == "suspended"

    if ending == "is approved":
        approve_pending(client, handle.id)
        assert run(client, handle, handler).result == "paid"
        return
    client.tasks.signal("deadline")
    for _ in range(2):
        assert "ann rejected 'veto'" in str(run(client, handle, handler).error)
        client.tasks.retry(handle.id)
    assert "paid" not in str(client.tasks.steps(handle.id))


def test_a_branch_goes_on_beside_a_rejection_that_is_asked_again(client: Client) -> None:
    """A gather is no race."""

    async def handler(ctx: Context) -> str:
        async def pack() -> None:
            await ctx.wait_signal("goods")
            await ctx.step("pack", str)

        await asyncio.gather(ctx.wait_approval("ship"), pack())
        return await ctx.step("ship", str, "shipped")

    handle = begin(client, handler)
    client.tasks.reject(handle.id)
    assert run(client, handle, handler).state == "failed"
    client.tasks.retry(handle.id)
    assert run(client, handle, handler).state == "suspended"
    client.tasks.signal("goods")
    assert run(client, handle, handler).state == "suspended"
    approve_pending(client, handle.id)

    assert run(client, handle, handler).result == "shipped"
