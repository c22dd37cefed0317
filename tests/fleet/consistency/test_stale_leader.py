"""Every write of a leader that was paused and replaced is refused, on every shard."""

from __future__ import annotations

import re
from typing import Any

import pytest

from coordq.engine import scripts
from coordq.engine.call import Call
from coordq.engine.sync_engine import Engine
from coordq.errors import StaleEpoch
from coordq.fleet.supervisor.calls import LeaderCandidate, acquire_leadership, publish_epoch
from tests.work.shard_client import ShardClient

SHARDS = 3
LEASE_MS = 60_000
"""No lease ends between two dumps."""


def takes_an_epoch(name: str) -> bool:
    """Reads only the script's own file, since assembling all scripts is slow."""
    text = scripts.lua_root().joinpath(f"{name}.lua").read_text(encoding="utf-8")
    return re.search(r"\nARGV\[1\] +epoch\b", text) is not None


LEADERS_SCRIPTS = [name for name in scripts.names() if takes_an_epoch(name)]


def send(engine: Engine, name: str, shard: int, epoch: int) -> Any:
    """Call a script of the leader under an epoch, with arguments that do not matter."""
    rest = ("0",) * (len(scripts.load(name).args) - 1)
    return engine.run(Call(name, shard, (epoch, *rest), lambda reply: reply, raw=True))


def test_the_scripts_of_the_leader_are_found() -> None:
    """An empty list would pass every test."""
    assert {
        "tasks/reclaim_expired",
        "tasks/cleanup",
        "supervisor/add_leader_events",
        "supervisor/publish_epoch",
    } <= set(LEADERS_SCRIPTS)


@pytest.mark.parametrize("name", LEADERS_SCRIPTS)
def test_writes_of_a_stale_leader_change_nothing(engine: Engine, name: str) -> None:
    """For every script that takes an epoch, on every shard that the new leader has reached."""
    shards = [ShardClient(engine, shard_index) for shard_index in range(SHARDS)]
    old = engine.run(acquire_leadership(LeaderCandidate("old", LEASE_MS))).leader.epoch
    shards[0].execute("DEL", shards[0].key("leader"))
    new = engine.run(acquire_leadership(LeaderCandidate("new", LEASE_MS))).leader.epoch
    for shard in shards:
        engine.run(publish_epoch(shard.shard, new))
        before = shard.dump()

        with pytest.raises(StaleEpoch) as refused:
            send(engine, name, shard.shard, old)

        assert refused.value.epoch == new
        assert shard.dump() == before


def test_a_shard_learns_the_epoch_from_the_first_write(
    engine: Engine,
) -> None:
    """A service may be faster than the announcement, or the shard was away then."""
    engine.run(publish_epoch(1, 5))
    send(engine, "tasks/promote_due", 1, 7)

    with pytest.raises(StaleEpoch):
        send(engine, "tasks/promote_due", 1, 5)
