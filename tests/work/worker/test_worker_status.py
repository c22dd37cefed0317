"""What a worker's parent reports about itself, and with which code it ends."""

from __future__ import annotations

import json
import urllib.request

import pytest

from coordq import Client
from coordq.base import clock
from coordq.engine import keys
from coordq.errors import SchemaMismatch
from coordq.work.process.shutdown import ShutdownStage
from coordq.work.worker import child_pool
from coordq.work.worker.child_process import ChildPhase
from tests.fixtures.processes import NewWorker
from tests.raising import raises_code
from tests.waiting import wait_until, wait_until_async
from tests.work.worker.child_pools import worker_of


@pytest.fixture(autouse=True)
def _without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_pool, "LATE_GRANTS_S", 0)


async def test_probes_tell_a_worker_to_restart_from_one_to_wait_for(client: Client) -> None:
    """A restart helps against a blocked or missing child, but not against an outage of Redis."""
    serving, starting, draining = ChildPhase.SERVING, ChildPhase.STARTING, ChildPhase.DRAINING
    cases: list[tuple[list[ChildPhase], str, int, bool, bool]] = [
        # children, state, seconds without an answer of Redis, healthy, ready
        ([serving, serving], "running", 0, True, True),
        ([serving, starting], "running", 0, True, True),
        ([starting, starting], "running", 0, True, False),
        ([serving, draining], "running", 0, False, False),
        ([serving, serving], "stalled", 0, False, False),
        ([serving, draining], "draining", 0, True, False),
        ([serving, draining], "running", 300, True, True),
        ([serving, serving], "running", 4000, True, False),
    ]
    async with worker_of(client, processes=2, beat_s=100) as worker:
        for phases, state, silent_s, is_healthy, is_ready in cases:
            for child, phase in zip(worker.children, phases, strict=True):
                child.phase = phase
            worker.children[0].stalled = state == "stalled"
            worker._is_surplus = state == "draining"
            worker._heartbeat._shards[0].renewed_at = clock.monotonic() - silent_s

            status = worker._health_status()

            assert (status["state"], status["healthy"], status["ready"]) == (
                state,
                is_healthy,
                is_ready,
            ), (phases, silent_s)
            assert (worker.children[0].status().state == "stalled") is (state == "stalled")


async def test_a_worker_that_had_to_kill_its_children_exits_with_1(client: Client) -> None:
    """Its tasks did not get to finish."""
    async with worker_of(client) as worker:
        await worker.children[0].serve()
        worker._shutdown.advance(ShutdownStage.KILLED, "QUIT")

        assert await worker.exit_code == 1


@pytest.mark.parametrize(
    ("error", "has_traceback"), [(KeyError(), True), (SchemaMismatch("x"), False)]
)
async def test_a_worker_whose_loop_fails_stops_its_children_and_exits_with_1(
    client: Client, caplog: pytest.LogCaptureFixture, error: Exception, *, has_traceback: bool
) -> None:
    """It must not go on without heartbeats. Only a bug is shown with its traceback."""

    async def fail() -> None:
        raise error

    async with worker_of(client) as worker:
        (child,) = worker.children
        await child.serve()
        worker._loops.start(fail())
        assert await wait_until_async(child.heard) == ["drain", "stop"]
        child.say(event="bye")
        await child.exit(0)

        assert await worker.exit_code == 1
    (record,) = (one for one in caplog.records if "the parent failed:" in one.message)
    assert bool(record.exc_info) is has_traceback


@pytest.mark.parametrize("reload", [True, False])
async def test_broken_code_ends_a_worker_unless_an_edit_may_repair_it(
    client: Client, *, reload: bool
) -> None:
    """With `--reload`, it waits for that."""
    async with worker_of(client, reload=reload) as worker:
        worker.children[0].say(event="broken", message="a typo")
        await worker.children[0].exit(1)

        assert worker._state() == ("running" if reload else "draining")
        assert reload or await worker.exit_code == 1


async def test_a_worker_that_has_served_recovers_from_broken_children(client: Client) -> None:
    """Neither an early crash nor a passing error of an import decides its exit code."""
    async with worker_of(client) as worker:
        await worker.children[0].exit(1)
        (second,) = await wait_until_async(lambda: worker.children)
        await second.serve()
        second.started_at -= 3600
        second.say(event="broken", message="a passing error")
        await second.exit(1)
        (third,) = await wait_until_async(lambda: worker.children)

        worker._shutdown.advance(ShutdownStage.DRAINING, "TERM")
        third.say(event="bye")
        await third.exit(0)

        assert await worker.exit_code == 0


async def test_a_spawner_changes_the_course_of_a_worker_only_once_and_not_in_a_shutdown(
    client: Client,
) -> None:
    """A repeated "needed" would start a second set of children."""
    async with worker_of(client) as worker:
        pool = worker._child_pool
        worker._set_surplus(is_surplus=False)
        await pool._restarts.wait(60)
        assert len(worker.children) == 1

        worker._set_surplus(is_surplus=True)
        worker._shutdown.advance(ShutdownStage.DRAINING, "TERM")
        worker._set_surplus(is_surplus=False)
        assert pool.closing


async def test_a_ping_is_passed_only_to_the_children_that_serve(client: Client) -> None:
    """A command that is no JSON object does not get in its way."""
    inbox = keys.inbox(keys.root(client.namespace, 0), "w1")
    async with worker_of(client, processes=2) as worker:
        starting, serving = worker.children
        await serving.serve()

        client.engine.execute(0, "RPUSH", inbox, "[]", '{"do": "ping", "id": "p"}')

        assert await wait_until_async(serving.heard) == ["ping"]
        assert starting.heard() == []
        await worker._background.wait(60)


async def test_a_command_for_an_unknown_worker_names_the_live_ones(client: Client) -> None:
    """It would wait in an inbox that nobody reads."""
    async with worker_of(client):
        with raises_code("worker-not-found", match="alive: w1"):
            client.workers.drain("w2")


async def test_a_queue_that_looks_like_a_typo_is_pointed_out(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """The worker would look healthy and do nothing."""
    async with worker_of(client) as worker:
        await worker.children[0].serve(queues=["emails", "other"], named_queues=["email"])

        assert caplog.messages == ["no task names the queue 'emails'; did you mean 'email'?"]


@pytest.mark.parametrize(("age_s", "goes_on"), [(0, True), (4 * 3600, False)])
async def test_a_new_burst_waits_for_the_tasks_of_a_dead_worker(
    client: Client, age_s: int, *, goes_on: bool
) -> None:
    """They are about to become ready. It does not wait for ever, though."""
    async with worker_of(client, burst=True) as worker:
        worker._started_ms -= age_s * 1000
        worker._heartbeat._shards[0].has_expired_leases = True

        worker._end_burst()

        assert worker._state() == ("running" if goes_on else "draining")


@pytest.mark.quick
def test_the_metrics_of_a_worker_count_the_runs_of_its_children(
    new_worker: NewWorker, client: Client
) -> None:
    """Others find its port in its info. A task that has not run yet is listed with 0."""
    handle = client.tasks.enqueue("echo", {"text": "hi"})
    worker = new_worker(health_port=0, beat_s=0.1, lease_s=600, log_format="json")
    handle.result(60)
    (address,) = (live.info["health"] for live in client.workers.list())

    def samples(*words: str) -> list[float]:
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=60) as page:
            lines = page.read().decode().splitlines()
        return [float(line.split()[-1]) for line in lines if all(word in line for word in words)]

    wait_until(lambda: 1 in samples('"echo"', '"succeeded"'), what="the count of the run")
    assert samples('"pid"', '"failed"') == [0]
    assert worker.stop() == 0
    assert all("level" in json.loads(line) for line in worker.log().splitlines())
