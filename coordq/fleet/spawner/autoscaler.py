"""Decides how many workers a group should have, by how long its tasks wait and how busy it is.

A group grows if tasks have waited too long and its workers are busy. If these are not busy, more of
them would not help: a queue may be paused, or its tasks unknown. It grows by as much as would bring
utilisation down to its target, at least by one, and at most to twice its size.

Shrinking is slow on purpose. One worker at a time is stopped, after a cooldown in which no task
waited for long and one worker less would have had room to spare: or it would soon be wanted again.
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


@dataclass(frozen=True, slots=True)
class ScalingInput:
    """The load of a group, and its workers."""

    size: int
    """How many workers the group should have now."""
    backlog_age_s: float | None
    """The age of the oldest ready task; None if there is none."""
    utilisation: float
    """Running tasks per slot of the workers that serve; 0 if none does."""
    serving: int
    """How many workers serve."""
    idle_s: float = 0.0
    """For how long the group has been too large, see `too_large`."""


def decide(load: ScalingInput, rule: ScalingRule) -> int:
    """Returns how many workers the group should have from now on."""
    size = min(max(load.size, rule.min_workers), rule.max_workers)
    if size != load.size:
        return size
    if load.size == 0:
        return 0 if load.backlog_age_s is None else min(1, rule.max_workers)
    if _too_small(load, rule):
        size_at_target = math.ceil(load.size * load.utilisation / rule.utilisation)
        wanted = max(size_at_target, load.size + 1)
        return min(wanted, load.size * 2, rule.max_workers)
    if too_large(load, rule) and load.idle_s >= rule.cooldown_s:
        return load.size - 1
    return load.size


def _too_small(load: ScalingInput, rule: ScalingRule) -> bool:
    """Returns whether tasks wait though all workers serve, and these are busy."""
    if load.backlog_age_s is None or load.backlog_age_s < rule.scale_up_age_s:
        return False
    return load.serving >= load.size and load.utilisation >= rule.utilisation


def too_large(load: ScalingInput, rule: ScalingRule) -> bool:
    """Returns whether one worker less would do. `ScalingInput.idle_s` says for how long."""
    if load.size <= rule.min_workers or load.serving < load.size:
        return False
    if load.backlog_age_s is not None and load.backlog_age_s >= rule.scale_up_age_s:
        return False
    if load.size == 1:
        # Nobody could take over from the last worker, so it must have nothing to do at all.
        return load.backlog_age_s is None and load.utilisation == 0
    utilisation_with_one_less = load.utilisation * load.size / (load.size - 1)
    return utilisation_with_one_less < rule.utilisation * SPARE
