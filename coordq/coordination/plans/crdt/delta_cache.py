"""Lets the replicas of one process decode a delta only once: they all receive the same ones."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import Any, Final

SPANS_MAX: Final = 1024
DELTA_BYTES_MAX: Final = 2048

Span = tuple[bytes, int, int, int]
"""A delta, and the operations that it has added: their peer, their first counter, their end."""
Edit = tuple[Any, Any]
"""The position of an edit, and its JSON."""

_edits: Final[dict[Span, list[Edit]]] = {}


def lookup(spans: Iterable[Span]) -> tuple[list[Edit], dict[int, int], list[Span]]:
    """Returns the cached edits, the counter at which they end for each peer, and the misses.

    spans: without gaps, and in the order of their counters for each peer. After a peer's first
    miss, its later spans count as misses too.
    """
    cached: list[Edit] = []
    ends = {}
    misses = []
    missed_peers = set()
    for span in spans:
        _, peer, _, end = span
        if peer not in missed_peers and (edits := _edits.get(span)) is not None:
            cached += edits
            ends[peer] = end
        else:
            missed_peers.add(peer)
            misses.append(span)
    return cached, ends, misses


def store(spans: Sequence[Span], edits: Iterable[Edit]) -> None:
    """Caches the sorted edits of the spans that `lookup` has missed."""
    if len(_edits) + len(spans) > SPANS_MAX:
        _edits.clear()
    by_peer: dict[int, deque[Edit]] = defaultdict(deque)
    for edit in edits:
        by_peer[edit[0].peer].append(edit)
    for span in spans:
        delta, peer, _, end = span
        remaining = by_peer[peer]
        own = []
        while remaining and remaining[0][0].counter < end:
            own.append(remaining.popleft())
        if len(delta) <= DELTA_BYTES_MAX:
            _edits[span] = own
