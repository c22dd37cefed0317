"""Checks the shared plan by the final state of its replicas.

In each round a replica increments a counter named by a new key, then the total, then adds the key
as a label and as a field. Of a round that no sync acknowledged, any first part may have arrived.

A missing edit is excused only if a lost write has it, and its replica was killed before it could
send it again. Nothing excuses counting or reporting twice.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.history.state_history import TOTAL, FinalReplica
from chaos.workload.shared_state import PLAN


def check_plans(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Yields the violations of `converged`, `edit-lost`, `increment` and `conflict`."""
    state = history.state
    yield from _not_in_sync(history)
    if not state.replicas:
        return
    different = {replica.digest: replica for replica in state.replicas}.values()
    if len(different) > 1:
        evidence = ", ".join(f"{replica.name} has {replica.digest}" for replica in state.replicas)
        yield Violation("converged", "plan", evidence)
    for replica in different:
        yield from _lost_edits(history, replica)
        yield from _increments(replica)
    reports = Counter[str]()
    for replica in state.replicas:
        reports |= Counter(replica.conflicts)
    for key, times in reports.items():
        if times > 1:
            yield Violation("conflict", key, f"the loss of this write is reported {times} times")


def _not_in_sync(history: History) -> Iterator[Violation]:
    for producer in sorted(history.state.unfinished):
        evidence = "it has not read the plan and the memory after the last fault: see its log"
        yield Violation("converged", f"producer-{producer}", evidence)
    for events in history.events.values():
        for event in events:
            if event.kind == "plan-diverged":
                yield Violation("converged", event.subject, f"{event.at}: {event.detail}")


def _lost_edits(history: History, final: FinalReplica) -> Iterator[Violation]:
    acknowledged = {sync.replica: sync.rounds for sync in history.state.syncs}
    survivors = {replica.name for replica in history.state.replicas}
    counted = {key for key, value in final.counters.items() if value}
    parts = {"increment": counted, "label": set(final.labels), "field": set(final.fields)}
    for writer, rounds in acknowledged.items():
        for number in range(1, rounds + 1):
            key = f"{writer}-{number}"
            if missing := [name for name, keys in parts.items() if key not in keys]:
                evidence = f"it was acknowledged, and {final.name} lacks its {', '.join(missing)}"
                # A replica that has stored a later edit had the chance to repeat this one.
                could_repeat = writer in survivors or f"{writer}-{rounds}" in parts["field"]
                edit = history.lost.to_key(f"plan-deltas:{PLAN}", f'{key}"')
                yield Violation("edit-lost", key, evidence, None if could_repeat else edit)


def _increments(final: FinalReplica) -> Iterator[Violation]:
    counters = dict(final.counters)
    total = counters.pop(TOTAL, 0)
    for key, value in counters.items():
        if value > 1:
            yield Violation("increment", key, f"1 was added once, and {final.name} has {value}")
    at_least = len(final.labels)
    at_most = len(counters)
    if not at_least <= total <= at_most:
        evidence = f"{final.name} has {total} after {at_least} to {at_most} increments"
        yield Violation("increment", TOTAL, evidence)
