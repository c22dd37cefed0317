"""tasks/append_output stores progress and log lines of running tasks, with limits."""

from __future__ import annotations

import pytest

from coordq.work.journal.model import WriteLabel
from coordq.work.journal.output.calls import OutputPosition, read_output
from coordq.work.tasks.calls.task_data import LINE_MAX, append_output, clip
from tests.work.journal.output_helpers import emit_call
from tests.work.shard_client import ShardClient


def log(shard: ShardClient, task_id: str) -> list[str]:
    """The log lines of a task."""
    return [line.decode() for line in shard.execute("LRANGE", shard.key(f"log:{task_id}"), 0, -1)]


def test_lines_and_progress_are_stored_in_order(shard: ShardClient) -> None:
    """Readers see them."""
    task_id = shard.enqueue()
    member = shard.claim_only().key

    assert shard.run(append_output(member, progress={"at": 1}, lines=["a", "b"]))
    assert shard.run(append_output(member, lines=["c"]))

    assert log(shard, task_id) == ["a", "b", "c"]
    assert shard.task(task_id).progress == {"at": 1}


def test_a_late_report_is_refused(shard: ShardClient) -> None:
    """The worker has lost its claim, and another one reports for the task."""
    task_id = shard.enqueue()
    claim = shard.claim_only()
    shard.expire_leases(claim)
    shard.reclaim_expired()
    shard.claim_only(claimant="w2/1:a")
    before = shard.dump()

    assert not shard.run(append_output(claim.key, progress={"at": 9}, lines=["late"]))
    assert shard.dump() == before
    assert log(shard, task_id) == []


def test_only_the_last_thousand_lines_are_kept(shard: ShardClient) -> None:
    """A verbose task must not fill Redis."""
    task_id = shard.enqueue()
    member = shard.claim_only().key
    for start in range(0, 1200, 200):
        shard.run(append_output(member, lines=[str(start + n) for n in range(200)]))

    assert log(shard, task_id) == [str(n) for n in range(200, 1200)]


def test_log_and_progress_expire(shard: ShardClient) -> None:
    """A day after the last report."""
    task_id = shard.enqueue()
    shard.run(append_output(shard.claim_only().key, progress={"at": 1}, lines=["a"]))

    for key in ("log", "progress"):
        assert 86_000 < shard.execute("TTL", shard.key(f"{key}:{task_id}")) <= 86_400


def test_a_long_line_is_cut_with_a_note() -> None:
    """Readers see that something is missing."""
    assert clip("x" * LINE_MAX) == "x" * LINE_MAX
    assert clip("x" * (LINE_MAX + 5)) == "x" * LINE_MAX + "... (5 more characters)"


def test_half_a_surrogate_pair_does_not_stop_a_log(shard: ShardClient) -> None:
    """Output of programs is not always valid text."""
    task_id = shard.enqueue()
    shard.run(append_output(shard.claim_only().key, lines=["bad \ud800 text"]))

    assert log(shard, task_id) == ["bad ? text"]


def test_a_task_whose_record_is_gone_emits_nothing(shard: ShardClient) -> None:
    """Nothing would delete its output."""
    shard.audit_at_end = False
    held = shard.claim_by_id(shard.enqueue())
    shard.execute("DEL", shard.key(f"t:{held.id}"))

    assert not shard.run(emit_call(held.key, WriteLabel(1), "", 0, b"1"))
    assert shard.keys_of_task(held.id) == []


def test_output_of_another_type_is_a_gap(shard: ShardClient) -> None:
    """A reader must not take it for a task that has said nothing."""
    shard.audit_at_end = False
    task_id = shard.enqueue()
    shard.execute("SET", shard.key(f"output:{task_id}"), "junk")

    assert shard.run(read_output("me", [OutputPosition(task_id, 0, "", -1)])) == [
        ("gap", -1, [], 0)
    ]


def test_the_newest_chunk_stays_however_large_it_is(
    shard: ShardClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only older ones make room, so a reader that keeps up misses nothing."""
    monkeypatch.setattr("coordq.work.journal.output.calls.OUTPUT_MAX", 1)
    held = shard.claim_by_id(shard.enqueue())

    shard.run(emit_call(held.key, WriteLabel(1), "", 0, b"1"))

    ((state, _, items, _),) = shard.run(read_output("me", [OutputPosition(held.id, 0, "", -1)]))
    assert (state, len(items)) == ("r", 1)
