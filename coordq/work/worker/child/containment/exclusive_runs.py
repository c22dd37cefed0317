"""Stops the runs that were promised to run alone, before the worker's lease ends.

All other runs continue while Redis is silent, until Redis says that their claims are gone.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator

from coordq.base.durations import format_duration
from coordq.base.ids import shard_of
from coordq.work.tasks.calls.claim import Claim
from coordq.work.worker.child.claiming.slots import ActiveClaim
from coordq.work.worker.child.parts import ChildParts
from coordq.work.worker.child.running.stop_reasons import LOST

_log = logging.getLogger("coordq.worker")


class ExclusiveRuns:
    """Watches the lease for the runs of one child that must run alone."""

    def __init__(self, parts: ChildParts) -> None:
        self._parts = parts
        self._unconfirmed_s = parts.claim_table.unconfirmed_s
        self._safe_silence_s = parts.settings.safe_silence_s

    def may_have_lost(self, claim: Claim) -> bool:
        """Returns whether the lease on a claim's shard is about to end, or may have ended."""
        return self._unconfirmed_s(shard_of(claim.id)) > self._safe_silence_s

    def next_stop_in_s(self) -> float:
        """Returns how soon a run has to be stopped if Redis stays silent."""
        shards = {shard_of(active.claim.id) for active in self._claims()}
        silent_s = max(map(self._unconfirmed_s, shards), default=-math.inf)
        return self._safe_silence_s - silent_s

    def stop_if_silent(self, shard: int) -> None:
        """Stops the runs on a shard if another worker may soon take them over."""
        silent_s = self._unconfirmed_s(shard)
        if silent_s <= self._safe_silence_s:
            return
        for active in self._claims():
            if shard_of(active.claim.id) == shard:
                _log.warning(
                    "task %s (%s) is stopped: it must run alone, and no heartbeat was answered "
                    "for %s",
                    active.claim.id,
                    active.claim.name,
                    format_duration(silent_s * 1000),
                )
                self._parts.runner.cancel(active, LOST)

    def _claims(self) -> Iterator[ActiveClaim]:
        """Yields the running claims that were promised to run alone."""
        executor = self._parts.executor
        for active in list(self._parts.slots.active.values()):
            is_running = not active.ended and active.reason != LOST
            claim = active.claim
            if is_running and (claim.is_exclusive or executor.has_exclusive_step(claim)):
                yield active
