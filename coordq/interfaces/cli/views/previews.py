"""Formats previews of what `coordq resume` or `coordq retry --from` would do to tasks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from coordq.base.wording import pluralize

if TYPE_CHECKING:
    from coordq.work.journal.resume.model import ResumePreview
    from coordq.work.journal.rewind.model import RewindPreview

NAMED_MAX: Final = 20
IDS_MAX: Final = 3
"""A line in a preview summary lists its task IDs if it applies to at most this many tasks."""


def preview_lines(previews: Sequence[ResumePreview | RewindPreview]) -> Iterator[str]:
    """Yields the lines of a single preview, or a summary with task counts for several previews."""
    if len(previews) == 1:
        yield from str(previews[0]).splitlines()
        return
    tasks: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for preview in previews:
        for title, names in preview._lists().items():  # noqa: SLF001
            # Add the title to the defaultdict even if `names` is empty, so that titles are always
            # printed in the same order.
            ids_by_name = tasks[title]
            for name in names:
                ids_by_name[name].add(preview.id)
    for title, ids_by_name in tasks.items():
        if ids_by_name:
            yield f"{title}:"
        most_frequent = sorted(ids_by_name.items(), key=lambda pair: -len(pair[1]))
        for name, ids in most_frequent[:NAMED_MAX]:
            named = f" ({', '.join(sorted(ids))})" if len(ids) <= IDS_MAX else ""
            yield f"  {pluralize(len(ids), 'task')}: {name}{named}"
        if rest := most_frequent[NAMED_MAX:]:
            yield f"  and {len(rest):,} more, which --dry-run --json lists"
    if amount := sum(getattr(preview, "drops_checkpoint", False) for preview in previews):
        yield f"The checkpoint is dropped in {pluralize(amount, 'task')}."
