"""Filters, cursors, counts, groups of errors, bulk actions, and the counts of each minute."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any

import pytest

import coordq
from coordq import Client, Task
from coordq.errors import InvalidInput, InvalidOption
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.listing import calls
from coordq.work.tasks.listing.model import Selection, TaskPage, group_key
from coordq.work.tasks.listing.sources import Source, TaskIndex
from tests.fixtures.commands import end
from tests.raising import raises_code
from tests.work.manual_worker import claim_task, claim_tasks, fail, succeed
from tests.work.shard_client import ShardClient, error_body

pytestmark = pytest.mark.integration


def pages(read: Callable[..., TaskPage], **options: Any) -> Iterator[TaskPage]:
    """Follows the cursors to the end."""
    page = read(**options)
    yield page
    while page.cursor:
        page = read(cursor=page.cursor, **options)
        yield page


def all_ids(read: Callable[..., TaskPage], **options: Any) -> list[str]:
    """The ids on all pages."""
    return [task.id for page in pages(read, **options) for task in page]


def enqueue(client: Client, amount: int, name: str = "job", **options: Any) -> list[str]:
    """Enqueues tasks, and returns their ids."""
    return [one.id for one in client.tasks.enqueue_many([(name, {})] * amount, **options)]


def end_all(client: Client, amount: int, kind: str = "failed", message: str = "broken") -> None:
    """Enqueues tasks and ends them. Those of one call end in the same millisecond."""
    enqueue(client, amount)
    for number in range(client.engine.shards):
        shard, body = ShardClient(client.engine, number), error_body(message=message)
        while held := claim_tasks(client, shard=number, want=500):
            shard.finish(*(TaskOutcome(kind, one.id, one.fence, body) for one in held))


@pytest.fixture(params=[pytest.param(1, marks=pytest.mark.integration), 4])
def any_client(request: pytest.FixtureRequest, url: str) -> Iterator[Client]:
    """A client with one shard, and one with four."""
    with coordq.connect(f"{url}&shards={request.param}") as client:
        yield client


def test_pages_of_dead_letters_are_stable_while_others_come_and_go(any_client: Client) -> None:
    """Also when many failed in one millisecond, and the last one of a page is deleted."""
    for _ in range(6):
        end_all(any_client, 10)
    before = {task.id for task in any_client.dead_letters.list()}
    seen: list[Task] = []
    for page in pages(any_client.dead_letters.list, limit=7):
        seen += page
        any_client.dead_letters.purge(page[-1].id)
        end_all(any_client, 3)

    assert sorted(task.id for task in seen) == sorted(before)
    assert [task.since_ms for task in seen] == sorted((one.since_ms for one in seen), reverse=True)


def test_a_rare_error_is_found_in_order_on_all_shards(any_client: Client) -> None:
    """Calls that find nothing on one shard must not let older tasks of another overtake."""
    for _ in range(4):
        end_all(any_client, 2, message="Rare")
        end_all(any_client, 250)
    found = pages(any_client.dead_letters.list, error="rARE", limit=3, max_scanned=1)
    times = [task.since_ms for page in found for task in page]

    assert len(times) == any_client.dead_letters.count(error="rare") == 8
    assert times == sorted(times, reverse=True)


@pytest.mark.parametrize("state", ["ready", "succeeded"])
def test_new_tasks_do_not_move_the_next_page(client: Client, state: str) -> None:
    """These states are kept in lists, in which positions change."""

    def add(amount: int) -> None:
        if state == "ready":
            enqueue(client, amount)
        else:
            end_all(client, amount, state)

    add(30)
    before, seen = all_ids(client.tasks.list, state=state), []
    for page in pages(client.tasks.list, state=state, limit=7):
        seen += [task.id for task in page]
        add(9)

    assert seen == before


def test_every_task_is_on_exactly_one_page(any_client: Client) -> None:
    """With more queues, tenants and running tasks than one call looks at."""
    items: list[Any] = [("job", {}, {"queue": f"q{at}"}) for at in range(300)]
    items += [("job", {}, {"queue": "shared", "tenant": f"t{at}"}) for at in range(300)]
    ids = [one.id for one in any_client.tasks.enqueue_many(items)]
    ids += enqueue(any_client, 450) + enqueue(any_client, 250, delay=600)
    for shard in range(any_client.engine.shards):
        claim_tasks(any_client, shard=shard, want=450)

    assert sorted(all_ids(any_client.tasks.list, limit=170)) == sorted(ids)
    assert any_client.tasks.count(state="running").count == 450
    assert all_ids(any_client.tasks.list, tenant="t7", max_scanned=1) == [ids[307]]


def test_a_backlog_does_not_hide_other_states(client: Client) -> None:
    """The first page has the running and the ended tasks too."""
    end_all(client, 1, "succeeded")
    end_all(client, 1)
    enqueue(client, 500)
    claim_task(client)

    states = [task.state for task in client.tasks.list(limit=10)]

    assert states == ["running", *["ready"] * 7, "failed", "succeeded"]


def test_a_bounded_search_says_how_far_it_has_looked(client: Client) -> None:
    """Without a bound, the same search is complete."""
    wanted = enqueue(client, 1, "rare", delay=900)
    enqueue(client, 900, delay=600)
    page = client.tasks.list(name="rare", max_scanned=400)

    assert (page, page.scanned, bool(page.cursor)) == ([], 400, True)
    assert [task.id for task in client.tasks.list(name="rare", cursor=page.cursor)] == wanted
    assert [task.id for task in client.tasks.list(name="rare")] == wanted
    assert client.tasks.count(max_scanned=400).to_json() == {"count": 400, "exact": False}
    assert client.tasks.count().to_json() == {"count": 901, "exact": True}


def test_since_is_inclusive_and_until_is_not(client: Client) -> None:
    """So that adjacent periods share no task."""
    task = client.tasks.enqueue("job").describe()
    at = datetime.fromtimestamp((task.since_ms + 0.5) / 1000, UTC)

    assert (len(client.tasks.list(since=at)), len(client.tasks.list(until=at))) == (1, 0)
    with raises_code(InvalidOption, "invalid-time"):
        client.tasks.list(since=at.replace(tzinfo=None))


def test_a_cursor_only_fits_its_filters(client: Client) -> None:
    """Another list would silently begin in the middle."""
    enqueue(client, 3)
    cursor = client.tasks.list(limit=1).cursor or ""

    for bad, queue in ((cursor, "default"), (cursor[:-2], ""), ("", ""), ("\udc80", "")):
        with raises_code(InvalidInput, "invalid-cursor"):
            client.tasks.list(cursor=bad, queue=queue)


def test_large_records_are_read_a_few_at_a_time(client: Client) -> None:
    """No call copies many megabytes, and the page is complete all the same."""
    ids = enqueue(client, 3)
    for held in claim_tasks(client, want=3):
        fail(client, held, "x" * 400_000 + " needle")
    scan = calls.list_tasks(Source(TaskIndex.FAILED, 0), Selection(), want=9, errors=True)

    assert len(client.engine.run(scan).rows) == 1
    assert len(client.engine.run(calls.get_records(0, ids))) == 1
    assert len(client.dead_letters.list(error="needle")) == 3


def test_cancel_many_takes_all_unfinished_tasks_that_match(client: Client) -> None:
    """More than a page, in several states, and nothing else."""
    enqueue(client, 250, tenant="acme")
    enqueue(client, 2, tenant="acme", delay=600)
    succeed(client, claim_task(client))
    running = claim_task(client)
    others = enqueue(client, 2)

    assert client.tasks.cancel_many(tenant="acme") == 251
    assert client.tasks.get(running.id).cancel_requested
    assert all_ids(client.tasks.list, state="ready") == others[::-1]
    with pytest.raises(InvalidOption):
        client.tasks.cancel_many(queue="")


@pytest.mark.parametrize(
    ("first", "second", "same"),
    [
        ("order 7 took 1.5s", "order 1,234 took 20s", True),
        (
            "no deadbeef-face-4bad-8bad-cafe12345678",
            "no 0a1b2c3d-1111-4222-8333-abcdefabcdef",
            True,
        ),
        ("cannot reach 10.0.0.1:80", "cannot reach 192.168.1.20:8080", True),
        ("user_17 is unknown", "user_9 is unknown", True),
        ("no key 'name'", "no key 'price'", False),
    ],
)
def test_numbers_and_ids_do_not_split_a_group(first: str, second: str, *, same: bool) -> None:
    """Other words do, and so does the type."""
    assert (group_key("E", first) == group_key("E", second)) is same
    assert group_key("E", first) != group_key("F", first)


def test_a_group_is_requeued_by_its_key(client: Client) -> None:
    """Groups come largest first, with the newest message."""
    for message in ("order 1 is missing", "timeout", "order 22 is missing"):
        client.tasks.enqueue("job")
        fail(client, claim_task(client), message)
    orders, timeout = client.dead_letters.groups()

    assert (orders.count, orders.type, orders.names) == (2, "ValueError", ("job",))
    assert (orders.message, timeout.count) == ("order 22 is missing", 1)
    assert client.dead_letters.requeue(group=orders.key) == 2
    assert client.dead_letters.groups() == [timeout]


def backdate(client: Client, task_id: str, failed_ms: int) -> None:
    """Changes the time at which a dead letter has failed."""
    shard = ShardClient(client.engine)
    key = shard.key(f"t:{task_id}")
    since_ms = client.tasks.get(task_id).since_ms
    record = shard.execute("GET", key)
    shard.execute("SET", key, record.replace(b" %d " % since_ms, b" %d " % failed_ms))
    shard.execute("ZADD", shard.key("dead"), failed_ms, task_id)


def test_the_limit_of_a_purge_applies_after_the_age(client: Client) -> None:
    """Young dead letters must not use it up."""
    end_all(client, 3)
    backdate(client, client.dead_letters.list()[-1].id, 9)

    assert client.dead_letters.purge(older_than=3600, limit=1) == 1
    assert client.dead_letters.count() == 2


@pytest.mark.parametrize("method", ["requeue", "purge"])
def test_a_limit_selects_the_newest_dead_letters(client: Client, method: str) -> None:
    """The time of the failure counts, not the order of the ids."""
    end_all(client, 3)
    oldest_id = client.dead_letters.list()[1].id
    backdate(client, oldest_id, 9)

    getattr(client.dead_letters, method)(everything=True, limit=2)

    assert [task.id for task in client.dead_letters.list()] == [oldest_id]


def test_the_age_of_a_purge_is_in_seconds(client: Client) -> None:
    """A dead letter of two hours is older than one hour, and younger than three."""
    end_all(client, 1)
    (letter,) = client.dead_letters.list()
    backdate(client, letter.id, letter.since_ms - 2 * 3_600_000)

    assert client.dead_letters.purge(older_than=3 * 3600) == 0
    assert client.dead_letters.purge(older_than=3600) == 1


def test_minute_counts_add_up_the_outcomes_of_all_shards(any_client: Client) -> None:
    """Every minute is there, and those without starts have no waiting time."""
    end_all(any_client, 5, "succeeded")
    end_all(any_client, 3)
    end_all(any_client, 2, "cancelled")
    day = any_client.queues.minute_counts(1440)
    names = ("succeeded", "failed", "cancelled", "retried", "started")

    assert [sum(getattr(one, name) for one in day) for name in names] == [5, 3, 2, 0, 10]
    assert [one.start_ms - day[0].start_ms for one in day] == list(range(0, 86_400_000, 60_000))
    assert [one.wait_ms is None for one in day] == [not one.started for one in day]
    with pytest.raises(InvalidOption):
        any_client.queues.minute_counts(1441)


def test_minute_counts_have_the_waiting_time_and_expire(client: Client) -> None:
    """The time runs from ready to started."""
    handle, shard = client.tasks.enqueue("job"), ShardClient(client.engine)
    ready, held = handle.describe(), shard.claim_only()
    running = handle.describe()
    shard.finish_one(held, "retry", delay_ms=60_000)
    minutes = client.queues.minute_counts(5)

    assert [one.wait_ms for one in minutes if one.started] == [running.since_ms - ready.since_ms]
    assert sum(one.retried for one in minutes) == 1
    assert (
        shard.execute("TTL", shard.key(f"minute-counts:{running.since_ms // 3_600_000}")) > 86_000
    )


def test_ids_and_filters_are_not_combined(client: Client) -> None:
    """A filter that was ignored would delete what it was meant to keep."""
    end_all(client, 1)
    (letter,) = client.dead_letters.list()

    with pytest.raises(InvalidOption):
        client.dead_letters.purge(letter.id, older_than=3600)
    assert client.dead_letters.count() == 1


def test_cancelling_ready_tasks_includes_those_that_start_meanwhile(client: Client) -> None:
    """A worker claims the oldest ones after they were found, while the newest are cancelled."""
    ids = enqueue(client, 400)
    with ThreadPoolExecutor(1) as threads:
        cancelled = threads.submit(client.tasks.cancel_many, state="ready")
        while client.tasks.get(ids[-1]).state == "ready" and not cancelled.done():
            pass
        held = claim_tasks(client, want=400)

    assert all(client.tasks.get(one.id).cancel_requested for one in held)
    assert cancelled.result() == len(ids)


def test_large_results_can_be_left_out(client: Client) -> None:
    """Small results, arguments and large errors are still there."""
    large = "x" * 20_000
    for kind, value in (("succeeded", large), ("succeeded", "small"), ("failed", large)):
        end(client, client.tasks.enqueue("job", {"a": 1}).id, kind, value)
    failed, small, cut = client.tasks.list(large_results=False)

    assert (small.result, cut.result, cut.args) == ("small", None, {"a": 1})
    assert failed.error == client.tasks.get(failed.id).error
    assert client.tasks.list()[-1].result == large
