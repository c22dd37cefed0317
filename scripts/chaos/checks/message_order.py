"""What each process received, and when that was published: it shows what Redis had done by then."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from math import inf
from typing import Final

CRITICAL: Final = "c"
"""The first letter of the streams of critical messages."""
Key = tuple[str, str, int]
"""Process, group ("" for all of them), and shard."""


class MessageOrder:
    """When messages were published, and when their runs began, by key. All times are in ms."""

    def __init__(self, runs: Iterable[tuple[Key, int, int]]) -> None:
        pairs: dict[Key, list[tuple[int, int]]] = defaultdict(list)
        for key, requested_ms, began_ms in runs:
            pairs[key].append((requested_ms, began_ms))
        self._moments = {key: _earliest_runs(times) for key, times in pairs.items()}

    def first_run_after(self, key: Key, moment: float) -> float:
        """When a message that was published after `moment` first began to run; inf: never."""
        published, began = self._moments.get(key, ((), ()))
        if moment == inf:
            return inf
        index = bisect_left(published, moment + 1)
        return began[index] if index < len(began) else inf


def _earliest_runs(pairs: list[tuple[int, int]]) -> tuple[list[int], list[float]]:
    """Sorted times of publication; for each the earliest run of that or a later message."""
    pairs.sort()
    first: list[float] = [inf] * len(pairs)
    earliest = inf
    for index in range(len(pairs) - 1, -1, -1):
        _, began_ms = pairs[index]
        earliest = min(earliest, began_ms)
        first[index] = earliest
    return [published for published, _ in pairs], first
