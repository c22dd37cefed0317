"""The text filter of `coordq list` and of the dashboard's task list.

It matches only masked text. Otherwise a user could guess a secret one character at a time.
"""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from coordq.base.wording import pluralize
from coordq.interfaces.masking import TaskMask
from coordq.work.tasks.options.model import unique_digest
from coordq.work.values.blob_reference import BlobReference

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.tasks.listing.model import TaskPage
    from coordq.work.tasks.model import Task

_AROUND: Final = 40
"""How many characters are shown on each side of a match."""


def text_filter(client: Client, text: str) -> Callable[[Task], bool]:
    """Returns a `where` filter for tasks with `text` in their arguments, or as their key."""
    text = text.strip()
    spellings = _spellings(text)

    def matches(task: Task) -> bool:
        # Skip the unique key too, since only the arguments can tell whether it holds a secret.
        if task.args is None or isinstance(task.args, BlobReference):
            return False
        mask = TaskMask(client, task)
        arguments = _fold(_as_json(mask.args()))
        if any(spelling in arguments for spelling in spellings):
            return True
        # A key can be built from a secret, and a match would then confirm a guess.
        if not task.spec.unique or mask.has_secrets():
            return False
        # Redis stores only a hash of the key, so a part of the key cannot match.
        return task.spec.unique == unique_digest(task.name, text, task.spec.tenant)

    return matches


def matching_part(masked_args: object, text: str) -> str:
    """Returns the part of a task's arguments around the first match, or else their start."""
    arguments = _as_json(masked_args)
    places = [_fold(arguments).find(spelling) for spelling in _spellings(text.strip())]
    place = min((one for one in places if one >= 0), default=0)
    start, end = max(0, place - _AROUND), place + len(text) + _AROUND
    return f"{'…' if start else ''}{arguments[start:end]}{'…' if arguments[end:] else ''}"


def _spellings(text: str) -> set[str]:
    # Arguments are searched as JSON, which escapes quotes and backslashes. Accept both a value as
    # the user knows it, and a piece of JSON such as `"order": 123`, with or without the space.
    escaped = _as_json(text)[1:-1]
    compact = re.sub(r'(?<=":)\s+|(?<=,)\s+(?=")', "", text)
    return {_fold(text), _fold(escaped), _fold(compact)}


def describe_search(page: TaskPage, *, is_first_page: bool) -> str:
    """Says how far a search for text has come, and what it could not search."""
    # The number is approximate, because the indexes also hold timers.
    amount = pluralize(page.scanned, "task" if is_first_page else "more task")
    rest = "the search has not reached the end" if page.cursor else "the search is complete"
    skipped = "Secrets, expired arguments and arguments in the blob store were not searched."
    keys = "A unique key matches only in full, and only for a task without secrets."
    return f"Looked at about {amount}; {rest}. {skipped} {keys}"


def _as_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _fold(text: str) -> str:
    """Removes differences in case, and in how Unicode encodes a letter such as "é"."""
    return unicodedata.normalize("NFKC", text).casefold()
