# Generated from ../cycle_detector.py by scripts/generate: do not edit.
"""Detects deadlocks between handlers that wait for each other.

While a handler waits for an answer or a task, it periodically sends Redis two lists of resources.
The first lists the resources that the handler holds, such as its listener's only slot. The second
lists the resources needed to produce the answer. Redis looks for a cycle among all such waits (see
`calls/question_cycle.py`).

Waits outside a handler are not checked. `work/explain/wait_graph.py` also reads the recorded waits.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coordq.base.clock import monotonic
from coordq.base.handler_state import FOLLOWING, current_claims
from coordq.base.ids import new_id
from coordq.engine.sync_engine import Engine
from coordq.errors import AskFailed, RedisUnreachable, Refused
from coordq.work.tasks.calls.claim import is_message_claim
from coordq.work.tasks.calls.question_cycle import HeldResource, QuestionWait, find_question_cycle

CHECK_MIN_S: Final = 0.1
CHECK_MAX_S: Final = 1.0
BATCH_MAX: Final = 50
"""The maximum number of tasks in a batch that are checked for deadlocks when its handler waits."""


class CycleDetector:
    """Detects a deadlock in which a handler waits for an answer or task that it is itself blocking.

    The first check comes after 0.1 seconds, so shorter waits cost no Redis call.
    """

    def __init__(self, engine: Engine, kind: str) -> None:
        self._engine = engine
        self._claims = current_claims.get()[:BATCH_MAX]
        self._id = new_id(0)
        self._kind = kind
        self._began = monotonic()
        self._since_ms = 0
        self._recorded_at = self._began

    def block_s(self, left_s: float) -> float:
        """Returns how long the handler may block before its next `check`, up to `left_s`."""
        if not self._claims:
            return left_s
        waited_s = monotonic() - self._began
        check_every_s = min(CHECK_MAX_S, max(CHECK_MIN_S, waited_s / 4))
        return min(left_s, check_every_s)

    def record(self, subject: str) -> None:
        """Tells Redis that the handler is waiting for output or progress from `subject`.

        Calls Redis at most twice a second. Unlike `check`, this method does not look for a
        deadlock, because two tasks can read each other's output while both keep running.
        """
        if monotonic() - self._recorded_at >= CHECK_MAX_S / 2:
            self._recorded_at = monotonic()
            self._since_ms = 0  # With 0, Redis records the wait without looking for a cycle.
            self.check([subject])

    def check(self, needs: Sequence[str]) -> None:
        """Tells Redis that the handler is still waiting, and checks for a deadlock.

        Raises AskFailed (question-cycle) if there is a deadlock.

        Args:
            needs: The names of the resources that must become free before the wait can end.
        """
        if not self._claims or not needs:
            return
        claim = self._claims[0]
        if is_message_claim(claim):
            agent = claim.agent_name
            run = claim.key
            # Add the claim key to the list of resources that this run holds. It is not a real
            # resource, but `explain/stuck_waits.py` uses it to find this run's waits.
            holds = [*claim.holds(), HeldResource(claim.key)]
        else:
            agent = f"task {claim.name}"
            run = claim.id
            names = {name: None for one in self._claims for name in (one.id, one.spec.flow)}
            holds = [HeldResource(name) for name in names if name]
        if self._kind == FOLLOWING:
            holds = [hold._replace(only_kind=FOLLOWING) for hold in holds]
        wait = QuestionWait(self._id, agent, run, self._kind, needs)
        call = find_question_cycle(wait, holds, self._since_ms)
        try:
            self._since_ms, cycle = self._engine.run(call)
        except Refused, RedisUnreachable:
            return  # Cycle detection is best effort, and the answer may still arrive.
        if cycle:
            text = (
                f"Questions wait for each other in a cycle: {' -> '.join(cycle)}. Let {agent!r} "
                "answer without asking, or send a message that needs no answer."
            )
            error = {"code": "question-cycle", "message": text}
            raise AskFailed(text, code="question-cycle", error=error, by=agent)
