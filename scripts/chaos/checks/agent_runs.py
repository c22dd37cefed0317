"""Checks the steps, approvals, output and budgets of `workload.agent_runs`. No I/O.

A result is known to be stored when `ctx.step` has returned it, or a reviewer has found it. A worker
that has lost its claim does not know what later runs store, and may still execute such a step. So
executions are compared by their fences, and not by the clock.

What a killed worker has spent last may never be booked. But a run books its total with each step
that it stores, so all that it had spent until then must count.

The records of writes that a failover lost are taken out one by one, see `lost_records`.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import replace
from itertools import combinations
from typing import Any, Final

from chaos.checks.flows import CRASHED_TOO_OFTEN
from chaos.checks.lost_records import Findings, LostRecords, as_stored
from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.agent_run_history import DELETED_FOR_ROOM, AgentRun, Review, StoredResult
from chaos.history.history import History
from chaos.history.lost_writes import LostWrite
from coordq.base.ids import shard_of

AT_THE_CAP: Final = ("budget-exceeded", "task-failed")
"""The reasons of a run that its budget has stopped, or one of its children."""
BY_FAULTS: Final = (CRASHED_TOO_OFTEN, "wait-expired")
ID_TIME: Final = slice(9)
"""The part of its id that a child has from its parent."""
KEPT_MS: Final = 5000
"""How long a nearly full Redis keeps the journal and the output of a task that has succeeded."""


def check_agent_runs(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks each run together with its children."""
    poisoned = {
        task_id[ID_TIME]
        for task_id, timeline in timelines.items()
        if (timeline.name, timeline.detail) == ("assistant", CRASHED_TOO_OFTEN)
    }
    for root, run in history.agent_runs.items():
        timeline = timelines.get(root, TaskTimeline())
        records = LostRecords()
        rest = _without_lost(history, root, timeline, records)
        deletable_ms = _deletable_from(root, run, timelines) - history.offset_ms
        yield from records.judge(
            root,
            of_all=_check_run(run, timeline, run, deletable_ms),
            of_rest=_check_run(rest, timeline, run, deletable_ms),
        )
        if root[ID_TIME] not in poisoned:
            for evidence in _check_failure(run, timeline):
                yield Violation("failed", root, evidence)


def _deletable_from(root: str, run: AgentRun, timelines: dict[str, TaskTimeline]) -> float:
    """Returns the time from which a nearly full Redis may delete journals and output of a run."""
    ends = {
        task_id: timelines[task_id].ended_ms
        for task_id in (root, *(execution.task_id for execution in run.executions))
        if task_id in timelines and timelines[task_id].ended == "succeeded"
    }
    if root not in ends:
        return math.inf
    # A child on another shard is spared only until its parent releases it.
    remote_ends = [ms for task_id, ms in ends.items() if shard_of(task_id) != shard_of(root)]
    return max(ends[root], min([ends[root], *remote_ends]) + KEPT_MS)


def _check_run(
    run: AgentRun, timeline: TaskTimeline, whole: AgentRun, deletable_ms: float
) -> Findings:
    """`whole` also has the executions under lost claims, which another shard may have booked."""
    for rule, problems in (
        ("step", _check_steps(run)),
        ("approval", _check_approvals(run)),
        ("output", _check_output(run, timeline, deletable_ms)),
        ("budget", _check_spending(replace(run, executions=whole.executions))),
        ("budget", _check_cap(run)),
    ):
        for evidence in problems:
            yield rule, evidence


def _without_lost(
    history: History, root: str, timeline: TaskTimeline, records: LostRecords
) -> AgentRun:
    run = history.agent_runs[root]
    lost = history.lost

    def lost_end(review: Review) -> LostWrite | None:
        saw_real_end = timeline.ended and review.ms + history.offset_ms >= timeline.ended_ms
        return None if saw_real_end else lost.with_event(root, "succeeded", "failed")

    def lost_output(refusal: tuple[int, str]) -> LostWrite | None:
        ms, code = refusal
        if code != "output-lost":
            return lost.creation(root)
        writers = (root, *(execution.task_id for execution in run.executions))
        for task_id in writers:
            for write in lost.all_to_key(f"output:{task_id}", "XADD "):
                if write.ms <= ms + history.offset_ms:
                    return write
        return None

    # Each lost answer makes up for one acceptance of its request.
    answers = {
        request: lost.all_to_key(f"journal:{root}", "HSET ", f'"value":["{request}"')
        for request in run.accepted
    }
    return replace(
        run,
        results=records.remove(run.results, lambda result: _lost_result(history, root, result)),
        executions=records.remove(
            run.executions, lambda execution: lost.claim(execution.task_id, execution.fence)
        ),
        approvals=records.remove(
            run.approvals, lambda approval: lost.journal_entry(root, as_stored(approval.value))
        ),
        accepted=records.remove(run.accepted, lambda request: next(answers[request], None)),
        refusals=records.remove(run.refusals, lost_output),
        reviews=records.remove(run.reviews, lost_end),
    )


def _lost_result(history: History, root: str, result: StoredResult) -> LostWrite | None:
    """Returns the lost write because of which a step's result may be missing."""
    if write := history.lost.journal_entry(result.task_id, as_stored(result.words)):
        return write
    # Spawning on another shard takes two writes. If only the first is lost, the child runs, but its
    # parent does not list it, so that a reviewer cannot find its steps.
    reviews = history.agent_runs[root].reviews
    is_unlisted = any(result.task_id not in review.results for review in reviews)
    if is_unlisted and result.task_id != root:
        return history.lost.to_key(f"spawned:{root}", "HSET ", result.task_id)
    return None


def _first_results(run: AgentRun) -> dict[tuple[str, str], StoredResult]:
    """Returns the earliest known result of each step, by task and step."""
    latest_first = sorted(run.results, key=lambda result: result.ms, reverse=True)
    return {(result.task_id, result.step): result for result in latest_first}


def _check_steps(run: AgentRun) -> Iterator[str]:
    """A step has one result, from a call of its own function, and is not executed after that."""
    stored = _first_results(run)
    executed = {
        (execution.task_id, execution.step, (execution.fence, execution.serial))
        for execution in run.executions
    }
    for task_id, step, words, _ in run.results:
        first = stored[task_id, step]
        if words != first.words:
            yield f"{step} of {task_id} returned {first.words}, and then {words}"
        if (task_id, step, first.origin) not in executed:
            yield f"{step} of {task_id} returned {first.words}, the result of another step"
    for task_id, step, origin in sorted(executed):
        kept = stored.get((task_id, step))
        if kept is not None and origin > kept.origin:
            kept_fence, _ = kept.origin
            fence, _ = origin
            yield f"{step} of {task_id} was stored by fence {kept_fence}, and ran under {fence}"
    for review in run.reviews:
        at_the_end = {(task_id, step) for task_id, step, *_ in review.steps}
        for task_id, step in sorted(stored.keys() - at_the_end):
            yield f"{step} of {task_id} has returned, and is not stored at the end"


def _check_approvals(run: AgentRun) -> Iterator[str]:
    """A request takes one answer, which goes to one call with the proposal that was shown."""
    for request, times in Counter(run.accepted).items():
        if times > 1:
            yield f"{times} answers to request {request} were accepted"
    for number, proposal, value in run.approvals:
        approved = value[1]
        if approved != proposal:
            yield f"call {number} proposed {proposal}, and got the approval of {approved}"
    for approval, other in combinations(run.approvals, 2):
        is_same_call = (approval.number, approval.proposal) == (other.number, other.proposal)
        if is_same_call and approval.value != other.value:
            yield (
                f"call {approval.number} was answered with {approval.value}, and with {other.value}"
            )
        request = approval.value[0]
        if not is_same_call and request == other.value[0]:
            yield f"calls {approval.number} and {other.number} got the approval of {request}"


def _check_output(run: AgentRun, timeline: TaskTimeline, deletable_ms: float) -> Iterator[str]:
    """After the drops, a reader has the words of the stored steps, and those of the last run."""
    if timeline.ended != "failed":  # a dead letter may have been purged
        for ms, code in run.refusals:
            if code != DELETED_FOR_ROOM or ms < deletable_ms:
                yield f"its reader was told {code}"
    for review in run.reviews:
        read = _apply_drops(review)
        expected = {(task_id, step): words for task_id, step, words, _ in review.steps}
        expected |= {(task_id, ""): words for task_id, words in review.results.items()}
        # a task that has failed keeps the chunks of what it has not completed
        expected |= {key: [] for key in read if key not in expected and key[0] in review.results}
        for (task_id, step), words in expected.items():
            if (chunks := read[task_id, step]) != list(enumerate(words)):
                yield f"{step or 'the handler'} of {task_id} emitted {words}; {chunks} was read"


def _apply_drops(review: Review) -> defaultdict[tuple[str, str], list[tuple[int, Any]]]:
    """The chunks with their indexes, by task and step."""
    read = defaultdict[tuple[str, str], list[tuple[int, Any]]](list)
    for kind, task_id, step, index, chunk in review.items:
        if kind == "chunk":
            read[task_id, step].append((index, chunk))
        else:
            chunks = read[task_id, step]
            read[task_id, step] = [(number, text) for number, text in chunks if number < index]
    return read


def _check_spending(run: AgentRun) -> Iterator[str]:
    """The budget has what was spent up to the last stored step of each run, and nothing twice."""
    stored = _first_results(run)
    booked_until = Counter[tuple[str, int]]()
    for result in stored.values():
        fence, serial = result.origin
        booked_until[result.task_id, fence] = max(booked_until[result.task_id, fence], serial)
    booked = (
        execution
        for execution in run.executions
        if execution.serial <= booked_until[execution.task_id, execution.fence]
    )
    at_least = sum(execution.cost for execution in booked)
    at_most = sum(execution.cost for execution in run.executions)
    costs = {(execution.task_id, execution.step): execution.cost for execution in run.executions}
    for review in run.reviews:
        if not at_least <= review.spent <= at_most:
            yield f"its budget counts {review.spent:g} units, and not {at_least} to {at_most}"
        for task_id, step, _, cost in review.steps:
            if cost != costs.get((task_id, step), cost):
                yield f"{step} of {task_id} cost {costs[task_id, step]}, and has {cost:g} stored"


def _check_cap(run: AgentRun) -> Iterator[str]:
    """No step begins that was called when the stored steps had used up the budget."""
    stored = _first_results(run)
    costs = {(execution.task_id, execution.step): execution.cost for execution in run.executions}
    for execution in run.executions:
        cap = max(cap for ms, cap in run.caps if ms <= execution.began_ms)
        spent = sum(
            costs.get(key, 0) for key, first in stored.items() if first.ms < execution.called_ms
        )
        if spent >= cap:
            yield (
                f"{execution.step} of {execution.task_id} began "
                f"when {spent} of {cap} units were spent"
            )


def _check_failure(run: AgentRun, timeline: TaskTimeline) -> Iterator[str]:
    """Apart from crashes, only its budget stops a run, and only when that is used up."""
    if timeline.ended == "failed" and timeline.detail not in BY_FAULTS:
        spent = sum(execution.cost for execution in run.executions)
        cap = min(cap for _, cap in run.caps)
        if timeline.detail not in AT_THE_CAP or spent < cap:
            yield f"research failed: {timeline.detail}, with {spent} of {cap} units spent"
