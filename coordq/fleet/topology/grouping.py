"""Arranges agents in trees and groups."""

from __future__ import annotations

from collections.abc import Sequence

from coordq.fleet.topology.model import Pair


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
