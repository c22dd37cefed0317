"""How much a measured rate proves: its confidence interval."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Final

_Z: Final = 1.96
"""The z-score for a confidence of 95 %."""


@lru_cache(maxsize=4096)
def wilson_interval(hits: int, total: int) -> tuple[float, float]:
    """Returns the bounds of a rate with a confidence of 95 % (Wilson); (0, 1) when `total` is 0.

    3 of 3 is at least 0.44, 98 of 100 at least 0.93: the more was measured, the narrower it is.
    """
    if not total:
        return 0.0, 1.0
    share = hits / total
    square = _Z * _Z / total
    middle = share + square / 2
    spread = _Z * math.sqrt((share * (1 - share) + square / 4) / total)
    lower = (middle - spread) / (1 + square)
    upper = (middle + spread) / (1 + square)
    return max(0.0, lower), min(1.0, upper)
