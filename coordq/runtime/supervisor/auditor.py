"""Checks the data of tasks for inconsistencies, and repairs them.

It reads all there is, so it takes its time: after each slice of work it pauses for a multiple of
the slice's duration. A million tasks take some minutes, at a twentieth of a core.
"""

from __future__ import annotations

import logging
from typing import Any, ClassVar, Final

from coordq import clock
from coordq.client.operations.audit import Audit
from coordq.client.operations.operation import Operation, RedisCommand
from coordq.engine.call import Call
from coordq.runtime.supervisor.leader_service import ShardService
from coordq.runtime.supervisor.term import LeadershipTerm
from coordq.work.audit.checks import AuditFinding

SLICE_S: Final = 0.01
PAUSE_FACTOR: Final = 19
"""It pauses so many times as long as a slice took: a twentieth of the time is spent."""
FIRST_S: Final = 5.0
"""A new leader has more urgent work at first."""

_log = logging.getLogger("coordq.supervisor")


class AuditRun:
    """One audit of one shard, step by step."""

    def __init__(self, term: LeadershipTerm, shard: int) -> None:
        self.audit = Audit(term.engine.namespace, shard, epoch=term.epoch)
        self._plan: Operation[Any] = self.audit.plan()
        self._reply: Any = None

    async def step(self, term: LeadershipTerm) -> bool:
        """Make the next call; false if the audit is complete."""
        try:
            step = self._plan.send(self._reply)
        except StopIteration:
            return False
        if isinstance(step, Call):
            self._reply = await term.run(step)
        else:
            assert isinstance(step, RedisCommand)
            self._reply = await term.engine.execute(step.shard, *step.words)
        return True


class Auditor(ShardService):
    """Audits every shard again and again. None of its work is urgent."""

    name: ClassVar[str] = "auditor"

    def __init__(self, *, every_s: float) -> None:
        super().__init__()
        self._every_s = every_s
        self._runs: dict[int, AuditRun] = {}
        self._waited: set[int] = set()
        """Shards whose first pause is over."""

    def reset(self, term: LeadershipTerm) -> None:
        """Start all audits anew."""
        self._runs.clear()
        self._waited.clear()

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Do a slice of an audit."""
        if shard not in self._waited:
            self._waited.add(shard)
            return min(self._every_s, FIRST_S)
        # a run that fails is not continued: what it was about to compare is out of date by then
        run = self._runs.pop(shard, None) or AuditRun(term, shard)
        findings = run.audit.report.findings
        began, logged, unfinished = clock.monotonic(), len(findings), True
        while unfinished:
            unfinished = await run.step(term)
            self._log_repairs(findings[logged:])
            logged = len(findings)
            if unfinished and (took_s := clock.monotonic() - began) >= SLICE_S:
                self._runs[shard] = run
                return took_s * PAUSE_FACTOR
        self._count(run)
        return self._every_s

    def _log_repairs(self, findings: list[AuditFinding]) -> None:
        for one in findings:
            self.counts["repaired"] += 1
            _log.warning("repaired %s: %s", one.subject, one.problem)

    def _count(self, run: AuditRun) -> None:
        report = run.audit.report
        self.counts["audits"] += 1
        self.counts["tasks_read"] += report.tasks
        self.counts["suspects"] += report.suspects
        self.counts["unsettled"] += len(report.unsettled)
