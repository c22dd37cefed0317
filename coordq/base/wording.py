"""Helpers for user-facing messages: amounts, name lists, "did you mean" hints and warnings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from logging import Logger

LISTED_MAX = 5
_COMPARED_MAX: Final = 100
"""The maximum number of names that `closest` compares in detail.

If there are more, it picks the names that share the most letters with the given word.
"""
_WORD_MAX: Final = 200
"""The maximum number of characters that `closest` compares, since difflib is slow on long input."""


def pluralize(amount: int, noun: str) -> str:
    """Returns an amount with its noun in the right form: 1 worker, 3 workers, 1,200 batches."""
    if amount != 1:
        noun += "es" if noun.endswith(("s", "x", "ch", "sh")) else "s"
    return f"{amount:,} {noun}"


def format_decimal(amount: float) -> str:
    """Returns `amount` with up to six decimals, without zeros at the end."""
    return f"{amount:.6f}".rstrip("0").rstrip(".")


def join_names(names: Sequence[str], limit: int = LISTED_MAX) -> str:
    """Joins the first `limit` names, as in "ann, bob and 3 more"."""
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more


def titled_lists(lists: Mapping[str, Sequence[str]], limit: int) -> list[str]:
    """Returns a line such as `Steps that are kept: scan, parse.` for each list that has names."""
    return [f"{title}: {join_names(names, limit)}." for title, names in lists.items() if names]


def one_line(text: str, limit: int = 500) -> str:
    """Returns `text` without line breaks and repeated spaces, cut to `limit` characters."""
    return " ".join(text.split())[:limit]


def closest(word: object, known: Iterable[str], *, cutoff: float = 0.6) -> str | None:
    """Returns the known name that is most like `word`, or None when none is.

    Args:
        cutoff: The minimum similarity, from 0 to 1.
    """
    import difflib  # Imported lazily, since only error messages need it.

    text = str(word)[:_WORD_MAX]
    names = list(known)
    # Shortlist the names that share the most letters with the word, because difflib can take
    # milliseconds for each long name.
    if len(names) > _COMPARED_MAX:
        letters = Counter(text)
        names.sort(key=lambda name: len(name) - 2 * (letters & Counter[str](name)).total())
    matches = difflib.get_close_matches(text, names[:_COMPARED_MAX], n=1, cutoff=cutoff)
    return matches[0] if matches else None


def did_you_mean(word: object, known: Iterable[str]) -> str:
    """Returns a hint such as `; did you mean 'priority'?`, or "" if no name is like `word`."""
    suggestion = closest(word, known)
    return "" if suggestion is None else f"; did you mean {suggestion!r}?"


@lru_cache(maxsize=4096)
def warn_once(log: Logger, message: str) -> None:
    """Logs a warning only once per process, for a problem that would otherwise flood the log."""
    log.warning("%s", message)
