"""A script that changes a job ran, but its reply was lost: repeating the call has one effect."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coordq.engine.call import Call
from coordq.work.jobs import calls
from tests.lost_reply import assert_one_effect, on_each_engine
from tests.proxy import LossyProxy
from tests.work.shard_client import ShardClient

type Case = tuple[Call[Any], Callable[[Any], None]]


def cancel_job(shard: ShardClient) -> Case:
    task_id = shard.enqueue()

    def check(_: Any) -> None:
        assert shard.event_kinds(task_id).count("cancelled") == 1
        assert shard.queue().ready == 0

    return calls.cancel_job(task_id, "stop"), check


def erase_task(shard: ShardClient) -> Case:
    erased, kept = shard.enqueue(), shard.enqueue()
    shard.cancel(erased)

    def check(handled: Any) -> None:
        assert (handled, shard.execute("EXISTS", shard.key(f"t:{erased}"))) == (1, 0)
        assert (shard.state(kept), shard.queue().ready) == ("ready", 1)

    return calls.erase_tasks("delete", [erased]), check


CASES = {case.__name__: case for case in (cancel_job, erase_task)}


@on_each_engine(CASES)
def test_a_lost_reply_has_one_effect(
    shard: ShardClient, proxy: LossyProxy, name: str, kind: str
) -> None:
    assert_one_effect(CASES, name, shard, proxy, kind)
