"""Decides how many workers a group should have, by the demand for them.

A group grows when work has waited for a while, and its workers are too few for the load. It grows
by as much as would bring their utilisation down to its target, and at most to twice its size.

Shrinking is slow on purpose. One worker at a time is stopped, after a cooldown in which one worker
less would have had room to spare: or it would soon be wanted again.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

SPARE: Final = 0.9
"""One worker less must keep utilisation below this part of its target: the hysteresis."""


@dataclass(frozen=True, slots=True)
class ScalingRule:
    """The limits of a group, from the fleet file. Times are seconds."""

    min_workers: int
    max_workers: int
    scale_up_age_s: float = 5.0
    utilisation: float = 0.7
    cooldown_s: float = 30.0
    slots: int = 16
    """How many tasks each worker runs at once."""

    @property
    def target_load(self) -> float:
        """The load that each worker should have."""
        return self.slots * self.utilisation


@dataclass(frozen=True, slots=True)
class ScalingInput:
    """The load of a group, and its workers."""

    size: int
    """How many workers the group should have now."""
    serving: int
    """How many workers serve."""
    load: int
    """See `Demand.load`."""
    waiting: int
    """The part of the load that waits for a worker."""
    has_worked: bool = False
    """Whether tasks or messages have ended since the last check. The load misses short ones."""


class Autoscaler:
    """Remembers for how long a group has been too small or too large."""

    def __init__(self, rule: ScalingRule) -> None:
        self._rule = rule
        self._too_small_since_s = math.inf
        self._too_large_since_s = math.inf

    def decide(self, group: ScalingInput, *, now_s: float) -> int:
        """Returns how many workers the group should have from now on."""
        rule = self._rule
        is_too_small = group.waiting > 0 and group.load > group.size * rule.target_load
        is_too_large = self._is_too_large(group)
        self._too_small_since_s = min(self._too_small_since_s, now_s) if is_too_small else math.inf
        self._too_large_since_s = min(self._too_large_since_s, now_s) if is_too_large else math.inf

        if not rule.min_workers <= group.size <= rule.max_workers:
            return min(max(group.size, rule.min_workers), rule.max_workers)
        if group.size == 0:
            return 1 if group.waiting else 0
        if group.serving < group.size:
            return group.size  # the last change has had no effect yet
        if now_s - self._too_small_since_s >= rule.scale_up_age_s:
            size_at_target = math.ceil(group.load / rule.target_load)
            return min(size_at_target, group.size * 2, rule.max_workers)
        if now_s - self._too_large_since_s >= rule.cooldown_s:
            self._too_large_since_s = math.inf
            return group.size - 1
        return group.size

    def _is_too_large(self, group: ScalingInput) -> bool:
        """Returns whether one worker less would do."""
        if group.size <= self._rule.min_workers or group.serving < group.size:
            return False
        if group.size == 1:
            # Nobody could take over from the last worker, so it must have nothing to do at all.
            return group.load == 0 and not group.has_worked
        return group.load < (group.size - 1) * self._rule.target_load * SPARE
