"""Text that several modules build: amounts with their noun, lists of names, single lines."""

from __future__ import annotations

from collections.abc import Sequence

LISTED_MAX = 5


def pluralize(amount: int, noun: str) -> str:
    """An amount with its noun in the right form: 1 worker, 3 workers, 1,200 batches."""
    if amount != 1:
        noun += "es" if noun.endswith(("s", "x", "ch", "sh")) else "s"
    return f"{amount:,} {noun}"


def format_decimal(amount: float) -> str:
    """`amount` with up to six decimals, without zeros at the end."""
    return f"{amount:.6f}".rstrip("0").rstrip(".")


def join_names(names: Sequence[str], limit: int = LISTED_MAX) -> str:
    """The first `limit` names in the given order: ann, bob and 3 more."""
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more


def one_line(text: str, limit: int = 500) -> str:
    """`text` without line breaks and repeated spaces, cut to `limit` characters."""
    return " ".join(text.split())[:limit]
