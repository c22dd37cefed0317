"""Hands a run over to another worker between two steps, so that a shutdown cuts off no step.

The hand-over ends the run as a wait does. Running steps are stored first, and neither the handler's
`finally` blocks nor a framework's error handling can start a step afterwards.

A node of a graph that was handed over would start again, with its code outside steps. So a node
that has begun continues, for as long as its next step is likely to end before the drain does.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import TYPE_CHECKING, Final, NoReturn

from coordq.base import clock
from coordq.work.journal.model import STEP
from coordq.work.tasks.control_exceptions import HandedOver

if TYPE_CHECKING:
    from coordq.work.handlers.drain import Drain
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.sections import Section
    from coordq.work.replay.steps.steps import StepCall

POLL_S: Final = 0.05
MARGIN: Final = 1.25
"""How much longer than the same step before it a node's step is expected to take."""
FIRST_MODEL_CALL: Final = 0.1
FIRST_OTHER_STEP: Final = 1 / 3
"""The share of the drain timeout that must be left for a step that its node has not yet timed.

Cutting off a model call costs only money, but cutting off a tool may repeat an effect.
"""


class HandOver:
    """Decides which steps of a run are left to another worker. `drain` is None in a fake run."""

    def __init__(self, run: DurableRun, drain: Drain | None) -> None:
        self._run = run
        self._drain = drain
        self._left_steps: set[StepCall] = set()
        self._longest_s: dict[tuple[str, str], dict[str, float]] = defaultdict(dict)
        """By node and kind of step, the longest duration of each name during the drain."""

    @property
    def is_due(self) -> bool:
        """Whether the worker has been draining for so long that no new work should start."""
        return self._drain is not None and clock.monotonic() >= self._drain.hand_over_at

    def applies_to(self, step: StepCall) -> bool:
        """Returns whether a step must not start here. A record only stores finished work."""
        if not self.is_due or step.parent is not None or self._has_time_for(step):
            return False
        return not step.options.is_record and not step.cleans_up()

    def applies_to_node(self, section: Section) -> bool:
        """Returns whether a node must not begin here. One inside a running node is part of that."""
        return self.is_due and section.step is None and not self._node_around(section.id)

    def _has_time_for(self, step: StepCall) -> bool:
        """Returns whether a node has called the step, and the step will probably end in time."""
        node_id = self._node_around(step.section_id)
        if not node_id or self._drain is None:
            return False
        kind, name = _kind_and_name(step)
        longest_s = self._longest_s[node_id, kind]
        if name in longest_s:
            needed_s = MARGIN * longest_s[name]
        else:
            share = FIRST_MODEL_CALL if kind == "model" else FIRST_OTHER_STEP
            similar_s = max(longest_s.values(), default=0)
            needed_s = max(share * self._drain.timeout_s, MARGIN * similar_s)
        return clock.monotonic() + needed_s < self._drain.ends_at

    def note_end(self, step: StepCall) -> None:
        """Records how long a step has taken, if the worker drains and a node has called it."""
        is_timed = self._drain is not None and self._drain.is_set() and step.parent is None
        if is_timed and (node_id := self._node_around(step.section_id)):
            kind, name = _kind_and_name(step)
            longest_s = self._longest_s[node_id, kind]
            longest_s[name] = max(longest_s.get(name, 0), clock.monotonic() - step.began_at)

    def _node_around(self, section_id: str) -> str:
        """Returns the ID of the outermost section around a call whose code has begun, or ""."""
        begun = [one.id for one in self._run.sections.running.copy() if one.has_run_code]
        return min(filter(section_id.startswith, begun), key=len, default="")

    async def end_run_at(self, step: StepCall) -> NoReturn:
        """Ends the run instead of starting a step."""
        run, scope = self._run, step.scope
        self._left_steps.add(step)
        try:
            await run.store_sends()
            # A closed scope would reject the records of parallel nodes, which would then run again.
            while not scope.is_closed and self._has_busy_section():  # noqa: ASYNC110 - sections end in other threads
                await asyncio.sleep(POLL_S)
        finally:
            # If a timeout has cancelled this step meanwhile, the handler must not act on that.
            if not run.is_stopped:
                scope.close_for(HandedOver(step.key))
        raise await scope.unwind()

    def _has_busy_section(self) -> bool:
        """Returns whether a running section has reached neither a wait nor the hand-over."""
        stopped_calls = [*self._left_steps, *self._run.waits.suspension.blocked]
        return not self._run.sections.are_all_waiting(stopped_calls)


def _kind_and_name(step: StepCall) -> tuple[str, str]:
    summary = step.options.step_summary
    return (summary.kind, summary.name) if summary else (STEP, step.key)
