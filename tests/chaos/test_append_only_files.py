"""The checker learns from real servers exactly which writes a failover has lost."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

import coordq
from chaos.fault_schedule import Fault
from chaos.history.append_only_files import read_lost_writes
from chaos.history.lost_writes import FailoverLosses
from chaos.replication_faults import STAGES
from chaos.system.redis_servers import execute
from chaos.system.replicated_redis import SentinelSetup
from coordq.engine._sync.durability_setting import turn_off
from coordq.work.tasks.events.model import read_entry
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

ROOT = "cq:{chaos.0}:"


@pytest.mark.parametrize("kind", ["lag-failover", "cut-failover"])
def test_only_what_the_replicas_did_not_get_is_lost(kind: str, tmp_path: Path) -> None:
    """The border lies between two writes of which neither has an event."""
    with (
        closing(SentinelSetup(tmp_path)) as redis,
        coordq.connect(redis.url, namespace="chaos", redis_timeout=60) as client,
    ):
        turn_off(client.engine)  # Otherwise no enqueue would return without the replicas.
        primary = redis.master()
        redis.archive_writes()
        kept_task = client.tasks.enqueue("kept")
        execute(primary.port, "SET", f"{ROOT}kept", "1")
        ports = [replica.port for replica in redis.others(primary)]
        wait_until(lambda: all(execute(port, "GET", f"{ROOT}kept") for port in ports), what="it")

        stages = STAGES[kind](redis, primary, Fault(0, kind, "redis", 0, 0, amount=2))
        next(stages)
        execute(primary.port, "SET", f"{ROOT}lost", "1")
        lost_task = client.tasks.enqueue("lost")
        wait_until(lambda: next(stages, "ended") and redis.is_settled(), what="the failover")

        entries = client.engine.execute(0, "XRANGE", f"{ROOT}events", "-", "+")
        assert redis.count_failovers() >= 1

    survived = {event for entry in entries for event in read_entry(0, entry)}
    lost = FailoverLosses(read_lost_writes(tmp_path, survived))
    assert lost.to_key("lost")
    assert lost.creation(lost_task.id)
    assert not lost.to_key("kept")
    assert not lost.creation(kept_task.id)
