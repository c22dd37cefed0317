"""The rules for jobs, on journals made by hand."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from chaos.checks.flows import CRASHED_TOO_OFTEN
from chaos.checks.jobs import check_jobs
from chaos.checks.task_timeline import TaskTimeline
from chaos.history.history import FaultSpan, History
from chaos.history.team_history import CLEAN_UP, SPEAKERS, read_team_line
from chaos.workload.teams import DELIVERY_TASK
from coordq.base.ids import created_ms
from tests.chaos.history_builder import A, B

PID, OTHER_PID = 7, 8
BUDGET = 3
DURABLE = "durable/plain"


class Job:
    """Builds the history of job A. Unless a case changes them, its bill and stream are right."""

    def __init__(self) -> None:
        self.history = History(faults=[], offset_ms=created_ms(B) - 1)
        self.timelines: dict[str, TaskTimeline] = {}
        self.ms = 0
        self.items: list[list[Any]] = []
        self.bill = Counter[str]()
        self.refusal = ""
        self.is_reviewed = True
        self.line("planned", "finite", "acme", BUDGET)

    def line(self, kind: str, *fields: object) -> Job:
        read_team_line(self.history.teams, [f"team-{kind}", A, *map(str, (self.ms, *fields))])
        return self

    def set(self, **values: Any) -> Job:
        vars(self).update(values)
        return self

    def wait(self, ms: int) -> Job:
        return self.set(ms=self.ms + ms)

    def fault(self, kind: str, ms: int = 0, pid: int | None = PID) -> Job:
        began_ms = self.ms + self.history.offset_ms
        self.history.faults = [*self.history.faults, FaultSpan(kind, pid, began_ms, began_ms + ms)]  # type: ignore[misc]
        return self.wait(ms)

    def task(self, task_id: str = B, timeline: TaskTimeline | None = None) -> Job:
        if timeline:
            self.timelines[task_id] = timeline
        return self.line("member", DURABLE, 0, task_id, A, "acme")

    def call(
        self, turn: int = 0, speaker: str = "plain", *, fence: int = 1, after: str = ""
    ) -> Job:
        self.bill[speaker] += 1
        return self.wait(1).line("call", speaker, turn, f"{turn}.{fence}", after, fence, PID)

    def calls(self, amount: int) -> Job:
        for turn in range(amount):
            self.call(turn)
        return self

    def emit(self, turn: int = 0, fence: int = 1) -> Job:
        self.items += [["chunk", B, str(turn), index, f"{turn}.{fence}"] for index in range(2)]
        return self

    def drop(self) -> Job:
        self.items.append(["drop", B, "0", 0, None])
        return self

    def step(
        self, turn: int = 0, speaker: str = DURABLE, *, fence: int = 1, after: str = ""
    ) -> Job:
        self.call(turn, speaker, fence=fence, after=after).emit(turn, fence)
        return self.line("stored", f"{turn}.{fence}")

    def broken_rules(self) -> list[str]:
        if self.is_reviewed:
            facts = self.refusal, json.dumps(self.items), json.dumps(self.bill)
            self.wait(2500).line("reviewed", self.ms, *facts)
        return sorted({violation.rule for violation in check_jobs(self.history, self.timelines)})


def _cancelled(job: Job) -> Job:
    return job.line("cancelled")


def _at_the_bound(job: Job) -> Job:
    return job.call(100).calls(BUDGET + SPEAKERS - 1)


def _reversed(job: Job) -> Job:
    return job.set(items=[*job.items[2:], *job.items[:2]])


STOPPED = TaskTimeline(ended="failed", detail="budget-exceeded")
POISONED = TaskTimeline(DELIVERY_TASK, ended="failed", detail=CRASHED_TOO_OFTEN)
CASES: dict[str, dict[str, Callable[[Job], Job]]] = {
    "": {
        "a whole job": lambda job: job.task().step().step(1, after="0.1").call(2),
        "one more call for each speaker": _at_the_bound,
        "a kill repeats a call": lambda job: _at_the_bound(job).fault("kill-child").call(fence=2),
        "stopped at the budget": lambda job: job.calls(BUDGET).task(B, STOPPED),
        "a call soon after the cancel": lambda job: _cancelled(job).wait(1900).call(),
        "late clean-up": lambda job: _cancelled(job).wait(9000).call(CLEAN_UP),
        "a stopped process": lambda job: _cancelled(job).fault("stop-child", 9000).call(),
        "a paused Redis": lambda job: _cancelled(job).fault("long-pause", 9000, None).call(),
        "a kill cuts a report off": lambda job: job.call().fault("kill-child").set(bill={}),
        "a full Redis": lambda job: (
            job.step().fault("redis-full", pid=None).set(bill={}, refusal="output-lost")
        ),
        "a dropped attempt": lambda job: job.call(0, DURABLE).emit().drop().step(fence=2),
        "a stale run after the stored one": lambda job: job.step(fence=2).call(0, DURABLE),
        "one task runs twice": lambda job: job.line("sent", DURABLE, 0).task().task(),
        "a cancel drops a message": lambda job: _cancelled(job.line("sent", DURABLE, 0)),
        "crashes end a task before it runs": lambda job: job.line("sent", DURABLE, 0).set(
            timelines={B: POISONED}
        ),
    },
    "job-member": {
        "another job": lambda job: job.line("member", "child", 0, B, B, "acme"),
        "no tenant": lambda job: job.line("member", "child", 0, B, A, ""),
    },
    "job-budget": {
        "a call too many": lambda job: _at_the_bound(job).call(99),
        "a repeat without a fault": lambda job: _at_the_bound(job).call(fence=2),
        "a kill excuses no new turn": lambda job: _at_the_bound(job).fault("kill-child").call(99),
        "stopped too early": lambda job: job.calls(BUDGET - 1).task(B, STOPPED),
    },
    "job-cancel": {
        "a late call": lambda job: _cancelled(job).wait(2100).call(),
        "late after a stop": lambda job: _cancelled(job).fault("stop-child", 900).wait(2100).call(),
        "another process was stopped": lambda job: (
            _cancelled(job).fault("stop-child", 9000, OTHER_PID).call()
        ),
        "a task that goes on": lambda job: _cancelled(job).task(B, TaskTimeline()),
    },
    "job-bill": {
        "too much": lambda job: job.call().fault("redis-full", pid=None).set(bill={"plain": 2}),
        "another speaker": lambda job: job.set(bill={"child": 1}),
        "too little": lambda job: job.call().set(bill={}),
        "a kill excuses no stored step": lambda job: job.step().fault("kill-child").set(bill={}),
        "a kill much later": lambda job: job.call().wait(2100).fault("kill-child").set(bill={}),
        "a drain": lambda job: job.call().fault("drain-worker", 100).set(bill={}),
    },
    "job-stream": {
        "missing chunks": lambda job: job.step().fault("redis-full", pid=None).set(items=[]),
        "chunks twice": lambda job: job.step().emit(),
        "no drop": lambda job: job.call(0, DURABLE).emit().step(fence=2),
        "effect before cause": lambda job: _reversed(job.step().step(1, after="0.1")),
        "lost without a cause": lambda job: job.set(refusal="output-lost"),
        "no end": lambda job: job.set(is_reviewed=False),
    },
    "job-delivery": {
        "two tasks": lambda job: job.task().task(A),
        "no task": lambda job: job.line("sent", DURABLE, 0),
        "a stored step runs again": lambda job: job.step().call(0, DURABLE, fence=2),
    },
    "step": {
        "a child's step runs again": lambda job: job.step(0, "child").call(0, "child", fence=2),
    },
}


@pytest.mark.parametrize(
    ("rule", "name"), [(rule, name) for rule, cases in CASES.items() for name in cases]
)
def test_a_history_breaks_exactly_its_rule(rule: str, name: str) -> None:
    """An excuse that is too wide would hide a fault as surely as a missing rule."""
    job = CASES[rule][name](Job())

    assert job.broken_rules() == rule.split()
