"""Checks for the optional numpy dependency, which routing and memory share."""

from __future__ import annotations

from coordq.errors import missing_extra


def require_numpy() -> None:
    """Raises MissingExtra unless numpy can be imported."""
    try:
        import numpy as np  # noqa: F401 - callers import it where they compute
    except ImportError as missing:
        need = "Comparing texts by similarity needs the package numpy"
        raise missing_extra(need, "routing") from missing
