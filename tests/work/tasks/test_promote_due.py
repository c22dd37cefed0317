"""tasks/promote_due makes tasks ready when they are due, without a claim."""

from __future__ import annotations

import pytest

from coordq.errors import StaleEpoch
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.work.tasks.calls.maintenance import PromoteResult, promote_due
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def test_a_due_task_becomes_ready_without_a_claim(shard: ShardClient) -> None:
    """All workers may be busy or gone; a sleeping one is woken."""
    task_id = shard.enqueue(delay=60)
    shard.make_due(task_id)
    shard.execute("DEL", shard.key("marker:default:job"))

    assert shard.run(promote_due(0)) == PromoteResult(1, None)
    assert (shard.state(task_id), shard.count_markers()) == ("ready", 1)


def test_the_reply_has_the_next_due_time(shard: ShardClient) -> None:
    """So the caller can return just then."""
    shard.enqueue(delay=60)

    done = shard.run(promote_due(0))

    assert done.count == 0
    assert 30_000 < done.due_in_ms <= 60_000


def test_a_task_that_waited_too_long_is_a_dead_letter(shard: ShardClient) -> None:
    """A queue timeout applies while there is no worker, too."""
    task_id = shard.enqueue(expires=30)
    shard.make_due(f"x{task_id}")

    shard.run(promote_due(0))

    assert (shard.state(task_id), shard.task(task_id).reason) == ("failed", "expired")


def test_many_due_tasks_take_several_calls(shard: ShardClient) -> None:
    """Each call promotes fifty; the next one is due at once if there are more."""
    ids = [shard.enqueue(delay=60) for _ in range(80)]
    shard.make_due(*ids)

    first, second = shard.run(promote_due(0)), shard.run(promote_due(0))

    assert (first, second) == (PromoteResult(50, 0), PromoteResult(30, None))


def test_a_former_leader_promotes_nothing(shard: ShardClient) -> None:
    """The new leader does, and so does every claim."""
    shard.make_due(shard.enqueue(delay=60))
    shard.run(publish_epoch(0, 8))
    before = shard.dump()

    with pytest.raises(StaleEpoch):
        shard.run(promote_due(0, epoch=7))

    assert shard.dump() == before
