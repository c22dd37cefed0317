"""Agents outside workers have the rules of workers. No worker or supervisor runs here."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Backoff, ClaimedTask, Client, Flow
from coordq.base.ids import shard_of
from coordq.engine import agent_keys, keys
from coordq.engine.codes import DUE
from coordq.errors import CoordqError, StaleClaim, TaskCancelled, UnrecognizedData
from coordq.work.claims.model import make_claimant
from coordq.work.tasks.calls.agent_totals import AgentTotals, add_agent_totals
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.tasks.options.builtin_names import DJANGO_TASK
from tests.lua_keys import lua_key
from tests.servers import Server
from tests.waiting import wait_until, wait_until_async


@pytest.fixture(params=["url", "sharded_url"])
def fleet(request: pytest.FixtureRequest) -> Iterator[Client]:
    """A client of one shard, and one of several."""
    with coordq.connect(request.getfixturevalue(request.param)) as client:
        yield client


def take(client: Client, me: str = "ada", **options: Any) -> ClaimedTask:
    """Waits for the next task."""
    task = client.tasks.claim(me=me, wait=30, **options)
    assert isinstance(task, ClaimedTask)
    return task


def root(client: Client, task_id: str = "") -> str:
    """The root of a task's shard, or of the first."""
    return keys.root(client.engine.namespace, shard_of(task_id) if task_id else 0)


def expire(client: Client, task: ClaimedTask) -> None:
    """Sets a lease to the past."""
    client.engine.execute(
        shard_of(task.id), "ZADD", keys.lease(root(client, task.id)), 1, task.claim.key
    )


def runs(client: Client) -> dict[str, tuple[int, int]]:
    """Successes and failures by agent."""
    return {one.name: (one.succeeded, one.failed) for one in client.agents.stats()}


def reason(client: Client, task_id: str) -> str:
    """The reason of a task's last error."""
    return str(client.tasks.get(task_id).to_json()["error"]["reason"])


def test_only_a_task_that_fits_is_claimed(fleet: Client) -> None:
    """Role, capabilities, name and queue must all fit; the agent may have more."""
    handle = fleet.tasks.enqueue(
        "a", {"x": "ü" * 3000}, role="r", capabilities=["c", "d"], queue="q", tenant="t"
    )
    fits: dict[str, Any] = {"role": "r", "capabilities": ["c", "d", "e"], "queues": ["p", "q"]}
    for option, value in (
        ("role", ""),
        ("capabilities", ["c"]),
        ("names", ["b"]),
        ("queues", None),
    ):
        assert fleet.tasks.claim(me="ada", **{**fits, option: value}) is None

    task = fleet.tasks.claimed(take(fleet, **fits).token)

    assert (task.id, task.args, task.me) == (handle.id, {"x": "ü" * 3000}, "ada")


def test_the_most_urgent_task_comes_first(client: Client) -> None:
    """Also among more names than one claim offers to Redis."""
    client.tasks.enqueue_many([(f"name{number}", {}) for number in range(150)])
    client.tasks.enqueue("urgent", priority="high")

    assert take(client).name == "urgent"


def test_a_silent_agent_loses_its_task_and_is_fenced(fleet: Client) -> None:
    """The next claim takes it back, and nothing of the first agent is stored."""
    handle = fleet.tasks.enqueue("a")
    silent = take(fleet, lease=0.1)
    second = take(fleet, "bob")

    for step in (silent.beat, silent.finish, silent.release):
        with pytest.raises(StaleClaim):
            step()
    with pytest.raises(StaleClaim):
        silent.fail("late")
    with pytest.raises(StaleClaim):
        silent.progress(1)
    second.finish("bob's")
    assert (second.fence > silent.fence, second.attempt) == (True, 1)
    assert (handle.result(), runs(fleet)) == ("bob's", {"bob": (1, 0)})


def test_a_task_that_silences_three_agents_is_poison(client: Client) -> None:
    """As one that kills three workers."""
    handle = client.tasks.enqueue("a")
    for _ in range(3):
        expire(client, take(client))

    assert client.tasks.claim(me="bob") is None
    assert reason(client, handle.id) == "poison"


def test_beat_and_progress_renew_the_lease(client: Client) -> None:
    """They do not make the agent a worker of the fleet."""
    handle = client.tasks.enqueue("a")
    task = take(client)
    expire(client, task)
    task.progress(1, 4)
    assert client.tasks.claim(me="bob") is None
    task.beat(3600)

    assert (handle.describe().lease_left_ms or 0) > 60_000
    assert (handle.describe().progress or {})["fraction"] == 0.25
    assert not client.workers.list()


def test_failures_spend_attempts_and_releases_do_not(fleet: Client) -> None:
    """Delayed tasks become ready by the claims themselves."""
    handle = fleet.tasks.enqueue("a", max_attempts=2, backoff=Backoff.fixed(0))
    take(fleet).release()
    take(fleet).release(0.001)

    assert [take(fleet).fail(OSError("no disk")) for _ in range(2)] == [True, False]
    assert (handle.describe().state, runs(fleet)) == ("failed", {"ada": (0, 2)})


def test_a_retry_waits_for_its_backoff(client: Client) -> None:
    """That of the task."""
    handle = client.tasks.enqueue("a", backoff=Backoff.fixed(3600, jitter="none"))
    take(client).fail("no")

    assert (client.tasks.claim(me="ada"), handle.describe().state) == (None, "scheduled")


def test_only_the_first_outcome_counts(client: Client) -> None:
    """A repeat is harmless, and another outcome is refused."""
    handle = client.tasks.enqueue("a")
    task = client.tasks.claimed(client.tasks.claim(handle.id, me="ada").key)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(task.finish, [1] * 8))

    with pytest.raises(StaleClaim):
        task.fail("no")
    with pytest.raises(StaleClaim):
        task.beat()
    assert (handle.result(), runs(client)) == (1, {"ada": (1, 0)})


@pytest.mark.parametrize("step", ["beat", "finish", "release"])
def test_the_next_call_ends_a_cancelled_task(client: Client, step: str) -> None:
    """And says so again when it is repeated."""
    handle = client.tasks.enqueue("a")
    task = take(client)
    handle.cancel()

    for _ in range(2):
        with pytest.raises(TaskCancelled):
            getattr(task, step)()
    assert (handle.describe().state, runs(client)) == ("cancelled", {})


def test_beats_do_not_outlast_timeouts(client: Client) -> None:
    """The timeout of a run costs an attempt; the total timeout makes a dead letter."""
    slow, late = (
        client.tasks.enqueue("a", timeout=0.001),
        client.tasks.enqueue("a", total_timeout=600),
    )
    first, second = take(client), take(client)
    client.engine.execute(0, "ZADD", keys.due(root(client)), "XX", 1, f"y{late.id}")

    with pytest.raises(StaleClaim, match="longer than its timeout"):
        wait_until(first.beat, what="the timeout")
    with pytest.raises(StaleClaim):
        second.finish()
    assert (slow.describe().state, reason(client, slow.id)) == ("scheduled", "timeout")
    assert (late.describe().state, reason(client, late.id)) == ("failed", "deadline")


def test_a_limit_holds(fleet: Client) -> None:
    """Each end lets the next task start, on whichever shard."""
    fleet.limits.set("gpu", concurrency=1)
    for _ in range(6):
        fleet.tasks.enqueue("a", limits=["gpu"])
    for _ in range(6):
        task = take(fleet)
        assert fleet.tasks.claim(me="bob") is None
        task.finish()


def test_the_reported_cost_is_taken_from_the_quota(fleet: Client) -> None:
    """As that of `ctx.spend`."""
    fleet.limits.set("tokens", quota="100/day")
    fleet.tasks.enqueue_many([("a", {})] * 2, limits=["tokens"])
    take(fleet).finish(cost=100)

    assert fleet.tasks.claim(me="ada") is None


def test_a_flow_runs_to_its_end(fleet: Client) -> None:
    """With results as arguments, a map over a result, and a synthesis."""
    flow = Flow("sums")
    doubled = flow.map("double", over=flow.task("numbers"), into="n")
    flow.task("add", {"numbers": doubled}, after=flow.synthesize("same", doubled))
    handle = fleet.flows.run(flow)
    take(fleet, names=["numbers"]).finish([1, 2])
    for _ in range(2):
        task = take(fleet, names=["double"])
        task.finish(2 * task.args["n"])
    last = take(fleet)

    assert last.args == fleet.tasks.claimed(last.token).args == {"numbers": [2, 4]}
    last.finish()
    assert handle.describe().state == "succeeded"


def test_a_map_over_no_list_fails_its_flow_only(client: Client) -> None:
    """The agent that happens to expand it gets no error."""
    flow = Flow("sums")
    flow.map("double", over=flow.task("numbers"), into="n")
    handle = client.flows.run(flow)
    take(client).finish(7)

    assert (client.tasks.claim(me="ada"), handle.describe().state) == (None, "failed")


@pytest.mark.integration
def test_dependencies_cross_shards(fleet: Client) -> None:
    """Nobody else passes on the outboxes."""
    parents = [fleet.tasks.enqueue("parent") for _ in range(8)]
    child = fleet.tasks.enqueue("child", depends_on=parents)
    for _ in parents:
        take(fleet).finish()

    assert take(fleet).id == child.id


@pytest.mark.integration
def test_threads_of_one_agent_get_each_task_once(fleet: Client) -> None:
    """And each run is counted once."""
    handles = fleet.tasks.enqueue_many([(f"name{number % 3}", {}) for number in range(40)])

    def work(_: object) -> str:
        task = take(fleet)
        task.finish()
        return task.id

    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(work, handles)) == sorted(one.id for one in handles)
    assert runs(fleet) == {"ada": (40, 0)}


async def test_a_waiting_claim_gets_a_later_task(url: str, redis_server: Server) -> None:
    """Also one whose name was never seen; the async client is free meanwhile."""
    async with coordq.connect_async(url) as client:
        assert await client.tasks.claim(me="ada", wait=0.01) is None
        waiting = asyncio.create_task(client.tasks.claim(me="ada", wait=None))
        await wait_until_async(lambda: "flags=b" in str(redis_server.ask("CLIENT", "LIST")))
        handle = await client.tasks.enqueue("new")
        task = await asyncio.wait_for(waiting, 60)
        assert task is not None
        await task.finish(1)

        assert await handle.result() == 1


def test_a_read_only_fleet_only_lets_tasks_end(client: Client) -> None:
    """As for workers."""
    first, _ = client.tasks.enqueue_many([("a", {})] * 2)
    task = take(client)
    client.fleet.set_read_only(on=True)
    task.finish(1)

    assert (client.tasks.claim(me="ada"), first.result()) == (None, 1)


@pytest.mark.integration
def test_a_full_redis_is_worked_off(new_server: Callable[..., Server]) -> None:
    """Accepted work goes on, and is counted."""
    server = new_server()
    with coordq.connect(server.url) as client:
        client.tasks.enqueue("a")
        server.config(maxmemory="1")
        take(client).finish()

        assert runs(client) == {"ada": (1, 0)}


@pytest.mark.parametrize("rest", ["\n{", "\n[1]", "\n@", " m=x\n{}", '\n{ "$from":7}'])
def test_a_damaged_task_harms_itself_only(client: Client, rest: str) -> None:
    """It becomes a dead letter, and the agent gets the next one."""
    bad, good = client.tasks.enqueue_many([("a", {})] * 2)
    client.engine.execute(0, "SET", keys.task(root(client), bad.id), f"q1\ndefault a{rest}")

    assert take(client).id == good.id
    assert client.engine.execute(0, "ZSCORE", keys.dead(root(client)), bad.id)


@pytest.mark.parametrize("text", [b"", b"\xff", b"1 2", b"-1 0 0", b"9" * 400 + b" 0 0"], ids=len)
def test_damaged_totals_begin_again(client: Client, text: bytes) -> None:
    """Those of other agents stay."""
    client.engine.execute(
        0, "HSET", agent_keys.agent_totals(root(client)), "ada", text, "bob", "1 2 3"
    )
    assert runs(client) == {"bob": (1, 2)}
    client.tasks.enqueue("a")
    take(client).finish()

    assert runs(client) == {"ada": (1, 0), "bob": (1, 2)}


def test_totals_count_a_run_once(client: Client) -> None:
    """Also when a call arrives late, or Redis has forgotten a worker that was idle for long."""

    def send(runs: int, saved: int) -> None:
        counts, before = {"ada": AgentTotals(runs)}, {"ada": AgentTotals(saved)}
        client.engine.run(add_agent_totals("w", counts, before, keep_ms=600_000))

    for amount in (5, 3, 6):
        send(amount, 0)
    client.engine.execute(0, "DEL", lua_key(root(client), "agent-counts:<source>", "w"))
    send(7, 6)

    assert runs(client) == {"ada": (7, 0)}


@pytest.mark.integration
def test_totals_are_bounded(client: Client) -> None:
    """The agents that have worked longest ago are dropped."""
    for page in range(101):
        counts = {f"a{page:03}-{at}": AgentTotals(1) for at in range(100)}
        client.engine.run(add_agent_totals("w", counts, {}, keep_ms=600_000))

    kept = runs(client)
    assert (len(kept), min(kept)) == (10_000, "a001-0")


def test_the_registry_shows_and_forgets_totals(client: Client) -> None:
    """So recommendations use them."""
    client.agents.register("ada")
    client.tasks.enqueue("a")
    take(client).finish()
    assert client.agents.get("ada").success_percent == 100

    client.agents.unregister("ada", forget=True)
    assert runs(client) == {}


BAD_INPUTS: list[tuple[str, dict[str, Any], str, str]] = [
    ("claim", {"me": ""}, "invalid-name", "claimant name"),
    ("claim", {"me": "a:b"}, "invalid-name", "leave out ':'"),
    ("claim", {"role": None}, "invalid-name", "role name"),
    ("claim", {"capabilities": "gpu"}, "invalid-option", "not a list"),
    ("claim", {"names": ["a b"]}, "invalid-name", "task name"),
    ("claim", {"queues": ["q"] * 101}, "invalid-option", "up to 100"),
    ("claim", {"lease": 0}, "invalid-time", "from 0.1 seconds"),
    ("claim", {"wait": -1}, "invalid-time", "negative"),
    ("claim", {"expected_version": 1}, "invalid-option", "needs a task_id"),
    ("claim", {"task_id": "0" * 22, "role": "r"}, "invalid-option", "takes only"),
    ("claim", {"task_id": None}, "task-not-found", "not a task id"),
    ("claimed", {"token": "0" * 22}, "invalid-option", "not the token"),
    ("claimed", {"token": "v" * 22 + ".1.100"}, "stale-claim", "no longer held"),
    ("beat", {"lease": 50_000}, "invalid-time", "12 hours"),
    ("progress", {"done": "half"}, "invalid-input", "done"),
    ("finish", {"result": {1: 2}}, "invalid-value", "not a string"),
    ("finish", {"result": float("nan")}, "invalid-value", "not JSON"),
    ("finish", {"result": "x" * 2**20}, "payload-too-large", "The result"),
    ("finish", {"cost": -1}, "invalid-limit", "cost"),
    ("fail", {"error": 7}, "invalid-option", "string or exception"),
    ("fail", {"error": "", "retry": 3}, "invalid-option", "True or False"),
    ("fail", {"error": "", "retry": False, "delay": 1}, "invalid-option", "no delay"),
    ("release", {"delay": "soon"}, "invalid-time", "give seconds"),
]


@pytest.mark.parametrize(("method", "given", "code", "words"), BAD_INPUTS)
def test_bad_input_changes_nothing(
    client: Client, method: str, given: dict[str, Any], code: str, words: str
) -> None:
    """The claim is still held."""
    client.tasks.enqueue("a")
    task = take(client)
    call = getattr(client.tasks if method.startswith("claim") else task, method)

    with pytest.raises(CoordqError, match=words) as caught:
        call(**({"me": "bob", **given} if method == "claim" else given))
    assert caught.value.code == code
    task.beat()


def test_a_beat_within_the_timeouts_renews_the_claim(client: Client) -> None:
    """Having a timeout is no reason to stop. Once the total one has been noticed, it is."""
    client.tasks.enqueue("a", timeout=600, total_timeout=600)
    task = take(client)
    task.beat()

    client.engine.execute(0, "ZADD", keys.due(root(client)), 1, DUE.TOTAL_TIMEOUT + task.id)
    client.engine.run(promote_due(0))

    with pytest.raises(StaleClaim, match="total timeout"):
        task.beat()


def test_a_claim_with_unreadable_options_cannot_be_continued(client: Client) -> None:
    """Its timeouts and attempts are unknown."""
    client.tasks.enqueue("a", max_attempts=3)
    task = take(client)
    key = keys.task(root(client), task.id)
    record = client.engine.execute(0, "GET", key)
    client.engine.execute(0, "SET", key, record.replace(b"m=3", b"m=many"))

    with pytest.raises(UnrecognizedData):
        task.beat()


def test_a_limit_of_all_shards_holds(sharded_url: str) -> None:
    """The claimant asks shard 0 for a permit, as a worker does."""
    with coordq.connect(sharded_url) as client:
        client.limits.set("task", concurrency=1)
        for _ in range(2):
            client.tasks.enqueue("a", id=coordq.new_id(1))

        first = take(client)
        assert client.tasks.claim(me="bob") is None
        first.finish()

        assert take(client, "bob").id != first.id


def test_a_task_of_django_is_left_to_workers(client: Client) -> None:
    """They run such tasks without declaring them."""
    client.tasks.enqueue("shop.tasks.ship", role=DJANGO_TASK)

    assert client.tasks.claim(me="ada", role=DJANGO_TASK, names=[DJANGO_TASK]) is None


def test_a_claimant_takes_only_tasks_of_its_queues() -> None:
    """`why` names it as somebody who could run a task."""
    claimant = make_claimant("ada", role="", capabilities=(), names=None, queues=["a"], lease=60)

    assert (claimant.takes("a", "job"), claimant.takes("b", "job")) == (True, False)
