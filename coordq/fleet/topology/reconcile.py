"""Arranges agents in trees and groups, and adapts a topology as they join and leave.

Changes are kept small: members keep their places, and a new one takes that of one that left.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from coordq.fleet.topology.adaptive_rules import (
    AdaptiveRules,
    PendingKindChange,
    effective_size,
    next_kind,
)
from coordq.fleet.topology.model import Pair, Topology


@dataclass(frozen=True, slots=True)
class ReconcileState:
    """Changes that are observed but not yet applied."""

    pending: PendingKindChange = field(default_factory=PendingKindChange)
    offline: Mapping[str, float] = field(default_factory=dict)
    """Offline members, and since when."""


@dataclass(frozen=True, slots=True)
class ReconcileAction:
    """The result of one round."""

    topology: Topology | None
    """The new topology; None: no change."""
    reason: str
    state: ReconcileState


def reconcile(
    now: Topology, present: Collection[str], load: float, state: ReconcileState, now_s: float
) -> ReconcileAction:
    """Compare an adaptive topology with the fleet.

    present: online agents. load: the share of used slots, 0 to 1. now_s: a monotonic clock. A new
    agent becomes a member at once; an offline one stays for `settle_s`, since most return; the last
    members always stay.
    """
    rules = now.adapt or AdaptiveRules()
    away = {one: state.offline.get(one, now_s) for one in now.members if one not in present}
    left = {one for one, since in away.items() if now_s - since >= rules.settle_s}
    joined = [one for one in sorted(present) if one not in now.members]
    names = update_members(now.members, left, joined)
    if not names:
        return ReconcileAction(None, "", ReconcileState(offline=away))
    size = effective_size(rules, len(names), load)
    kind, pending = next_kind(rules, now.kind, size, state.pending, now_s)
    kept = ReconcileState(pending, {one: since for one, since in away.items() if one not in left})
    if kind == now.kind and not (left or joined):
        return ReconcileAction(None, "", kept)
    return ReconcileAction(
        rearrange(now, kind, names), _reason(now, kind, left, joined, load), kept
    )


def _reason(
    now: Topology, kind: str, left: Collection[str], joined: Collection[str], load: float
) -> str:
    words = [f"{len(joined)} joined"] if joined else []
    words += [f"{len(left)} left"] if left else []
    if kind != now.kind:
        size = len(now.members) + len(joined) - len(left)
        words.append(f"{size} agents at {load:.0%} load need the kind {kind}")
    return ", ".join(words)


def update_members(
    members: Sequence[str], left: Collection[str], joined: Sequence[str]
) -> list[str]:
    """The new members: new agents, and then the last ones, replace those that left."""
    kept = list(members)
    waiting = list(joined)
    for at in range(len(kept) - 1, -1, -1):
        if kept[at] not in left:
            continue
        if waiting:
            kept[at] = waiting.pop(0)
        else:
            last = kept.pop()
            if at < len(kept):
                kept[at] = last
    return kept + waiting


def rearrange(now: Topology, kind: str, names: Sequence[str]) -> Topology:
    """Arrange the members in another kind, close to the present one."""
    rules = now.adapt or AdaptiveRules()
    hub = now.hub if now.hub in names else names[0]
    bare = replace(
        now, kind=kind, members=tuple(names), hub="", reports=(), groups=(), links=(),
        one_way=False, acyclic=False,
    )  # fmt: skip
    if kind == "star":
        return replace(bare, hub=hub)
    if kind == "tree":
        return replace(bare, reports=tree_reports(names, rules.fanout))
    before = now.groups if now.kind == "groups" else ()
    return replace(bare, groups=regroup(before, names, rules.group_size))


def tree_reports(names: Sequence[str], fanout: int) -> tuple[Pair, ...]:
    """The reporting lines of a tree that is filled from the top, with `fanout` reports each."""
    return tuple((names[at], names[(at - 1) // fanout]) for at in range(1, len(names)))


def regroup(
    groups: Sequence[Sequence[str]], names: Sequence[str], size: int
) -> tuple[tuple[str, ...], ...]:
    """Groups of up to `size` members, close to the existing ones after some agents joined and left.

    New agents fill free places evenly. When there are more than twice as many groups as needed, the
    smallest are dissolved.
    """
    known = set(names)
    kept = [[one for one in group if one in known] for group in groups]
    kept = sorted((group for group in kept if group), key=len, reverse=True)
    needed = -(-len(names) // size)
    if len(kept) > 2 * needed:
        del kept[needed:]
    existing = {one for group in kept for one in group}
    new = [one for one in names if one not in existing]
    free = sum(max(0, size - len(group)) for group in kept)
    kept += [[] for _ in range(-(-max(0, len(new) - free) // size))]
    for one in new:
        min(kept, key=len).append(one)
    return tuple(tuple(group) for group in kept)
