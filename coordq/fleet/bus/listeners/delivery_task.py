"""The task that handles one message for a durable listener, and the message as that task sees it.

The task's arguments are the body of the message, and `OPTION.DELIVERY` has the envelope.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, unquote
from uuid import uuid4

from pydantic_core import from_json, to_json

from coordq.base.content_hash import digest
from coordq.base.ids import created_ms, derived_id
from coordq.engine import dry_run
from coordq.engine.call import Call
from coordq.engine.codes import OPTION
from coordq.fleet.bus.calls.publish import reply
from coordq.fleet.bus.calls.receive import EVENTS
from coordq.fleet.bus.model import Message, dump
from coordq.fleet.bus.sessions.arguments import SessionSpeaker
from coordq.fleet.bus.sessions.calls import answer
from coordq.work.handlers.catalog_entry import published_options
from coordq.work.handlers.repeats import outgoing, position_in_task
from coordq.work.tasks.calls.enqueue import TaskRequest
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.options.model import merge_options
from coordq.work.tasks.options.spec import MessageChain
from coordq.work.tasks.origin import Origin
from coordq.work.tasks.shards.placement import shard_of_task
from coordq.work.tasks.task_builder import TaskBuilder, with_content_digest
from coordq.work.values.headers import DETAILS_HEADER

if TYPE_CHECKING:
    from coordq.fleet.bus.listeners.message_claim import MessageClaim
    from coordq.work.tasks.calls.claim import Claim

RESULT_TTL_S: Final = 86_400
"""The default `result_ttl`. The result must last until a consumer has sent it as the reply."""
_NOT_STORED: Final = ("body", "clock", "audience", "attempt", "details", "other_readings")


def task_request(claim: MessageClaim, body: bytes, builder: TaskBuilder) -> TaskRequest:
    """Builds the task for a delivery. Each delivery of one stream entry gives the same ID.

    Raises InvalidInput if the body cannot fill in the key of a limit.
    """
    listener, message, received = claim.listener, claim.message, claim.entry.received
    assert listener.task is not None
    arguments, whole = listener.task_arguments(body)
    options: dict[str, Any] = {"result_ttl": RESULT_TTL_S, "priority": message.priority}
    options |= published_options(listener.task)
    # A full queue must not hold a message's slot. The capacity of the channel is the bound.
    options |= {"tenant": message.tenant or None, "on_full": "force"}
    if message.details:
        options = merge_options(options, {"headers": {DETAILS_HEADER: whole + message.details}})
    name = listener.task_name
    template = builder.template(name, fill_keys(name, arguments, options))

    envelope = {
        field: value
        for field, value in message._asdict().items()
        if field not in _NOT_STORED and value != Message._field_defaults.get(field)
    }
    place = f"{claim.shard},{received.group},{received.place},{received.entry_id}"
    delivery = f"{place},{quote(to_json({**envelope, 'whole': whole}))}"
    origin = Origin.of(claim)
    template = template.with_budgets(origin.budgets).caused_by(origin)
    template = template.with_field(OPTION.DELIVERY, delivery, delivery=delivery)

    shard = shard_of_task(template.spec, builder.shards) if template.spec.limits else claim.shard
    task_id = derived_id(_stored_ms(claim), shard, f"{name} {place} {message.id}")
    if received.place[0] == EVENTS and received.header:
        task_id = derived_id(0, shard, uuid4().hex)  # All notices of missed events look alike.
    return with_content_digest(builder.request(template, arguments, task_id))


def _stored_ms(claim: MessageClaim) -> int:
    message = claim.message
    if message.turn:  # The entry ID of a turn is its number, and a notice has no time.
        return message.sent_ms or created_ms(message.channel[1:])
    return int(claim.entry.received.entry_id.partition("-")[0])


class TaskDelivery:
    """Gives the context of a durable listener what a `MessageClaim` gives that of a plain one."""

    def __init__(self, claim: Claim, agent: str) -> None:
        self._claim = claim
        self._agent = agent
        _, self._group, _, _, self._envelope = claim.spec.delivery.split(",")

    @cached_property
    def message(self) -> Message:
        """The message. Its `attempt` is 1, since it is the task that is retried."""
        fields = from_json(unquote(self._envelope))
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
        call = task_reply(self.message, self._group, self._agent, self._claim.id, body, kind, part)
        return None if dry_run.current() else call


def task_reply(  # noqa: PLR0917
    message: Message, group: str, agent: str, task_id: str, body: Any, kind: str, part: str = "last"
) -> Call[Any]:
    """Builds a reply for a durable listener. All runs of its task give parts of the same answer."""
    if message.turn and message.reply_to and kind == "last":
        return answer(message, body, group[1:], delivery=task_id, is_only_answer=True)
    return reply(message, body, kind=kind, sender=agent, nonce=f"{task_id}/{part}", group=group)
