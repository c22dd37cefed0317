"""What a step of an agent has done, in a form that is the same for every framework."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal

from pydantic_core import to_json

from coordq.base.json_fields import JSONFields, read_json

TEXT_MAX: Final = 2000
_COPIED_MIN: Final = 100
"""How much of a text is copied if a small result does not contain it, as after compression."""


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

    @property
    def title(self) -> str:
        """What lists call the step, such as `tool refund`. A record has no title."""
        return "" if self.kind == "record" else f"{self.kind} {self.name}".strip()


RECORD: Final = StepSummary("record")


def start_of(text: str, length: int) -> str:
    """Returns the text, or its start and an ellipsis if it is longer than `length`."""
    return text if len(text) <= length else f"{text[:length]}…"


def dump_summary(summary: StepSummary, body: bytes) -> list[Any]:
    """Returns a summary for the header of the entry that has this body.

    The values are stored without their names, which would add a tenth to an agent's journal. So a
    new field has to come last.
    """
    values = list((summary.to_json() | {"text": _stored_text(summary.text, body)}).values())
    while not values[-1]:
        values.pop()
    return values


def _stored_text(text: str, body: bytes) -> str | list[int]:
    """Returns where the body has the text, or else a copy of the text's start."""
    as_string = to_json(text)
    inside_json_text = to_json(as_string.decode())[1:-1]
    as_json = [text.encode()] if text.startswith(("{", "[")) else []
    for piece in [as_string, inside_json_text, *as_json] if text else ():
        if (start := body.find(piece)) >= 0:
            return [start, start + len(piece)]
    return start_of(text, min(max(_COPIED_MIN, len(body) // 10), TEXT_MAX))


def load_summary(stored: list[Any], body: bytes) -> StepSummary:
    """Reads what `dump_summary` has returned. Raises one of READ_ERRORS."""
    fields = dict(zip(StepSummary.__dataclass_fields__, stored, strict=False))
    match fields.get("text"):
        case [start, end]:
            text = body[start:end].decode()
            if text.startswith("\\"):
                text = read_json(f'"{text}"')
            fields["text"] = start_of(read_json(text) if text.startswith('"') else text, TEXT_MAX)
    fields["tools"] = tuple(fields.get("tools", ()))
    return StepSummary(**fields)
