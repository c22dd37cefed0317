"""The history knows how tasks have ended after their records are gone, within its bounds."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.engine.codes import LENGTH
from coordq.errors import InvalidOption, TaskNotFound
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient, error_body, task_requests

pytestmark = pytest.mark.integration

TASKS_PER_PAGE = LENGTH.HISTORY_PAGE // (LENGTH.ID + 1)


def end(
    shard: ShardClient, held: Claim, kind: str, message: str = "", release: str = "v1", **more: Any
) -> None:
    """Commits the outcome of a run, as a worker of a release does."""
    body = b"1" if kind == "succeeded" else error_body("exception", message)
    outcome = TaskOutcome(kind, held.id, held.fence, body, **more)
    assert shard.run(finish(shard.shard, [outcome], release=release)).statuses == ("ok",)


def expire(shard: ShardClient, *ids: str) -> None:
    shard.execute("DEL", *(shard.key(f"t:{task_id}") for task_id in ids))


def succeed_many(shard: ShardClient, amount: int) -> list[str]:
    """Runs tasks in batches, and lets their records expire. Returns their ids, oldest first."""
    ids: list[str] = []
    while len(ids) < amount:
        shard.enqueue_requests(task_requests(min(50, amount - len(ids)), shard=shard.shard))
        held = shard.claim_all(50)
        shard.finish(*(TaskOutcome("succeeded", one.id, one.fence, b"1") for one in held))
        expire(shard, *(one.id for one in held))
        ids += [one.id for one in held]
    return ids


def all_listed(client: Client, limit: int = 500, **filters: Any) -> list[str]:
    page = client.tasks.list(limit=limit, **filters)
    ids = [task.id for task in page]
    while page.cursor:
        page = client.tasks.list(limit=limit, cursor=page.cursor, **filters)
        ids += [task.id for task in page]
    return ids


def test_a_task_is_known_after_its_result_has_expired(shard: ShardClient, client: Client) -> None:
    """With the error of each attempt and the cost of all, but no arguments."""
    task_id = shard.enqueue("send", {"to": "ada@example.com"}, tenant="acme", priority="high")
    first = shard.claim_only(served=("send",))
    end(shard, first, "retry", "no route", units=2.5)
    shard.release(shard.claim_only(served=("send",)), reason="crash")
    end(shard, shard.claim_only(served=("send",)), "succeeded", release="v2", units=4)
    expire(shard, task_id)

    summary = client.history.get(task_id)

    assert (summary.name, summary.tenant, summary.spec.priority) == ("send", "acme", "high")
    assert (summary.state, summary.attempt, summary.cost) == ("succeeded", 2, 6.5)
    assert (summary.release, summary.worker) == ("v2", "w1/1")
    assert summary.started_ms is not None
    assert summary.started_ms <= summary.errors[0].ended_ms <= summary.ended_ms
    assert [(one.attempt, one.release, one.reason, one.message) for one in summary.errors] == [
        (1, "v1", "exception", "no route"),
        (2, "", "crashed", "its worker process has died"),
    ]
    assert "succeeded at attempt 2" in client.tasks.why(task_id)
    assert shard.keys_of_task(task_id) == []
    assert b"ada@" not in shard.execute("GET", shard.key("task-history"))
    with pytest.raises(TaskNotFound):
        client.tasks.result(task_id)


@pytest.mark.quick
def test_tasks_that_no_worker_ends_are_known_too(shard: ShardClient, client: Client) -> None:
    """One that is cancelled while it waits, and a dead letter that is purged."""
    purged = shard.enqueue()
    end(shard, shard.claim_only(), "failed", "no such host")
    cancelled = shard.enqueue()
    shard.cancel(cancelled, "sent by mistake")
    shard.delete(purged)
    expire(shard, cancelled)

    assert client.history.get(cancelled).started_ms is None
    assert "It was cancelled: sent by mistake" in client.tasks.why(cancelled)
    assert "no such host. Its dead letter has been deleted" in client.tasks.why(purged)
    assert shard.keys_of_task(purged) == []
    assert [(task.id, task.expired) for task in client.tasks.list()] == [(cancelled, True)]


def test_a_requeued_task_keeps_its_errors(shard: ShardClient, client: Client) -> None:
    """While it runs again, the history does not say that it has ended."""
    task_id = shard.enqueue()
    end(shard, shard.claim_only(), "failed", "first")
    shard.requeue(task_id)
    end(shard, shard.claim_only(), "retry", "second")

    assert [error.message for error in client.history.errors(task_id)] == ["first", "second"]
    with pytest.raises(TaskNotFound, match="has not ended"):
        client.history.get(task_id)

    end(shard, shard.claim_only(), "succeeded")
    expire(shard, task_id)
    summary = client.history.get(task_id)
    assert (summary.state, len(summary.errors)) == ("succeeded", 2)


@pytest.mark.parametrize("whole_flow", [True, False])
def test_a_retried_flow_leaves_no_task_listed_as_cancelled(
    shard: ShardClient, client: Client, *, whole_flow: bool
) -> None:
    """The history still has the line of that end, and the record that overruled it is gone."""
    flow = coordq.Flow("f")
    flow.task("job", key="second", after=flow.task("job", key="first"))
    handle = client.flows.run(flow)
    first = shard.claim_only(served=("job",))
    end(shard, first, "failed")
    (second,) = all_listed(client, state="cancelled")

    if whole_flow:
        handle.retry()
    else:
        client.tasks.retry(first.id)
    for _ in range(2):
        end(shard, wait_until(lambda: shard.claim(1, served=("job",)).claims)[0], "succeeded")
    expire(shard, first.id, second)

    assert all_listed(client, state="cancelled") == []
    assert all_listed(client, state="succeeded") == [second, first.id]
    assert shard.execute("TTL", shard.key("task-history:revoked")) > 0


def test_errors_are_bounded_and_cannot_forge_a_line(shard: ShardClient, client: Client) -> None:
    """The latest are kept, and a long message is cut between two characters."""
    other_id = coordq.new_id()
    task_id = shard.enqueue(max_attempts=100)
    for _ in range(30):
        end(shard, shard.claim_only(), "retry", f"]\t{other_id}\n" + "€" * 500)
    end(shard, shard.claim_only(), "succeeded")

    errors = client.history.get(task_id).errors

    assert [error.attempt for error in errors] == list(range(6, 31))
    assert errors[0].message == f"]\t{other_id}\n" + "€" * 91 + "..."
    assert client.history.info().tasks == 1
    with pytest.raises(TaskNotFound):
        client.history.get(other_id)


def test_pages_of_a_list_are_stable_while_tasks_end(shard: ShardClient, client: Client) -> None:
    """The cursor begins in the newest page of the history, which is closed meanwhile."""
    ids = succeed_many(shard, TASKS_PER_PAGE + 100)
    first = client.tasks.list(state="succeeded", limit=30)
    later = succeed_many(shard, TASKS_PER_PAGE)
    rest = client.tasks.list(state="succeeded", limit=10_000, cursor=first.cursor)

    assert [task.id for task in (*first, *rest)] == ids[::-1]
    assert (first[0].args, first[0].result, first[0].expired) == (None, None, True)
    assert client.history.info().tasks == client.stats().ended == len(ids) + len(later)
    assert all(client.history.get(task_id).id == task_id for task_id in (ids[0], later[-1]))


def test_filters_find_a_task_far_back(shard: ShardClient, client: Client) -> None:
    """By name, tenant and time."""
    wanted = shard.enqueue("rare", tenant="acme")
    end(shard, shard.claim_only(served=("rare",)), "succeeded")
    ended_ms = client.history.get(wanted).ended_ms
    wait_until(lambda: shard.now_ms() > ended_ms + 1)
    others = succeed_many(shard, 2 * TASKS_PER_PAGE)
    after_s = (ended_ms + 1.5) / 1000

    for filters in ({"name": "rare"}, {"tenant": "acme"}, {"until": after_s}):
        assert all_listed(client, state="succeeded", **filters) == [wanted]
    assert all_listed(client, state="succeeded", since=after_s) == others[::-1]
    assert all_listed(client, state="succeeded", name="rar") == []


@pytest.mark.parametrize(
    "bound", [{"max_tasks": TASKS_PER_PAGE}, {"max_bytes": 2 * LENGTH.HISTORY_PAGE}], ids=str
)
def test_the_oldest_tasks_leave_the_history(
    shard: ShardClient, client: Client, bound: dict[str, Any]
) -> None:
    """Without a supervisor. The info says from when on it is complete."""
    client.history.set(**bound)
    ids = succeed_many(shard, 5 * TASKS_PER_PAGE)

    listed = all_listed(client)
    info = client.history.info()

    assert TASKS_PER_PAGE * 0.9 < len(listed) == info.tasks < 3 * TASKS_PER_PAGE
    assert listed == ids[::-1][: len(listed)]
    assert info.since_ms == client.history.get(listed[-1]).ended_ms
    assert client.history.stats("day")[0].total.succeeded == len(ids)
    with pytest.raises(TaskNotFound, match="how far back"):
        client.history.get(ids[0])


def test_old_tasks_leave_the_history(shard: ShardClient, client: Client) -> None:
    """Also when no other task ends, since every key expires."""
    (task_id,) = succeed_many(shard, 1)
    page = shard.execute("GET", shard.key("task-history"))
    state, ended_ms, rest = page.split(b" ", 2)
    eight_days_ago = b"%d" % (int(ended_ms) - 8 * 86_400_000)
    shard.execute("SET", shard.key("task-history"), b" ".join([state, eight_days_ago, rest]))

    assert all_listed(client) == []
    with pytest.raises(TaskNotFound):
        client.history.get(task_id)

    assert client.history.set(max_age="7d").tasks == 0
    succeed_many(shard, TASKS_PER_PAGE + 50)
    keys = [key for key in shard.keys_of_shard() if "task-history" in key or "task-stats" in key]
    lasting = [key for key in keys if shard.execute("TTL", key) == -1]
    assert lasting == [shard.key("task-history:settings")]


def test_a_page_that_has_expired_no_longer_counts(shard: ShardClient, client: Client) -> None:
    """After `max_age` was raised, the older pages still expire at their former time."""
    succeed_many(shard, TASKS_PER_PAGE + 100)
    assert shard.execute("DEL", shard.key("task-history:1")) == 1

    info = client.history.set(max_age="30d")

    listed = all_listed(client)
    assert info.tasks == len(listed)
    assert info.since_ms == client.history.get(listed[-1]).ended_ms


def test_the_tasks_of_all_shards_are_listed_once(url: str) -> None:
    """They end at the same time, and a list merges them by time."""

    def work(number: int) -> list[str]:
        return succeed_many(ShardClient(sharded.engine, number), TASKS_PER_PAGE + 50)

    with coordq.connect(f"{url}-two&shards=2") as sharded, ThreadPoolExecutor() as pool:
        ids = [task_id for some in pool.map(work, (0, 1)) for task_id in some]
        listed = all_listed(sharded, limit=100, state="succeeded")
        times = [task.since_ms for task in sharded.tasks.list(state="succeeded", limit=5000)]

        assert sorted(listed) == sorted(ids)
        assert times == sorted(times, reverse=True)
        assert sharded.history.stats()[0].total.runs == sharded.history.info().tasks == len(ids)


@pytest.mark.parametrize("how", ["one", "many", "async"])
async def test_the_history_gives_way_to_new_tasks(
    new_server: Callable[..., Server], how: str
) -> None:
    """Redis fills up while no task ends, so only the enqueue can notice."""
    server = new_server(maxmemory_policy="noeviction")
    with coordq.connect(server.url) as client:
        shard = ShardClient(client.engine)
        for _ in range(120):
            task_id = shard.enqueue()
            held = shard.claim_only()
            padding = "x" * LENGTH.HISTORY_PAGE  # in place of hundreds of tasks
            shard.execute("APPEND", shard.key("task-history"), f"f {shard.now_ms()} {padding}\n")
            end(shard, held, "succeeded")
        # Redis counts Lua's garbage, and collecting it later could make enough room by itself.
        server.ask("EVAL", "collectgarbage()", "0")
        used = int(server.ask("INFO", "memory").split(b"used_memory:")[1].split()[0])
        server.config(maxmemory=str(used - client.history.info().bytes // 3))

        if how == "async":
            async with coordq.connect_async(server.url) as async_client:
                await async_client.tasks.enqueue("job")
        else:
            client.tasks.enqueue_many([("job", {})] * (1 if how == "one" else 600))

        assert client.queues.get("default").ready > 0
        assert client.history.info().bytes < 60 * LENGTH.HISTORY_PAGE
        assert client.tasks.get(task_id).state == "succeeded"


def test_somebody_elses_data_stops_no_task(shard: ShardClient, client: Client) -> None:
    """The history is lost, and the work goes on."""
    minute = shard.now_ms() // 60_000
    for name in ("task-history", "task-history:pages", f"task-stats:m{minute}"):
        shard.execute("RPUSH", shard.key(name), "foreign")
    task_id = shard.enqueue()
    shard.execute("RPUSH", shard.key(f"earlier-runs:{task_id}"), "foreign")
    end(shard, shard.claim_only(), "retry", units=1)
    end(shard, shard.claim_only(), "succeeded")

    assert client.tasks.result(task_id) == 1
    assert client.tasks.list() == []


@pytest.mark.parametrize(
    "bound", [{"max_tasks": -1}, {"max_age": 0}, {"max_bytes": 2**40}], ids=str
)
def test_invalid_bounds_change_nothing(client: Client, bound: dict[str, Any]) -> None:
    """Not even the valid one that is given with them."""
    before = client.history.info()

    with pytest.raises(InvalidOption, match=next(iter(bound))):
        client.history.set(**{"max_tasks": 5, **bound})

    assert client.history.info() == before


def test_the_history_of_a_queue_has_no_tasks_of_a_similar_one(
    client: Client, shard: ShardClient
) -> None:
    """The name of one queue begins with that of the other."""
    ids = [shard.enqueue(queue=queue) for queue in ("mail", "mail-eu")]
    for task_id in ids:
        shard.cancel(task_id)

    assert all_listed(client, state="cancelled", queue="mail") == ids[:1]


def test_a_damaged_line_hides_no_other_task(client: Client, shard: ShardClient) -> None:
    """Nor does a last line that is cut off."""
    (first,) = succeed_many(shard, 1)
    shard.execute("APPEND", shard.key("task-history"), "junk\n")
    (second,) = succeed_many(shard, 1)
    assert all_listed(client, state="succeeded") == [second, first]

    page = shard.execute("GET", shard.key("task-history"))
    shard.execute("SET", shard.key("task-history"), page.removesuffix(b"\n"))

    assert client.history.get(second).state == "succeeded"


@pytest.mark.parametrize("body", [b"no JSON", b"7"])
def test_an_error_that_is_no_object_still_ends_its_task(shard: ShardClient, body: bytes) -> None:
    """Callers in other languages may send anything."""
    shard.audit_at_end = False
    held = shard.claim_by_id(shard.enqueue())

    assert shard.finish_one(held, "failed", body) == "ok"
    assert shard.stats().dead_letters == 1


def test_setting_no_bound_keeps_them_all(client: Client) -> None:
    """It is no error."""
    client.history.set(max_tasks=5)

    client.history.set()

    assert client.history.info().max_tasks == 5


def test_a_search_goes_on_after_many_lines_that_do_not_match(
    client: Client, shard: ShardClient
) -> None:
    """Each call reads only some of them."""
    wanted = shard.enqueue()
    shard.cancel(wanted)
    page = shard.execute("GET", shard.key("task-history"))
    other = page.replace(b"default job", b"default job2").replace(wanted.encode(), b"0" * 22)
    shard.execute("APPEND", shard.key("task-history"), other * 1000)

    assert all_listed(client, state="cancelled", name="job") == [wanted]
