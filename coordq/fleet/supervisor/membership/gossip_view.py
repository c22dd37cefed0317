"""What gossip says about workers, for the failure detector: events go in, with the time.

A death counts only once it has lasted. After a partition has healed, kinship 0.4 may call a healthy
member dead until that member hears of it and refutes it.

All times are multiplied by COORDQ_GOSSIP_SLOWDOWN, as those of the members are.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from coordq.work.process.gossip import gossip_slowdown

if TYPE_CHECKING:
    from coordq.coordination.gossip.model import GossipEvent, GossipMember


NAME_BYTES_MAX: Final = 64
CONFIRM_MS: Final = 5000
"""How long a member must stay dead, or alive, until a conclusion is drawn from it."""
DETECTION_MS: Final = 10_000
"""Gossip suspects a crashed member well within this time."""
FORGET_MS: Final = 60_000


@dataclass(slots=True)
class _Observation:
    member: GossipMember
    """As it was when it was last live."""
    live: bool
    since_ms: int


class GossipView:
    """The members that gossip reaches, and those that it has lost in the last minute."""

    def __init__(self) -> None:
        self._known: dict[str, _Observation] = {}
        self._started_ms: int | None = None
        self._now_ms = 0
        self._slowdown = 1.0

    def update(self, events: Iterable[GossipEvent], now_ms: int) -> None:
        """Takes the events since the last call. An event of each member must follow events-lost."""
        self._now_ms = now_ms
        if self._started_ms is None:
            self._started_ms = now_ms
        for event in events:
            if event.kind == "events-lost":
                for observation in self._known.values():
                    self._set_live(observation, live=False)
            elif event.kind != "broadcast":
                self._observe(event.member)
        for name, observation in list(self._known.items()):
            if not observation.live and now_ms - observation.since_ms > FORGET_MS * self._slowdown:
                del self._known[name]

    def _observe(self, member: GossipMember) -> None:
        if not self._known:  # not earlier: without gossip, the setting must have no effect
            self._slowdown = gossip_slowdown()
        observation = self._known.setdefault(
            member.name, _Observation(member, member.live, self._now_ms)
        )
        self._set_live(observation, live=member.live)
        if member.live:
            observation.member = member

    def _set_live(self, observation: _Observation, *, live: bool) -> None:
        if observation.live != live:
            observation.live = live
            observation.since_ms = self._now_ms

    def knows(self, worker: str) -> bool:
        """Returns whether a worker is a member, or was one in the last minute."""
        return member_name(worker) in self._known

    def is_lost(self, worker: str) -> bool:
        """Returns whether gossip has not reached a worker for CONFIRM_MS."""
        observation = self._known.get(member_name(worker))
        if observation is None:
            return self._now_ms - (self._started_ms or 0) >= CONFIRM_MS * self._slowdown
        return (
            not observation.live
            and self._now_ms - observation.since_ms >= CONFIRM_MS * self._slowdown
        )

    def is_alive(self, worker: str) -> bool:
        """Returns whether gossip has reached a worker for CONFIRM_MS, and does not suspect it."""
        observation = self._known.get(member_name(worker))
        if observation is None or not observation.live or observation.member.state != "alive":
            return False
        return self._now_ms - observation.since_ms >= CONFIRM_MS * self._slowdown

    def is_missed(self, worker: str) -> bool:
        """Returns whether gossip suspects a worker, or has lost it in the last minute."""
        observation = self._known.get(member_name(worker))
        return observation is not None and (
            not observation.live or observation.member.state == "suspect"
        )

    def reports_cut_off(self, worker: str) -> bool:
        """Returns whether a worker has said that it lacks Redis, and so outlived that loss."""
        observation = self._known.get(member_name(worker))
        return observation is not None and observation.member.cut_off

    def is_cut_off(self, worker: str, silence_ms: int) -> bool:
        """Returns whether a worker lives that Redis has not heard for `silence_ms`.

        That gossip calls it alive is not enough at first: it may not have noticed a crash yet.
        """
        observation = self._known.get(member_name(worker))
        if observation is None or self.is_lost(worker):
            return False
        return observation.member.cut_off or (
            silence_ms >= DETECTION_MS * self._slowdown and self.is_alive(worker)
        )

    def evidence(self, workers: Iterable[str]) -> str:
        """Returns what gossip adds to a finding, from "; " on.

        Returns "" if it knows none of the workers.
        """
        known = list(filter(self.knows, workers))
        silent = sum(map(self.is_missed, known))
        if not known:
            return ""
        if not silent:
            return "; not missed by gossip so far"
        if silent == len(known):
            return "; silent in gossip too"
        return f"; {silent} of them silent in gossip too"


def member_name(name: str) -> str:
    """Returns the name of a process in gossip. A long one is cut, and gets a hash."""
    if len(name) <= NAME_BYTES_MAX:
        return name
    suffix = "~" + hashlib.sha256(name.encode()).hexdigest()[:16]
    return name[: NAME_BYTES_MAX - len(suffix)] + suffix
