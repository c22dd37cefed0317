"""A task that continues as new keeps its identity, and nothing of it grows."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import pytest

import coordq
from coordq import Client
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.errors import InvalidArguments, InvalidInput, TaskFailed
from coordq.testing import FakeContext, InlineRunner, InProcessWorker
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.blobs._sync.api import sweep
from coordq.work.tasks.calls.claim import Claim, claim_one
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient
from tests.work.tasks.retention.spawn_helpers import run_due, spawn

pytestmark = pytest.mark.integration

agent = coordq.Agent("endless")


@agent.task
async def chat(ctx: coordq.Context, heard: list[int]) -> list[int]:
    for _ in range(2):
        heard.append(await ctx.wait_signal("chat"))
        await ctx.emit(heard[-1])
        await ctx.step("answer", ctx.emit, -heard[-1])
    if len(heard) < 6:
        await ctx.continue_as_new({"heard": heard})
    return heard


def count(ctx: coordq.SyncContext, seen: list[str]) -> list[str]:
    if ctx.attempt == 1:
        assert ctx.state is None
        ctx.checkpoint("tried")
        raise coordq.Retry(0)
    assert ctx.state == "tried"
    seen.append(ctx.step("key", lambda: ctx.idempotency_key))
    if len(seen) < 2:
        ctx.continue_as_new({"seen": seen})
    return seen


count_in_thread = agent.task(name="sync", max_attempts=2)(count)
agent.task(name="isolated", max_attempts=2, isolation="process")(count)


@agent.task
async def echo(value: int) -> int:
    return value


@agent.task
async def idle(ctx: coordq.Context) -> None:
    await ctx.wait_signal("never")


def test_signals_and_chunks_are_neither_lost_nor_repeated(client: Client) -> None:
    """A reader of the chat must not notice where a round ends."""
    for number in range(1, 7):
        client.tasks.signal("chat", number, ttl=3600)
    with InProcessWorker(client, agent):
        handle = chat.enqueue(client, [])
        assert handle.result(timeout=60) == [1, 2, 3, 4, 5, 6]
    *items, _end = handle.stream()
    assert [item.chunk for item in items] == [sign * n for n in range(1, 7) for sign in (1, -1)]
    assert len({(item.step, item.index) for item in items}) == 12
    assert len(client.tasks.steps(handle.id)) == 2


@pytest.mark.long
@pytest.mark.parametrize("name", ["sync", pytest.param("isolated", marks=pytest.mark.integration)])
def test_each_round_has_its_own_attempts_checkpoint_and_keys(client: Client, name: str) -> None:
    """With the same idempotency key, the second month's payment would be dropped."""
    with InProcessWorker(client, agent):
        assert len(set(client.tasks.enqueue(name, {"seen": []}).result(timeout=60))) == 2


def test_it_ends_the_handler_like_a_return_and_keeps_the_budget(client: Client) -> None:
    """A transaction is committed, a sandbox is deleted, and the loop cannot spend for ever."""
    own = coordq.Agent("own")
    done: list[str] = []

    def transaction() -> Iterator[None]:
        yield
        done.append("commit")

    @own.task(budget=20)
    async def run(ctx: coordq.Context, _db: Annotated[None, coordq.Depends(transaction)]) -> None:
        await ctx.step("ask", ctx.spend, 10)
        try:
            await ctx.continue_as_new()
        finally:
            await ctx.step("delete", done.append, "delete")

    with InProcessWorker(client, own), pytest.raises(TaskFailed, match="budget"):
        client.tasks.enqueue("run", budget=20).result(timeout=60)
    assert done == ["delete", "commit"] * 2


def test_wrong_calls_change_nothing(client: Client) -> None:
    """The state of a long run must not be replaced by arguments that it cannot start with."""
    own = coordq.Agent("own")

    @own.task(max_attempts=1)
    async def run(ctx: coordq.Context, number: int) -> int:
        wrong: Any
        for wrong in ({"number": "x"}, {"other": 1}, None, [1]):
            with pytest.raises(InvalidInput):
                await ctx.continue_as_new(wrong)
        with pytest.raises(InvalidInput, match="inside the step"):
            await ctx.step("inner", ctx.continue_as_new, {"number": 2})
        return number

    with InProcessWorker(client, own):
        assert run.enqueue(client, 1).result(timeout=60) == 1


def test_a_repeated_outcome_has_one_effect_and_a_cancel_wins(client: Client) -> None:
    """The reply to the outcome may be lost, and a cancel may cross it."""
    handle = echo.enqueue(client, 1)
    for state in ("ready", "cancelled"):
        claim = client.engine.run(claim_one(handle.id, claimant="w/0", nonce=state))
        if state == "cancelled":
            handle.cancel()
        call = finish(0, [TaskOutcome("continue", claim.id, claim.fence, b'{"value":2}')])
        assert [client.engine.run(call).statuses for _ in range(2)] == [("ok",), ("duplicate",)]
        assert (handle.describe().state, handle.describe().args) == (state, {"value": 2})


@pytest.mark.parametrize("shards", [1, pytest.param(3, marks=pytest.mark.integration)])
def test_nothing_grows_and_unfinished_children_stay_attached(url: str, shards: int) -> None:
    """Otherwise a task without an end would fill Redis."""
    own = coordq.Agent("own")
    first_children = []
    rounds = 20

    @own.task(budget=1000)
    async def run(ctx: coordq.Context, number: int, child: str = "") -> None:
        if number == 0:
            first_children.append(await ctx.spawn(idle, unique="idle"))
            await ctx.wait_for([await ctx.spawn(echo, {"value": 0}) for _ in range(60)])
        else:
            assert await ctx.wait_for(child) == number - 1
        if number == rounds:
            await ctx.wait_approval("stop")
        await ctx.step(f"ask {number}", ctx.spend, 1)
        await ctx.publish(f"news.n{number % 3}", "the same")
        child = await ctx.spawn(echo, {"value": number}, unique=str(number))
        await ctx.continue_as_new({"number": number + 1, "child": child})

    def size(command: str, kind: str) -> int:
        names = [keys.root(client.namespace, shard) + kind + handle.id for shard in range(shards)]
        return sum(client.engine.execute(shard, command, name) for shard, name in enumerate(names))

    with coordq.connect(f"{url}&shards={shards}") as client, InProcessWorker(client, own, agent):
        handle = run.enqueue(client, 0)
        wait_until(lambda: (handle.describe().args or {})["number"] == rounds)
        wait_until(lambda: size("LLEN", "needs:") < rounds * 0.75)
        assert size("HLEN", "spawned:") + size("HLEN", "budget:") < rounds / 2
        budget = f"{keys.root(client.namespace, shard_of(handle.id))}budget:{handle.id}"
        assert float(client.engine.execute(shard_of(handle.id), "HGET", budget, "spent")) == rounds
        assert not Audit(client.engine, dry_run=True).run().findings
        handle.cancel()
        wait_until(lambda: client.tasks.get(first_children[0]).state == "cancelled")


def test_only_the_blobs_of_the_present_round_are_kept(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A long history is stored anew in each round."""
    monkeypatch.setenv("COORDQ_BLOB_URL", str(tmp_path))
    own = coordq.Agent("own")
    sizes = [3_000, 1, 1_100_000, 1_100_001]

    @own.task
    async def run(ctx: coordq.Context, text: str, number: int) -> int:
        copy = await ctx.step("copy", str, text)
        if number < len(sizes):
            await ctx.continue_as_new({"text": "x" * sizes[number], "number": number + 1})
        await ctx.wait_signal("go")
        return len(copy)

    with coordq.connect(url) as client, InProcessWorker(client, own):
        handle = run.enqueue(client, "", 0)
        wait_until(lambda: handle.describe().state == "suspended")
        root = keys.root(client.namespace, 0)
        client.queues.set_blob_retention(0)
        client.engine.execute(0, "DEL", root + "blob-holds")
        client.engine.execute(0, "ZUNIONSTORE", root + "blobs", 1, root + "blobs", "WEIGHTS", 0)
        sweep(client.engine, 0)
        wait_until(lambda: len(list(tmp_path.rglob(f"{handle.id}.*"))) == 2)
        client.tasks.signal("go")
        assert handle.result(timeout=60) == sizes[-1]


async def test_a_fake_context_records_the_next_arguments() -> None:
    """A unit test of a task without an end has to end."""
    ctx = FakeContext(signals={"chat": 7})
    await chat(ctx, [])
    assert ctx.continued_with == {"heard": [7, 7]}
    ctx = FakeContext(attempt=2, state="tried")
    count_in_thread(ctx, [])
    assert ctx.continued_with is not None


async def test_the_default_of_an_argument_must_not_change_the_key_of_a_limit() -> None:
    """The task would go on under the limit of another account."""

    @coordq.Agent("sync").task(limits=["account:{account}"])
    async def sync_account(ctx: coordq.Context, account: str = "main") -> None:
        del account  # it only fills the key
        await ctx.continue_as_new()

    with InlineRunner(), pytest.raises(InvalidArguments, match="limit"):
        await sync_account.delay_async("other")


def continue_as_new(shard: ShardClient, held: Claim, **more: Any) -> None:
    """Ends a round."""
    assert shard.finish(TaskOutcome("continue", held.id, held.fence, b"{}", **more)).statuses == (
        "ok",
    )


def test_a_new_round_forgets_the_spending_of_runs_that_are_long_over(shard: ShardClient) -> None:
    """A run that may still report keeps its total, or that would count twice."""
    owner = shard.claim_by_id(shard.enqueue(budget=100))
    runs = {
        key: shard.claim_by_id(spawn(shard, owner, key)) for key in ("running", "recent", "old")
    }
    for key, since_ms in (("running", 1), ("recent", shard.now_ms() + 60_000), ("old", 1)):
        if key != "running":
            shard.finish_one(runs[key])
        record = shard.key(f"t:{runs[key].id}")
        words = shard.execute("GET", record).split(b" ", 5)
        shard.execute("SET", record, b" ".join([*words[:4], b"%d" % since_ms, words[5]]))
    elsewhere = f"{coordq.new_id(1)}|1"
    totals = [*(run.key for run in runs.values()), f"{'0' * 22}|1", f"{owner.id}|1", elsewhere]
    budget = shard.key(f"budget:{owner.id}")
    shard.execute("HSET", budget, *(word for total in totals for word in (total, 1)))

    continue_as_new(shard, owner)

    kept = {field.decode() for field in shard.execute("HKEYS", budget)}.intersection(totals)
    assert kept == {runs["running"].key, runs["recent"].key, elsewhere}


def test_a_new_round_lets_go_of_more_ended_children_than_one_call_can(shard: ShardClient) -> None:
    """They would stay in Redis for as long as their parent goes on."""
    owner = shard.claim_by_id(shard.enqueue())
    for number in range(60):
        spawn(shard, owner, str(number))
    children = shard.claim_all(60, served=("child",))
    shard.finish(*(TaskOutcome("succeeded", one.id, one.fence, b"1") for one in children))

    continue_as_new(shard, owner)
    run_due(shard)

    assert not shard.execute("EXISTS", shard.key(f"needs:{owner.id}"))


def test_a_new_round_still_cleans_up_if_it_is_cancelled_before_it_runs(shard: ShardClient) -> None:
    """What the last round has set up is still there."""
    held = shard.claim_by_id(shard.enqueue())
    continue_as_new(shard, held, has_clean_up=True)

    shard.cancel(held.id)

    assert shard.state(held.id) == "ready"
