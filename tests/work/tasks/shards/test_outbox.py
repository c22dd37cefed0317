"""Messages between shards arrive although others are damaged."""

from __future__ import annotations

import pytest

from coordq.base.ids import new_id
from coordq.work.tasks.shards.calls import apply_outbox
from tests.work.tasks.shards.sharded_namespace import ShardedNamespace
from tests.work.tasks.shards.test_remote_tasks import start, wait

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("shard", "command"),
    [
        (2, ("HSET", "outbox-numbers", "1", 2**60)),
        (1, ("HSET", "outbox-numbers", "sent", 2**60)),
        (1, ("ZADD", "outbox:2", 1, "junk")),
    ],
    ids=["last applied", "last sent", "entry"],
)
def test_damage_in_an_outbox_holds_up_no_message(
    shards: ShardedNamespace, shard: int, command: tuple[str, str, str | int, str | int]
) -> None:
    """The wait would never end."""
    waiter, other = start(shards, 1, 2)
    name, key, first, second = command
    shards[shard].execute(name, shards[shard].key(key), first, second)

    wait(shards, waiter, other)
    shards.finish(other)

    assert shards.state(waiter.id) == "ready"


def test_an_entry_that_fails_is_reported_and_skipped(shards: ShardedNamespace) -> None:
    """A newer version may have written it. Those behind it are applied."""
    parent = new_id(1)
    entries = [b'["1","unheard-of"]', b'["2","spawning","%b"]' % parent.encode()]

    applied, (problem,) = shards[2].run(apply_outbox(1, 2, entries))

    assert applied == 2
    assert problem.startswith('["1","unheard-of"]: ')
    assert shards.keys("spawned:") == [f"spawned:{parent}"]
