"""The options of a producer, as its command line has them."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Self


@dataclass(frozen=True, slots=True)
class ProducerOptions:
    """What one producer enqueues and sends, and how fast."""

    url: str
    namespace: str
    folder: str
    seed: int
    number: int
    producers: int
    tasks: int
    rate: float
    """Tasks a second; after an outage it catches up."""
    lease_s: float
    outlasts_faults: bool = False
    """Whether it goes on beyond `tasks` until the last fault has ended."""
    flows: float = 0.1
    """The share of the tasks that come in flows."""
    messages: float = 0.2
    """Messages and turns of sessions for each task."""
    state_round_s: float = 0.0
    """The time between two rounds of work on the plan and the memory; 0 for none."""
    teams: bool = False
    """Whether it starts and follows the jobs of `teams`."""
    backlogs: bool = False
    """Whether it enqueues `short_tasks` in waves."""

    def to_text(self) -> str:
        """The options as one argument of a command."""
        return json.dumps(asdict(self))

    @classmethod
    def from_text(cls, text: str) -> Self:
        """Reads what `to_text` has written."""
        return cls(**json.loads(text))
