"""Lets the replicas of one process decode a delta only once: they all receive the same ones."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import Any, Final

DELTAS_MAX: Final = 1024
DELTA_BYTES_MAX: Final = 2048

Span = tuple[bytes, int, int, int]
"""A delta, and the operations that it has added: their peer, their first counter, their end."""
Edit = tuple[Any, Any]
"""The position of an edit, and its JSON."""

_edits: Final[dict[Span, list[Edit]]] = {}


def find(spans: Iterable[Span]) -> tuple[list[Edit], dict[int, int], list[Span]]:
    """Returns the known edits, the counter at which they end for each peer, and the other spans.

    spans: without gaps, and in the order of their counters for each peer. After a peer's first
    span that is not known, its later ones count as unknown too.
    """
    known: list[Edit] = []
    ends, others, stopped = {}, [], set()
    for span in spans:
        _, peer, _, end = span
        if peer not in stopped and (edits := _edits.get(span)) is not None:
            known += edits
            ends[peer] = end
        else:
            stopped.add(peer)
            others.append(span)
    return known, ends, others


def keep(spans: Sequence[Span], edits: Iterable[Edit]) -> None:
    """Keeps the sorted edits of the spans that `find` did not know."""
    if len(_edits) + len(spans) > DELTAS_MAX:
        _edits.clear()
    by_peer: dict[int, deque[Edit]] = defaultdict(deque)
    for edit in edits:
        by_peer[edit[0].peer].append(edit)
    for span in spans:
        delta, peer, _, end = span
        remaining, own = by_peer[peer], []
        while remaining and remaining[0][0].counter < end:
            own.append(remaining.popleft())
        if len(delta) <= DELTA_BYTES_MAX:
            _edits[span] = own
