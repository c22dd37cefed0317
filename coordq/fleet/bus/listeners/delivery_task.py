"""The message of a durable listener, as its task sees it. `durable.py` builds that task.

The task's arguments are the body of the message, and `OPTION.DELIVERY` has the envelope.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from pydantic_core import from_json

from coordq.base.content_hash import digest
from coordq.engine import dry_run
from coordq.engine.call import Call
from coordq.fleet.bus.calls.publish import reply
from coordq.fleet.bus.model import Message, dump
from coordq.fleet.bus.sessions.arguments import SessionSpeaker
from coordq.fleet.bus.sessions.calls import answer
from coordq.work.handlers.repeats import outgoing, position_in_task
from coordq.work.tasks.options.spec import MessageChain, envelope_of

if TYPE_CHECKING:
    from coordq.work.tasks.calls.claim import Claim

REPEAT: Final = "repeat"
"""The field of the envelope with the `id` and `reply_to` of a question that was asked again."""


class TaskDelivery:
    """Gives the context of a durable listener what a `MessageClaim` gives that of a plain one."""

    def __init__(self, claim: Claim, agent: str) -> None:
        self._claim = claim
        self._agent = agent
        self._group = claim.spec.delivery.split(",")[1]
        self.answer = b""
        """The JSON of the final reply to a task's question, which that task may ask again."""

    @cached_property
    def message(self) -> Message:
        """The message. Its `attempt` is 1, since it is the task that is retried."""
        fields = envelope_of(self._claim.spec)
        arguments = from_json(self._claim.args)
        body = arguments.get(fields["whole"]) if fields["whole"] else arguments
        known = {name: value for name, value in fields.items() if name in Message._fields}
        return Message(body=body, **known)

    @cached_property
    def session_speaker(self) -> SessionSpeaker | None:
        """The listener's identity in the message's session, or None outside a session."""
        if not self.message.turn:
            return None
        chain = MessageChain.of([self._claim])
        session_id = self.message.channel[1:]
        return SessionSpeaker(session_id, self._group[1:], acting=self._agent, chain=chain)

    def reply(self, body: Any, kind: str) -> Call[Any] | None:
        """Builds the call that sends a reply. Returns None if a replay has sent it before."""
        part = "last"
        if kind == "part":
            content = dump(body)
            part = digest(position_in_task("reply", content.decode()))
            if sent := outgoing([content], lambda text: ("reply", text)):
                if not sent.positions:
                    return None
                sent.complete([(part,)], tuple)
        elif self.message.question_key:
            self.answer = self.answer or dump(body)
        question = self.message._replace(**envelope_of(self._claim.spec).get(REPEAT, {}))
        call = task_reply(question, self._group, self._agent, self._claim.id, body, kind, part)
        return None if dry_run.current() else call


def task_reply(  # noqa: PLR0917
    message: Message, group: str, agent: str, task_id: str, body: Any, kind: str, part: str = "last"
) -> Call[Any]:
    """Builds a reply for a durable listener. All runs of its task give parts of the same answer."""
    if message.turn and message.reply_to and kind == "last":
        return answer(message, body, group[1:], delivery=task_id, is_only_answer=True)
    # One task may answer several repeats of a question.
    nonce = f"{task_id}/{part}" + (message.id if message.question_key else "")
    return reply(message, body, kind=kind, sender=agent, nonce=nonce, group=group)
