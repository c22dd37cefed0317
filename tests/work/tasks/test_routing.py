"""Requirements: agents get tasks that they can run, and idle workers are woken for these."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from coordq.engine import keys
from coordq.engine.sync_engine import Engine, open_engine
from coordq.work.tasks.calls.claim import Claim, can_serve
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient, task_request, task_requests

pytestmark = pytest.mark.integration

# -- requirements ------------------------------------------------------------------------------


def test_a_task_with_requirements_needs_a_matching_agent(shard: ShardClient) -> None:
    """Its route contains them."""
    task_id = shard.enqueue(role="reader", capabilities=("http", "gpu"))

    assert shard.claim(10).claims == ()
    assert shard.claim_only(served=("job@reader+gpu+http",)).id == task_id


def test_all_requirements_are_listed(shard: ShardClient) -> None:
    """Workers read the list when its version changes, and choose the routes that they can serve."""
    shard.enqueue(role="reader")
    shard.enqueue(capabilities=("gpu",))
    shard.enqueue()

    routes = shard.execute("ZRANGE", keys.routes(shard.root), 0, -1)

    assert set(routes) == {b"default job@reader", b"default job@+gpu"}


@pytest.mark.parametrize(
    ("route", "able"),
    [
        ("job", True),
        ("other", False),
        ("job@reader", True),
        ("job@writer", False),
        ("job@+http", True),
        ("job@reader+http", True),
        ("job@reader+http+gpu", False),
        ("job@writer+http", False),
    ],
)
def test_an_agent_serves_a_route_if_it_meets_all_requirements(route: str, able: bool) -> None:  # noqa: FBT001
    """Name, role and every capability."""
    assert can_serve(route, {"job"}, "reader", {"http", "mail"}) is able


def test_a_requirement_survives_a_retry(shard: ShardClient) -> None:
    """It belongs to the task, not to the attempt."""
    shard.enqueue(role="reader")
    shard.finish_one(shard.claim_only(served=("job@reader",)), "retry")

    assert shard.claim(1).claims == ()
    assert shard.claim_only(served=("job@reader",)).attempt == 2


def test_routes_are_compared_completely(shard: ShardClient) -> None:
    """One name may be a part of another."""
    shard.enqueue("jobs")

    assert shard.claim(1, served=("job", "my.jobs", "jobs2")).claims == ()


# -- wake-up -----------------------------------------------------------------------------------


def test_a_batch_leaves_markers_for_several_workers(shard: ShardClient) -> None:
    """At most eight; those that are woken wake others."""
    shard.enqueue_requests(task_requests(3))
    assert shard.count_markers() == 3
    shard.enqueue_requests(task_requests(20))
    assert shard.count_markers() == 8


def test_single_tasks_do_not_pile_up_markers(shard: ShardClient) -> None:
    """A ready list with tasks already has one, or a worker that is about to look."""
    for _ in range(5):
        shard.enqueue()

    assert shard.count_markers() == 1


def test_a_worker_that_takes_a_part_leaves_a_marker(shard: ShardClient) -> None:
    """The marker that woke it is used up, and there are more tasks."""
    shard.enqueue_requests(task_requests(3))
    shard.execute("DEL", shard.key("marker:default:job"))

    shard.claim(2)
    assert shard.count_markers() == 1
    shard.execute("DEL", shard.key("marker:default:job"))
    shard.claim(2)
    assert shard.count_markers() == 0


def test_each_ready_list_with_tasks_gets_a_marker(shard: ShardClient) -> None:
    """The worker may have been woken for one from which it took nothing."""
    for name, queue in (("a", "one"), ("b", "one"), ("c", "two"), ("d", "two")):
        shard.enqueue_requests(task_requests(2, name, queue=queue))
        shard.execute("DEL", shard.key(f"marker:{queue}:{name}"))

    shard.claim(1, queues="one two", served=("a", "b", "c"))

    assert [shard.count_markers(name, "one") for name in "ab"] == [1, 1]
    assert [shard.count_markers(name, "two") for name in "cd"] == [1, 0]


def test_a_paused_queue_gets_no_marker(shard: ShardClient) -> None:
    """Workers would wake again and again without getting a task."""
    shard.enqueue(queue="a")
    shard.enqueue(queue="b")
    shard.set_queue_options("b", paused=True)
    shard.execute("DEL", shard.key("marker:b:job"))

    shard.claim(1, queues="a b")

    assert shard.count_markers("job", "b") == 0


class IdleWorker:
    """A worker that claims one task at a time, and sleeps on the markers when there is none."""

    def __init__(self, engine: Engine, name: str, *, served: tuple[str, ...], queues: str) -> None:
        self.claims: list[Claim] = []
        self._shard = ShardClient(engine)
        self._how = {"served": served, "queues": queues, "claimant": f"{name}/1:a"}
        self._marks = [
            keys.marker(self._shard.root, queue, route)
            for queue in queues.split()
            for route in served
        ]
        self._stop = threading.Event()

    def run(self) -> None:
        """Run until stopped, one task per claim, so that markers have to be passed on."""
        while not self._stop.is_set():
            claimed = self._shard.claim(1, **self._how)
            self.claims += claimed.claims
            if not claimed.claims:
                engine = self._shard.engine
                engine.execute(0, "BZPOPMIN", *self._marks, "60", timeout_s=60)

    def stop(self) -> None:
        """Let it end with its next wake-up."""
        self._stop.set()


@contextmanager
def idle_workers(
    shard: ShardClient, url: str, *route_sets: tuple[str, ...], queues: str = "default"
) -> Iterator[list[IdleWorker]]:
    """Several sleeping workers, each with its own routes."""
    with ThreadPoolExecutor(len(route_sets)) as pool:
        engines = [open_engine(url, namespace=shard.engine.namespace) for _ in route_sets]
        workers = [
            IdleWorker(engine, f"idler{n}", served=served, queues=queues)
            for n, (engine, served) in enumerate(zip(engines, route_sets, strict=True))
        ]
        running: list[Future[None]] = [pool.submit(each.run) for each in workers]
        wait_until(lambda: blocked(shard) == len(workers), what="all workers to sleep")
        yield workers
        for each in workers:
            each.stop()
        for queue in queues.split():
            for served in set(route_sets):
                for route in served:
                    members = [word for n in range(len(workers)) for word in (0, f"stop{n}")]
                    shard.execute("ZADD", keys.marker(shard.root, queue, route), *members)
        for future in running:
            future.result(60)
        for engine in engines:
            engine.close()


def blocked(shard: ShardClient) -> int:
    """How many of the workers sleep, by connection name, since the server is shared."""
    clients: bytes = shard.execute("CLIENT", "LIST")
    return sum(b"cmd=bzpopmin" in row and b"flags=b" in row for row in clients.splitlines())


def taken(workers: list[IdleWorker]) -> int:
    """How many tasks the workers have claimed."""
    return sum(len(each.claims) for each in workers)


def test_idle_workers_take_a_batch_without_a_timeout(shard: ShardClient, redis_url: str) -> None:
    """They would sleep for a minute, so a lost wake-up is noticed."""
    with idle_workers(shard, redis_url, *[("job",)] * 4) as workers:
        shard.enqueue_requests(task_requests(40))
        wait_until(lambda: taken(workers) == 40, what="all 40 tasks")


def test_idle_workers_take_single_tasks_as_they_come(shard: ShardClient, redis_url: str) -> None:
    """Each has its marker, even while the task before is being claimed."""
    with idle_workers(shard, redis_url, *[("job",)] * 3) as workers:
        for n in range(60):
            shard.enqueue("job", {"n": n})
        wait_until(lambda: taken(workers) == 60, what="all 60 tasks")


def test_workers_with_different_routes_share_several_queues(
    shard: ShardClient, redis_url: str
) -> None:
    """Each takes what it can, and no task is forgotten."""
    route_sets = (("a",), ("b",), ("a", "b"), ("b", "c"))
    with idle_workers(shard, redis_url, *route_sets, queues="one two") as workers:
        orders = [task_request(name, queue=queue) for name in "abc" for queue in ("one", "two")]
        orders += [task_request(name, queue="two") for name in "abcabc"]
        shard.enqueue_requests(orders)
        wait_until(lambda: taken(workers) == len(orders), what="every task")


def test_idle_workers_continue_when_a_queue_is_resumed(shard: ShardClient, redis_url: str) -> None:
    """Their markers were used up, and resuming makes new ones."""
    with idle_workers(shard, redis_url, ("job",), ("job",)) as workers:
        shard.set_queue_options(paused=True)
        for _ in range(6):
            shard.enqueue()
        wait_until(
            lambda: blocked(shard) == 2 and shard.count_markers() == 0, what="both to sleep again"
        )
        assert taken(workers) == 0

        shard.set_queue_options(paused=False)
        wait_until(lambda: taken(workers) == 6, what="all 6 tasks")
