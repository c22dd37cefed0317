"""The event stream is compact and can be read back exactly."""

from __future__ import annotations

import pytest

from coordq.work.tasks.events.model import EVENTS, add_event, read_entry
from tests.work.shard_client import ShardClient, task_request, task_requests

pytestmark = pytest.mark.integration


def test_all_transitions_of_a_task_are_events(shard: ShardClient) -> None:
    """Each has version, fence and detail."""
    task_id = shard.enqueue("job", queue="q1")
    claim = shard.claim_only(queues="q1")
    shard.finish_one(claim, "retry", delay_ms=1500)

    told = [
        (e.kind, e.subject, e.version, e.fence, e.queue, e.name, e.detail) for e in shard.events()
    ]

    assert told == [
        ("ready", task_id, 1, 0, "q1", "job", ""),
        ("running", task_id, 2, claim.fence, "q1", "job", "w1/1"),
        ("retrying", task_id, 3, claim.fence, "q1", "job", "1500"),
    ]


def test_events_are_in_the_order_of_time(shard: ShardClient) -> None:
    """By Redis's clock."""
    for _ in range(3):
        shard.enqueue()
        shard.claim_only()

    moments = [event.ms for event in shard.events()]

    assert moments == sorted(moments)
    assert abs(moments[-1] - shard.now_ms()) < 60_000


def test_a_batch_takes_few_bytes_and_loses_no_id(shard: ShardClient) -> None:
    """Four bytes per task, if the ids were made in the same millisecond."""
    orders = task_requests(500)
    shard.enqueue_requests(orders)

    entries = shard.execute("XRANGE", shard.key("events"), "-", "+")

    assert [event.subject for event in shard.events()] == [each.id for each in orders]
    moments = len({each.id[:20] for each in orders})
    assert sum(len(entry[1][1]) for entry in entries) < 500 * 5 + 22 * moments
    assert len(entries) <= 9


def test_different_ids_are_written_in_full(shard: ShardClient) -> None:
    """Only neighbours have a short form."""
    orders = [task_request() for _ in range(5)] + [task_request("other") for _ in range(5)]
    strangers = [task_request(id=f"{n:x}" * 22) for n in range(1, 6)]
    strangers = [each for each in strangers if each.id[9:11] == "11"] or strangers[:1]
    shard.audit_at_end = False
    mixed = [*orders[:3], *strangers, *orders[3:]]
    shard.enqueue_requests(mixed)

    assert [event.subject for event in shard.events()] == [each.id for each in mixed]


def test_short_ids_keep_version_and_fence(shard: ShardClient) -> None:
    """They follow the id."""
    shard.enqueue_requests(task_requests(3))
    claims = shard.claim(3).claims

    told = [(e.subject, e.version, e.fence) for e in shard.events() if e.kind == "running"]

    assert told == [(claim.id, 2, claim.fence) for claim in claims]


@pytest.mark.long
def test_the_stream_is_capped(shard: ShardClient) -> None:
    """It is for watching, not for storage."""
    for _ in range(40):
        shard.enqueue_requests([task_request(f"job{n}") for n in range(250)])
        shard.purge(limit=1000)

    assert shard.execute("XLEN", shard.key("events")) < 8192 + 200


def test_events_can_be_added(shard: ShardClient) -> None:
    """For facts that belong to no transition, such as a stalled worker."""
    at = shard.run(add_event(0, "w1/2", "worker-stalled", "silent for\n5 s"))

    (event,) = shard.events()
    assert (event.at, event.kind, event.subject) == (at, "worker-stalled", "w1/2")
    assert event.detail == "silent for 5 s"


def test_every_kind_that_scripts_write_is_listed() -> None:
    """Programs may distinguish all kinds."""
    import re

    from coordq.engine.scripts import read_all

    text = read_all()
    written = set(re.findall(r"event\([\w.]+, '([\w-]+)'", text))
    written |= set(re.findall(r"(?:release_claim|put_back)\(task, [^\n]*?'([\w-]{3,})'", text))

    assert written <= set(EVENTS)
    assert {"running", "requeued", "stale-outcome", "lease-expired", "retrying"} <= written


@pytest.mark.parametrize("fields", [("e", "junk"), ("x", "y", "z", "w"), ("e", "a b\nc")])
def test_unrecognized_entries_are_skipped(shard: ShardClient, fields: tuple[str, ...]) -> None:
    """Another program may have written into the stream."""
    shard.execute("XADD", shard.key("events"), "*", *fields)
    shard.enqueue()

    assert [event.kind for event in shard.events()] == ["ready"]


def test_a_stream_of_the_wrong_type_does_not_stop_tasks(shard: ShardClient) -> None:
    """Events are written if possible, but tasks do not depend on them."""
    shard.execute("SET", shard.key("events"), "junk")
    shard.enqueue()

    assert shard.finish_one(shard.claim_only()) == "ok"

    shard.execute("DEL", shard.key("events"))


def test_an_event_is_plain_json(shard: ShardClient) -> None:
    """For `--json` and the dashboard."""
    task_id = shard.enqueue()
    (event,) = shard.events()

    assert event.to_json() == {
        "at": event.at,
        "ms": event.ms,
        "shard": 0,
        "id": task_id,
        "event": "ready",
        "version": 1,
        "fence": 0,
        "queue": "default",
        "name": "job",
        "detail": "",
    }


def test_a_short_id_needs_the_one_before_it() -> None:
    """`+` and two characters stand for the id of a neighbour."""
    first = "0123456789abcdefghijkl"
    entry = [b"5-0", [b"e", f"ready q job \n{first} +mm +nn,7,9".encode()]]

    told = [(e.subject, e.version, e.fence) for e in read_entry(0, entry)]

    assert told == [(first, 1, 0), (first[:-2] + "mm", 1, 0), (first[:-2] + "nn", 7, 9)]
