"""Detects deadlocks between listeners that ask each other, using a wait-for graph on shard 0."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

from coordq.engine.call import Argument, Call


class HeldResource(NamedTuple):
    """A resource that a running listener occupies, for deadlock detection.

    If the listener waits in `ask`, the answer may need this same resource.
    """

    name: str
    """The resource's name.

    This is the ID of the question being answered, a name from `turn_resource` or `order_resource`,
    or the channel of a listener that has its own `concurrency`.
    """
    limit: int = 1
    """The number of runs that can hold the resource at once."""
    only_kind: str = ""
    """If set, only questions of this kind need the resource.

    If empty, all questions need the resource, except the kinds in `other_kinds`.
    """
    other_kinds: Sequence[str] = ()


class QuestionWait(NamedTuple):
    """A listener's wait for one answer."""

    id: str
    """The wait's ID. IDs sort by time, so a deadlock can be broken by failing its newest wait."""
    agent: str
    run: str
    """Identifies the listener's run. One run may wait for several answers."""
    kind: str
    needs: Sequence[str]
    """The names of the resources needed to answer the question."""


def turn_resource(session_id: str, participant: str) -> str:
    """Returns the resource name for a session participant, who handles one turn at a time."""
    return f"~{session_id}@{participant}"


def order_resource(channel: str) -> str:
    """Returns the resource name for an ordered consumer group, for deadlock detection.

    Such a group handles each channel's messages one at a time, so a waiting listener holds up the
    channel's later messages.
    """
    return f"={channel}"


def find_question_cycle(
    wait: QuestionWait, holds: Sequence[HeldResource], since_ms: int = 0
) -> Call[tuple[int, list[str]]]:
    """Records that a handler is waiting for an answer, and checks for a deadlock.

    The reply is the `since_ms` to pass when checking this wait again, and the names of the
    deadlocked agents, if any.
    """
    args: list[Argument] = [since_ms]
    args += (json.dumps(wait._asdict() | hold._asdict()) for hold in holds)

    return Call("bus/find_question_cycle", 0, tuple(args), lambda reply: (int(reply[0]), reply[1]))
