"""Decides which of a worker's heartbeats must be full, and which can be brief.

A full beat is the script `work/heartbeat`: it reports everything, and returns all news. A script
costs Redis much more than plain commands. So what every beat must say, that the worker is alive and
keeps these claims, is said by plain commands: a brief beat. Every third beat is also a check: it
reports the counters, and learns whether there is anything that needs a full beat. So is the first
beat after the worker has become busy or idle.

Plain commands must name a moment by Redis's clock before they can ask for it. The answers to full
and checking beats contain the time of Redis, and the worker counts on from there. The result is
never ahead of Redis, and behind it by at most the time that the answer took.
"""

from __future__ import annotations

import math
from enum import Enum
from typing import Final

from coordq.runtime.worker.settings import LEASE_BEATS

CHECK_EVERY: Final = 3
"""Every so many beats one checks. With one more beat in between, a lease that was just extended at
the last check could be about to expire, without anybody knowing that claims must be taken back."""
SLACK_BEATS: Final = 0.25
"""If the time of Redis is known less exactly, or a beat is later, the next beat is full."""


class BeatKind(Enum):
    """The kinds of heartbeats."""

    FULL = "full"
    CHECK = "check"
    KEEP_ALIVE = "keep-alive"


class HeartbeatSchedule:
    """The heartbeats of one worker on one shard. Times are monotonic seconds of the worker."""

    def __init__(self, *, beat_s: float, lease_s: float) -> None:
        self._beat_s = beat_s
        self._lease_is_long = lease_s >= beat_s * LEASE_BEATS
        self._must_be_full = True
        self._brief = 0
        self._sent_s = self._received_s = self._last_s = 0.0
        self._now_ms = 0
        self.expiry_s = math.inf
        """When the next lease on the shard expires, of whichever worker."""

    @property
    def lag_s(self) -> float:
        """How far the assumed time of Redis may be behind: as long as the answer took."""
        return self._received_s - self._sent_s

    def next(self, now_s: float) -> BeatKind:
        """The kind of the beat that is sent now."""
        if not self._may_be_brief(now_s):
            return BeatKind.FULL
        soon = self.expiry_s - now_s <= self._beat_s
        return (
            BeatKind.CHECK if soon or (self._brief + 1) % CHECK_EVERY == 0 else BeatKind.KEEP_ALIVE
        )

    def _may_be_brief(self, now_s: float) -> bool:
        """Whether nothing that a full beat would learn is urgent."""
        slack_s = self._beat_s * SLACK_BEATS
        return (
            self._lease_is_long
            and not self._must_be_full
            and self.lag_s <= slack_s
            and now_s - self._last_s - self._beat_s <= slack_s
            and self.expiry_s > now_s
        )

    def redis_ms(self, now_s: float) -> int:
        """The time of Redis in ms, estimated from the last answer; never ahead of it."""
        return self._now_ms + math.floor((now_s - self._received_s) * 1000)

    def record_full(self, *, sent_s: float, received_s: float, now_ms: int) -> None:
        """Note that a full beat was answered. now_ms: the time of Redis."""
        self._brief, self._must_be_full, self._last_s = 0, False, sent_s
        self._set_clock(sent_s, received_s, now_ms)

    def record_check(self, *, sent_s: float, received_s: float, now_ms: int) -> None:
        """Note that a checking beat was accepted."""
        self.record_keep_alive(sent_s=sent_s)
        self._set_clock(sent_s, received_s, now_ms)

    def record_keep_alive(self, *, sent_s: float) -> None:
        """Note that a brief beat was accepted."""
        self._last_s = sent_s
        self._brief += 1

    def _set_clock(self, sent_s: float, received_s: float, now_ms: int) -> None:
        self._sent_s, self._received_s, self._now_ms = sent_s, received_s, now_ms

    def interrupt(self) -> None:
        """Make the next beat full: the last one failed or was not enough, or there is news."""
        self._must_be_full = True
