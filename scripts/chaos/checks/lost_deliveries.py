"""Finds the lost write that began or ended one run of a listener. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from chaos.history.bus_history import ListenerRun
from chaos.history.history import History
from chaos.history.lost_writes import LostWrite


def lost_delivery(
    history: History, run: ListenerRun, runs: Sequence[ListenerRun] = ()
) -> LostWrite | None:
    """The lost delivery of this attempt, unless an earlier one of `runs` has received it."""
    for write in history.lost.deliveries(run.id, run.group, run.attempt):
        delivered_ms = _earliest_ms(history, write)
        is_taken = any(
            other.attempt == run.attempt and delivered_ms <= other.began_ms < run.began_ms
            for other in runs
        )
        if delivered_ms <= run.began_ms and not is_taken:
            return write
    return None


def lost_acknowledgement(history: History, run: ListenerRun, before_ms: int) -> LostWrite | None:
    """A lost acknowledgement that may have been sent between the start of a run and `before_ms`."""
    for write in history.lost.acknowledgements(run.id, run.group):
        was_primary = run.began_ms + history.offset_ms <= write.until_ms
        if was_primary and _earliest_ms(history, write) <= before_ms:
            return write
    return None


def _earliest_ms(history: History, write: LostWrite) -> int:
    """Its time on the journals' clock. Both clocks are rounded to milliseconds."""
    return write.ms - history.offset_ms - 1
