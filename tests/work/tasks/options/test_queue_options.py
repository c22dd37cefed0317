"""tasks/set_queue_options changes single settings of a queue, with immediate effect."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.errors import InvalidOption, UnrecognizedData
from tests.raising import raises_code
from tests.work.shard_client import ShardClient


def test_other_settings_stay(shard: ShardClient) -> None:
    """Pausing does not remove the limits."""
    shard.set_queue_options(max_backlog=100, resume_at=50, max_bytes=10_000)
    queue = shard.set_queue_options(paused=True)

    assert (queue.paused, queue.strict_priority) == (True, False)
    assert (queue.max_backlog, queue.resume_at, queue.max_bytes) == (100, 50, 10_000)
    assert shard.set_queue_options(paused=False).max_backlog == 100


def test_resume_at_follows_max_backlog(shard: ShardClient) -> None:
    """Unless it is given."""
    assert shard.set_queue_options(max_backlog=100).resume_at == 80
    assert shard.set_queue_options(max_backlog=100, resume_at=10).resume_at == 10


def test_a_configured_queue_exists(shard: ShardClient) -> None:
    """Limits may be set before the first task is enqueued."""
    shard.set_queue_options("fresh", max_backlog=5)

    assert shard.queue("fresh").max_backlog == 5


@pytest.mark.parametrize(
    "settings",
    [
        {"max_backlog": -1},
        {"max_backlog": 1.5},
        {"resume_at": "many"},
        {"max_bytes": 2**53},
        {"max_backlog": 5, "resume_at": 6},
        {"max_backlog": float("nan")},
    ],
)
def test_invalid_settings_are_refused(shard: ShardClient, settings: dict[str, Any]) -> None:
    """Nothing is sent."""
    with pytest.raises(InvalidOption):
        shard.set_queue_options(**settings)


def test_an_invalid_name_is_refused(shard: ShardClient) -> None:
    """Names become parts of keys."""
    with raises_code("invalid-name"):
        shard.set_queue_options("no spaces please", paused=True)


def test_resuming_wakes_workers_of_every_ready_list(shard: ShardClient) -> None:
    """They slept meanwhile, and their markers are used up."""
    shard.set_queue_options(paused=True)
    shard.enqueue("a")
    shard.enqueue("b", priority="low")
    for route in "ab":
        shard.execute("DEL", shard.key(f"marker:default:{route}"))

    shard.set_queue_options(paused=False)

    assert (shard.count_markers("a"), shard.count_markers("b")) == (8, 8)


def test_unrecognized_settings_count_as_none(shard: ShardClient) -> None:
    """Data of another program does not stop the queue."""
    shard.execute("HSET", shard.key("queue:default"), "settings", "junk")
    shard.enqueue()

    assert shard.claim_only().queue == "default"
    shard.execute("HDEL", shard.key("queue:default"), "settings")


def test_a_queue_key_of_the_wrong_type_is_an_error(shard: ShardClient) -> None:
    """The error describes the problem, and nothing is changed."""
    shard.audit_at_end = False
    shard.execute("SET", shard.key("queue:default"), "junk")
    before = shard.dump()

    with pytest.raises(UnrecognizedData):
        shard.set_queue_options(paused=True)

    assert shard.dump() == before
