"""Wraps rich's Console and Text, so that markup and control characters are shown literally."""

from __future__ import annotations

from collections.abc import Iterable

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.text import Text

from coordq.base.terminal import printable


class EscapingConsole(Console):
    """A console that escapes control characters and does not interpret markup or emoji codes."""

    def __init__(self) -> None:
        super().__init__(markup=False, emoji=False, highlight=False)

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        for segment in super().render(renderable, options):
            text = segment.text if segment.control else printable(segment.text, keep="\n")
            yield segment._replace(text=text)


def styled(text: str = "", style: str = "") -> Text:
    """Returns one line of escaped text in a rich style. Results can be joined with `+`."""
    return Text.assemble((printable(text), style))
