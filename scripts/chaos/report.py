"""The report of a run, as text and as JSON."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from chaos.checks.checker import CheckResult
from chaos.checks.messages import count_proven
from chaos.checks.ordered_keys import count_chances_to_overtake
from chaos.checks.violation import Violation
from chaos.fault_schedule import LONG_PAUSE
from chaos.faults import InjectedFault
from chaos.history.agent_run_history import AgentRun
from chaos.history.bus_history import ListenerRun
from chaos.history.history import FLOW_TASK, History, TaskRun
from chaos.history.saga_history import Saga
from chaos.history.state_history import StateHistory
from chaos.history.team_history import Team
from chaos.settings import ChaosSettings

SHOWN_MAX: Final = 20
TIMELINES_MAX: Final = 5
"""The timelines of so many subjects of violations are printed."""
LINES_MAX: Final = 100
"""Lines of one timeline."""
WITHIN_MS: Final = 60_000


@dataclass(frozen=True, slots=True)
class Report:
    """The result of one run."""

    seed: int
    engine: str
    faults: Mapping[str, int]
    """How often each kind was injected."""
    figures: Mapping[str, float | int]
    violations: Sequence[Violation]
    excused: Sequence[Violation]
    folder: Path
    injected: Sequence[InjectedFault]
    timelines: Mapping[str, Sequence[str]]
    """What the journals say of the first subjects of violations, in order of time."""

    def to_json(self) -> dict[str, Any]:
        """As plain JSON."""
        return {
            "ok": not self.violations,
            "seed": self.seed,
            "engine": self.engine,
            "faults": dict(self.faults),
            "figures": dict(self.figures),
            "violations": [violation.to_json() for violation in self.violations],
            "excused": [violation.to_json() for violation in self.excused],
            "timelines": {subject: list(lines) for subject, lines in self.timelines.items()},
            "folder": str(self.folder),
            "injected": [injection.to_json() for injection in self.injected],
        }

    def lines(self) -> list[str]:
        """The report as text."""
        output = [f"{'fault':<18}{'times':>6}"]
        output += [f"{kind:<18}{times:>6,}" for kind, times in sorted(self.faults.items())]
        total = sum(self.faults.values())
        output += [f"{'all':<18}{total:>6,}   of {len(self.faults)} kinds", ""]
        output += [f"{name:<36}{value:>12,}" for name, value in self.figures.items()]
        output += ["", f"seed {self.seed}, engine {self.engine}: {self._summary()}"]
        by_rule = Counter(violation.rule for violation in self.violations)
        output += [f"  {rule}: {times:,}" for rule, times in by_rule.most_common()]
        output += [
            f"  {violation.rule} {violation.subject}: {violation.evidence}"
            for violation in self.violations[:SHOWN_MAX]
        ]
        for subject, lines in self.timelines.items():
            output += ["", f"{subject}:", *(f"  {line}" for line in lines)]
        if self.violations:
            output.append(f"the journals, and report.json with all of it, are in {self.folder}")
        return output

    def _summary(self) -> str:
        if self.violations:
            return f"{len(self.violations):,} VIOLATIONS"
        if lost := self.figures.get("writes lost by failovers"):
            return f"no violation; {lost:,} lost writes explain {len(self.excused):,} findings"
        return "no violation"


def make_report(
    settings: ChaosSettings,
    history: History,
    result: CheckResult,
    injected: Sequence[InjectedFault],
    *,
    dropped_replies: int,
    seconds: float,
    folder: Path,
) -> Report:
    """Computes the report of a run."""
    return Report(
        settings.seed,
        settings.engine,
        Counter(injection.fault.kind for injection in injected),
        _figures(history, result)
        | _pause_figures(history, injected)
        | _recovery(history, injected)
        | {"replies lost on purpose": dropped_replies, "seconds": round(seconds, 1)},
        result.violations,
        result.excused,
        folder,
        injected,
        _timelines(history, result),
    )


def _timelines(history: History, result: CheckResult) -> dict[str, list[str]]:
    subjects = list(dict.fromkeys(violation.subject for violation in result.violations))[
        :TIMELINES_MAX
    ]
    timelines: dict[str, list[tuple[int, str]]] = {subject: [] for subject in subjects}
    for shard, events in history.events.items():
        for event in events:
            if event.subject in timelines:
                text = f"{event.kind} version {event.version} fence {event.fence} {event.detail}"
                timelines[event.subject].append((event.ms, f"{event.at} shard {shard}: {text}"))
    runs: list[TaskRun | ListenerRun] = [*history.runs.values(), *history.bus.runs]
    for run in runs:
        if run.id in timelines:
            timelines[run.id].append(_describe_run(run, history.offset_ms))
    for subject in subjects:
        if ack := history.acknowledged.get(subject):
            at_ms = ack.ms + history.offset_ms
            timelines[subject].append((at_ms, f"{at_ms}: {ack.name} was acknowledged"))
    return {
        subject: [line for _, line in sorted(lines)[:LINES_MAX]]
        for subject, lines in timelines.items()
    }


def _describe_run(run: TaskRun | ListenerRun, offset_ms: int) -> tuple[int, str]:
    at_ms = run.began_ms + offset_ms
    description = (
        f"a handler ran under fence {run.fence}" if isinstance(run, TaskRun) else run.description
    )
    ended = f"{run.outcome} after {run.ended_ms - run.began_ms} ms" if run.outcome else "not ended"
    return at_ms, f"{at_ms}: {description}, {ended}"


def _figures(history: History, result: CheckResult) -> dict[str, float | int]:
    timelines = result.timelines.values()
    ended = Counter(timeline.ended or "not ended" for timeline in timelines)
    complete = Counter(run.id for run in history.runs.values() if run.outcome == "done")
    kinds = Counter(event.kind for events in history.events.values() for event in events)
    by_rule = Counter(violation.rule for violation in result.violations)
    done, proven = count_proven(history.bus)
    return {
        "tasks acknowledged": len(history.acknowledged),
        "of them in flows": sum(ack.name == FLOW_TASK for ack in history.acknowledged.values()),
        "tasks known to Redis": len(result.timelines),
        "succeeded": ended["succeeded"],
        "dead letters": ended["failed"],
        "cancelled": ended["cancelled"],
        "skipped": ended["skipped"],
        "flows ended": kinds["flow-ended"],
        "flows retried": kinds["flow-retried"],
        "orders charged": len(set(history.orders.charges.values())),
        "descendants of cancelled orders": len(history.orders.ancestors),
        "answers received": sum(map(len, history.orders.answers.values())),
        "votes in sessions": len(history.orders.votes),
        **_saga_figures(list(history.sagas.values())),
        **_agent_run_figures(list(history.agent_runs.values())),
        **_team_figures(list(history.teams.values())),
        "waited for limits": kinds["waiting-for-limit"],
        "calls in limited steps": len(history.limited_calls),
        "chances to overtake in an ordered key": count_chances_to_overtake(history),
        "messages acknowledged": len(history.bus.messages),
        "turns acknowledged": len(history.bus.turns),
        "rejected by full channels at first": history.bus.rejected,
        "messages and turns delivered": len(history.bus.runs),
        "handled successfully": done,
        "of them proven to be acknowledged": proven,
        "redelivered": sum(run.attempt > 1 for run in history.bus.runs),
        "dead letters of messages": len(history.final_state.bus.dead_letters),
        **_state_figures(history.state),
        "claims": sum(timeline.runs for timeline in timelines),
        "executions": len(history.runs),
        "executed to the end more than once": sum(times > 1 for times in complete.values()),
        "claims released after crashes": kinds["crashed"],
        "leases expired": kinds["lease-expired"],
        "stale finishes refused": kinds["stale-outcome"],
        "leaders elected": kinds["leader-elected"],
        "events": sum(kinds.values()),
        "lost": by_rule["lost"],
        "committed twice": by_rule["ended-twice"],
        "committed stale": by_rule["stale-fence"],
        "stuck": by_rule["stuck"],
        "repeated without a cause": by_rule["repeated"],
        "violations": len(result.violations),
        **_failover_figures(history, result),
    }


def _failover_figures(history: History, result: CheckResult) -> dict[str, int]:
    """With durability, a replaced primary still has writes whose callers were kept waiting."""
    name = "unconfirmed writes discarded" if history.is_durable else "writes lost by failovers"
    return {
        "failovers": history.failovers,
        name: len(history.lost.writes),
        "findings that lost writes explain": len(result.excused),
        "of them acknowledged tasks missing": sum(one.rule == "lost" for one in result.excused),
    }


def _pause_figures(history: History, injected: Sequence[InjectedFault]) -> dict[str, int]:
    """Counts the runs that began before a long pause, and ended well after it."""
    pauses = [
        (one.at_ms - history.offset_ms + one.fault.hold_s * 1000, one.fault.amount * 1000)
        for one in injected
        if one.fault.kind == LONG_PAUSE
    ]

    def count(runs: Iterable[TaskRun | ListenerRun]) -> int:
        return sum(
            run.outcome == "done" and run.began_ms < began_ms < run.ended_ms - length_ms
            for run in runs
            for began_ms, length_ms in pauses
        )

    return {
        "tasks that outlasted a pause": count(history.runs.values()),
        "listeners that outlasted a pause": count(history.bus.runs),
    }


def _saga_figures(sagas: Sequence[Saga]) -> dict[str, int]:
    steps = Counter(outcome.step for saga in sagas for outcome in saga.outcomes)
    return {
        "sagas": len(sagas),
        "sagas: steps retried": sum(one.number > 1 for saga in sagas for one in saga.attempts),
        "sagas: fallbacks": steps["wallet"],
        "sagas: compensated": steps["release"],
    }


def _agent_run_figures(runs: Sequence[AgentRun]) -> dict[str, int]:
    reviews = [run.reviews[0] for run in runs if run.reviews]
    items = Counter(item[0] for review in reviews for item in review.items)
    return {
        "agent runs": len(runs),
        "agent runs: read to their end": len(reviews),
        "agent runs: steps executed": sum(len(run.executions) for run in runs),
        "agent runs: steps stored": sum(
            len({result[:2] for result in run.results}) for run in runs
        ),
        "agent runs: approvals": sum(len(run.accepted) for run in runs),
        "agent runs: chunks read": items["chunk"],
        "agent runs: drops read": items["drop"],
        "agent runs: budgets raised": sum(len({cap for _, cap in run.caps}) > 1 for run in runs),
    }


def _team_figures(teams: Sequence[Team]) -> dict[str, int]:
    calls = [call for team in teams for call in team.calls]
    return {
        "teams": len(teams),
        "teams: read to their end": sum(bool(team.read_ms) and not team.refusal for team in teams),
        "teams: stopped by their budget": sum(len(team.calls) >= team.budget for team in teams),
        "teams: cancelled": sum(team.cancelled_ms is not None for team in teams),
        "teams: paid calls": len(calls),
        "teams: calls billed": round(sum(sum(team.bill.values()) for team in teams)),
        "teams: calls of durable listeners": sum(call.turn.is_durable for call in calls),
    }


def _state_figures(state: StateHistory) -> dict[str, int]:
    calls = Counter("unknown" if call.found is None else call.kind for call in state.calls)
    tiers = [tier for final in state.memories[:1] for _, _, tier in final.entries]
    return {
        "plan: rounds of edits acknowledged": sum(
            {sync.replica: sync.rounds for sync in state.syncs}.values()
        ),
        "plan: trims": max((replica.trims for replica in state.replicas), default=0),
        "plan: conflicts": max((len(replica.conflicts) for replica in state.replicas), default=0),
        "plan: replicas compared": len(state.replicas),
        "memory: adds acknowledged": calls["add"],
        "memory: forgets acknowledged": calls["forget"],
        "memory: reads": calls["get"] + calls["search"],
        "memory: unknown outcomes": calls["unknown"],
        "memory: cold entries": tiers.count("cold"),
    }


def _recovery(history: History, injected: Sequence[InjectedFault]) -> dict[str, float]:
    """Returns how long after a kill the last claim of the killed process was ready again."""
    moments_of = _release_moments(history)
    figures: dict[str, float] = {}
    for kind, event_kind in (("kill-child", "crashed"), ("kill-worker", "lease-expired")):
        seconds = []
        for injection in injected:
            if injection.fault.kind == kind:
                known = moments_of.get((event_kind, injection.target.split(" ")[0]), ())
                if moments := _after(known, injection, injected):
                    seconds.append((max(moments) - injection.at_ms) / 1000)
        if seconds:
            figures[f"{kind}: tasks back p50, s"] = round(statistics.median(seconds), 3)
            figures[f"{kind}: tasks back max, s"] = round(max(seconds), 3)
    return figures


def _release_moments(history: History) -> dict[tuple[str, str], list[int]]:
    """When claims of dead processes were released, by event and worker."""
    moments_of: dict[tuple[str, str], list[int]] = {}
    for events in history.events.values():
        for event in events:
            if event.kind in {"crashed", "lease-expired"}:
                # `<fence> <name>.<pid>-<random>/<child>`
                worker = event.detail.partition(" ")[2].partition("/")[0].rpartition("-")[0]
                moments_of.setdefault((event.kind, worker), []).append(event.ms)
    return moments_of


def _after(
    moments: Sequence[int], injected: InjectedFault, all_injected: Sequence[InjectedFault]
) -> list[int]:
    """The moments after a fault, and before the next one of the same target."""
    later = (other.at_ms for other in all_injected if other.fault.target == injected.fault.target)
    until = min(
        (at_ms for at_ms in later if at_ms > injected.at_ms), default=injected.at_ms + WITHIN_MS
    )
    if injected.fault.kind == "kill-worker":  # its pid never comes back
        until = injected.at_ms + WITHIN_MS
    return [at_ms for at_ms in moments if injected.at_ms <= at_ms <= until]
