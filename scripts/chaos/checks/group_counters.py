"""Compares the counters of consumer groups with what was published and delivered. No I/O.

A group counts acknowledgements and dead letters in the script that makes them. When nothing is
left, their sum is the number of messages that the group was meant to receive: each ended once. It
also counts deliveries and redeliveries; no message may know of more deliveries than that. A counter
of ended messages must be short by exactly those that failovers have lost. One of deliveries may be
short by the lost attempts that handlers have counted.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.history.lost_writes import LostWrite
from chaos.workload.listeners import PARTICIPANTS, groups_for
from chaos.workload.polls import POLL_MAILBOXES
from chaos.workload.teams import TEAM_GROUPS


def check_group_counters(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks the counters of each group."""
    expected, ids = _expected(history)
    kept = {message_id for write in history.lost.writes for message_id in write.published_again}
    last_attempts = _last_attempts(history)
    for group, figures in history.final_state.bus.counters.items():
        ended = figures["handled"] + figures["dead"]
        if ended != expected[group] and group not in {*POLL_MAILBOXES, *TEAM_GROUPS.values()}:
            evidence = (
                f"{expected[group]} messages were for it, and {ended} have ended: "
                + ", ".join(f"{name} {amount}" for name, amount in figures.items())
            )
            lost = list(filter(None, map(history.lost.publication, ids[group] - kept)))
            cause = lost[0] if expected[group] - ended == len(lost) else None
            yield Violation("group-counters", group, evidence, cause)
        delivered = figures["taken"] + figures["again"]
        attempts = last_attempts[group].total()
        if attempts > delivered:
            evidence = f"its messages were delivered {attempts} times, and it counted {delivered}"
            lost = list(_lost_attempts(history, group, last_attempts[group]))
            # A delivery that no handler saw is counted too, so this can only be a bound.
            cause = lost[0] if attempts - delivered <= len(lost) else None
            yield Violation("group-counters", group, evidence, cause)


def _lost_attempts(history: History, group: str, last: Counter[str]) -> Iterator[LostWrite]:
    """Yields a write for each lost attempt, from a message's last one back to one that survived."""
    for message_id, last_attempt in last.items():
        for attempt in range(last_attempt, 0, -1):
            writes = history.lost.deliveries(message_id, group, attempt)
            if not writes:
                break
            yield writes[0]


def _expected(history: History) -> tuple[Counter[str], dict[str, set[str]]]:
    """Returns how many messages and turns there were for each group, and the messages' ids.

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
    return expected, ids


def _last_attempts(history: History) -> dict[str, Counter[str]]:
    """How often each message was delivered according to its runs, by group."""
    last = defaultdict[str, Counter[str]](Counter)
    for run in history.bus.runs:
        last[run.group][run.id] = max(run.attempt, last[run.group][run.id])
    return last
