"""Statistics for each task name, and what they say about a deploy."""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.errors import InvalidOption
from coordq.work.tasks.calls.code_versions import add_deploy
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from coordq.work.tasks.history.model import Deploy
from coordq.work.tasks.history.stats import AttemptStats, TaskNameStats, read_counter, summarize
from tests.work.shard_client import ShardClient, task_request
from tests.work.tasks.history.test_history import end


def run_for(shard: ShardClient, duration_ms: int, release: str = "v1") -> None:
    """Lets a task succeed whose claim began so long ago."""
    task_id = shard.enqueue()
    held = shard.claim_only()
    words = shard.execute("GET", shard.key(f"t:{task_id}")).split(b" ")
    words[4] = b"%d" % (int(words[4]) - duration_ms)
    shard.execute("SET", shard.key(f"t:{task_id}"), b" ".join(words))
    end(shard, held, "succeeded", release=release)


@pytest.mark.parametrize("period", ["hour", "day"])
def test_the_counts_are_those_of_the_queues(
    shard: ShardClient, client: Client, period: str
) -> None:
    """So "failed" means dead letters here too. A repeated call counts nothing twice."""
    shard.enqueue()
    end(shard, shard.claim_only(), "retry", units=0.25)
    end(shard, shard.claim_only(), "snooze", units=1)
    end(shard, shard.claim_only(), "failed", units=2)
    shard.cancel(shard.enqueue())
    shard.enqueue()
    held = shard.claim_only()
    for _ in range(2):
        shard.run(finish(0, [TaskOutcome("succeeded", held.id, held.fence, b"1", units=4)]))

    (stats,) = client.history.stats(period)  # type: ignore[arg-type]

    total, queue = stats.total, shard.queue()
    assert (total.succeeded, total.failed) == (queue.succeeded, queue.failed) == (1, 1)
    assert (total.retries, total.cancelled) == (queue.retried, queue.cancelled) == (1, 1)
    assert (stats.name, total.runs, total.cost) == ("job", 3, 7.25)
    assert sum(counts.runs for counts in stats.intervals.values()) == 3


def test_durations_are_estimated_closely(shard: ShardClient, client: Client) -> None:
    """They are so long that a slow machine changes nothing."""
    for hours in (1, 1, 1, 2, 2, 2, 2, 3, 3, 50):
        run_for(shard, hours * 3_600_000)

    (stats,) = client.history.stats()

    assert stats.total.median_ms == pytest.approx(2 * 3_600_000, rel=0.1)
    assert stats.total.p95_ms == pytest.approx(50 * 3_600_000, rel=0.1)


def test_a_rollback_ends_a_regression(shard: ShardClient, client: Client) -> None:
    """Releases are compared in the order of their latest deploys, also within one minute."""
    for release, duration_ms in (("v9", 1_000_000), ("v10", 30_000_000)):
        shard.run(add_deploy(release, ["shop"]))
        run_for(shard, duration_ms, release)
    assert client.history.stats()[0].regression == "", "one long run proves nothing"
    run_for(shard, 30_000_000, "v10")
    run_for(shard, 30_000_000, "v10")

    assert client.history.stats()[0].regression.endswith("times slower since release v10")

    shard.run(add_deploy("v9", ["shop"]))
    assert client.history.stats()[0].regression == ""


def test_crashes_count_against_the_release_of_their_worker(
    shard: ShardClient, client: Client
) -> None:
    """A deploy may make a task run out of memory, and then no outcome is reported."""
    shard.heartbeat(info=b'{"labels": {"release": "other"}, "release": "v2"}')
    shard.enqueue()
    for _ in range(3):  # at the third crash it is a suspect that has not begun to run
        shard.release(shard.claim_only(), reason="crash")

    (stats,) = client.history.stats()

    assert (stats.releases["v2"].retries, stats.releases["v2"].failed) == (2, 0)


def test_deploys_in_the_same_millisecond_keep_their_order() -> None:
    """So do those around a step of the server's clock."""
    rows = [read_counter(f"job {release} succeeded 1", b"1", 0) for release in "abc"]
    deploys = [Deploy("a", 5), Deploy("b", 5), Deploy("c", 4)]

    (stats,) = summarize(rows, rows, deploys)

    assert list(stats.releases) == ["c", "b", "a"]


def test_only_a_change_of_release_is_a_deploy(shard: ShardClient, client: Client) -> None:
    """Not a further worker, nor another group that gets the same release or keeps its own."""
    starts = [("a1", "shop"), ("b1", "mail"), ("a1", "shop"), ("v2", "shop"), ("v2", "mail")]
    for release, agent in starts:
        shard.run(add_deploy(release, [agent]))

    assert [deploy.release for deploy in client.history.deploys()] == ["a1", "b1", "v2"]


@pytest.mark.parametrize(
    ("before", "after", "finding"),
    [
        ({"median_ms": 10}, {"median_ms": 300}, "30 times slower since release new"),
        ({"median_ms": 1}, {"median_ms": 5}, ""),
        ({"median_ms": 300}, {"median_ms": 500}, ""),
        ({}, {"retries": 30}, "more errors (30% of runs instead of 0%) since release new"),
        ({"median_ms": 300}, {"median_ms": 900, "succeeded": 1}, ""),
        ({"median_ms": 1}, {"median_ms": 21_247, "succeeded": 1}, ""),
        ({}, {"failed": 1}, ""),
        ({"retries": 20}, {"retries": 30}, ""),
        ({"succeeded": 0, "failed": 5}, {"succeeded": 0, "failed": 5}, ""),
    ],
)
def test_only_a_clear_change_is_a_regression(
    before: dict[str, int], after: dict[str, int], finding: str
) -> None:
    """Noise would teach people to ignore it."""
    releases = {
        "new": AttemptStats(**{"succeeded": 70, **after}),
        "old": AttemptStats(**{"succeeded": 70, **before}),
    }

    assert TaskNameStats("job", AttemptStats(), {}, releases).regression == finding


@pytest.mark.integration
def test_names_without_room_are_counted_together(shard: ShardClient, client: Client) -> None:
    """An application that makes up a name for each task must not fill Redis."""
    hour = shard.now_ms() // 3_600_000
    fields = [word for number in range(4096) for word in (f"n{number} - cancelled -", 1)]
    for number in (hour, hour + 1):
        shard.execute("HSET", shard.key(f"task-stats:h{number}"), *fields)
    for name in ("late", "later"):
        shard.cancel(shard.enqueue_request(task_request(name)).id)

    by_name = {stats.name: stats.total for stats in client.history.stats("day")}

    assert by_name["(other)"].cancelled == 2
    assert "late" not in by_name


def test_an_unknown_period_is_refused(client: Client) -> None:
    """The error names the periods that there are."""
    with pytest.raises(InvalidOption, match="hour"):
        client.history.stats("week")  # type: ignore[arg-type]


def test_cancelled_runs_count_for_no_duration_and_no_release() -> None:
    """They say nothing about how the task does, and must not hide a regression."""
    rows = [
        read_counter("job v1 succeeded 20", b"50", 0),
        read_counter("job v2 succeeded 40", b"50", 0),
        read_counter("job v3 cancelled 60", b"50", 0),
    ]

    (stats,) = summarize(rows, rows, [Deploy(f"v{at}", at) for at in (1, 2, 3)])

    assert (stats.releases["v3"].median_ms, stats.releases["v3"].error_share) == (None, 0)
    assert stats.regression.endswith("times slower since release v2")


def test_a_release_whose_tasks_never_ran_is_not_slower() -> None:
    """They have expired in their queue, which counts as errors."""
    releases = {"v2": AttemptStats(failed=5), "v1": AttemptStats(succeeded=5, median_ms=10)}

    assert TaskNameStats("job", AttemptStats(), {}, releases).regression.startswith("more errors")


@pytest.mark.parametrize("cost", [b"-1", b"inf", b"nan"])
def test_an_impossible_cost_is_not_added(cost: bytes) -> None:
    """It would spoil the sum of its name."""
    with pytest.raises(ValueError, match="not a cost"):
        read_counter("job v1 cost", cost, 0)
