"""Brief heartbeats without the script: they extend what is held, and never restore what is lost."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.heartbeat import (
    BriefHeartbeatReply,
    HeartbeatRequest,
    brief_heartbeat,
    read_brief_reply,
    unregister_worker,
)
from tests.work.shard_client import ShardClient

LEASE_MS = 60_000


def send_brief(
    shard: ShardClient, *held: Claim, now_ms: int | None = None, worker: str = "w1"
) -> Sequence[int]:
    """Redis's replies to the commands of a brief heartbeat."""
    request = HeartbeatRequest(worker, tuple(each.key for each in held), lease_ms=LEASE_MS)
    moment_ms = shard.now_ms() if now_ms is None else now_ms
    return [
        int(shard.execute(*command)) for command in brief_heartbeat(shard.root, request, moment_ms)
    ]


def send_detailed(
    shard: ShardClient, *held: Claim, info: bytes = b"", now_ms: int | None = None
) -> BriefHeartbeatReply:
    """The reply to a detailed brief heartbeat."""
    request = HeartbeatRequest("w1", tuple(each.key for each in held), info, LEASE_MS)
    moment_ms = (last_heartbeat(shard) or 0) + 1 if now_ms is None else now_ms
    commands = brief_heartbeat(shard.root, request, moment_ms, detailed=True)
    return read_brief_reply(request, [shard.execute(*command) for command in commands])


def last_heartbeat(shard: ShardClient) -> int | None:
    """When Redis received the last heartbeat of the worker."""
    score = shard.execute("ZSCORE", shard.key("workers"), "w1")
    return None if score is None else int(float(score))


def test_a_brief_heartbeat_extends_all_held_leases(shard: ShardClient) -> None:
    """They last as long as after a full heartbeat."""
    shard.enqueue()
    shard.enqueue()
    shard.heartbeat()
    claims = shard.claim(2, lease_ms=1000).claims

    assert send_brief(shard, *claims, now_ms=shard.now_ms() + 1) == [1, 2]
    assert all((shard.task(each.id).lease_left_ms or 0) > LEASE_MS / 2 for each in claims)


def test_a_brief_heartbeat_shows_that_a_worker_lives(shard: ShardClient) -> None:
    """The leader only reads the time of the last heartbeat."""
    shard.heartbeat()
    later = (last_heartbeat(shard) or 0) + 2000

    assert send_brief(shard, now_ms=later) == [1]
    assert last_heartbeat(shard) == later


def test_a_brief_heartbeat_does_not_restore_a_dead_worker(shard: ShardClient) -> None:
    """It would rejoin with its old incarnation, and without its info."""
    shard.heartbeat()
    shard.run(unregister_worker(0, "w1"))

    assert send_brief(shard) == [0]
    assert last_heartbeat(shard) is None


def test_a_brief_heartbeat_does_not_restore_a_lost_claim(shard: ShardClient) -> None:
    """Another worker has the task; the reply has a lower count, so a full heartbeat follows."""
    shard.enqueue()
    shard.enqueue()
    shard.heartbeat()
    kept, lost = shard.claim(2, lease_ms=LEASE_MS // 2).claims
    shard.expire_leases(lost)
    shard.reclaim_expired()

    assert send_brief(shard, kept, lost, now_ms=shard.now_ms() + 1) == [1, 1]
    assert shard.execute("ZSCORE", shard.key("lease"), lost.key) is None


def test_a_brief_heartbeat_never_shortens_anything(shard: ShardClient) -> None:
    """It may be late, or Redis's clock may have been set back."""
    shard.enqueue()
    shard.heartbeat()
    claim = shard.claim_only(lease_ms=LEASE_MS)
    last_seen_ms, ends = (
        last_heartbeat(shard) or 0,
        shard.execute("ZSCORE", shard.key("lease"), claim.key),
    )

    assert send_brief(shard, claim, now_ms=last_seen_ms - 1000) == [0, 0]
    assert last_heartbeat(shard) == last_seen_ms
    assert shard.execute("ZSCORE", shard.key("lease"), claim.key) == ends


def test_a_repeated_brief_heartbeat_is_not_trusted(shard: ShardClient) -> None:
    """Its reply was lost, perhaps with the server, so a full heartbeat follows."""
    shard.heartbeat()
    moment_ms = (last_heartbeat(shard) or 0) + 1

    assert send_brief(shard, now_ms=moment_ms) == [1]
    assert send_brief(shard, now_ms=moment_ms) == [0]


def test_a_full_heartbeat_corrects_a_time_in_the_future(shard: ShardClient) -> None:
    """If Redis's clock was set back, a silent worker must not stay hidden for long."""
    shard.heartbeat()
    send_brief(shard, now_ms=shard.now_ms() + 3_600_000)

    shard.heartbeat()

    assert (last_heartbeat(shard) or 0) <= shard.now_ms()


def test_a_heartbeat_returns_the_time(shard: ShardClient) -> None:
    """The worker counts on from the time of the heartbeat itself."""
    before_ms = shard.now_ms()

    beaten = shard.heartbeat()

    assert before_ms <= beaten.now_ms <= shard.now_ms()
    assert beaten.now_ms == last_heartbeat(shard)


def test_a_detailed_heartbeat_returns_the_next_expiry(shard: ShardClient) -> None:
    """Without a leader, workers reclaim expired leases of all workers."""
    shard.enqueue()
    shard.enqueue()
    shard.heartbeat(info=b"{}")
    mine = shard.claim_only(lease_ms=1000)
    shard.claim_only(lease_ms=LEASE_MS // 2)

    seen = send_detailed(shard, mine, info=b"{}")

    assert (seen.ok, seen.claims_missing, seen.detailed) == (True, False, True)
    assert 0 < (seen.lease_expires_in_ms or 0) <= LEASE_MS // 2
    assert abs(seen.now_ms - shard.now_ms()) < LEASE_MS


def test_a_detailed_heartbeat_updates_the_info(shard: ShardClient) -> None:
    """Without new info, the old one is kept."""
    shard.heartbeat(info=b'{"succeeded":1}')
    info = shard.key("worker:w1")
    shard.execute("PEXPIRE", info, LEASE_MS)

    assert send_detailed(shard).ok
    assert int(shard.execute("PTTL", info)) > LEASE_MS * 2
    assert send_detailed(shard, info=b'{"succeeded":2}').ok
    assert shard.execute("GET", info) == b'{"succeeded":2}'
    assert int(shard.execute("PTTL", info)) > LEASE_MS * 2


@pytest.mark.parametrize("info", [b"", b"{}"])
def test_a_detailed_heartbeat_does_not_restore_lost_info(shard: ShardClient, info: bytes) -> None:
    """The worker was declared dead; only a full heartbeat lets it rejoin, and counts that."""
    shard.heartbeat(info=b"{}")
    shard.execute("DEL", shard.key("worker:w1"))

    assert not send_detailed(shard, info=info).ok
    assert not shard.execute("EXISTS", shard.key("worker:w1"))


def test_a_detailed_heartbeat_notices_cancels(shard: ShardClient) -> None:
    """It does not say which; a full heartbeat does."""
    shard.enqueue()
    shard.heartbeat(info=b"{}")
    claim = shard.claim_only()
    assert send_detailed(shard, claim).ok

    shard.cancel(claim.id)

    assert not send_detailed(shard, claim).ok


def test_a_detailed_heartbeat_notices_a_clock_that_was_set_back(shard: ShardClient) -> None:
    """The worker counts on from the reply, and a full heartbeat follows."""
    shard.heartbeat(info=b"{}")
    ahead = send_detailed(shard, now_ms=shard.now_ms() + 3_600_000)

    assert ahead.ok
    assert ahead.now_ms <= shard.now_ms()
    assert not send_detailed(shard, now_ms=ahead.now_ms + 1).ok


def test_a_refused_heartbeat_says_nothing() -> None:
    """Redis was full or unreachable."""
    assert read_brief_reply(HeartbeatRequest("w1"), None) == BriefHeartbeatReply(ok=False)
