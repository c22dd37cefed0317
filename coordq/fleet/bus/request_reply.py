"""Request-reply helpers for `bus.ask`, which build a question and collect its answer.

An *answer* is a series of replies, called *parts*. Its final part has the kind "last" or "error". A
question can be redelivered, so replies may come from several *attempts* of the listener.

This module does no I/O. `api.py` sends and receives the messages.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from coordq.base.content_hash import digest
from coordq.engine.codes import CHANNEL
from coordq.errors import (
    AnswerRestarted,
    AskFailed,
    CoordqError,
    NotFound,
    WaitTimeout,
    from_code,
    invalid_time,
)
from coordq.fleet.bus.calls.publish import Reply
from coordq.fleet.bus.channel import check_channel, mailbox
from coordq.work.tasks.options.values import to_seconds

TOPIC: Final = "topic:"
IN_STEP: Final = "step "
"""The prefix of `Message.question_key` for a question whose answer is stored only with its step."""
PROPAGATED_ERRORS: Final = ("question-cycle", "hop-limit-exceeded", "budget-exceeded")
"""Error codes that `ask` re-raises unchanged, instead of as a plain AskFailed.

If handler A asks B and B fails with such a code, A fails with the same code. Keep these codes in
`FINAL_CODES` (`worker/child/running/outcomes.py`) too, so that neither handler is retried.
"""


def channel_of(to: str) -> str:
    """Returns the channel for the `to` argument of `ask`.

    `to` is a topic if it contains a dot or starts with `topic:`. Otherwise it names an agent, whose
    mailbox is used.
    """
    if isinstance(to, str) and to.startswith(TOPIC):
        return check_channel(to.removeprefix(TOPIC))
    if isinstance(to, str) and (to[:1] == CHANNEL.MAILBOX or "." in to):
        return check_channel(to)
    return mailbox(to)


def limit(timeout: object) -> float:
    """Returns the timeout of a question in seconds. Raises InvalidOption (invalid-time)."""
    if timeout is None:
        raise invalid_time("timeout", "A question needs a timeout, in seconds.")
    return to_seconds("timeout", timeout)


def envelope(reply_to: str, limit_s: float, options: dict[str, Any]) -> dict[str, Any]:
    """Returns the envelope of a question, which expires when the sender's wait times out."""
    defaults = {"kind": "ask", "expires": max(0.001, limit_s), "timeout": limit_s}
    return {**defaults, **options, "reply_to": reply_to}


def check_received(to: str, receivers: int) -> None:
    """Raises NotFound (group-not-found) when nobody received the question."""
    if receivers == 0:
        channel = channel_of(to)
        hint = (
            "" if "." in channel or channel[0] == CHANNEL.MAILBOX else f" An agent is '@{channel}'."
        )
        raise NotFound(
            f"No group subscribes to {channel!r}, so there is nobody to answer.{hint}",
            code="group-not-found",
        )


class ReplyCollector:
    """Collects the replies to one `ask`, ignoring all but the first consumer group that answers.

    A listener may fail after sending parts 1 and 2 of its answer. Its retry then starts again at
    part 1. Part 3 is accepted only if the new parts 1 and 2 match those already yielded.

    Args:
        parts: Whether to yield partial replies. If False, the first completed attempt wins.
    """

    def __init__(self, question_id: str, to: str, limit_s: float, *, parts: bool) -> None:
        self._question_id = question_id
        self._to = to
        self._limit_s = limit_s
        self._parts = parts
        self._group: str | None = None
        self._yielded: list[str] = []
        """A hash of each partial reply that has been yielded to the caller."""
        self._attempts: dict[str, list[Any]] = {}
        """The reply bodies received from each delivery of the question, by `Reply.delivery`."""
        self._different: set[str] = set()
        """The deliveries of the question whose partial replies contradict the ones already yielded.

        This happens if a listener is retried and then streams a different answer.
        """
        self.ended = False

    def counts(self, reply: Reply) -> bool:
        """Returns whether a reply belongs to the answer to this question.

        If several consumer groups answer, only the replies of the first group count.
        """
        return reply.request_id == self._question_id and self._group in {None, reply.group}

    def take(self, reply: Reply | None) -> Iterator[Reply]:
        """Yields the reply if it is the next piece of the answer, and otherwise ignores it.

        Raises AskFailed or CoordqError (hop-limit-exceeded).
        """
        if reply is None or self.ended or not self.counts(reply):
            return
        self._group = reply.group
        if reply.kind == "error":
            raise self.failed(reply)
        self.ended = reply.kind == "last"
        is_streamed = self._parts and reply.delivery
        is_for_caller = self._continues(reply) if is_streamed else self.ended
        if is_for_caller:
            yield reply._replace(number=len(self._yielded)) if is_streamed else reply
        elif self.ended:
            text = (
                f"{reply.sender} was interrupted, and then gave another answer to "
                f"{self._question_id}. Discard the parts so far; `parts` of this error has "
                "the whole new answer."
            )
            error = {"code": AnswerRestarted.code, "message": text}
            parts = self._attempts[reply.delivery]
            raise AnswerRestarted(text, parts=parts, error=error, by=reply.sender)

    def _continues(self, reply: Reply) -> bool:
        """Records a partial reply, and returns whether to yield it to the caller.

        A retried listener sends its parts again from the start. Suppose that A and B have been
        yielded. If the retry sends A, B, C, then only C is yielded. If it sends A, X, C, nothing is
        yielded.
        """
        bodies = self._attempts.setdefault(reply.delivery, [])
        position = len(bodies)
        body_hash = digest(reply.body)
        bodies.append(reply.body)
        if position < len(self._yielded):
            if body_hash != self._yielded[position]:
                self._different.add(reply.delivery)
            return False
        if reply.delivery in self._different:
            return False
        self._yielded.append(body_hash)
        return True

    def failed(self, reply: Reply) -> CoordqError:
        """Returns the exception for a reply of the kind "error"."""
        error = reply.body if isinstance(reply.body, dict) else {}
        text = str(error.get("message") or reply.body)
        code = str(error.get("code"))
        if code not in PROPAGATED_ERRORS:
            code = AskFailed.code
            text = f"{reply.sender} answered with an error: {text}"
        return from_code(code, text, error=reply.body, by=reply.sender)

    def too_late(self) -> WaitTimeout:
        """Builds the error for an answer that did not come in time."""
        return WaitTimeout(
            f"{self._to!r} did not answer {self._question_id} within {self._limit_s:g} s.",
            id=self._question_id,
        )
