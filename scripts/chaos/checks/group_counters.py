"""Compares the counters of consumer groups with what was published and delivered. No I/O.

A group counts acknowledgements and dead letters in the script that makes them. When nothing is
left, their sum is the number of messages that the group was meant to receive: each ended once. It
also counts deliveries and redeliveries; no message may know of more deliveries than that. After a
failover the counters are whatever survived, and prove nothing.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.workload.listeners import PARTICIPANTS, groups_for
from chaos.workload.polls import POLL_MAILBOXES


def check_group_counters(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks the counters of each group."""
    if history.rollbacks:
        return
    expected = _expected(history)
    attempts = _attempts(history)
    for group, figures in history.final_state.bus.counters.items():
        ended = figures["handled"] + figures["dead"]
        if ended != expected[group] and group not in POLL_MAILBOXES:
            evidence = (
                f"{expected[group]} messages were for it, and {ended} have ended: "
                + ", ".join(f"{name} {amount}" for name, amount in figures.items())
            )
            yield Violation("group-counters", group, evidence)
        delivered = figures["taken"] + figures["again"]
        if attempts[group] > delivered:
            evidence = (
                f"its messages were delivered {attempts[group]} times, and it counted {delivered}"
            )
            yield Violation("group-counters", group, evidence)


def _expected(history: History) -> Counter[str]:
    """Returns how many messages and turns there were for each group.

    A message that Redis took without the producer learning it is known from those who received it.
    """
    ids: dict[str, set[str]] = defaultdict(set)
    for message_id, message in history.bus.messages.items():
        for group in groups_for(message.channel):
            ids[group].add(message_id)
    turns = [
        turn
        for session_id, transcript in history.final_state.bus.transcripts.items()
        if session_id not in history.orders.polls
        for turn in transcript
    ]
    turn_ids = {turn.id for turn in turns}
    for run in history.bus.runs:
        if run.id not in turn_ids:
            ids[run.group].add(run.id)
    for group, message_id in history.final_state.bus.dead_letters:
        if message_id not in turn_ids:
            ids[group].add(message_id)
    expected = Counter({group: len(group_ids) for group, group_ids in ids.items()})
    for name in PARTICIPANTS:
        expected[f"@{name}"] += sum(turn.speaker != name for turn in turns)
    return expected


def _attempts(history: History) -> Counter[str]:
    """How often the messages of each group were delivered, by their last runs."""
    last: dict[tuple[str, str], int] = defaultdict(int)
    for run in history.bus.runs:
        last[run.group, run.id] = max(run.attempt, last[run.group, run.id])
    total = Counter[str]()
    for (group, _), attempt in last.items():
        total[group] += attempt
    return total
