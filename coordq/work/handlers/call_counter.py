"""Numbers a handler's equal waits, or its spawns without a key, alike in all of its runs.

A run that has read its checkpoint may leave out calls that came before it, so the checkpoint stores
the counter. A call that was made before the checkpoint gets its old number again. One in a loop
with the checkpoint, or at a new place, counts on from there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from coordq.work.handlers.call_site import CallSite

SHAPE: Final = {"total": int, "sites": {str: int}, "functions": {str: str}, "contents": {str: int}}
"""A stored counter: the number of calls; by call site the number of its first call, or IN_LOOP; the
code of these sites; and by digest the number of the first spawn of a site after each checkpoint."""
IN_LOOP: Final = 0
CONTENTS_KEPT: Final = 50
"""So many of the first digests are stored, and so many of the last."""
_NEW: Final[Mapping[str, Any]] = {"total": 0, "sites": {}, "functions": {}, "contents": {}}


class CallCounter:
    """Counts calls of one kind in one run. has_answer: whether a number has a stored result."""

    def __init__(self, saved: Mapping[str, Any] | None, has_answer: Callable[[int], bool]) -> None:
        self._saved = self._stored = {**_NEW, **(saved or {})}
        self._has_answer = has_answer
        self._count = 0
        self._first_calls: dict[str, tuple[CallSite, int]] = {}
        self._since_checkpoint: dict[str, tuple[str, int]] = {}

    def count(self, site: CallSite, content: str = "", *, may_skip: bool) -> int:
        """Count a call and return its number, from 1.

        content: a digest of what is spawned. may_skip: the run has read its checkpoint.
        """
        self._count += 1
        if may_skip and site.id not in self._first_calls:
            self._count = max(self._count, self._first_number(site, content))
        self._first_calls.setdefault(site.id, (site, self._count))
        if content:
            self._since_checkpoint.setdefault(site.id, (content, self._count))
        return self._count

    @property
    def is_past_checkpoint(self) -> bool:
        """Whether the last call is one that the checkpoint of the run's start has not counted."""
        return bool(self._count > self._saved["total"])

    def _first_number(self, site: CallSite, content: str) -> int:
        sites: Mapping[str, int] = self._saved["sites"]
        following: int = self._saved["total"] + 1
        same_child: int | None = self._saved["contents"].get(content)
        if site.id in sites:
            return sites[site.id] or same_child or following
        if all(
            self._saved["functions"].get(name, new) == new for name, new in site.functions.items()
        ):
            return following
        # After a deploy the places are unknown: it goes by order, unless all points to a later call
        is_later = self._has_answer(following) or (site.loops and IN_LOOP in sites.values())
        return same_child or (following if is_later else 1)

    def equal_earlier_round(self, site: CallSite) -> int | None:
        """The number of an earlier spawn that a later run could not tell from the last one."""
        content, number = self._since_checkpoint[site.id]
        first: int = self._stored["contents"].get(content, number)
        return first if first < number and self._stored["sites"].get(site.id) == IN_LOOP else None

    def store(self, checkpoint: CallSite) -> Mapping[str, Any]:
        """The counter as JSON, for a checkpoint that is made at that place."""
        sites, functions = dict(self._stored["sites"]), self._stored["functions"]
        for site, first in self._first_calls.values():
            sites[site.id] = IN_LOOP if site.shares_loop(checkpoint) else sites.get(site.id, first)
            functions = {**site.functions, **functions}
        contents = dict(self._stored["contents"])
        for content, number in self._since_checkpoint.values():
            contents.setdefault(content, number)
        for content in list(contents)[CONTENTS_KEPT:-CONTENTS_KEPT]:
            del contents[content]
        self._since_checkpoint.clear()
        total = max(self._stored["total"], self._count)
        self._stored = {
            "total": total,
            "sites": sites,
            "functions": functions,
            "contents": contents,
        }
        return self._stored
