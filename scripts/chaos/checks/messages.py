"""Checks messages, by what producers and listeners recorded. No I/O.

No stream records acknowledgements, so they have to be deduced. A worker settles a
message with the first call after the handler, and the same call asks for more messages. So when a
process receives a message that was published after the end of a run, a call has returned that was
executed after that end. When it then receives one that was published after that, the
acknowledgement is certainly in Redis. In the same way, a process that receives a new message before
an old one was given the old one after the new one was published. This decides whether something was
delivered after its acknowledgement, and not when a handler ran: in a process that was stopped, a
run may begin long after its delivery, and nobody can prevent that.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Final

from chaos.checks.lost_deliveries import lost_acknowledgement, lost_delivery
from chaos.checks.message_order import CRITICAL, MessageOrder
from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.bus_history import BusHistory, ListenerRun
from chaos.history.history import History
from chaos.history.lost_writes import LostWrite
from chaos.workload.listeners import FANOUT, IN_THREADS, ORDERED, groups_for
from chaos.workload.polls import POLL_MAILBOXES
from chaos.workload.teams import TEAM_GROUPS
from coordq.base.ids import created_ms

CALLS_TO_REDIS: Final = 3
"""After so many calls of its process an acknowledgement is in Redis; one more than necessary."""
CRASHED: Final = "crashed: "
FAILURES: Final = ("exception: ", "too many deliveries", CRASHED)
"""How the reasons of dead letters begin: a handler failed, or workers died."""
CRASH_EVENTS: Final = frozenset({"crashed", "lease-expired"})
CRASH_NOTICED_MS: Final = 5000
"""The leases of a dead process may expire after its messages were given up."""


def check_messages(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks what was published, and how it was handled."""
    runs = runs_of(history.bus)
    yield from _lost(history, runs)
    yield from _dead_letters(history, runs)
    yield from _left_behind(history)
    yield from _never_sent(history)
    yield from _out_of_order(history, runs)
    yield from _redelivered(history, runs)


def runs_of(bus: BusHistory) -> dict[tuple[str, str], list[ListenerRun]]:
    """Returns the runs by group and message."""
    runs: dict[tuple[str, str], list[ListenerRun]] = defaultdict(list)
    for run in bus.runs:
        runs[run.group, run.id].append(run)
    return runs


def _lost(history: History, runs: dict[tuple[str, str], list[ListenerRun]]) -> Iterator[Violation]:
    for message_id, message in history.bus.messages.items():
        cause = history.lost.publication(message_id)
        groups = groups_for(message.channel)
        if groups and message.receivers != len(groups):
            evidence = f"it was taken for {message.receivers} of the groups {', '.join(groups)}"
            yield Violation("message", message_id, evidence)
        for group in groups:
            done = any(run.outcome == "done" for run in runs.get((group, message_id), ()))
            if not done and (group, message_id) not in history.final_state.bus.dead_letters:
                evidence = (
                    f"{group} has neither handled it nor made it a dead letter, in {message.stream}"
                )
                yield Violation("message", message_id, evidence, cause)


def _dead_letters(
    history: History, runs: dict[tuple[str, str], list[ListenerRun]]
) -> Iterator[Violation]:
    for (group, message_id), reason in history.final_state.bus.dead_letters.items():
        if group in TEAM_GROUPS.values():  # see `jobs`
            if not reason.startswith(("budget-exceeded", CRASHED)):
                yield Violation("message", message_id, f"{group} has given it up: {reason}")
            continue
        if group in POLL_MAILBOXES:  # their runs are not recorded, and fail only with their worker
            if not (reason.startswith(CRASHED) and _has_crash(history, group, message_id)):
                yield Violation("answer", message_id, f"{group} has given it up: {reason}")
        elif (group, message_id) not in runs and not group.startswith(FANOUT):
            evidence = f"no handler of {group} has seen it, and it is a dead letter: {reason}"
            yield Violation("unread", message_id, evidence)
        if not reason:
            yield Violation(
                "message", message_id, f"{group} has a dead letter of it without a reason"
            )
        elif not reason.startswith(FAILURES):
            evidence = f"{group} has a dead letter of it for an unexpected reason: {reason}"
            yield Violation("message", message_id, evidence)


def _has_crash(history: History, group: str, message_id: str) -> bool:
    """Whether the events show that a process died between a message and its dead letter."""
    sent_ms = created_ms(message_id)
    until_ms = history.final_state.bus.given_up_ms.get((group, message_id), 0) + CRASH_NOTICED_MS
    return any(
        event.kind in CRASH_EVENTS and sent_ms <= event.ms <= until_ms
        for events in history.events.values()
        for event in events
    )


def _left_behind(history: History) -> Iterator[Violation]:
    final = history.final_state.bus
    for state, streams in (("in flight in", final.in_flight), ("ready for", final.ready_streams)):
        for group, entries in streams.items():
            for entry in entries:
                yield Violation("message", entry, f"it is still {state} {group} at the end")
    for stream, amount in final.entries.items():
        if amount:
            yield Violation("message", stream, f"{amount} entries are still there")


def _never_sent(history: History) -> Iterator[Violation]:
    bus = history.bus
    written = {turn.id for turns in history.final_state.bus.transcripts.values() for turn in turns}
    for run in bus.runs:
        if run.id not in bus.attempted and run.id not in bus.turns and run.id not in written:
            evidence = f"{run.group} received it, and nobody has sent it"
            cause = history.lost.publication(run.id)
            yield Violation("message", run.id, evidence, cause)


def _out_of_order(
    history: History, runs: dict[tuple[str, str], list[ListenerRun]]
) -> Iterator[Violation]:
    """An ordered group handles the messages of one producer and stream one by one, in order.

    A message that a failover has lost is left out. The new primary does not know it, and
    delivers the next ones while a worker still handles it.
    """
    streams: dict[tuple[str, str], list[str]] = defaultdict(list)
    # a producer that was started again has several journals, which are read in any order
    for message_id, message in sorted(
        history.bus.messages.items(), key=lambda item: item[1].requested_ms
    ):
        if ORDERED in groups_for(message.channel) and not history.lost.publication(message_id):
            streams[message.producer, message.stream].append(message_id)
    for (_, stream), ids in streams.items():
        for message_id, evidence, cause in find_out_of_order(
            [runs.get((ORDERED, message_id), []) for message_id in ids], history
        ):
            yield Violation("message", message_id, f"{evidence}, to {ORDERED} in {stream}", cause)


def find_out_of_order(
    series: Iterable[Sequence[ListenerRun]], history: History
) -> Iterator[tuple[str, str, LostWrite | None]]:
    """Yields the messages that were delivered before the previous one was handled."""
    ended_ms = 0
    previous: ListenerRun | None = None
    for runs in series:
        if not runs:
            continue  # lost or dead before any run, which other rules report
        first = min(runs, key=lambda run: run.began_ms)
        if previous and first.began_ms < ended_ms:
            evidence = (
                f"it came {ended_ms - first.began_ms} ms before {previous.id} had been handled"
            )
            cause = lost_acknowledgement(history, previous, first.began_ms)
            yield first.id, evidence, cause or _lost_early_delivery(history, runs, ended_ms)
        ends = [run.ended_ms for run in runs if run.outcome == "done"]
        if ends:
            ended_ms = max(ended_ms, min(ends))
            previous = first


def _lost_early_delivery(
    history: History, runs: Sequence[ListenerRun], due_ms: int
) -> LostWrite | None:
    """The lost delivery of a turn that had another number on the old primary.

    Its sender got no reply there, and repeated the call with the same id on the new primary.
    """
    early, *others = (run for run in runs if run.began_ms < due_ms)
    if others or not history.lost.publication(early.id):
        return None
    return lost_delivery(history, early, runs)


def _redelivered(
    history: History, runs: dict[tuple[str, str], list[ListenerRun]]
) -> Iterator[Violation]:
    """Finds messages that were delivered after their group had acknowledged them."""
    order = _read_order(history.bus)
    for (group, message_id), group_runs in runs.items():
        done = list(_acknowledged(group_runs)) if len(group_runs) > 1 else []
        acknowledged_ms = min((_in_redis(order, run) for run in done), default=inf)
        for run in group_runs:
            next_ms = order.first_run_after((run.process, group, run.shard), acknowledged_ms)
            if next_ms < run.began_ms:
                evidence = (
                    f"{group} received it in attempt {run.attempt}, after it had acknowledged it"
                )
                before = [other for other in done if _in_redis(order, other) < run.began_ms]
                cause = _explain_redelivery(history, run, before, group_runs)
                yield Violation("redelivered", message_id, evidence, cause)


def _explain_redelivery(
    history: History, run: ListenerRun, before: list[ListenerRun], runs: list[ListenerRun]
) -> LostWrite | None:
    """Either none of the acknowledgements before has counted, or a replaced primary delivered."""
    # Redis ignores the acknowledgement of a delivery that it does not know.
    causes = [
        lost_acknowledgement(history, done, run.began_ms) or lost_delivery(history, done, runs)
        for done in before
    ]
    return causes[0] if causes and all(causes) else lost_delivery(history, run, runs)


def count_proven(bus: BusHistory) -> tuple[int, int]:
    """Counts the runs that ended well, and those whose acknowledgement certainly reached Redis."""
    order = _read_order(bus)
    done = [run for run in bus.runs if run.outcome == "done"]
    return len(done), sum(_in_redis(order, run) < inf for run in done)


def _acknowledged(runs: Sequence[ListenerRun]) -> Iterator[ListenerRun]:
    """Yields the runs whose end was an acknowledgement.

    A thread that ends while its run is told to stop does not notice: the message is released then,
    and comes again as the same delivery.
    """
    times = Counter(run.attempt for run in runs)
    for run in runs:
        if run.outcome == "done" and (run.group not in IN_THREADS or times[run.attempt] == 1):
            yield run


def _in_redis(order: MessageOrder, run: ListenerRun) -> float:
    """Returns when the acknowledgement of a run was certainly in Redis."""
    moment: float = run.ended_ms
    if run.group in IN_THREADS:  # the worker notices the end when it begins the next message
        moment = order.first_run_after((run.process, run.group, run.shard), moment)
    for _ in range(CALLS_TO_REDIS):
        moment = order.first_run_after((run.process, "", run.shard), moment)
    return moment


def _read_order(bus: BusHistory) -> MessageOrder:
    """Reads what each process received from each shard, in total and by group.

    A critical message starts before those of its group that the process has received earlier, so
    it says nothing about when those were received.
    """
    return MessageOrder(
        ((run.process, group, run.shard), message.requested_ms, run.began_ms)
        for run in bus.runs
        if (message := bus.messages.get(run.id) or bus.turns.get(run.id)) is not None
        for group in ("", run.group)
        if not (group and message.priority == CRITICAL)
    )
