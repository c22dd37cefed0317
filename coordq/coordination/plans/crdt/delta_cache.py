"""Lets the replicas of one process decode a delta only once.

A *delta* is the bytes in which loro sends operations. Each writer, or *peer*, numbers its
operations with a counter. After `LoroDocument` has imported deltas, it asks `lookup` for the edits
in them, decodes only the missing ones, and passes those to `store`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.loro_document import EditPosition

SPANS_MAX: Final = 1024
DELTA_BYTES_MAX: Final = 2048


class Span(NamedTuple):
    """A range of one peer's operations that a document gained by importing a delta."""

    delta: bytes
    peer: int
    start: int
    """The counter of the first operation."""
    end: int
    """The counter after the last operation."""


Edit = tuple["EditPosition", Any]
"""The position of an edit, and its JSON."""


class CacheResult(NamedTuple):
    """The result of `lookup`: the cached edits, and the spans that must still be decoded."""

    edits: list[Edit]
    ends: dict[int, int]
    """For each peer, the counter at which the cached edits end and decoding must resume."""
    misses: list[Span]


_edits: Final[dict[Span, list[Edit]]] = {}


def lookup(spans: Iterable[Span]) -> CacheResult:
    """Returns the cached edits for ranges of loro operations.

    Args:
        spans: The ranges. Each peer's ranges must be in counter order and have no gaps.
    """
    result = CacheResult(edits=[], ends={}, misses=[])
    missed_peers = set()
    for span in spans:
        edits = _edits.get(span)
        # Once a peer has had a cache miss, treat all its later ranges as misses too. The caller
        # decodes everything after the first miss, so returning cached edits as well would duplicate
        # them.
        if edits is None or span.peer in missed_peers:
            missed_peers.add(span.peer)
            result.misses.append(span)
        else:
            result.edits.extend(edits)
            result.ends[span.peer] = span.end
    return result


def store(misses: Sequence[Span], edits: Iterable[Edit]) -> None:
    """Divides decoded edits among the spans that they came from, and caches them.

    Args:
        misses: The spans that `lookup` did not have.
        edits: All edits in those spans, sorted by position.
    """
    if len(_edits) + len(misses) > SPANS_MAX:
        # Empty the full cache. That costs little, because a delta is only looked up just after it
        # arrives, so old entries are no longer needed.
        _edits.clear()
    edits_by_peer: dict[int, deque[Edit]] = defaultdict(deque)
    for position, text in edits:
        edits_by_peer[position.peer].append((position, text))
    for span in misses:
        edits_of_span = _take_before(edits_by_peer[span.peer], span.end)
        if len(span.delta) <= DELTA_BYTES_MAX:
            _edits[span] = edits_of_span


def _take_before(edits: deque[Edit], counter: int) -> list[Edit]:
    """Removes the edits before a counter from one peer's sorted edits, and returns them."""
    taken = []
    while edits:
        position, _ = edits[0]
        if position.counter >= counter:
            break
        taken.append(edits.popleft())
    return taken
