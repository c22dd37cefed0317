"""Events and reports of the leader."""

from __future__ import annotations

from coordq.fleet.supervisor.calls import add_leader_events, get_leader_reports, set_leader_report
from coordq.work.tasks.events.model import Event
from tests.work.shard_client import ShardClient


def test_events_carry_the_epoch_as_their_fence(shard: ShardClient) -> None:
    """They show which leader wrote them."""
    shard.run(
        add_leader_events(
            0, 17, [("worker-suspect", "w1", "no heartbeat for 5.2s"), ("worker-dead", "w2", "")]
        )
    )

    said = [(each.kind, each.subject, each.detail, each.fence) for each in shard.events()]
    assert said == [
        ("worker-suspect", "w1", "no heartbeat for 5.2s", 17),
        ("worker-dead", "w2", "", 17),
    ]


def test_a_writer_that_does_not_lead_has_no_epoch(shard: ShardClient) -> None:
    """Such as a fleet spawner."""
    shard.execute("SET", shard.key("epoch"), 9)

    shard.run(add_leader_events(0, None, [("process-started", "web", "2 workers")]))

    assert [(each.kind, each.fence) for each in shard.events()] == [("process-started", 0)]


def test_any_subject_and_detail_can_be_read_back(shard: ShardClient) -> None:
    """White space in subjects becomes "-", details become one line."""
    names = ["host.example-1", "x" * 60, "x" * 60 + "y", "a b,c", "x" * 60, ""]

    shard.run(
        add_leader_events(0, 1, [("worker-joined", name, f"about\n{name}") for name in names])
    )

    def of(event: Event) -> tuple[str, str]:
        return event.subject, event.detail

    assert [of(event) for event in shard.events()] == [
        ("host.example-1", "about host.example-1"),
        ("x" * 60, "about " + "x" * 60),
        ("x" * 60 + "y", "about " + "x" * 60 + "y"),
        ("a-b-c", "about a b,c"),
        ("x" * 60, "about " + "x" * 60),
        ("-", "about"),
    ]


def test_a_foreign_key_in_place_of_the_stream_loses_only_events(shard: ShardClient) -> None:
    """The leader has other things to do."""
    shard.execute("SET", shard.key("events"), "junk")

    shard.run(add_leader_events(0, 1, [("worker-joined", "w1", "")]))

    assert shard.execute("GET", shard.key("events")) == b"junk"


def test_reports_expire(shard: ShardClient) -> None:
    """What a former leader reported last must not pass for the present state."""
    shard.run(set_leader_report(1, "rates", {"done": 3}, 60_000))
    shard.run(set_leader_report(1, "fleet", {"known": 2}, 60_000))
    shard.execute("PEXPIRE", shard.key("report:fleet"), 0)

    assert shard.run(get_leader_reports()) == {"rates": {"done": 3}}
    assert shard.run(get_leader_reports("fleet")) == {}
