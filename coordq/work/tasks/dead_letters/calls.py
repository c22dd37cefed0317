"""Calls that retry or delete tasks that will not run again by themselves."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from coordq.base.ids import shard_of
from coordq.base.wording import pluralize
from coordq.engine.call import Call
from coordq.work.tasks.model import BY_LETTER, TaskState

RETRYABLE: Final = frozenset({TaskState.FAILED, TaskState.CANCELLED, TaskState.SCHEDULED})


def requeue_tasks(
    ids: Sequence[str], *, states: frozenset[TaskState] = RETRYABLE
) -> Call[list[tuple[str, str]]]:
    """Makes a page of tasks of one shard ready again, with no attempts and crashes counted.

    The reply gives "ok", "missing" or "foreign" for each id, or the state from which it is not
    allowed. It gives "unstarted" for a node that its parents have not let start. Each answer comes
    with the flow that does not go on at once, or "".
    """
    letters = "".join(sorted(state.letter for state in states))

    def read(reply: Any) -> list[tuple[str, str]]:
        answers = [answer.decode(errors="replace").partition(" ") for answer in reply]
        return [
            (BY_LETTER[status].value if status in BY_LETTER else status, flow)
            for status, _, flow in answers
        ]

    return Call("tasks/requeue_tasks", shard_of(ids[0]), (letters, *ids), read)


def delete_tasks(ids: Sequence[str]) -> Call[tuple[int, dict[str, str]]]:
    """Deletes a page of ended tasks of one shard.

    The reply is how many were deleted, and for each id that is kept what needs it, in words.
    """

    def read(reply: Any) -> tuple[int, dict[str, str]]:
        deleted, kept = reply
        words = [word.decode(errors="replace") for word in kept]
        return deleted, dict(zip(words[::2], words[1::2], strict=True))

    return Call("tasks/delete_tasks", shard_of(ids[0]), tuple(ids), read)


def describe_kept(kept: Mapping[str, str]) -> str:
    """Says how many dead letters a purge has kept, for what, and what becomes of them."""
    first, *others = dict.fromkeys(kept.values())
    holders = f"{first} and {len(others)} more" if others else first
    return (
        f"kept {pluralize(len(kept), 'dead letter')} for unfinished work ({holders}), "
        "to be deleted when no longer needed"
    )


def describe_unstarted_node(flow_id: str) -> str:
    """Says why a node that has ended while it waited does not run again by itself."""
    return (
        "it ended before the other nodes of its flow had let it start. If the flow has failed or "
        f"was cancelled, run `coordq flow retry {flow_id}`"
    )
