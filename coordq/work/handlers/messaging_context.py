"""The part of a handler's context that sends messages as its agent.

Its methods are awaited in an async handler and block in a sync one. They use `ctx.client.bus` with
an envelope that names the agent and the message or task that is handled. So the topology is checked
for that agent, and chains of messages can be traced.
"""

from __future__ import annotations

from typing import Any, Final

from coordq.base import tracing
from coordq.base.blocking_waits import current_claims
from coordq.base.content_hash import NonceOwner
from coordq.base.names import check_key, check_name
from coordq.base.number_validation import whole
from coordq.errors import CoordqError, InvalidOption
from coordq.work.handlers.hop_limit import MAX_HOPS, MAX_HOPS_RANGE, next_hop
from coordq.work.handlers.wait_state import Waits

_RESERVED: Final = ("sender", "causation_id", "id", "once", "hops", "via")
"""Options that follow from the agent and from what it handles, so a handler cannot set them."""
ASK_S: Final = 30.0


def sending_method(topic: object) -> str:
    """The name of the method that sends to a topic, for error messages."""
    return "send" if str(topic).startswith("@") else "publish"


class MessagingContext:
    """The methods of a context that send messages."""

    __slots__ = ()

    agent: str
    _asynchronous: bool
    _claim: Any
    _tasks: tuple[Any, ...]

    @property
    def client(self) -> Any:
        """A client of the worker's own namespace."""
        raise NotImplementedError

    @property
    def _step(self) -> Any:
        raise NotImplementedError

    def _waits_of_run(self) -> Waits:
        raise NotImplementedError

    def _must_be_awaited(self, method: str, call: Any) -> Any:
        raise NotImplementedError

    @property
    def message(self) -> Any:
        """The message that is handled, a `coordq.fleet.bus.model.Message`; None in a task."""
        return getattr(self._claim, "message", None)

    @property
    def session(self) -> Any:
        """The session of the message: `ctx.session.say(...)` and more.

        A run that is repeated says nothing twice: its turns are recognised as in `publish`. Raises
        CoordqError outside a session.
        """
        speaker = getattr(self._claim, "session_speaker", None)
        if speaker is None:
            raise CoordqError(
                "The message belongs to no session; use client.sessions.get(id, agent=...)."
            )
        return self.client.sessions.for_handler(speaker)

    def reply(self, body: Any, *, last: bool = True) -> Any:
        """Reply to the message that is handled, with any JSON value.

        Args:
            body: The reply, or a part of it.
            last: False for a part of the reply; more parts follow. Without a call of this method,
                the reply is what the handler returns.

        Raises:
            InvalidInput: Nobody waits for a reply (`invalid-message`).
            PayloadTooLarge: The value is too large.
        """
        if self.message is None:
            raise CoordqError("ctx.reply works only in a listener: a task returns its result.")
        how = "last" if last else "part"
        if not self._asynchronous:
            return self.client.engine.run(self._claim.reply(body, how))

        async def send_reply() -> Any:
            # The message counts as answered from here on, so this must not precede the await.
            return await self.client.engine.run(self._claim.reply(body, how))

        return self._must_be_awaited("reply", send_reply())

    def publish(self, topic: str, body: Any, /, *, key: str = "", **options: Any) -> Any:
        """Publish to a topic as the agent, or to all with "*". Returns a `PublishResult`.

        The envelope names the agent (`sender`) and the message or task that is handled
        (`causation_id`), and continues its correlation and trace; if it has no correlation, the id
        of the flow, message or task is used.

        A run that is repeated publishes nothing twice. A message is a repeat if it has the
        same body, kind and schema, after the same messages to that topic. From the first difference
        on, all are new. That holds for a task however late it runs again, and for a listener within
        a week; but a dead message requeued after five minutes publishes again, with the same ids.
        In a batch, `ctx.tasks[n].publish` belongs to one task; the context of the batch publishes
        every time.

        Args:
            key: Publishes only the first message with this key, whatever its body and its position.
            **options: Those of `client.bus.publish`, except the fields named above.

        Keyword Args:
            max_hops (int): How many messages in a row may have led to this one. Defaults to 100.

        Raises:
            CoordqError: `max_hops` is reached (`hop-limit-exceeded`), which is not retried. Also
                any error of `client.bus.publish`.
        """
        envelope = self._envelope(topic, options)
        check_key(key)
        if not self._tasks:
            content = body, options.get("kind"), options.get("schema")
            message_id = self._message_id(topic, key, content)
            claim = self._claim
            owner = claim.id if self.message is None else claim.note_published(message_id)
            envelope |= {"id": message_id, "once": NonceOwner(owner)}
        call = self.client.bus.publish(topic, body, **envelope)
        return self._must_be_awaited(sending_method(topic), call)

    def send(self, agent: str, body: Any, /, *, key: str = "", **options: Any) -> Any:
        """Send to an agent's mailbox, like `publish`. Raises also AgentNotFound."""
        return self.publish(f"@{check_name('agent', agent)}", body, key=key, **options)

    def ask(self, to: str, body: Any, /, *, timeout: float = ASK_S, **options: Any) -> Any:
        """Ask an agent, or the consumers of a topic, and wait `timeout` seconds for the reply.

        The envelope is that of `publish`. A run that is repeated asks again; `ctx.session.ask` does
        so only after an error. The handler holds no slot while it waits. Raises AskFailed
        (question-cycle) and CoordqError (hop-limit-exceeded), which are not retried, and as
        `client.bus.ask`.
        """
        call = self.client.bus.ask(to, body, timeout=timeout, **self._envelope(to, options))
        return self._must_be_awaited("ask", call)

    def _envelope(self, to: str, options: dict[str, Any]) -> dict[str, Any]:
        """The options of the caller, and those that follow from the run. Raises InvalidOption."""
        max_hops = whole("max_hops", options.pop("max_hops", MAX_HOPS), *MAX_HOPS_RANGE)
        for option in _RESERVED:
            if option in options:
                raise InvalidOption(
                    f"A handler cannot set {option}=: it follows from its agent and its message or "
                    "task. `ctx.client.bus` takes it.",
                    option=option,
                )
        if self._step is None:
            self._waits_of_run().check()
        envelope = {"sender": self.agent}
        if not self._tasks:
            envelope |= self._origin()
        if self.message is not None:
            envelope |= next_hop(self.message, to, max_hops)
        return {option: value for option, value in envelope.items() if value} | options

    def _origin(self) -> dict[str, str]:
        """Cause, correlation and trace of what the handler sends."""
        claim = self._claim
        message = self.message
        correlation = claim.spec.flow if message is None else message.correlation_id
        # The bus takes the current span. That of a batch belongs to another task.
        in_own_span = tracing.tracer is not None and current_claims.get() == (claim,)
        trace = "" if in_own_span else tracing.context_of(claim).get("traceparent", "")
        return {"causation_id": claim.id, "correlation_id": correlation or claim.id, "trace": trace}

    def _message_id(self, topic: str, key: str, content: object) -> str:
        """An id that is the same for a repeat, and differs between handlers of one message."""
        waits = self._waits_of_run()
        position = f"={key}" if key else waits.next_message(str(topic), content, self._step)
        listener = waits.key_for_flow_end(getattr(self._claim, "handled_by", ""))
        found: str = self.client.bus.derive_id(topic, self._claim.id, f"{listener}\0{position}")
        return found
