"""Checks the jobs of `workload.teams` against the ledger that their members have kept. No I/O.

A call is known to be stored when its `ctx.step` has returned. As in `agent_runs`, executions of a
step are compared by their fences, since a worker that has lost its claim may still execute one.

Bills and the streams of ended jobs give way when Redis is full. So that fault excuses a bill that
is too low, and a stream that says it is lost. It never excuses a stream with a silent gap.

These rules know nothing of lost writes, so runs without durability have no teams.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from chaos.checks.flows import CRASHED_TOO_OFTEN
from chaos.checks.repeats import CUTS, DRAINS, FREEZES, KILLS, SILENCES, Faults
from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.history.team_history import (
    CHUNKS_PER_CALL,
    CLEAN_UP,
    DURABLE,
    SPEAKERS,
    LedgerCall,
    Team,
    TeamTurn,
)
from chaos.workload.teams import DELIVERY_TASK, TEAM_GROUPS
from coordq.base.ids import created_ms

STOP_MS: Final = 2000
"""How long after a cancel a paid call may still begin."""
REPORT_MS: Final = 2000
"""How long a process may take to report spending that no step has stored."""
AWAY: Final = FREEZES | CUTS | SILENCES
FULL: Final = frozenset({"redis-full"})


def check_jobs(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks each job with all its members."""
    faults = Faults(history)
    given_up_ms = _unrecorded_deliveries(history, timelines)
    for job, team in history.teams.items():
        check = _JobCheck(job, team, timelines, faults, history.offset_ms)
        for rule, problems in (
            ("job-member", check.members()),
            ("job-budget", check.budget(round(history.visibility_s * 1000))),
            ("job-cancel", check.cancel()),
            ("job-bill", check.bill()),
            ("job-stream", check.stream()),
            ("job-delivery", check.deliveries(given_up_ms)),
            ("job-delivery", check.steps(durable=True)),
            ("step", check.steps(durable=False)),
        ):
            for evidence in dict.fromkeys(problems):
                yield Violation(rule, job, evidence)


def _unrecorded_deliveries(history: History, timelines: dict[str, TaskTimeline]) -> list[int]:
    """Returns the times of the messages that crashes ended before the durable listener ran."""
    recorded = {member.id for team in history.teams.values() for member in team.members}
    tasks = [
        task_id
        for task_id, timeline in timelines.items()
        if (timeline.name, timeline.detail) == (DELIVERY_TASK, CRASHED_TOO_OFTEN)
        if task_id not in recorded
    ]
    letters = history.final_state.bus.dead_letters
    messages = [message_id for group, message_id in letters if group == TEAM_GROUPS[DURABLE]]
    return [created_ms(one) for one in (*tasks, *messages)]


class _JobCheck:
    """The rules for one job. Each yields the evidence of its violations."""

    def __init__(
        self,
        job: str,
        team: Team,
        timelines: dict[str, TaskTimeline],
        faults: Faults,
        offset_ms: int,
    ) -> None:
        self._job = job
        self._team = team
        self._timelines = timelines
        self._faults = faults
        self._offset_ms = offset_ms
        self._stored = {call.id: call for call in team.calls if call.id in team.stored}
        self._by_turn = defaultdict[TeamTurn, list[LedgerCall]](list)
        for call in sorted(team.calls, key=lambda call: call.ms):
            self._by_turn[call.turn].append(call)
        self._was_full = self._has_met(FULL, 0, team.began_ms, team.reviewed_ms)

    def members(self) -> Iterator[str]:
        """Every member sees the ID and the tenant of its job."""
        for turn, member_id, job, tenant in self._team.members:
            if (job, tenant) != (self._job, self._team.tenant):
                yield f"{turn}, {member_id}, saw job {job!r} and tenant {tenant!r}"

    def budget(self, visibility_ms: int) -> Iterator[str]:
        """A job stops at its budget and not before it. Only a fault makes it repeat a call."""
        team = self._team
        kinds = AWAY | KILLS | DRAINS | FULL
        cut_off = sum(
            # A message may wait in a stopped process, and run there after its next delivery.
            any(
                self._has_met(kinds, pid, call.ms - visibility_ms, again.ms)
                for pid in (call.pid, again.pid)
            )
            for calls in self._by_turn.values()
            for call, again in pairwise(calls)
        )
        if len(team.calls) - cut_off > team.budget + SPEAKERS:
            yield (
                f"{SPEAKERS} speakers made {len(team.calls)} calls with a budget of {team.budget}, "
                f"and faults cut off {cut_off}"
            )
        for member in team.members if len(team.calls) < team.budget else ():
            if self._timelines.get(member.id, TaskTimeline()).detail == "budget-exceeded":
                yield f"{member.id} was stopped after {len(team.calls)} of {team.budget} calls"

    def cancel(self) -> Iterator[str]:
        """Only clean-up is paid for later than two seconds after a cancel, and all tasks end."""
        cancelled_ms = self._team.cancelled_ms
        if cancelled_ms is None:
            return
        for call in self._team.calls:
            late_ms = self._connected_ms(call.pid, cancelled_ms, call.ms)
            if late_ms > STOP_MS and call.turn.number != CLEAN_UP:
                yield f"{call.turn} began {late_ms} ms after the cancel, not counting faults"
        for member in self._team.members:
            if member.id in self._timelines and not self._timelines[member.id].ended:
                yield f"{member.id} has not ended after the cancel"

    def bill(self) -> Iterator[str]:
        """The bill has no more than the ledger, and lacks only calls that a fault has cut off."""
        team = self._team
        if team.read_ms is None:
            return
        at_most = Counter(call.turn.speaker for call in team.calls if call.ms <= team.reviewed_ms)
        at_least = Counter(
            call.turn.speaker
            for call in team.calls
            if not self._was_full and self._must_be_billed(call, team.read_ms)
        )
        for speaker in sorted({*at_most, *team.bill}):
            cost = team.bill.get(speaker, 0)
            if not at_least[speaker] <= cost <= at_most[speaker]:
                expected = f"{at_least[speaker]} to {at_most[speaker]}"
                yield f"its bill has {cost:g} units for {speaker}, and not {expected}"

    def _must_be_billed(self, call: LedgerCall, read_ms: int) -> bool:
        if call.id in self._stored:
            return call.ms <= read_ms
        since_ms, until_ms = call.ms + self._offset_ms, read_ms + self._offset_ms
        for span in self._faults.find(KILLS | DRAINS, call.pid, since_ms, until_ms):
            # A worker that drains reports its spending, unless it cannot reach Redis.
            if span.kind in KILLS or self._faults.find(AWAY, call.pid, since_ms, span.ended_ms):
                until_ms = min(until_ms, span.began_ms)
        return self._connected_ms(call.pid, call.ms, until_ms - self._offset_ms) > REPORT_MS

    def stream(self) -> Iterator[str]:
        """After the drops, the stream has each stored call's chunks once, behind their cause."""
        team = self._team
        if team.read_ms is None:
            yield "its stream did not end"
            return
        if team.refusal:
            may_be_purged = self._timelines.get(self._job, TaskTimeline()).ended == "failed"
            if team.refusal != "output-lost" or not (self._was_full or may_be_purged):
                yield f"its reader was told {team.refusal}"
            return
        steps = _chunks_by_step(team)
        step_of = {call_id: step for step, chunks in steps.items() for _, call_id, _ in chunks}
        places: dict[str, list[int]] = {}
        for call in self._stored.values():
            chunks = steps[step_of[call.id]] if call.id in step_of else []
            read = [(index, call_id) for index, call_id, _ in chunks]
            if read == [(index, call.id) for index in range(CHUNKS_PER_CALL)]:
                places[call.id] = [place for _, _, place in chunks]
            else:
                yield f"{call.turn} has stored the chunks of {call.id}; {read} was read"
        for call_id, (first, *_) in places.items():
            call = self._stored[call_id]
            if call.after in places and first < places[call.after][-1]:
                yield f"{call.turn} came before {self._stored[call.after].turn}, which led to it"

    def deliveries(self, given_up_ms: list[int]) -> Iterator[str]:
        """A message to the durable listener becomes one task, unless its job is cancelled."""
        team = self._team
        tasks = defaultdict[TeamTurn, set[str]](set)
        for member in team.members:
            if member.turn.is_durable:
                tasks[member.turn].add(member.id)
        for turn, ids in tasks.items():
            if len(ids) > 1:
                yield f"{turn} became {len(ids)} tasks: {', '.join(sorted(ids))}"
        missing = sorted(turn for turn in team.sent if turn.is_durable and turn not in tasks)
        times = range(team.began_ms + self._offset_ms, team.reviewed_ms + self._offset_ms)
        if team.cancelled_ms is None and len(missing) > sum(ms in times for ms in given_up_ms):
            yield f"no task ran for {', '.join(map(str, missing))}"

    def steps(self, *, durable: bool) -> Iterator[str]:
        """A stored step has one result, and does not run again."""
        for kept in self._stored.values():
            for call in self._by_turn[kept.turn] if kept.turn.is_durable == durable else ():
                if call is not kept and (call.fence > kept.fence or call.id in self._stored):
                    yield f"{kept.turn} was stored by fence {kept.fence}, and ran in {call.fence}"

    def _has_met(self, kinds: frozenset[str], pid: int, since_ms: int, until_ms: int) -> bool:
        offset_ms = self._offset_ms
        return bool(self._faults.find(kinds, pid, since_ms + offset_ms, until_ms + offset_ms))

    def _connected_ms(self, pid: int, since_ms: int, until_ms: int) -> int:
        """Returns for how much of this time a process was running and could reach Redis."""
        at_ms, until_ms = since_ms + self._offset_ms, until_ms + self._offset_ms
        total_ms = 0
        spans = self._faults.find(AWAY, pid, at_ms, until_ms)
        for span in sorted(spans, key=lambda span: span.began_ms):
            total_ms += max(0, span.began_ms - at_ms)
            at_ms = max(at_ms, span.ended_ms)
        return total_ms + max(0, until_ms - at_ms)


def _chunks_by_step(team: Team) -> dict[tuple[str, str], list[tuple[int, str, int]]]:
    """Applies the drops. Returns each step's chunks as (index, call ID, place in the stream)."""
    steps = defaultdict[tuple[str, str], list[tuple[int, str, int]]](list)
    for place, (kind, task_id, step, index, call_id) in enumerate(team.items):
        if kind == "chunk":
            steps[task_id, step].append((index, call_id, place))
        else:
            steps[task_id, step] = [chunk for chunk in steps[task_id, step] if chunk[0] < index]
    return steps
