"""Read-only mode: no task is accepted or started, and running tasks go on."""

from __future__ import annotations

import pytest

from coordq.engine.call import as_text
from coordq.errors import ReadOnly, StaleEpoch
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.work.tasks.calls.read_only import TTL_MS, end_read_only, parse_read_only, set_read_only
from tests.work.shard_client import ShardClient, claim_request, task_request, task_requests

pytestmark = pytest.mark.integration


def make_read_only(
    shard: ShardClient, *, epoch: int | None = None, reason: str = "rack 3 is moved"
) -> bool:
    """Make the shard read-only."""
    return bool(shard.run(set_read_only(shard.shard, by="ada", reason=reason, epoch=epoch)))


def test_no_task_is_enqueued(shard: ShardClient) -> None:
    """The error says who made it read-only, why, and what to do; nothing is changed."""
    make_read_only(shard)
    before = shard.dump()

    for attempt in (
        shard.enqueue,
        lambda: shard.enqueue(on_full="shed"),
        lambda: shard.enqueue_requests(task_requests(3)),
    ):
        with pytest.raises(ReadOnly, match=r"set by operator ada: rack 3 is moved"):
            attempt()

    assert shard.dump() == before


def test_the_error_carries_its_facts(shard: ShardClient) -> None:
    """A program must not parse the message."""
    make_read_only(shard, epoch=7)

    with pytest.raises(ReadOnly) as refused:
        shard.enqueue()

    facts = refused.value.facts
    assert (facts["by"], facts["who"], facts["reason"]) == ("leader", "ada", "rack 3 is moved")
    assert abs(shard.now_ms() - facts["since_ms"]) < 60_000
    assert (refused.value.code, refused.value.exit_code) == ("read-only", 5)


@pytest.mark.parametrize("on_full", ["wait", "reject", "force", "shed"])
def test_forced_tasks_are_enqueued(shard: ShardClient, on_full: str) -> None:
    """They wait until the fleet is writable again."""
    make_read_only(shard)

    shard.enqueue(force=True, on_full=on_full)
    shard.enqueue_requests([*task_requests(2, force=True, on_full=on_full)], on_full=on_full)

    assert shard.queue().ready == 3
    assert shard.claim(3).claims == ()


def test_no_task_is_claimed(shard: ShardClient) -> None:
    """Neither by a claim, nor by id, nor with a finish."""
    held, other = shard.enqueue(), shard.enqueue()
    claim = shard.claim_only()
    assert claim.id == held
    make_read_only(shard)

    assert shard.claim(1).claims == ()
    with pytest.raises(ReadOnly):
        shard.claim_by_id(other)
    finished = shard.finish(then=claim_request(1))
    assert finished.claimed.claims == ()
    assert shard.state(other) == "ready"


def test_running_tasks_go_on(shard: ShardClient) -> None:
    """Heartbeats, finishes, releases, cancels and queries work."""
    ids = [shard.enqueue() for _ in range(4)]
    done, given_back, unwanted = shard.claim(3).claims
    make_read_only(shard)

    assert shard.heartbeat().held == 3
    assert shard.finish_one(done) == "ok"
    assert shard.release(given_back) == 1
    shard.cancel(unwanted.id)
    assert shard.heartbeat().cancelled == {unwanted.key}
    assert shard.finish_one(unwanted, "cancelled") == "ok"
    assert [shard.state(one) for one in ids] == ["succeeded", "ready", "cancelled", "ready"]


def test_a_claim_whose_reply_was_lost_is_repeated(shard: ShardClient) -> None:
    """It was granted before, so the worker holds it."""
    shard.enqueue()
    first = shard.claim(1, nonce="n").claims
    make_read_only(shard)

    assert shard.claim(1, nonce="n").claims == first


def test_a_refused_claim_is_repeated_every_second(shard: ShardClient) -> None:
    """It has used up a wake-up marker, and the end of the mode does not walk the queues."""
    shard.enqueue_requests(task_requests(3))
    make_read_only(shard)

    refused = shard.claim(3)
    assert shard.run(end_read_only(0))

    assert (refused.next_due_ms, refused.is_held_back, refused.more) == (1000, True, False)
    assert len(shard.claim(3).claims) == 3
    shard.enqueue()


def test_setting_it_twice_changes_nothing(shard: ShardClient) -> None:
    """The first reply may have been lost."""
    assert make_read_only(shard)
    assert not make_read_only(shard)
    assert shard.run(end_read_only(0))
    assert not shard.run(end_read_only(0))


def test_what_a_leader_sets_expires(shard: ShardClient) -> None:
    """A leader that has gone must not stop a queue for ever; what an operator sets lasts."""
    make_read_only(shard, epoch=7)
    leaders = shard.execute("PTTL", shard.key("read-only"))
    shard.run(end_read_only(0, epoch=7))
    make_read_only(shard)

    assert 0 < leaders <= TTL_MS
    assert shard.execute("PTTL", shard.key("read-only")) == -1


@pytest.mark.parametrize(("epoch", "is_forced"), [(None, True), (7, False)])
def test_only_an_operator_keeps_a_shard_writable_without_a_majority(
    shard: ShardClient, epoch: int | None, *, is_forced: bool
) -> None:
    """After a leader has ended the mode, the next loss of the majority must begin it again."""
    make_read_only(shard, epoch=7)
    shard.execute("HSET", shard.key("store-binding"), "id", "store")

    shard.run(end_read_only(0, epoch=epoch))

    assert shard.execute("HEXISTS", shard.key("store-binding"), "forced") == is_forced


def test_a_leader_does_not_end_what_an_operator_set(shard: ShardClient) -> None:
    """Nor does it replace it by its own, which would expire."""
    make_read_only(shard)

    assert not shard.run(end_read_only(0, epoch=7))
    assert not make_read_only(shard, epoch=7, reason="a minority")

    mode = parse_read_only(shard.engine.execute_text(0, "GET", shard.key("read-only")))
    assert mode is not None
    assert (mode.by_operator, mode.reason) == (True, "rack 3 is moved")


def test_an_operator_ends_what_a_leader_set(shard: ShardClient) -> None:
    """The operator decides."""
    make_read_only(shard, epoch=7)

    assert shard.run(end_read_only(0))
    shard.enqueue()


def test_renewing_it_keeps_the_start_time(shard: ShardClient) -> None:
    """People want to know how long it has lasted."""
    make_read_only(shard, epoch=7)
    first = parse_read_only(shard.engine.execute_text(0, "GET", shard.key("read-only")))
    make_read_only(shard, epoch=7, reason="still a minority")
    second = parse_read_only(shard.engine.execute_text(0, "GET", shard.key("read-only")))

    assert first is not None
    assert second is not None
    assert second.since_ms == first.since_ms
    assert second.reason == "still a minority"


def test_a_stale_leader_sets_nothing(shard: ShardClient) -> None:
    """Its view of the fleet is as old as its epoch."""
    shard.run(publish_epoch(0, 9))

    with pytest.raises(StaleEpoch):
        make_read_only(shard, epoch=8)
    with pytest.raises(StaleEpoch):
        shard.run(end_read_only(0, epoch=8))
    shard.enqueue()


@pytest.mark.parametrize("text", [b"", b"x", b"operator soon ada", b"\xff \xff"])
def test_an_unreadable_value_still_stops_work(shard: ShardClient, text: bytes) -> None:
    """The key exists; its text is only for people."""
    shard.execute("SET", shard.key("read-only"), text)

    assert parse_read_only(as_text(text)) is not None
    with pytest.raises(ReadOnly):
        shard.enqueue_request(task_request())


@pytest.mark.parametrize(
    ("by", "role"),
    [("operator", "an operator"), ("leader", "the leader"), ("voters", "a process of the fleet")],
)
def test_the_mode_says_who_has_set_it(by: str, role: str) -> None:
    """That decides who can end it."""
    mode = parse_read_only(f"{by} 7 ada a reason")

    assert mode is not None
    assert (mode.role, mode.to_json()["by"]) == (role, by)
