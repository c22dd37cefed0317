"""What the handlers of `workload.orders` and `workload.polls` recorded."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple


class ReceivedAnswer(NamedTuple):
    """An answer that one run of a handler was given."""

    question: str
    value: Any
    """If all is well: [the asker, the question without its #number, what makes it unique]."""
    ms: int


@dataclass(slots=True)
class OrderHistory:
    """Side effects, descendants, answers and votes."""

    charges: dict[tuple[str, int], str] = field(default_factory=dict)
    """The order that a run charged, by its task and fence."""
    ancestors: dict[str, str] = field(default_factory=dict)
    """The order that is to be cancelled, by its descendant."""
    answers: dict[str, list[ReceivedAnswer]] = field(default_factory=dict)
    """By the task or session that asked."""
    polls: set[str] = field(default_factory=set)
    """The sessions of polls."""
    votes: dict[tuple[str, str], tuple[int, int]] = field(default_factory=dict)
    """Between which moments a vote was acknowledged, by session and voter."""

    def read(self, line: Sequence[str]) -> None:
        """Adds a line of a journal."""
        match line:
            case ["charged", order_id, task_id, fence]:
                self.charges[task_id, int(fence)] = order_id
            case ["descendant-added", order_id, task_id]:
                self.ancestors[task_id] = order_id
            case ["answer-received", asker, question, value, ms]:
                answer = ReceivedAnswer(question, json.loads(value), int(ms))
                self.answers.setdefault(asker, []).append(answer)
            case ["poll-opening", session_id]:
                self.polls.add(session_id)
            case ["voted", session_id, voter, began_ms, ms]:
                self.votes[session_id, voter] = int(began_ms), int(ms)
