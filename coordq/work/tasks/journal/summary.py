"""What a step of an agent has done, in a form that is the same for every framework."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal

from pydantic_core import to_json

from coordq.base.json_fields import JSONFields, read_json

TEXT_MAX: Final = 2000
COPIED_MAX: Final = 120
"""How much of a text is stored if the step's result does not contain it, as after compression."""


@dataclass(frozen=True, slots=True)
class StepSummary(JSONFields):
    """Describes a step of an agent for people. A replay does not read it. Secrets are masked."""

    kind: Literal["model", "tool", "node", "record"]
    """A `node` is a node of a graph. A `record` is coordq's bookkeeping, which lists leave out."""
    name: str = ""
    """The name of the model, tool or node."""
    node: str = ""
    """The node of a graph that has called the model or tool."""
    args: str = ""
    """The arguments of a tool, such as `order='A-17'`. Long values are shortened."""
    text: str = ""
    """The start of a model's answer, or of a tool's result."""
    tools: tuple[str, ...] = ()
    """The tools that a model has asked for."""
    tokens: int = 0
    """The tokens of a model's request and answer."""
    is_error: bool = False
    """Whether `text` is a tool's error, which the model has received in place of a result."""


RECORD: Final = StepSummary("record")


def start_of(text: str, length: int) -> str:
    """Returns the text, or its start and an ellipsis if it is longer than `length`."""
    return text if len(text) <= length else f"{text[:length]}…"


def dump_summary(summary: StepSummary, body: bytes) -> dict[str, Any]:
    """Returns a summary for the header of the entry that has this body."""
    stored = {name: value for name, value in summary.to_json().items() if value}
    if text := summary.text:
        stored["text"] = start_of(text, COPIED_MAX)
        # Most results contain the text, as a string or as JSON. Its position saves a second copy.
        is_json = text.startswith(("{", "[")) and text.encode() in body
        piece = text.encode() if is_json else to_json(text)
        if (start := body.find(piece)) >= 0:
            stored["text"] = [start, start + len(piece)]
    return stored


def load_summary(stored: dict[str, Any], body: bytes) -> StepSummary:
    """Reads what `dump_summary` has returned. Raises one of READ_ERRORS."""
    fields = {name: stored[name] for name in StepSummary.__dataclass_fields__ if name in stored}
    match stored.get("text"):
        case [start, end]:
            piece = body[start:end].decode()
            text = read_json(piece) if piece.startswith('"') else piece
            fields["text"] = start_of(text, TEXT_MAX)
    fields["tools"] = tuple(stored.get("tools", ()))
    return StepSummary(**fields)
