"""Decides whether a gap in the leader's observations was caused by Redis or by the leader.

A *gap* is the time between two reads of all heartbeats. If no heartbeat arrived during the gap, or
workers report an outage, or the server has changed, then Redis was down. If workers kept sending
heartbeats, the leader was paused or cut off. Neither case is a reason to suspect a worker.

Constants that end in BEATS are multiples of the shortest heartbeat interval.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final, Literal

GAP_BEATS: Final = 0.75
"""How long the leader may pause between reads of the heartbeats before that counts as a gap.

The unit is heartbeat intervals. A shorter pause is harmless, because it cannot cover a whole
interval.
"""
OUTAGE_BEATS: Final = 1.5
"""How many heartbeat intervals Redis must be down before an outage is reported.

One more interval is required if a heartbeat appears to have arrived in that time (see `EDGE_MS`).
"""
CUT_OFF_BEATS: Final = 2.75
"""How long the leader must fail to read the heartbeats before it counts as cut off from Redis.

The unit is heartbeat intervals. The leader counts as cut off only if workers could still reach
Redis during that time.
"""
EDGE_MS: Final = 1000
"""A safety margin for treating a heartbeat as proof that Redis was up.

After a gap in its reads, the leader needs to know whether Redis was down. A heartbeat with a
timestamp inside the gap proves that Redis was up, unless it is within this margin of the gap's
start or end.
"""


@dataclass(frozen=True, slots=True)
class ObservationGap:
    """A time in which the leader did not observe the fleet."""

    ms: int
    kind: Literal["none", "pause", "outage", "cut-off"]
    """Why the leader did not read the heartbeats for a while.

    - "none": the gap was too short to matter.
    - "pause": the cause is unclear.
    - "outage": Redis was down.
    - "cut-off": workers could reach Redis, but the leader could not.
    """
    resets_silence: bool
    """Whether every worker's silence timer restarts at the end of the gap."""
    heard: int = 0
    """The number of workers whose heartbeats certainly reached Redis during the gap."""
    doubtful: bool = False
    """Whether to postpone failure detection by one heartbeat interval.

    This is set if heartbeat timestamps suggest that Redis was up while no leader was watching. A
    worker that sent nothing in that time looks dead. But the timestamps can mislead if Redis was
    paused (see `EDGE_MS`), so each worker gets time for one more heartbeat.
    """
    moved: bool = False
    """Whether the Redis server changed during the gap."""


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
    """Classifies the time since a leader last read the heartbeats.

    Args:
        seen_ms: The time of the previous read, or 0 if there was none.
        beats: Each reachable worker's (last heartbeat time, heartbeat interval), in ms.
        ours: Whether this supervisor made the previous read.
        grace: Whether workers noticed an outage.
        other_server: Whether the Redis server has changed.
    """
    if not seen_ms or not beats:
        return NO_GAP
    gap_ms = now_ms - seen_ms
    beat_ms = min(promised_ms for _, promised_ms in beats)
    if gap_ms < GAP_BEATS * beat_ms and not other_server:
        return NO_GAP

    heard_ms = [at_ms for at_ms, _ in beats if at_ms > seen_ms + EDGE_MS]
    redis_was_away = grace or other_server or not heard_ms
    # A gap in the heartbeat reads may mean that Redis was down, or only that there was no leader.
    # Assume an outage only with a witness: either this supervisor was already the leader before the
    # gap (`ours`), or workers noticed an outage (`grace`).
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
        heard=len(heard_ms),
        moved=other_server,
        doubtful=not resets_silence,
    )
