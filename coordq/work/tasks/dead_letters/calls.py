"""Script calls that retry or delete ended tasks, such as dead letters."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from coordq.base.ids import shard_of
from coordq.base.wording import pluralize
from coordq.engine.call import Call, NamedArguments, as_dict, named_call
from coordq.engine.codes import ENQUEUED, OPTION
from coordq.work.tasks.model import BY_LETTER, TaskState
from coordq.work.tasks.options.model import DEFAULTS, make_template
from coordq.work.tasks.options.spec import DEPENDS_ON_MAX
from coordq.work.tasks.shards.calls import RoomNeeded

DEAD: Final = frozenset({TaskState.FAILED})
RETRYABLE: Final = frozenset({TaskState.FAILED, TaskState.CANCELLED, TaskState.SCHEDULED})
_REFUSALS: Final = {
    ENQUEUED.UNSTARTED_NODE: "unstarted",
    ENQUEUED.UNFINISHED_PARENT: "unfinished-parent",
    ENQUEUED.SUPERSEDED: "superseded",
    ENQUEUED.ARGUMENTS_DELETED: "arguments-deleted",
    ENQUEUED.CANNOT_ORDER: "cannot-order",
    ENQUEUED.DUPLICATE: "duplicate",
    ENQUEUED.NO_ROOM: "no-room",
}
_REASONS: Final = {
    "unstarted": (
        "it ended before the other nodes of its flow had let it start. If the flow has failed or "
        "was cancelled, run `coordq flow retry {}`"
    ),
    "unfinished-parent": (
        "it depends on task {}, which has not succeeded. Retry it when that task has succeeded, or "
        "enqueue it again without depends_on"
    ),
    "superseded": (
        "a later call with its unique key has superseded it, and it could overwrite the result of "
        "that call. To run it anyway, enqueue it again"
    ),
    "arguments-deleted": (
        "its journal, output or arguments were deleted, by a purge of its queue or to make room in "
        "a full Redis. Enqueue it again"
    ),
    "duplicate": "task {} holds its unique key. Retry it when that key is free again",
    "no-room": (
        "its queue {!r} is full. Retry it when there is room, or raise the limit with "
        "`coordq queue set`"
    ),
}
RETRY_OPTIONS: Final = (
    OPTION.RUN_TIMEOUT,
    OPTION.QUEUE_TIMEOUT,
    OPTION.TOTAL_TIMEOUT,
    OPTION.MAX_ATTEMPTS,
    OPTION.BACKOFF,
)
"""The options that a retry with `current_options` reloads from the task's current declaration."""


class RequeueAnswer(NamedTuple):
    """The result of trying to requeue one task."""

    status: str
    """The status code of the requeue.

    It is `ok`, `missing`, `foreign` (the record is unreadable), a rejection from `_REFUSALS`, or
    the task's state if that state does not allow a requeue.
    """
    detail: str = ""
    """Extra information, depending on `status`.

    For `ok`, this is the ID of the task's flow if that flow cannot resume yet. For a rejection,
    `codes.ENQUEUED` describes the value.
    """

    @property
    def is_refusal(self) -> bool:
        """Whether the admission checks in lua/tasks/lib/admission.lua rejected the task."""
        return self.status in _REFUSALS.values()

    def room_needed(self, task_id: str) -> RoomNeeded:
        """Returns the queue capacity needed by a task that was rejected with `no-room`."""
        queue, size = self.detail.split(" ")
        return RoomNeeded(shard_of(task_id), queue, 1, int(size))


def read_answer(text: str) -> RequeueAnswer:
    """Reads one result of tasks/requeue_tasks or journal/rewind."""
    if refusal := _REFUSALS.get(text[:1]):
        return RequeueAnswer(refusal, text[1:])
    status, _, flow_id = text.partition(" ")
    return RequeueAnswer(BY_LETTER[status].value if status in BY_LETTER else status, flow_id)


def requeue_tasks(
    ids: Sequence[str],
    *,
    states: frozenset[TaskState] = RETRYABLE,
    on_full: str = "wait",
    succeeded: Iterable[str] = (),
    changes: Mapping[str, str] | None = None,
) -> Call[list[RequeueAnswer]]:
    """Makes a page of tasks of one shard ready again, resetting their attempt and crash counts.

    Args:
        on_full: With "wait", a full queue gives the status `no-room`. "force" ignores queue limits.
        succeeded: Parents on other shards that are known to have succeeded.
        changes: Maps task IDs to the new spec line fields from `option_changes`.
    """
    args: NamedArguments = {
        "from": _letters(states),
        "on_full": on_full,
        "succeeded": "".join(succeeded),
        "changes": json.dumps({one: changes[one] for one in ids if changes and one in changes}),
        "ids": ids,
    }
    return named_call("tasks/requeue_tasks", shard_of(ids[0]), args, _read_answers)


def check_requeue(
    ids: Sequence[str], *, states: frozenset[TaskState], succeeded: Iterable[str] = ()
) -> Call[list[RequeueAnswer]]:
    """Returns the results that `requeue_tasks` would give, without changing anything."""
    args = (_letters(states), "".join(succeeded), *ids)
    return Call("tasks/check_requeue", shard_of(ids[0]), args, _read_answers)


def _letters(states: frozenset[TaskState]) -> str:
    return "".join(sorted(state.letter for state in states))


def _read_answers(reply: list[str]) -> list[RequeueAnswer]:
    return list(map(read_answer, reply))


def option_changes(name: str, declared: Mapping[str, Any]) -> str:
    """Encodes a declaration's `RETRY_OPTIONS` as spec line fields for a retried task."""
    options = DEFAULTS.merge(**{**declared, "unique": None, "unique_for": 0})
    _queue, _name, *words = make_template(name, options).spec_line.split(" ")
    values = dict(word.split("=", 1) for word in words)
    return " ".join(f"{letter}={values.get(letter, '')}" for letter in RETRY_OPTIONS)


def delete_tasks(ids: Sequence[str]) -> Call[tuple[int, dict[str, str]]]:
    """Deletes a page of ended tasks of one shard.

    The reply is the number deleted, and a mapping from each kept task's ID to a description of the
    flow or task that still needs it.
    """
    shard = shard_of(ids[0])
    return Call(
        "tasks/delete_tasks", shard, tuple(ids), lambda reply: (reply[0], as_dict(reply[1]))
    )


def describe_kept(kept: Mapping[str, str]) -> str:
    """Describes how many dead letters a purge kept, and which unfinished work needs them."""
    first, *others = dict.fromkeys(kept.values())
    holders = f"{first} and {len(others)} more" if others else first
    return (
        f"kept {pluralize(len(kept), 'dead letter')} for unfinished work ({holders}), "
        "to be deleted when no longer needed"
    )


def describe_refusal(answer: RequeueAnswer) -> str:
    """Returns a message that explains why a requeue was rejected, and what to do about it."""
    if answer == ("unfinished-parent", ""):
        return (
            f"it never started, and depends on {DEPENDS_ON_MAX} or more tasks, which are too many "
            "to check. Enqueue it again"
        )
    if answer.status == "cannot-order":
        return answer.detail.removesuffix(".")
    subject, _, _ = answer.detail.partition(" ")
    return _REASONS[answer.status].format(subject)


def summarize_refusals(reasons: Mapping[str, str]) -> list[str]:
    """Describes why tasks were not requeued, with one sentence for each distinct reason."""
    ids_by_reason: dict[str, list[str]] = {}
    for task_id, reason in reasons.items():
        ids_by_reason.setdefault(reason, []).append(task_id)
    sentences = []
    for reason, (first, *others) in ids_by_reason.items():
        more = f" and {len(others):,} more" if others else ""
        sentences.append(f"kept {first}{more}: {reason}")
    return sentences
