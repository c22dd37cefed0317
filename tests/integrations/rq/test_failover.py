"""RQ's jobs go on when Sentinel replaces the master."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest
import redis
from rq import Queue
from rq.command import send_stop_job_command
from rq.job import Job

from coordq.engine.sync_engine import open_engine
from coordq.integrations.rq.connection import open_rq_redis
from tests.integrations.rq.support import (
    NewWorker,
    result_of,
    runs,
    wait_at_gate,
    wait_for_run,
    wait_for_status,
)
from tests.replicas import SentinelGroup, is_master
from tests.waiting import wait_until

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]


def wait_for_replica(master: redis.Redis) -> None:
    """WAIT is about the writes of its own connection, so make one."""
    master.set("replicated", 1)
    wait_until(lambda: master.wait(1, 1000), what="the replica")


def replace_master(group: SentinelGroup, how: str) -> None:
    if how == "killed":
        group.fail_over()
        return
    assert group.sentinel is not None
    if how == "frozen":
        group.master.pause()
    else:
        group.sentinel.ask("SENTINEL", "FAILOVER", group.sentinel.name)
    wait_until(lambda: is_master(group.replica), within=120, what="the promotion")


@pytest.mark.parametrize("how", ["killed", "planned", "frozen"])
def test_a_failover_loses_no_job_that_was_replicated(
    new_worker: NewWorker, server_binary: Path, how: str
) -> None:
    """Running jobs are not even interrupted. The scheduler and RQ's commands follow the master."""
    with (
        SentinelGroup(server_binary) as group,
        redis.Redis.from_url(group.master.url) as old,
        redis.Redis.from_url(group.replica.url) as new,
    ):
        # A frozen server keeps its connections open, and RQ would wait 415 s for a reply.
        url = f"{group.url}?socket_timeout=5" if how == "frozen" else group.url
        worker = new_worker("--processes", "2", url=url)
        before = [Queue(connection=old).enqueue("jobs.gated") for _ in range(6)]
        for job in before[:2]:
            wait_at_gate(job)
        wait_for_replica(old)

        replace_master(group, how)
        new.set("gate", 1)

        jobs, queue = [Job.fetch(job.id, new) for job in before], Queue(connection=new)
        for job in jobs:
            result_of(job)
            assert [one.type.name for one in job.results()].count("SUCCESSFUL") == 1
        # While there are two masters, a further job can be claimed on the old one, and start again.
        for job in jobs[:2] if how == "planned" else jobs:
            assert (len(runs(job)), len(job.results())) == (1, 1)
        assert result_of(queue.enqueue_in(timedelta(), "jobs.add", 1, 2)) == 3
        group.master.kill9()  # a subscription leaves a frozen server only when that has ended
        stopped = queue.enqueue("jobs.gated", "never")
        wait_for_run(stopped)
        wait_until(lambda: len(new.pubsub_channels("rq:pubsub:*")) == 2, what="subscriptions")
        send_stop_job_command(new, stopped.id)
        wait_for_status(stopped, "stopped")
        assert len(worker.children()) == 2


def test_a_job_is_read_from_the_master_that_it_was_claimed_on(server_binary: Path) -> None:
    """After a planned failover the old master answers for some seconds, and lacks the new jobs."""
    with (
        SentinelGroup(server_binary, down_after_ms=600_000) as group,
        open_engine(group.url) as engine,
        open_rq_redis(engine) as for_rq,
        redis.Redis.from_url(group.replica.url) as new,
    ):
        assert for_rq.ping()
        replace_master(group, "planned")
        job = Queue(connection=new).enqueue("jobs.add", 1, 2)
        wait_until(lambda: engine.execute(0, "EXISTS", job.key), what="the engine to follow")

        assert Job.exists(job.id, for_rq)
