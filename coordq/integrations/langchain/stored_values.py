"""Stores what models and tools return, such as messages and commands, and reads it back."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from langchain_core.messages import BaseMessage
from langgraph.types import Send

from coordq.integrations.stored_values import TypedValues


class StoredValues(TypedValues):
    """Converts the result of one step.

    LangGraph gives messages new random ids in each run, and merges them by these. So a message of
    the conversation that a tool passes on, changes or removes is stored by its position.

    Args:
        source: What has returned the value, for errors.
        conversation: The messages that it has seen.
    """

    def __init__(self, source: str, conversation: Sequence[BaseMessage] = ()) -> None:
        super().__init__(source)
        self._conversation = conversation
        # From the end, since a deploy may add an instruction at the start.
        numbered = enumerate(conversation, -len(conversation))
        self._positions = {message.id: position for position, message in numbered if message.id}

    def _describe(self, value: Any) -> tuple[str, Any]:
        if isinstance(value, BaseMessage) and value.id in self._positions:
            position = self._positions[value.id]
            is_same = value == self._conversation[position]
            changed = None if is_same else value.model_copy(update={"id": None})
            return "earlier", self.dump([position, changed])
        if isinstance(value, Send):
            return "send", self.dump([value.node, value.arg])
        return super()._describe(value)

    def _rebuild(self, tag: str, parts: list[Any]) -> Any:
        match tag:
            case "earlier":
                position, changed = parts
                earlier = self._conversation[position]
                return earlier if changed is None else changed.model_copy(update={"id": earlier.id})
            case "send":
                return Send(*parts)
        return super()._rebuild(tag, parts)
