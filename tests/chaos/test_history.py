"""What is recorded is complete: journals, the fenced resource, streams read to the end."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from threading import Barrier, Thread

import pytest

import coordq
from chaos.checks.flows import EXPECTED_ENDS, TASKS_PER_FLOW
from chaos.history.final_state import read_final_state
from chaos.history.history import read_history
from chaos.history.journal import Journal, lines
from chaos.system import process_tree
from chaos.workload.fenced_resource import FencedResource
from chaos.workload.flows import FlowProducer, sample_flow
from chaos.workload.handlers import Recorder
from chaos.workload.tasks import LIMITS, SHARES, planned_tasks
from coordq import Client
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

EVENT = ("event", "5-0", "ready", "1k7unajoj0064rnikppl00", 1, 0, "default", "quick", "")


def test_an_incomplete_line_is_ignored(tmp_path: Path) -> None:
    """Half a line proves nothing."""
    path = tmp_path / "one.journal"
    journal = Journal(path)
    journal.write("enqueued", "a", "quick", "-", 1)
    with path.open("a") as file:
        file.write("enqueued\tb\tqui")

    assert [line[1] for line in lines(path)] == ["a"]


def test_a_producer_draws_the_same_tasks_again() -> None:
    """After a restart it continues where it was, and a seed can be repeated."""
    first, again = (planned_tasks(3, 0, producers=2, lease_s=2.0) for _ in range(2))

    assert [next(first) for _ in range(50)] == [next(again) for _ in range(50)]


def test_a_producer_draws_every_kind_of_task() -> None:
    """A kind of task that is never enqueued is never tested."""
    drawn = planned_tasks(3, 0, producers=2, lease_s=2.0)
    tasks = [next(drawn) for _ in range(3000)]

    assert {"quick", "sleep", "blocking", "fenced", "flaky", "failing", "snoozer"} <= set(SHARES)
    for option in ("delay", "unique", "timeout", "priority", "max_attempts", "limits"):
        assert any(option in task.options for task in tasks), option
    assert any(task.cancel for task in tasks)
    counted = {limit for task in tasks for limit in task.options.get("limits", ())}
    counted |= {limit for task in tasks for limit in task.args.get("limits", ())}
    assert {limit.partition(":")[0] for limit in counted} == set(LIMITS)


# -- flows -----------------------------------------------------------------------------------------


class ProducerKilled(BaseException):
    """Ends a producer between two calls."""


class DyingJournal(Journal):
    """Its producer dies when Redis has taken a flow, before it has the answer."""

    def write(self, *fields: object) -> None:
        """Adds a line, unless it is the one for the flow."""
        if fields[0] == "flow-submitted":
            raise ProducerKilled
        super().write(*fields)


def test_a_restarted_producer_repeats_its_last_flow(
    redis_url: str, namespace: str, tmp_path: Path
) -> None:
    """It cannot know how far the flow came; with the same ids there is only one flow."""
    plan_file = tmp_path / "producer-0-flow"
    first, next_one = (
        DyingJournal(tmp_path / "producer-0-1.journal"),
        tmp_path / "producer-0-2.journal",
    )
    with coordq.connect(redis_url, namespace=namespace) as client:
        with pytest.raises(ProducerKilled):
            FlowProducer(plan_file, first, set()).keep_up(client, 1, share=0.1)
        records = read_history(tmp_path).flows
        assert [one.acknowledged for one in records.values()] == [False]

        restarted = FlowProducer(plan_file, Journal(next_one), set())
        restarted.keep_up(client, 1, share=0.1)
        assert [view.id for view in client.flows.list()] == list(records)
        assert [one.acknowledged for one in read_history(tmp_path).flows.values()] == [True]

        last = FlowProducer(plan_file, Journal(next_one), set(records))
        last.keep_up(client, 2 * TASKS_PER_FLOW * 9, share=0.1)
        assert len(client.flows.list()) == 2


def test_the_checker_knows_every_task_of_the_flow() -> None:
    """The checker knows an end for each task of the flow, and for no other."""
    assert {node.key for node in sample_flow().compile().nodes} == set(EXPECTED_ENDS)


# -- what is left ----------------------------------------------------------------------------------


def test_the_final_state_is_read(redis_url: str, namespace: str) -> None:
    """A check of the wrong keys would find nothing, and no violation."""
    with coordq.connect(redis_url, namespace=namespace) as client:
        client.limits.set("permits", concurrency=1)
        ids = [
            client.tasks.enqueue("sleep", limits=["permits:1"], unique=f"k{n}").id for n in range(2)
        ]
        flow = client.flows.run(sample_flow())
        ShardClient(client.engine, 0).claim(9, served=("sleep",))

        rest = read_final_state(client.engine)

    assert rest.limit_permits == {"permits:1": ids[:1]}
    assert [entry[:22] for entry in rest.waiting_for_limits["permits:1"]] == ids[1:]
    assert {rest.open_tasks[one] for one in ids} == {"running", "ready"}
    assert sorted(rest.unique_keys.values()) == ids
    assert [member[:22] for member in rest.leases] == ids[:1]
    assert list(rest.open_flows) == [flow.id]
    assert rest.counters[0]["default"]["running"] == 1


# -- the resource ----------------------------------------------------------------------------------


@pytest.fixture
def resource(tmp_path: Path) -> Iterator[FencedResource]:
    """An empty resource."""
    opened = FencedResource(tmp_path / "resource")
    yield opened
    opened.close()


def test_the_resource_refuses_an_old_fence(resource: FencedResource) -> None:
    """A worker that was stopped for too long can do no harm outside either."""
    resource.announce(7, 20)

    assert resource.apply(7, 10) == "refused"
    assert resource.announce(7, 10) == "refused"
    assert resource.apply(7, 20) == "applied"


def test_the_resource_makes_a_write_once(resource: FencedResource) -> None:
    """The second run learns that the first one has written."""
    assert [resource.apply(7, 10), resource.apply(7, 20)] == ["applied", "known"]
    assert resource.apply(8, 5) == "applied"


# -- histories -------------------------------------------------------------------------------------


def test_events_lost_by_a_failover_leave_the_history(tmp_path: Path) -> None:
    """The history contains only what Redis still has; lost events are kept for the fences.

    The stream is read again from its oldest entry: a server may have died before anybody had read
    what it wrote.
    """
    journal = Journal(tmp_path / "tail-0.journal")
    for at in ("1-0", "5-0", "9-0"):
        journal.write("event", at, *EVENT[2:])
    journal.write("rewind", "5-0")
    for at in ("5-0", "6-0", "12-0"):
        journal.write("event", at, *EVENT[2:])

    history = read_history(tmp_path)

    assert [event.at for event in history.events[0]] == ["1-0", "5-0", "6-0", "12-0"]
    assert [[event.at for event in lost] for lost in history.rolled_back_events[0]] == [["9-0"]]


def test_events_that_were_not_read_again_after_a_failover_are_a_gap(tmp_path: Path) -> None:
    """Otherwise they would count as lost, and their tasks as breaking every rule."""
    journal = Journal(tmp_path / "tail-0.journal")
    for at in ("1-0", "5-0", "6-0", "9-0"):
        journal.write("event", at, *EVENT[2:])
    journal.write("rewind", "5-0")
    journal.write("event", "6-0", *EVENT[2:])

    assert read_history(tmp_path).gaps == ["shard 0: from 5-0 to 6-0"]


def test_a_traceback_in_a_log_is_part_of_the_history(tmp_path: Path) -> None:
    """Otherwise a process that was restarted after a bug would go unnoticed."""
    (tmp_path / "worker-1.log").write_text(
        "warning: all is well\nTraceback (most recent call last):\n  File x\nValueError: bad\nbye\n"
    )

    assert read_history(tmp_path).tracebacks == [("worker-1", "ValueError: bad")]


def test_a_logged_traceback_counts_unless_a_handler_raised_it(tmp_path: Path) -> None:
    """The workload's handlers fail on purpose."""
    trace = "  | Traceback (most recent call last):\n  |   File x\n  | ValueError:"
    (tmp_path / "worker-1.log").write_text(
        f"task a (b) failed on attempt 1 of 3\n{trace} planned\nthe executor failed\n{trace} bad\n"
    )

    assert read_history(tmp_path).tracebacks == [("worker-1", "ValueError: bad")]


def test_a_gap_is_part_of_the_history(tmp_path: Path) -> None:
    """Nothing can be concluded from events that were not read."""
    Journal(tmp_path / "tail-0.journal").write("gap", "5-0", "9-0")

    assert len(read_history(tmp_path).gaps) == 1


def start_tailer(url: str, namespace: str, path: Path) -> subprocess.Popen[bytes]:
    """Starts a tailer of shard 0."""
    module = "chaos.history.event_tailer"
    command = [sys.executable, "-m", module, url, namespace, "0", str(path)]
    return subprocess.Popen(command, env=process_tree.environment())


def test_a_tailer_reads_to_the_end(redis_url: str, namespace: str, tmp_path: Path) -> None:
    """After SIGTERM it first reads what is left, so the last events are never missing."""
    path = tmp_path / "tail-0.journal"
    with coordq.connect(redis_url, namespace=namespace) as client:
        client.tasks.enqueue_many([("one", {})] * 300)
        tailer = start_tailer(redis_url, namespace, path)
        wait_until(lambda: path.exists() and len(list(lines(path))) >= 300, what="300 events")
        client.tasks.enqueue_many([("two", {})] * 300)
        tailer.send_signal(signal.SIGTERM)

        assert tailer.wait(60) == 0
    records = list(lines(path))
    assert [line[7] for line in records] == ["one"] * 300 + ["two"] * 300


def freeze(tailer: subprocess.Popen[bytes], client: Client) -> None:
    """Freezes a tailer, after Redis has answered everything that it had asked."""
    tailer.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, tailer.pid, os.WSTOPPED | os.WNOWAIT)
    for _ in range(2):  # before the second Redis has read all that had come before the first
        client.engine.execute(0, "PING")


@pytest.mark.long
def test_a_tailer_records_a_gap(redis_url: str, namespace: str, tmp_path: Path) -> None:
    """The stream is trimmed: a late reader must not take the rest for the whole."""
    path = tmp_path / "tail-0.journal"
    with coordq.connect(redis_url, namespace=namespace) as client:
        client.tasks.enqueue("one")
        tailer = start_tailer(redis_url, namespace, path)
        wait_until(lambda: path.exists() and list(lines(path)), what="the first event")
        freeze(tailer, client)
        client.tasks.enqueue("two")
        client.tasks.enqueue("three")
        key = f"cq:{{{namespace}.0}}:events"
        client.engine.execute(0, "XTRIM", key, "MAXLEN", 1)
        tailer.send_signal(signal.SIGCONT)
        wait_until(lambda: any(line[0] == "gap" for line in lines(path)), what="the gap")
        tailer.send_signal(signal.SIGTERM)
        tailer.wait(60)

    records = [line[0] if line[0] == "gap" else line[7] for line in lines(path)]
    assert records == ["one", "gap", "three"]


def test_a_tailer_starts_again_after_a_rollback(
    redis_url: str, namespace: str, tmp_path: Path
) -> None:
    """Its last entry is gone, as after a failover; what is left is read a second time."""
    path, key = tmp_path / "tail-0.journal", f"cq:{{{namespace}.0}}:events"
    with coordq.connect(redis_url, namespace=namespace) as client:
        client.tasks.enqueue("one")
        client.tasks.enqueue("two")
        tailer = start_tailer(redis_url, namespace, path)
        wait_until(lambda: path.exists() and len(list(lines(path))) == 2, what="two events")
        client.engine.execute(0, "XDEL", key, list(lines(path))[1][1])
        client.tasks.enqueue("three")
        tailer.send_signal(signal.SIGTERM)
        tailer.wait(60)

    history = read_history(tmp_path)
    assert ([event.name for event in history.events[0]], history.gaps) == (["one", "three"], [])


def test_threads_of_a_process_share_its_journal(tmp_path: Path) -> None:
    """With the begin and end of a run in two files, their order would be unknown."""
    recorder, together = Recorder(tmp_path), Barrier(8)

    def open_it() -> None:
        together.wait(60)
        assert recorder.journal.path.exists()

    threads = [Thread(target=open_it) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)

    assert len(list(tmp_path.glob("run-*.journal"))) == 1
