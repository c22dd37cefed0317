"""Finds the name that somebody probably meant."""

from __future__ import annotations

import difflib
from collections.abc import Iterable
from typing import Final

_WORD_MAX: Final = 200
"""Characters that are compared; the time for that grows faster than their square."""


def closest(word: object, known: Iterable[str], *, cutoff: float = 0.6) -> str | None:
    """The known name that is most like `word`, or None when none is.

    cutoff: how alike they must be, from 0 to 1.
    """
    found = difflib.get_close_matches(str(word)[:_WORD_MAX], list(known), n=1, cutoff=cutoff)
    return found[0] if found else None


def did_you_mean(word: object, known: Iterable[str]) -> str:
    """End of an error message: `; did you mean 'priority'?`, or "" when no name is like `word`."""
    found = closest(word, known)
    return "" if found is None else f"; did you mean {found!r}?"
