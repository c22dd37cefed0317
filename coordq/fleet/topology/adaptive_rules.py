"""Rules by which an adaptive topology changes its kind with the size and load of the fleet.

A small fleet forms a star. It becomes a tree when one hub cannot handle all messages, and splits
into groups when the tree would be too deep. Under high load the fleet is treated as larger than it
is, because a busy hub has less time for each agent.

Two rules prevent flapping. First, a shrinking fleet changes back only when it is well below the
size limit (see `slack`). Second, the fleet must stay past a limit for `settle_s` seconds before the
topology changes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from coordq.base.json_fields import JSONFields
from coordq.base.number_validation import is_number, is_whole
from coordq.errors import InvalidInput

STAGES: Final = ("star", "tree", "groups")
"""The kinds of an adaptive topology, from the smallest fleet to the largest."""
_BOUNDS: Final[dict[str, tuple[float, float]]] = {
    "star_max": (1, 1000),
    "tree_max": (2, 5000),
    "slack": (0.05, 0.9),
    "settle_s": (0, 86_400),
    "busy": (0, 0.95),
    "fanout": (2, 100),
    "group_size": (2, 1000),
}
_WHOLE: Final = ("star_max", "tree_max", "fanout", "group_size")


@dataclass(frozen=True, slots=True)
class AdaptiveRules(JSONFields):
    """The limits, such as fleet sizes, at which an adaptive topology changes its kind.

    Raises InvalidInput (invalid-topology) if the limits contradict each other.
    """

    star_max: int = 8
    """The maximum number of agents in a star. A larger fleet becomes a tree."""
    tree_max: int = 40
    """The maximum number of agents in a tree. A larger fleet is arranged in groups."""
    slack: float = 0.25
    """Hysteresis for a shrinking fleet, as a fraction of `star_max` or `tree_max`.

    The fleet must fall this far below the limit before the topology returns to the smaller kind.
    """
    settle_s: float = 60.0
    """How long a change in the fleet must last before the topology follows it.

    This applies both to crossing a size limit such as `star_max`, and to a member going offline.
    """
    busy: float = 0.5
    """The fraction of used slots above which the fleet is treated as larger than it is.

    At full load, each agent counts twice towards `star_max` and `tree_max`.
    """
    fanout: int = 4
    """How many agents report to each manager in a tree."""
    group_size: int = 8
    """Agents per group."""

    def __post_init__(self) -> None:
        for name, (minimum, maximum) in _BOUNDS.items():
            value: object = getattr(self, name)
            is_valid = is_whole if name in _WHOLE else is_number
            if not is_valid(value, minimum, maximum):
                raise _invalid(f"{name}={value!r}: give a number from {minimum:g} to {maximum:g}.")
        if self.star_max >= self.tree_max * (1 - self.slack):
            raise _invalid(
                f"star_max={self.star_max} is too close to tree_max={self.tree_max}: below "
                f"{self.tree_max * (1 - self.slack):g} agents a fleet changes back to a tree, "
                "which must be larger than the largest star."
            )


def _invalid(words: str) -> InvalidInput:
    return InvalidInput(words, code="invalid-topology", rule="adapt", agents=[])


@dataclass(frozen=True, slots=True)
class PendingKindChange:
    """The topology kind to switch to after `settle_s`, and when the wait began."""

    target: str = ""
    since_s: float = 0.0


def effective_size(rules: AdaptiveRules, size: int, load: float) -> float:
    """Returns the fleet's size multiplied by a load factor between 1 and 2.

    Args:
        load: The share of all slots that are used, 0 to 1.
    """
    above = max(0.0, min(load, 1.0) - rules.busy)
    return size * (1 + above / (1 - rules.busy))


def kind_for(rules: AdaptiveRules, kind: str, size: float) -> str:
    """Returns the topology kind for a fleet of this size, given the current `kind`.

    To avoid switching back and forth, a shrinking fleet keeps its kind until its size is below the
    threshold by the fraction `rules.slack`.
    """
    bounds = (rules.star_max, rules.tree_max)
    stage = STAGES.index(kind) if kind in STAGES else 0
    while stage < len(bounds) and size > bounds[stage]:
        stage += 1
    while stage > 0 and size < bounds[stage - 1] * (1 - rules.slack):
        stage -= 1
    return STAGES[stage]


def next_kind(
    rules: AdaptiveRules, kind: str, size: float, pending: PendingKindChange, now_s: float
) -> tuple[str, PendingKindChange]:
    """Returns the topology kind to use at monotonic time `now_s`, and any pending change."""
    target = kind_for(rules, kind, size)
    if target == kind:
        return kind, PendingKindChange()
    if target != pending.target:
        pending = PendingKindChange(target, now_s)
    if now_s - pending.since_s < rules.settle_s:
        return kind, pending
    return target, PendingKindChange()
