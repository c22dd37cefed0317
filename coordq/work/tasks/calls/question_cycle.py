"""Finds handlers that wait for each other, in a wait-for graph on the first shard."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from coordq.engine.call import Argument, Call


class HeldResource(NamedTuple):
    """A resource that a running listener holds, and that another question may have to wait for."""

    name: str
    """The id of the question that it answers, `turn_resource`, `order_resource`, or the channel of
    a listener with a `concurrency` of its own."""
    limit: int = 1
    """How many runs can have it at once."""
    only_kind: str = ""
    """Only questions of this kind need it; "": all but those of `other_kinds`."""
    other_kinds: Sequence[str] = ()


class QuestionWait(NamedTuple):
    """A listener's wait for one answer."""

    id: str
    """From `new_id`: the newest wait of a cycle is refused."""
    agent: str
    run: str
    """Identifies the run of the listener, which may wait for several answers."""
    kind: str
    needs: Sequence[str]
    """Names of resources."""


def turn_resource(session_id: str, participant: str) -> str:
    """Names the resource of a participant, who handles one turn of a session at a time."""
    return f"~{session_id}@{participant}"


def order_resource(channel: str) -> str:
    """Returns the name of the resource of an ordered group, which handles one message at a time."""
    return f"={channel}"


def find_question_cycle(
    wait: QuestionWait, holds: Sequence[HeldResource], since_ms: int = 0
) -> Call[tuple[int, list[str]]]:
    """Records a wait. Returns `since_ms` for the next call, and the agents of its cycle, if any."""
    args: list[Argument] = [since_ms]
    args += (json.dumps(wait._asdict() | hold._asdict()) for hold in holds)

    def read(reply: Any) -> tuple[int, list[str]]:
        next_since_ms, cycle = reply
        return int(next_since_ms), [agent.decode() for agent in cycle]

    return Call("bus/find_question_cycle", 0, tuple(args), read)
