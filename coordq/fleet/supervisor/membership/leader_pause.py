"""Explains why the leader could not observe the fleet for a while: Redis was away, or the leader.

Both look alike to the leader: no answer. Afterwards they differ. If no heartbeat arrived meanwhile,
or workers report an outage, or another server answers, Redis was away; if others sent heartbeats
all the while, the leader was cut off or paused. Neither is a reason to suspect a worker.

A *look* is one reading of all heartbeats by a leader, and a *gap* the time between two looks.
Constants that end in BEATS are multiples of the shortest heartbeat interval.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final, Literal

GAP_BEATS: Final = 0.75
"""Shorter than this is no gap: no heartbeat can be missed in it."""
OUTAGE_BEATS: Final = 1.5
"""An outage is reported if it lasts at least so long, and one beat longer if a worker seems to have
been heard in it: only then is it certain whether that worker was."""
CUT_OFF_BEATS: Final = 2.75
"""Workers would have noticed an outage of this length; if they did not, the leader was cut off."""
EDGE_MS: Final = 1000
"""An outage begins at most this long after the last look, and ends at most this long before the
present one. Heartbeats that close to either end prove nothing.

A brief heartbeat (`work.heartbeat.brief`) that waited in the buffer of a paused Redis carries the
time at which it was sent. So a worker may seem to be heard for one beat more, but not longer, since
it waits for the answer. Only a worker that is heard after that was surely heard.
"""


@dataclass(frozen=True, slots=True)
class ObservationGap:
    """A time in which the leader did not observe the fleet."""

    ms: int
    kind: Literal["none", "pause", "outage", "cut-off"]
    """none: too short to matter. pause: heartbeats may have been missed, but the cause is unclear
    and the time was short."""
    resets_silence: bool
    """Whether the silence of every worker counts from now on."""
    heard: int = 0
    """How many workers were surely heard in it."""
    doubtful: bool = False
    """It resets nothing, but because of heartbeats that may have waited in a buffer: no worker is
    judged for one more beat."""
    moved: bool = False
    """Whether another server answers than before."""


NO_GAP: Final = ObservationGap(0, "none", resets_silence=False)


def classify_gap(
    now_ms: int,
    seen_ms: int,
    beats: Collection[tuple[int, float]],
    *,
    ours: bool,
    grace: bool,
    other_server: bool,
) -> ObservationGap:
    """Classifies the time since the last look.

    Args:
        seen_ms: The time of the last look, or 0 if there was none.
        beats: The last heartbeat of each reachable worker, and its promised interval, in ms.
        ours: Whether this supervisor took the last look.
        grace: Whether workers noticed an outage.
        other_server: Whether another server answers than before.
    """
    if not seen_ms or not beats:
        return NO_GAP
    gap_ms = now_ms - seen_ms
    beat_ms = min(promised_ms for _, promised_ms in beats)
    if gap_ms < GAP_BEATS * beat_ms and not other_server:
        return NO_GAP

    heard_ms = [at_ms for at_ms, _ in beats if at_ms > seen_ms + EDGE_MS]
    surely_heard = sum(at_ms > seen_ms + EDGE_MS + promised_ms for at_ms, promised_ms in beats)
    redis_was_away = grace or other_server or not surely_heard
    # After another supervisor's look, the gap may only be the time without a leader.
    has_witness = ours or grace
    outage_beats = OUTAGE_BEATS + 1 if heard_ms else OUTAGE_BEATS
    is_long = gap_ms >= EDGE_MS + outage_beats * beat_ms

    kind: Literal["pause", "outage", "cut-off"] = "pause"
    if other_server or (redis_was_away and has_witness and is_long):
        kind = "outage"
    elif ours and not redis_was_away and gap_ms >= EDGE_MS + CUT_OFF_BEATS * beat_ms:
        kind = "cut-off"

    heard_in_the_middle = any(at_ms < now_ms - EDGE_MS for at_ms in heard_ms)
    resets_silence = has_witness or other_server or not heard_in_the_middle
    return ObservationGap(
        gap_ms,
        kind,
        resets_silence=resets_silence,
        heard=surely_heard,
        moved=other_server,
        doubtful=not resets_silence,
    )
