"""Redis at maxmemory: new tasks are refused, but running ones continue, end, and free memory."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tests.work.tasks.audit.planted_limit_errors
import tests.work.tasks.audit.planted_wait_errors  # noqa: F401 - they register their errors
from coordq.engine.sync_engine import open_engine
from coordq.errors import CoordqError, RedisFull
from coordq.work.flows.status import causes
from coordq.work.flows.status.calls import cleanup
from coordq.work.journal.calls import checkpoint
from coordq.work.tasks._sync.signals import send_signal
from coordq.work.tasks.calls.heartbeat import watch_leases
from coordq.work.tasks.calls.queries import notify_on_completion
from coordq.work.tasks.queues.calls import set_queue_options
from tests.servers import Server
from tests.work.flows.flow_client import FlowClient, node
from tests.work.replay.waits.wait_helpers import resolve, send_signal_page, suspend, wait
from tests.work.shard_client import ERROR, ShardClient, claim_request, task_request
from tests.work.tasks.audit.planted_errors import (
    PLANTED_ERRORS,
    fill_shard,
    found_errors,
    run_audit,
)

ROOM = 3_000_000


@pytest.fixture(scope="module")
def shared(each_binary: Path) -> Iterator[Server]:
    """A server of each version, since these define "full" differently."""
    with Server(each_binary, maxmemory_policy="noeviction") as server:
        yield server


@pytest.fixture
def server(shared: Server) -> Iterator[Server]:
    """The server, with free memory before and after the test."""
    yield shared
    drain(shared)


@pytest.fixture
def shard(server: Server, namespace: str) -> Iterator[ShardClient]:
    """The operations on it; audited after the test."""
    with open_engine(server.url, namespace=namespace) as engine:
        shard = ShardClient(engine)
        yield shard
        shard.audit()


def fill(server: Server) -> None:
    """Use up all memory."""
    server.config(maxmemory="1")


def drain(server: Server) -> None:
    """Free memory again."""
    server.config(maxmemory="0")


@pytest.mark.integration
@pytest.mark.parametrize("mode", ["wait", "reject", "force", "shed"])
@pytest.mark.parametrize(
    "options", [{}, {"delay": 60}, {"unique": "u"}, {"unique": "u", "unique_for": 60}]
)
def test_an_enqueue_is_refused_and_changes_nothing(
    server: Server, shard: ShardClient, mode: str, options: dict[str, Any]
) -> None:
    """It has an error of its own, so a service can reduce its load."""
    shard.enqueue()
    before = shard.dump()
    fill(server)

    with pytest.raises(RedisFull) as caught:
        shard.enqueue_request(task_request("job", {"text": "x" * 3000}, **options), on_full=mode)

    assert caught.value.code == "redis-full"
    after = shard.dump()
    del after[shard.key("short-of-memory")]
    assert after == before


def test_a_batch_is_refused_and_changes_nothing(server: Server, shard: ShardClient) -> None:
    """Even if a part of it would have fitted."""
    fill(server)

    with pytest.raises(RedisFull):
        shard.enqueue_requests([task_request() for _ in range(100)])

    assert set(shard.keys_of_shard()) == {shard.key("meta"), shard.key("short-of-memory")}


@pytest.mark.parametrize("kind", ["succeeded", "retry", "failed", "snooze", "release", "cancelled"])
def test_every_outcome_is_committed(server: Server, shard: ShardClient, kind: str) -> None:
    """Finished work is never lost because Redis is full."""
    shard.enqueue(unique="u", reply_to="me", total_timeout=100)
    claim = shard.claim_only()
    fill(server)

    assert shard.finish_one(claim, kind, ERROR, delay_ms=60_000) == "ok"


def test_a_signal_that_wakes_nobody_is_rejected(server: Server, shard: ShardClient) -> None:
    """Such signals stay for a day, so they would take Redis ever further beyond its limit."""
    send_signal(shard.engine, "paid.1", "card", ttl=None, nonce="first")
    fill(server)

    with pytest.raises(RedisFull):
        send_signal(shard.engine, "paid.2", "card", ttl=None, nonce="second")
    send_signal(shard.engine, "paid.1", "card", ttl=None, nonce="first")
    send_signal(shard.engine, "paid.2", "card", ttl=0, nonce="third")


def test_handlers_can_wait_and_are_woken(server: Server, shard: ShardClient) -> None:
    """A wait frees a slot, and its end lets a task end that uses memory."""
    running = shard.enqueue("child")
    ending = shard.claim_by_id(running)
    kinds = [
        wait("tasks", ids=(running,)),
        wait("approval"),
        wait("signal", name="go"),
        wait("time"),
    ]
    held = [shard.claim_by_id(shard.enqueue("waiter")) for _ in kinds]
    fill(server)

    for claim, what in zip(held, kinds, strict=True):
        assert suspend(shard, claim, what, timeout_ms=60_000) == "ok"
    shard.finish_one(ending)
    resolve(shard, held[1].id)
    assert send_signal_page(shard, "go").woken == 1
    drain(server)
    shard.make_due(f"z{held[3].id}")  # by hand, which would be refused
    fill(server)
    shard.promote()

    assert [shard.state(claim.id) for claim in held] == ["ready"] * 4


def test_a_checkpoint_is_stored(server: Server, shard: ShardClient) -> None:
    """It replaces the one before, so it cannot fill the machine."""
    shard.enqueue()
    claim = shard.claim_only()
    fill(server)

    assert shard.run(checkpoint(claim.key, b"1"))

    shard.finish_one(claim)


def test_ended_flows_are_deleted(server: Server, shard: ShardClient) -> None:
    """Nothing frees more memory; stuck flows are reported, too."""
    flows = FlowClient(shard)
    over, held_up = flows.start(node("a")), flows.start(node("b", name="exotic"))
    flows.end("a")
    shard.execute("ZADD", shard.key("flows:ended"), 1, over.id)
    moved = int(shard.execute("ZSCORE", shard.key("flows:open"), held_up.id))
    fill(server)

    assert shard.run(cleanup(0)).flows == 1
    assert shard.run(causes.mark_stuck(held_up.id, moved, causes.Blocker("sign", "words")))


def test_claims_continue(server: Server, shard: ShardClient) -> None:
    """Running tasks frees memory."""
    for _ in range(3):
        shard.enqueue("job", {"text": "x" * 3000})
    fill(server)

    first = shard.claim_only()
    done = shard.finish(then=claim_request())
    third = shard.claim_only()

    assert len({first.id, third.id, *(each.id for each in done.claimed.claims)}) == 3


def test_a_claim_by_id_continues(server: Server, shard: ShardClient) -> None:
    """Like any claim."""
    task_id = shard.enqueue()
    fill(server)

    assert shard.claim_by_id(task_id).id == task_id


def test_due_tasks_are_promoted(server: Server, shard: ShardClient) -> None:
    """They need no more memory when they are ready."""
    task_id = shard.enqueue(delay=60)
    shard.make_due(task_id)
    fill(server)

    assert shard.claim_only().id == task_id


def test_a_claim_without_tasks_is_no_error(server: Server, shard: ShardClient) -> None:
    """Idle workers stay idle."""
    fill(server)

    assert shard.claim(10).claims == ()


def test_heartbeats_continue(server: Server, shard: ShardClient) -> None:
    """Leases are extended, and a new worker can join, since it helps."""
    shard.enqueue()
    shard.claim_only()
    shard.heartbeat()
    fill(server)

    assert shard.heartbeat().held == 1
    assert shard.heartbeat(worker="fresh", info=b'{"slots":1}').known
    assert shard.run(watch_leases(0)) > 0


def test_expired_and_released_claims_return(server: Server, shard: ShardClient) -> None:
    """A crash while Redis is full loses nothing."""
    shard.enqueue()
    shard.enqueue()
    expired, crashed = shard.claim(2).claims
    shard.expire_leases(expired)
    fill(server)

    assert shard.reclaim_expired().count == 1
    assert shard.release(crashed, reason="crash") == 1


def test_cancel_purge_requeue_and_delete_continue(server: Server, shard: ShardClient) -> None:
    """An operator must be able to free memory."""
    waiting, running, dead = (
        shard.enqueue(),
        shard.enqueue(priority="critical"),
        shard.enqueue(priority="high"),
    )
    assert shard.claim_only().id == running
    shard.finish_one(shard.claim_only(), "failed")
    shard.enqueue()
    fill(server)

    assert shard.cancel(waiting).state.value == "cancelled"
    assert shard.cancel(running).requested
    assert shard.purge() == (1, False)
    assert shard.requeue(dead) == ["ok"]
    shard.cancel(dead)
    assert shard.delete(dead) == 1


def test_settings_can_be_changed(server: Server, shard: ShardClient) -> None:
    """For example to pause the queue that fills Redis."""
    fill(server)

    assert shard.run(set_queue_options(0, "default", paused=True)).paused


def test_results_can_be_waited_for(server: Server, shard: ShardClient) -> None:
    """Clients that wait do not fill Redis."""
    task_id = shard.enqueue()
    fill(server)

    assert shard.run(notify_on_completion([task_id], reply_to="me")) == [None]
    shard.finish_one(shard.claim_only())
    assert shard.execute("LLEN", shard.key("reply-list:me")) == 1


def test_reads_continue(server: Server, shard: ShardClient) -> None:
    """Operators can see what happens."""
    task_id = shard.enqueue()
    fill(server)

    assert shard.state(task_id) == "ready"
    assert shard.queue().ready == 1


def enqueue_until_full(shard: ShardClient) -> None:
    """Enqueue tasks until Redis refuses one."""
    for _ in range(10_000):
        shard.enqueue("job", {"text": "x" * 10_000})


def collect_garbage(server: Server) -> None:
    """Redis 8 counts Lua's garbage as used memory, and there can be more of it than ROOM."""
    server.ask("EVAL", "collectgarbage()", "0")


def test_after_draining_there_is_room_again(server: Server, shard: ShardClient) -> None:
    """With a real limit: fill it with tasks, be refused, run them, and be accepted."""
    collect_garbage(server)
    used = int(shard.execute("INFO", "memory").split(b"used_memory:")[1].split(b"\r\n")[0])
    server.config(maxmemory=str(used + ROOM))
    with pytest.raises(RedisFull):
        enqueue_until_full(shard)
    assert 100 < shard.queue().ready < 400
    while claims := shard.claim(100).claims:
        for claim in claims:
            assert shard.finish_one(claim, "failed") == "ok"
            shard.delete(claim.id)
    collect_garbage(server)

    shard.enqueue("job", {"text": "x" * 10_000})

    drain(server)


def test_a_namespace_can_be_opened_again(
    server: Server, shard: ShardClient, namespace: str
) -> None:
    """A worker that restarts helps to free memory."""
    shard.enqueue()
    fill(server)

    with open_engine(server.url, namespace=namespace) as engine:
        assert ShardClient(engine).claim_only().attempt == 1


@pytest.mark.integration
def test_a_new_namespace_is_refused_with_a_message(
    server: Server, shard: ShardClient, namespace: str
) -> None:
    """Not with a traceback."""
    fill(server)
    assert shard.claim(1).claims == ()

    with pytest.raises(CoordqError):
        open_engine(server.url, namespace=f"{namespace}-2", redis_timeout_s=0.1).close()


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED_ERRORS)
def test_errors_are_repaired(server: Server, shard: ShardClient, name: str) -> None:
    """A repair may be what frees memory, so it does not wait."""
    expected = PLANTED_ERRORS[name](shard, fill_shard(shard))
    fill(server)

    found = run_audit(shard)

    assert found_errors(found) == [expected]
    assert run_audit(shard).findings == []
