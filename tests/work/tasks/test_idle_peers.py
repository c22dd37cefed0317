"""A claim leaves their share of the ready tasks to idle processes that can take the same tasks."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

from coordq.engine import keys
from coordq.work.tasks.calls.claim import ClaimRequest, ClaimResult, claim, sharing_with
from tests.lua_keys import lua_key
from tests.work.shard_client import ShardClient, claim_request

pytestmark = pytest.mark.integration

PEERS = "abc"


def request(process: str, *, is_idle: bool, refill: int = 0, peers: str = PEERS) -> ClaimRequest:
    """Returns the request of a process for four tasks."""
    plain = claim_request(4, claimant=f"{process}/0:a")
    return replace(plain, served=sharing_with(peers, plain.served, is_idle=is_idle, refill=refill))


def ask(shard: ShardClient, process: str, **how: Any) -> ClaimResult:
    """Claims up to four tasks."""
    return shard.engine.run(claim(0, request(process, **how)))


def set_deadlines(shard: ShardClient, in_ms: int) -> None:
    """Lets the listed processes count as idle for so long."""
    key = lua_key(shard.root, "idle:<peers>", PEERS)
    for process in shard.execute("ZRANGE", key, 0, -1):
        shard.execute("ZADD", key, shard.now_ms() + in_ms, process)


def prepare(shard: ShardClient, *, idle: str, tasks: int, **options: Any) -> None:
    """Lets a process for each letter find nothing, and then enqueues tasks."""
    for process in idle:
        assert not ask(shard, process, is_idle=True).claims
    for _ in range(tasks):
        shard.enqueue(**options)


@pytest.mark.parametrize("options", [{}, {"tenant": "acme"}], ids=["plain", "tenant"])
@pytest.mark.parametrize("each", [1, 2])
def test_idle_processes_get_equal_shares(
    shard: ShardClient, options: dict[str, Any], each: int
) -> None:
    """The first one would otherwise run all CPU-bound tasks on one core."""
    prepare(shard, idle="abcd", tasks=4 * each, **options)

    for process in "abcd":
        set_deadlines(shard, 60_000)
        assert len(ask(shard, process, is_idle=True).claims) == each


def test_a_busy_process_wakes_an_idle_one_and_takes_over_if_none_comes(shard: ShardClient) -> None:
    """A task does not wait for each dead peer in turn."""
    prepare(shard, idle="abc", tasks=1)

    left = ask(shard, "busy", is_idle=False)

    assert (left.claims, left.more) == ((), False)
    assert left.next_due_ms == 250
    assert shard.execute("EXISTS", keys.process_marker(shard.root, "a/0"))
    assert not shard.execute("EXISTS", keys.process_marker(shard.root, "b/0"))
    shard.execute("ZADD", lua_key(shard.root, "idle:<peers>", PEERS), 1, "a/0")
    assert not ask(shard, "busy", is_idle=False).claims
    for process in ("b/0", "c/0"):
        assert shard.execute("EXISTS", keys.process_marker(shard.root, process))
    set_deadlines(shard, 0)
    assert len(ask(shard, "busy", is_idle=False).claims) == 1


def test_the_others_keep_their_shares_when_a_peer_has_stopped(shard: ShardClient) -> None:
    """Each restart and each scaling in leaves such a peer in the list."""
    prepare(shard, idle="abcde", tasks=4)
    set_deadlines(shard, 60_000)
    shard.execute("ZADD", lua_key(shard.root, "idle:<peers>", PEERS), 1, "e/0")

    assert len(ask(shard, "a", is_idle=True).claims) == 1


def test_stopped_peers_do_not_pile_up(shard: ShardClient) -> None:
    """A quiet fleet may never leave a task to them."""
    key = lua_key(shard.root, "idle:<peers>", PEERS)
    shard.execute("ZADD", key, 1, "stopped/0")

    ask(shard, "a", is_idle=True)

    assert shard.execute("ZRANGE", key, 0, -1) == [b"a/0"]


@pytest.mark.parametrize(
    ("idle", "tasks", "peers"),
    [("a", 4, PEERS), ("abc", 12, PEERS), ("bc", 4, "def")],
    ids=["alone", "backlog", "other-routes"],
)
def test_a_claim_is_not_reduced_without_need(
    shard: ShardClient, idle: str, tasks: int, peers: str
) -> None:
    """Each further round trip would slow a worker whose Redis is far away."""
    prepare(shard, idle=idle, tasks=tasks)

    claimed = ask(shard, "a", is_idle=True, peers=peers)

    assert (len(claimed.claims), claimed.more) == (4, True)


def test_a_commit_replaces_its_tasks_and_leaves_the_rest(shard: ShardClient) -> None:
    """The tasks that follow one node of a flow are spread in this way."""
    prepare(shard, idle="abc", tasks=3)

    finished = shard.finish(then=request("busy", is_idle=False, refill=1))

    assert len(finished.claimed.claims) == 1


def test_racing_peers_claim_each_task_once(shard: ShardClient) -> None:
    """None of them may leave a task to a peer that has already claimed."""
    prepare(shard, idle="abcd", tasks=8)

    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(lambda process: ask(shard, process, is_idle=True), "abcd"))

    ids = [granted.id for result in results for granted in result.claims]
    assert len(ids) == len(set(ids)) == 8


def test_a_damaged_list_of_peers_stops_no_claim(shard: ShardClient) -> None:
    """It is only a hint."""
    shard.execute("SET", lua_key(shard.root, "idle:<peers>", PEERS), "text")
    prepare(shard, idle="ab", tasks=2)

    assert len(ask(shard, "a", is_idle=True).claims) == 2
