"""Checks deliveries: who receives a message, in which order, and how many wait. No I/O.

A message that one process handles may be given to another one only after it was released, or after
its visibility timeout, which begins no earlier than its publication. Within one process and group a
critical message comes before everything that was published after it. A broadcast misses no process.
Both follow from the order in which a process begins with its messages, which is the order of
delivery.

The channel of the bursts has a small capacity. A message certainly lies there from its
acknowledgement to the publisher until the end of its successful run.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from math import inf
from typing import Final

from chaos.checks.lost_deliveries import lost_delivery
from chaos.checks.message_order import CRITICAL, MessageOrder
from chaos.checks.messages import runs_of
from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.bus_history import AcknowledgedMessage, ListenerRun
from chaos.history.history import History
from chaos.history.lost_writes import LostWrite
from chaos.workload.listeners import (
    BURST_CAPACITY,
    BURST_TOPIC,
    FANOUT,
    FANOUT_TOPIC,
    IN_THREADS,
    OVERTAKE_MS,
    PRODUCER_MAILBOX,
    SLOW,
    UNORDERED,
)

HELD_TO_END: Final = ("done", "failed")
"""Outcomes of runs whose process existed, and held the message, to the end."""
SINGLE_LINE_GROUPS: Final = frozenset({UNORDERED, "@ada", "@dan", *IN_THREADS})
"""Unordered groups whose messages wait in one line in each process. The producers' own mailboxes do
too."""


def check_deliveries(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks who received messages, and when."""
    yield from _concurrent(history)
    yield from _priority(history)
    yield from _missed_broadcasts(history)
    yield from _capacity(history)


def _concurrent(history: History) -> Iterator[Violation]:
    """Finds messages that a second process received while the first still had them."""
    bus = history.bus
    for (group, message_id), runs in runs_of(bus).items():
        message = bus.messages.get(message_id) or bus.turns.get(message_id)
        if message is None or len(runs) == 1:
            continue
        runs.sort(key=lambda run: run.began_ms)
        for index, run in enumerate(runs):
            for other in runs[index + 1 :]:
                if other.began_ms >= message.requested_ms + history.visibility_s * 1000:
                    break
                if _still_held(run, other):
                    evidence = (
                        f"{group} delivered it to {other.process} while {run.process} still had it"
                    )
                    cause = lost_delivery(history, run, runs) or lost_delivery(history, other, runs)
                    yield Violation("concurrent", message_id, evidence, cause)


def _still_held(run: ListenerRun, other: ListenerRun) -> bool:
    at_work = run.outcome in HELD_TO_END and other.began_ms < run.ended_ms
    return at_work and run.process != other.process


def _priority(history: History) -> Iterator[Violation]:
    """Finds critical messages that were delivered after messages that were published later."""
    bus = history.bus
    critical: list[tuple[ListenerRun, AcknowledgedMessage]] = []
    others: list[tuple[tuple[str, str, int], int, int]] = []
    for run in bus.runs:
        message = bus.messages.get(run.id)
        if message is None or not _has_single_line(run.group) or _is_redelivery(history, run):
            continue
        if message.priority == CRITICAL:
            critical.append((run, message))
        else:
            others.append(((run.process, run.group, run.shard), message.requested_ms, run.began_ms))
    order = MessageOrder(others)
    for run, message in critical:
        later_ms = order.first_run_after(
            (run.process, run.group, run.shard), message.ms + OVERTAKE_MS
        )
        if later_ms < run.began_ms:
            evidence = f"{run.group} received it after what was published {OVERTAKE_MS} ms later"
            yield Violation("priority", run.id, evidence, lost_delivery(history, run))


def _is_redelivery(history: History, run: ListenerRun) -> bool:
    """Whether the group had the message before. One that was given back keeps its attempt."""
    returned_ms = history.bus.returned_ms.get((run.group, run.id), inf)
    return run.attempt > 1 or returned_ms <= run.began_ms


def _has_single_line(group: str) -> bool:
    return group in SINGLE_LINE_GROUPS or group.startswith(PRODUCER_MAILBOX)


def _missed_broadcasts(history: History) -> Iterator[Violation]:
    """Finds processes that missed a broadcast although they received a later one."""
    streams: dict[str, list[tuple[int, str, AcknowledgedMessage]]] = defaultdict(list)
    for message_id, message in history.bus.messages.items():
        if message.channel == FANOUT_TOPIC:
            streams[message.stream].append((message.requested_ms, message_id, message))
    received_by: dict[str, dict[str, ListenerRun]] = defaultdict(dict)
    for run in history.bus.runs:
        if run.group.startswith(FANOUT):
            received_by[run.process].setdefault(run.id, run)
    for published in streams.values():
        published.sort()
        for process, runs in received_by.items():
            yield from _missed(history, process, published, runs)


def _missed(
    history: History,
    process: str,
    published: list[tuple[int, str, AcknowledgedMessage]],
    runs: dict[str, ListenerRun],
) -> Iterator[Violation]:
    """Finds broadcasts that one process missed after its first one.

    If the process lived to the end it must have all of them. Otherwise only those before the last
    one that it received early enough: a delivery whose reply was lost would have come again by
    then.
    """
    began = [run.began_ms for run in runs.values()]
    began_ms = min(began)
    early_enough_ms = max(began) - 2 * history.visibility_s * 1000
    is_alive = next(iter(runs.values())).pid in history.live_pids
    received = [
        requested_ms
        for requested_ms, message_id, _ in published
        if message_id in runs and runs[message_id].began_ms < early_enough_ms
    ]
    until_ms = received[-1] if received and not is_alive else 0
    first = bisect_left(published, (began_ms + 1, "", AcknowledgedMessage("", "", 0, 0, 0)))
    for _, message_id, message in published[first:]:
        if message_id in runs or not (is_alive or message.ms < until_ms):
            continue
        evidence = f"{process} did not receive it, but a later one"
        cause = history.lost.publication(message_id) or _lost_group(history, runs, message)
        yield Violation("message", message_id, evidence, cause)


def _lost_group(
    history: History, runs: dict[str, ListenerRun], missed: AcknowledgedMessage
) -> LostWrite | None:
    """The lost creation of the group through which a process had received everything before."""
    earlier = [run for run in runs.values() if run.began_ms < missed.requested_ms]
    for creation in history.lost.all_to_key("bus:groups", "HSET ", FANOUT):
        for group in re.findall(rf"bus:groups ({FANOUT}:\S+)", " ".join(creation.commands)):
            if earlier and all(_came_through(history, run, group, creation) for run in earlier):
                return creation
    return None


def _came_through(history: History, run: ListenerRun, group: str, creation: LostWrite) -> bool:
    """Whether the server that created a group gave it the message of this run."""
    return any(
        write.until_ms == creation.until_ms and f" {group} " in command
        for write in history.lost.deliveries(run.id, run.group, run.attempt)
        for command in write.commands
    )


def _capacity(history: History) -> Iterator[Violation]:
    """Finds the moment at which the channel of the bursts held more than its capacity."""
    ended = dict[str, int]()
    for run in history.bus.runs:
        if run.group == SLOW and run.outcome == "done":
            ended[run.id] = min(run.ended_ms, ended.get(run.id, run.ended_ms))
    changes: list[tuple[int, int, str]] = []
    for message_id, message in history.bus.messages.items():
        if history.lost.publication(message_id):
            continue  # it takes no room on the new primary
        if message.channel == BURST_TOPIC and ended.get(message_id, 0) > message.ms:
            changes += (message.ms, 1, message_id), (ended[message_id], -1, message_id)
    waiting = 0
    for _, change, message_id in sorted(changes):
        waiting += change
        if waiting > BURST_CAPACITY:
            evidence = (
                f"{waiting} messages wait in {BURST_TOPIC}, whose capacity is {BURST_CAPACITY}"
            )
            yield Violation("capacity", message_id, evidence)
            return
