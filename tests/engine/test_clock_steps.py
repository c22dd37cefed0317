"""The clock of a real server steps: nothing runs twice, and nothing waits for the old time."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.base import clock
from coordq.engine.data_loss import LossDetector, adopt_redis_time
from coordq.engine.schema import read_info
from coordq.work.process.redis_monitor import check_shard, move_timers
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.shard_client import WORKER, ShardClient, task_requests
from tests.work.worker.worker_process import started

pytestmark = pytest.mark.integration

HOUR_S = 3600
# The size of the file `clock` in the server's folder says by how many seconds it is ahead.
SHIFT = """
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
int gettimeofday(long *seconds, void *zone) {
    struct stat file;
    syscall(SYS_gettimeofday, seconds, zone);
    if (seconds && stat("clock", &file) == 0) *seconds += file.st_size;
    return 0;
}
"""


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    compiler = shutil.which("cc")
    if sys.platform != "linux" or not compiler:
        pytest.skip("needs Linux and a C compiler")
    path = tmp_path_factory.mktemp("clock") / "shift.so"
    command = [compiler, "-w", "-shared", "-fPIC", "-o", str(path), "-x", "c", "-"]
    subprocess.run(command, input=SHIFT, text=True, check=True)
    return path


@pytest.fixture
def server(new_server: Callable[..., Server], library: Path) -> Iterator[Server]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(library))
        shifted = new_server()
    (shifted.folder / "clock").touch()
    step(shifted, HOUR_S)
    yield shifted
    adopt_redis_time(clock.now_ms() - int(clock.monotonic() * 1000))


@pytest.fixture
def client(server: Server, namespace: str) -> Iterator[Client]:
    with coordq.connect(server.url, namespace=namespace) as connected:
        yield connected


@pytest.fixture
def shard(client: Client) -> ShardClient:
    return ShardClient(client.engine)


@pytest.fixture
def watch(server: Server, namespace: str) -> Callable[[], None]:
    """Makes one check of a worker. The first one has been made."""
    detector = LossDetector("plain")
    detector.process_name = "watcher"

    async def check() -> None:
        async with coordq.connect_async(server.url, namespace=namespace) as client:
            client.engine.loss_detector = detector
            await check_shard(client.engine, 0)

    asyncio.run(check())
    return lambda: asyncio.run(check())


def step(server: Server, seconds: int) -> None:
    file = server.folder / "clock"
    ahead_s = file.stat().st_size + seconds
    os.truncate(file, ahead_s)

    def shows_new_time() -> bool:  # the server may have cached the old one
        now_s = int(server.ask("EVAL", "return redis.call('TIME')[1]", 0))
        return abs(now_s - ahead_s - clock.now_ms() / 1000) < 5

    wait_until(shows_new_time)


def minutes_left(shard: ShardClient, key: str, member: str) -> float:
    return (float(shard.execute("ZSCORE", shard.key(key), member)) - shard.now_ms()) / 60_000


def test_a_step_forward_takes_no_claim_away(
    server: Server, shard: ShardClient, watch: Callable[[], None], caplog: pytest.LogCaptureFixture
) -> None:
    """Not even before anybody has noticed it. The lease then has the time that it had left."""
    shard.enqueue()
    shard.claim_only(lease_ms=600_000)
    step(server, HOUR_S)

    assert shard.reclaim_expired().count == 0
    watch()
    watch()
    assert 5 < minutes_left(shard, "worker-leases", WORKER) < 15
    assert caplog.text.count("clock of Redis has stepped forward") == 1


def test_a_step_is_found_although_its_report_comes_late(server: Server, shard: ShardClient) -> None:
    """The pause before the report is a gap too."""
    detector = LossDetector("plain")
    detector.process_name = "slow"
    for seconds in (0, HOUR_S, 60):
        step(server, seconds)
        shard.run(detector.check(0, durable=False, marking=True))

    assert detector.clock.steps[0].step_ms >= HOUR_S * 1000


@pytest.mark.usefixtures("watch")
def test_a_paused_machine_does_not_make_a_step_of_an_old_outage(shard: ShardClient) -> None:
    """Its monotonic clock has stood still, while the others have seen the time go by."""
    yesterday_ms = shard.now_ms() - 86_400_000
    shard.execute("HSET", shard.key("marks:server"), "gap_from", yesterday_ms, "gap_ms", 600_000)
    detector = LossDetector("plain")
    detector.process_name = "paused"
    detector.clock.ahead_ms[0] = 30_000

    shard.run(detector.check(0, durable=False))

    assert not detector.clock.steps


@pytest.mark.usefixtures("watch")
def test_a_restart_that_no_worker_has_come_back_from_is_reported_at_once(
    client: Client, shard: ShardClient
) -> None:
    """The server has run for an hour. `doctor` asks only once, and a reader stores no report."""
    uptime_s = int(read_info(shard.execute("INFO", "server"))["uptime_in_seconds"])
    mark = shard.now_ms() - 1000 * (uptime_s + 5)
    shard.execute("DEL", shard.key("marks"))
    shard.execute("ZADD", shard.key("marks"), mark, mark)
    shard.execute("HSET", shard.key("marks:server"), "run", "another")

    with coordq.connect(client.engine.address.url, namespace=client.namespace) as doctor:
        assert [loss.certain for loss in doctor.fleet.data_losses()] == [False]


@pytest.mark.usefixtures("watch")
def test_the_grace_ends_although_the_whole_fleet_has_died(
    server: Server, shard: ShardClient
) -> None:
    """Nobody is left to say that the gap is over."""
    shard.enqueue()
    shard.claim_only()
    step(server, HOUR_S)
    assert shard.reclaim_expired().count == 0

    step(server, 60)
    assert shard.reclaim_expired().count == 1


@pytest.mark.parametrize("seconds", [HOUR_S, -HOUR_S])
def test_a_message_stays_with_its_consumer(
    server: Server, client: Client, shard: ShardClient, watch: Callable[[], None], seconds: int
) -> None:
    """For neither more nor less than its visibility time."""
    with client.bus.subscribe("news", group="readers", visibility_timeout=600) as news:
        client.bus.publish("news", 1)
        assert news.receive(timeout=60)
        (member,) = shard.execute("ZRANGE", shard.key("bus:in-flight:readers"), 0, -1)
        step(server, seconds)
        watch()

        assert 5 < minutes_left(shard, "bus:in-flight:readers", member) < 15


@pytest.mark.usefixtures("watch")
def test_racing_processes_move_each_timer_once(server: Server, shard: ShardClient) -> None:
    """Over several pages. A task that has not run yet may be meant for a time of day."""
    shard.enqueue_requests(task_requests(300))
    retried = shard.claim_only(lease_ms=600_000)
    running = shard.claim_all(299, claimant="ada:a", lease_ms=600_000)
    shard.finish_one(retried, "retry", delay_ms=600_000)
    delayed = shard.enqueue(delay=300)
    step(server, -HOUR_S)
    detector = LossDetector("plain")
    detector.process_name = "new"
    shard.run(detector.check(0, durable=False))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(shard.run, [move_timers(0, detector.clock.steps[0])] * 8))

    assert all(5 < minutes_left(shard, "lease", claim.key) < 15 for claim in running)
    assert 5 < minutes_left(shard, "worker-leases", WORKER) < 15
    assert 5 < minutes_left(shard, "due", retried.id) < 15
    assert minutes_left(shard, "due", delayed) > 60


@pytest.mark.parametrize(
    "limit", [{"rate": (1, 300)}, {"rate": (1, 300), "window": "sliding"}, {"quota": (1, 300)}]
)
def test_a_limit_goes_on_after_a_step_back(
    server: Server,
    client: Client,
    shard: ShardClient,
    watch: Callable[[], None],
    limit: dict[str, Any],
) -> None:
    """Its last start lies an hour ahead."""
    client.limits.set("task:job", **limit)
    shard.enqueue_requests(task_requests(2))
    assert len(shard.claim(2).claims) == 1
    step(server, -HOUR_S)
    watch()
    shard.execute("HSET", shard.key("marks:server"), "watcher", "")  # time passes, without a gap
    step(server, 900)

    wait_until(lambda: shard.claim().claims)


def test_schedules_keep_their_pace_but_repeat_no_fixed_time(
    server: Server, client: Client, shard: ShardClient, watch: Callable[[], None]
) -> None:
    """Nor when they are changed afterwards. Redis may be full."""
    interval = client.schedules.add("interval", "job", every=60)
    client.schedules.add("wildcard", "job", cron="* * * * *")
    client.schedules.add("fixed", "job", cron="0-59 0-23 * * *")
    shard.execute("HSET", shard.key("schedule:fixed"), "last", shard.now_ms())
    step(server, -HOUR_S)
    server.config(maxmemory="1")
    watch()
    server.config(maxmemory="0")

    assert minutes_left(shard, "schedules", "wildcard") < 5
    assert minutes_left(shard, "schedules", "interval") < 5
    assert (client.schedules.get("interval").anchor_ms - interval.anchor_ms) % 60_000 == 1
    assert minutes_left(shard, "schedules", "fixed") > 55
    client.schedules.pause("fixed")
    client.schedules.resume("fixed")
    assert minutes_left(shard, "schedules", "fixed") > 55


@pytest.mark.long
@pytest.mark.parametrize("has_leader", [False, True])
@pytest.mark.parametrize("seconds", [HOUR_S, 15, -HOUR_S])
def test_a_fleet_tells_the_dead_from_the_living_across_a_step(
    server: Server,
    namespace: str,
    new_worker: NewWorker,
    new_supervisor: NewSupervisor,
    tmp_path: Path,
    *,
    seconds: int,
    has_leader: bool,
) -> None:
    """On two shards, with a worker that dies at the moment of the step."""
    url = f"{server.url}?shards=2"
    orphaned, kept = tmp_path / "orphaned", tmp_path / "kept"
    with coordq.connect(url, namespace=namespace) as client:
        leaders = [new_supervisor(url)] if has_leader else []
        victim = new_worker(url, concurrency=1)
        client.tasks.enqueue("gated", {"path": str(orphaned)})
        wait_until(lambda: started(orphaned))
        (dead,) = client.workers.list()
        survivor = new_worker(url)
        for number in range(6):
            client.tasks.enqueue("gated", {"path": str(kept)}, unique=str(number))
        wait_until(lambda: len(started(kept)) == 6)
        client.schedules.add("tick", "pid", every=1)
        if has_leader:
            # The step expires the victim's status, without which a leader cannot learn of it.
            wait_until(lambda: sum(one.kind == "worker-joined" for one in client.events()) == 2)

        for pid in (victim.pid, *victim.children()):
            os.kill(pid, signal.SIGKILL)
        step(server, seconds)
        wait_until(lambda: len(started(orphaned)) == 2)
        fired = client.schedules.get("tick").fired
        wait_until(lambda: client.schedules.get("tick").fired > fired + 1)
        if has_leader:
            wait_until(lambda: f"worker-dead {dead.name}" in leaders[0].log())
        for path in (orphaned, kept):
            path.touch()

        log = "".join(process.log() for process in (survivor, *leaders))
        assert len(started(kept)) == 6
        assert "the clock of Redis has stepped" in log
        assert log.count("worker-dead") == has_leader
        assert client.fleet.data_losses() == []
