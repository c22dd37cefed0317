# Generated from ../cycle_detector.py by scripts/generate_sync_client.py: do not edit.
"""Notices when handlers wait for each other in a cycle.

While `ask` waits in a handler, it tells Redis now and then which resources the handler *holds*
(such as its listener's only slot) and which ones the answer *needs*. Redis looks for a cycle among
all such waits, see `calls/question_cycle.py`. Outside a handler nothing is checked.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coordq.base.blocking_waits import current_claims
from coordq.base.clock import monotonic
from coordq.base.ids import new_id
from coordq.engine.sync_engine import Engine
from coordq.errors import AskFailed, RedisUnreachable, Refused
from coordq.fleet.bus.calls.question_cycle import HeldResource, QuestionWait, find_question_cycle

CHECK_MIN_S: Final = 0.1
CHECK_MAX_S: Final = 1.0


class CycleDetector:
    """Finds out whether a handler's question, or a task that it waits for, waits for the handler.

    A question that is answered within a tenth of a second costs no call.
    """

    def __init__(self, engine: Engine, kind: str) -> None:
        self._engine = engine
        claims = current_claims.get()
        self._claim = claims[0] if len(claims) == 1 else None
        self._id = new_id(0)
        self._kind = kind
        self._began = monotonic()
        self._since_ms = 0

    def block_s(self, left_s: float) -> float:
        """Returns how long the asker may block before it calls `check`, at most `left_s`."""
        if self._claim is None:
            return left_s
        waited_s = monotonic() - self._began
        check_every_s = min(CHECK_MAX_S, max(CHECK_MIN_S, waited_s / 4))
        return min(left_s, check_every_s)

    def check(self, needs: Sequence[str]) -> None:
        """Tells Redis that the handler still waits. Raises AskFailed (question-cycle).

        Args:
            needs: Names of the resources that keep the question from being answered.
        """
        claim = self._claim
        if claim is None or not needs:
            return
        if hasattr(claim, "message"):  # a listener's MessageClaim, and not a task's Claim
            agent = claim.listener.agent.name
            run = claim.key
            holds = claim.holds()
        else:
            agent = f"task {claim.spec.name}"
            run = claim.id
            holds = [HeldResource(name) for name in (claim.id, claim.spec.flow) if name]
        if not holds:
            return
        wait = QuestionWait(self._id, agent, run, self._kind, needs)
        try:
            self._since_ms, cycle = self._engine.run(
                find_question_cycle(wait, holds, self._since_ms)
            )
        except (Refused, RedisUnreachable):
            return  # the answer may come all the same
        if cycle:
            text = (
                f"Questions wait for each other in a cycle: {' -> '.join(cycle)}. Let {agent!r} "
                "answer without asking, or send a message that needs no answer."
            )
            raise AskFailed(
                text,
                code="question-cycle",
                error={"code": "question-cycle", "message": text},
                by=agent,
            )
