"""Lets the client leave out the tasks and messages that a replayed handler has already sent.

`replay/sends.py` decides which those are. A process that runs no handlers never imports it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from pydantic_core import to_json

from coordq.base import features
from coordq.base.handler_state import current_claims, current_owner, thread_owners
from coordq.engine.codes import OPTION
from coordq.work.tasks.calls.enqueue import EnqueueResult, TaskRequest
from coordq.work.tasks.enqueue_hooks import OnReply

if TYPE_CHECKING:
    from coordq.work.handlers.context import Context

type Describe[T] = Callable[[T], tuple[str, bytes] | None]
"""Returns an item's target, such as "task 'mail'", and its JSON. None means: always send it."""


class Outgoing[T]:
    """The tasks or messages of one call that a handler makes."""

    def __init__(self, ctx: Context[Any], items: Sequence[T], describe: Describe[T]) -> None:
        with features.loading:
            from coordq.work.replay.sends import sends_of
        self._sends = sends = sends_of(ctx)
        self._all = [found and sends.begin(ctx, *found) for found in map(describe, items)]
        self.positions = [at for at, send in enumerate(self._all) if not (send and send.result)]
        """The positions of the items that have to be sent."""

    def new(self, items: Sequence[Any]) -> list[Any]:
        """Returns the items that have to be sent."""
        return [items[position] for position in self.positions]

    def complete(self, results: Sequence[Any], repeated: Callable[..., Any]) -> list[Any]:
        """Takes the results of the new items, and returns the results of all items.

        Args:
            results: Tuples that start with an ID.
            repeated: Builds the result of a repeat from the stored values of such a tuple.
        """
        by_position = dict(zip(self.positions, results, strict=True))
        for position, send in enumerate(self._all):
            if send and send.result:
                by_position[position] = repeated(*send.result)
            elif send:
                self._sends.finish(send, _stored_values(by_position[position]))
        return [by_position[position] for position in range(len(self._all))]

    def renumbered(self, on_reply: OnReply | None) -> OnReply | None:
        """Adapts a callback that expects positions among all items to the list of new items."""
        if on_reply is None:
            return None
        return lambda position, *reply: on_reply(self.positions[position], *reply)


def _stored_values(result: tuple[Any, ...]) -> list[Any]:
    return [result.id, result.created] if isinstance(result, EnqueueResult) else list(result)


def may_be_in_task() -> bool:
    """Returns False if no handler can be calling. This check is cheap."""
    return bool(current_claims.get() or current_owner.get(None) or thread_owners)


def outgoing[T](items: Sequence[T], describe: Describe[T]) -> Outgoing[T] | None:
    """Compares a call with those of earlier runs. Returns None if no task is calling."""
    ctx = calling_task()
    return Outgoing(ctx, items, describe) if ctx else None


def calling_task() -> Context[Any] | None:
    """Returns the context of the calling handler if that can have a journal."""
    if not may_be_in_task():
        return None
    with features.loading:
        from coordq.work.replay.current import find_context
    ctx = find_context()
    return ctx if ctx is not None and ctx._backend is not None else None  # noqa: SLF001 - it is ours


def position_in_task(subject: str, content: object) -> str:
    """Returns "<position> <content>" for a call, which each run of the calling task gets again.

    The position counts the calls for `subject` in the current step, or outside steps. The content
    is a hash of what those calls have sent. Returns "" if no task is calling.
    """
    ctx = calling_task()
    if ctx is None:
        return ""
    # ruff: disable[SLF001] - it is ours
    checkpoints = ctx._checkpoints()
    position = checkpoints.next_message(f"position {subject}", None, ctx._enclosing)
    contents = checkpoints.next_message(f"content {subject}", content, ctx._enclosing)
    return f"{ctx._in_this_round(ctx.task_id)}:{position} {contents}"
    # ruff: enable[SLF001]


def describe_task(request: TaskRequest) -> tuple[str, bytes] | None:
    """Describes a task, unless it has an ID of the user's choice, or `tasks.run` waits for it."""
    template = request.template
    if request.reply_to or f" {OPTION.CONTENT_DIGEST}=" in template.spec_line:
        return None
    spec = template.spec
    options = to_json(f"{spec.queue} {spec.tenant} {spec.unique}")
    return f"task {str(spec.name)!r}", b"[%b,%b]" % (options, request.args)


def repeated_task(task_id: str, created: bool) -> EnqueueResult:  # noqa: FBT001 - as it is stored
    """Returns the result of an enqueue that an earlier run has made."""
    return EnqueueResult(task_id, created, is_repeat=True)
