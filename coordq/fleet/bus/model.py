"""Messages, and how their envelopes and bodies are encoded.

The *envelope* is a message's metadata, such as its ID and sender. A message is stored as a Redis
stream entry with these fields:

- `h` is the envelope, as JSON with one-letter keys.
- `b` is the body.
- `x` is the expiry time, if the message has one.

A small message keeps its envelope and body in one field (see `JOINED_MAX` in `calls/publish.py`).
The channel and the priority are part of the stream's name.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from pydantic_core import from_json, to_json

from coordq.base import tracing
from coordq.base.durations import Duration, as_seconds
from coordq.base.ids import created_ms, is_id, new_id
from coordq.base.json_fields import read_json
from coordq.base.names import TRACEPARENT, check_name
from coordq.base.number_validation import DIGITS_MAX, has_long_number, is_number, is_whole
from coordq.errors import invalid_message, invalid_time, too_large
from coordq.fleet.bus.causal.clock import CausalClock, CausalRelation, read_clock
from coordq.fleet.bus.channel import BROADCAST, LANES
from coordq.work.handlers.message_body import invalid_body, plain_body
from coordq.work.tasks.origin import Origin, current_tenant
from coordq.work.values.value_details import WHOLE, describe

TEXT_MAX: Final = 200
"""The maximum length of a string in the envelope, such as the sender."""
OTHER_READINGS_MAX: Final = 4096
TRACE_HEADERS_MAX: Final = 4 * tracing.CONTEXT_MAX
"""The maximum length of an encoded trace context. URL encoding can triple the original length."""
EXPIRES_MAX_S: Final = 365 * 86_400
SCHEMA_MAX: Final = 1_000_000
_TIME_MAX_MS: Final = 2**45
ONLY: Final = "+"
EXCEPT: Final = "-"
"""The prefix of a `Message.audience` that lists the agents excluded from a broadcast.

An audience that starts with the constant `ONLY` lists the recipients instead. See
lua/bus/lib/audience.lua.
"""

_ONLY_ID_BYTES: Final = 30
"""The size of an envelope that contains only an ID, which is the most common case."""
BODY_MAX: Final = 1024 * 1024
"""The maximum size of a message's JSON body in bytes, before compression."""
COMPRESS_FROM: Final = 4096
"""The minimum body size for compression, in bytes."""
PACKED: Final = b"Z:"
"""Prefix of a compressed body. No JSON begins with it."""


class Message(NamedTuple):
    """A message as its consumer sees it. It is a tuple for speed."""

    id: str
    """The 22-character message ID, created by the sender. IDs sort by time."""
    channel: str
    """A topic, a mailbox (`@<agent>`), the broadcast channel (`*`) or a session (`~<id>`)."""
    body: Any
    """The message body, which can be any JSON value."""
    sender: str = ""
    """The name of an agent, or any other name that the sender chose."""
    kind: str = "message"
    """The kind of message.

    One of "message", "ask" (a request), "event", "gap" (events were missed), or a custom kind.
    """
    priority: str = "normal"
    """The message's priority: critical, normal or low."""
    correlation_id: str = ""
    """An ID that groups related messages, such as a request and its reply."""
    causation_id: str = ""
    """The ID of the message or task that caused this message."""
    trace: str = ""
    """The message's trace context, as a W3C traceparent."""
    schema: int = 1
    """Version of the format of the body."""
    reply_to: str = ""
    """The address at which the sender waits for a reply, or "" if no reply is expected."""
    attempt: int = 1
    """The number of this delivery to the group, starting at 1."""
    expires_ms: int = 0
    """When the message expires, in milliseconds since 1970 by Redis's clock. 0 means never."""
    turn: int = 0
    """The number of the turn in a session, from 1; 0 for other messages."""
    topology_version: int = 0
    """The version of the topology that allowed this message, or 0 if no topology was checked."""
    clock: CausalClock | None = None
    """The message's causal clock, if it was published with `causal=`."""
    hops: int = 0
    """How many messages led up to this one, each causing a listener to publish the next."""
    via: str = ""
    """The channels of the earlier messages that caused this one, separated by spaces.

    Each channel appears once, and only the most recent are kept.
    """
    repliers: str = ""
    """The senders of the last five consecutive replies on this topic, used to stop reply loops.

    Each is written as `agent/group`, and they are separated by spaces.
    """
    other_readings: str = ""
    """Alternative values for ambiguous fields of a message sent from the command line, as JSON.

    For example, `zip=10115` could be a number or a string. See `values/ambiguous_values.py`.
    """
    trace_headers: str = ""
    """The trace context other than the traceparent, such as baggage, as a URL query string."""
    audience: str = ""
    """The encoded recipients of a broadcast, or "" for all agents. See `ONLY` and `EXCEPT`."""
    tenant: str = ""
    """The tenant for which the message's listeners run, or "" for no tenant."""
    published_ms: int = 0
    """The send time in milliseconds since 1970, or 0 if the message ID gives that time.

    A message ID normally contains the send time. But a handler may derive the ID from the task or
    message that it is handling, and the ID then contains an earlier time. Use `sent_ms`, which is
    right in both cases.
    """
    details: str = ""
    """The time zones and unset fields of the body's models. See `values/value_details.py`."""
    job_id: str = ""
    """The ID of the sender's job, or "" if the message was sent from outside a job."""
    budgets: str = ""
    """The IDs of the tasks whose budgets the sender counts against, separated by commas."""
    is_clean_up: bool = False
    """Whether a clean-up step has caused the message, which then outlives a cancel of its job."""
    owner_id: str = ""
    """The task whose cancel withdraws the message: its asker, or the opener of its session."""
    question_key: str = ""
    """What a task's question has in common with its repeats. See `listeners/asked_again.py`."""

    @property
    def topic(self) -> str:
        """The same as `channel`."""
        return self.channel

    @property
    def sent_ms(self) -> int:
        """When the sender created the message, in milliseconds since 1970; 0 if unknown."""
        if 0 < self.published_ms <= _TIME_MAX_MS:
            return self.published_ms
        return created_ms(self.id) if is_id(self.id) else 0

    def compare(self, other: Message) -> CausalRelation:
        """Returns whether this message is before, after, concurrent with or the same as another.

        This message is before `other` if the publisher of `other` had sent or seen it, directly or
        through a chain of messages. The result is unknown if either was published without
        `causal=`. It can also be unknown for an old message, because a clock only remembers the 128
        most recent publishers.

        Raises:
            InvalidInput: The message is not valid (`invalid-message`).
        """
        if not isinstance(other, Message):
            raise invalid_message(f"{other!r:.60} is not a message: pass `delivery.message`.")
        if self.clock is not None and other.clock is not None:
            return self.clock.compare(other.clock)
        return CausalRelation.SAME if self.id == other.id else CausalRelation.UNKNOWN

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON, omitting internal fields."""
        hidden = (
            *("reply_to", "topology_version", "clock", "hops", "via", "repliers"),
            *("other_readings", "trace_headers", "audience", "published_ms", "details"),
            *("budgets", "is_clean_up", "owner_id", "question_key"),
        )
        values = {name: value for name, value in self._asdict().items() if name not in hidden}
        return {**values, "sent_ms": self.sent_ms}


def is_addressed_to(message: Message, agent: str) -> bool:
    """Returns whether a message was sent to an agent, directly or in a broadcast."""
    if message.channel != BROADCAST:
        return message.channel == f"@{agent}"
    is_named = f" {agent} " in message.audience
    return is_named if message.audience.startswith(ONLY) else not is_named


class OutgoingMessage(NamedTuple):
    """An encoded message that is about to be published."""

    id: str
    channel: str
    lane: str
    """The letter for the message's priority. See `channel.LANES`."""
    header: bytes
    body: bytes
    expires_ms: int = 0
    """The message's time to live in milliseconds. 0 means that it never expires."""
    audience: str = ""

    def with_clock(self, clock: CausalClock) -> OutgoingMessage:
        """Returns a copy of the message whose envelope includes `clock`, for causal ordering."""
        header = b'%b,"o":%b}' % (self.header[:-1], clock.text(self.channel))
        return self._replace(header=header)


class EnvelopeTemplate(NamedTuple):
    """An encoded envelope without an ID, which can be reused for many messages."""

    lane: str
    rest: bytes
    """The part of the envelope after the id."""
    expires_ms: int
    compress: bool
    audience: str

    def encode_message(self, channel: str, body: Any, id_: str) -> OutgoingMessage:
        """Encodes a message for an already validated channel. Raises the same errors as `dump`."""
        plain = plain_body(body)
        text = _dump_plain(plain, compress=self.compress)
        rest = self.rest
        if plain is not body:
            rest += _encode_fields({"details": describe({WHOLE: body})})
        header = b'{"i":"%b"%b}' % (id_.encode(), rest)
        return OutgoingMessage(
            id_, channel, self.lane, header, text, self.expires_ms, self.audience
        )


def given_fields(message: Message, *, without: tuple[str, ...]) -> dict[str, Any]:
    """Returns the fields of a message that differ from their defaults."""
    defaults = Message._field_defaults
    fields = message._asdict().items()
    return {
        name: one for name, one in fields if name not in without and one != defaults.get(name, ...)
    }


def new_template(
    *,
    priority: str = "normal",
    sender: str = "",
    kind: str = "message",
    correlation_id: str = "",
    causation_id: str = "",
    trace: str = "",
    trace_headers: str = "",
    schema: int = 1,
    reply_to: str = "",
    topology_version: int = 0,
    hops: int = 0,
    via: str = "",
    repliers: str = "",
    other_readings: str = "",
    audience: str = "",
    tenant: str | None = None,
    published_ms: int = 0,
    owner_id: str = "",
    question_key: str = "",
    origin: Origin | None = None,
    expires: Duration | None = None,
    compress: bool = False,
) -> EnvelopeTemplate:
    """Creates a template from the options of `publish`.

    Raises InvalidInput (invalid-message), InvalidOption (invalid-time).

    Args:
        tenant: The tenant, or "" for no tenant. By default, the current handler's tenant.
        origin: What the message inherits. By default, from the current handler.
        expires: The time after which the message is not delivered any more.
        compress: Compress bodies of 4 KiB or more.
    """
    lane = LANES.get(priority) if isinstance(priority, str) else None
    if lane is None:
        raise invalid_message(f"priority={priority!r}: use one of {', '.join(LANES)}.")
    tenant = current_tenant() if tenant is None else tenant
    origin = (origin or Origin.of_caller()).for_tenant(tenant)
    if trace == "" and trace_headers == "":
        trace, trace_headers = tracing.as_envelope(origin.trace or tracing.current_context())
    # Set fields that have their default value to "". Empty fields are not stored.
    fields: dict[str, object] = {
        # Keep this field first, because lua/bus/lib/audience.lua expects it there.
        "audience": audience,
        "sender": sender,
        "kind": kind if kind != "message" else "",
        "correlation_id": origin.job if correlation_id == "" else correlation_id,
        "causation_id": causation_id,
        "trace": trace,
        "trace_headers": trace_headers,
        "schema": "" if type(schema) is int and schema == 1 else schema,
        "reply_to": reply_to,
        "topology_version": topology_version or "",
        "hops": hops or "",
        "via": via,
        "repliers": repliers,
        "other_readings": other_readings,
        "tenant": tenant,
        "published_ms": published_ms or "",
        "job_id": origin.job,
        "budgets": ",".join(origin.budgets),
        "is_clean_up": origin.is_clean_up or "",
        "owner_id": owner_id,
        "question_key": question_key,
    }
    return EnvelopeTemplate(lane, _encode_fields(fields), _expires_ms(expires), compress, audience)


def encode_message(
    channel: str,
    body: Any,
    *,
    id: str | None = None,  # noqa: A002 - the name of the field
    shard: int = 0,
    **envelope: Any,
) -> OutgoingMessage:
    """Encodes one message for a valid channel. Options as for `new_template`.

    Raises InvalidInput (invalid-message), PayloadTooLarge.

    Args:
        id: From coordq.new_id; by default a new one.
    """
    return new_template(**envelope).encode_message(channel, body, id or new_id(shard))


def _encode_fields(fields: dict[str, object]) -> bytes:
    """Encodes the envelope without the id and without empty fields."""
    encoded: dict[str, object] = {}
    for field, value in fields.items():
        if value != "":
            key, check = _ENCODED[field]
            encoded[key] = check(field, value)
    if not encoded:
        return b""
    try:
        # lua/bus/lib/acknowledge.lua finds `reply_to` by searching for `,"r":"`, so the separators
        # must not contain spaces.
        text = json.dumps(encoded, separators=(",", ":"), ensure_ascii=False).encode()
    except UnicodeEncodeError as error:
        raise invalid_message("The envelope holds half a surrogate pair: use Unicode.") from error
    # Strip the braces, because these fields are appended to the JSON object that holds the ID.
    return b"," + text[1:-1]


def _check_text(field: str, value: object, longest: int = TEXT_MAX) -> str:
    if not isinstance(value, str) or not 1 <= len(value) <= longest:
        raise invalid_message(
            f"{field}={str(value)[:60]!r}: use a string of up to {longest} characters."
        )
    return value


def _check_trace(field: str, value: object) -> str:
    if not isinstance(value, str) or TRACEPARENT.match(value) is None:
        raise invalid_message(
            f"{field}={str(value)[:60]!r} is not a W3C traceparent, such as "
            "'00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01'."
        )
    return value


def _check_version(field: str, value: object) -> int:
    if not is_whole(value, 1, SCHEMA_MAX):
        raise invalid_message(f"{field}={value!r}: give a whole number from 1 to {SCHEMA_MAX:,}.")
    return value


def _check_time(field: str, value: object) -> int:
    if not is_whole(value, 1, _TIME_MAX_MS):
        raise invalid_message(f"{field}={value!r}: give milliseconds since 1970.")
    return value


def _check_flag(_field: str, value: object) -> bool:
    return bool(value)


def _expires_ms(expires: object) -> int:
    if expires is None:
        return 0
    seconds = as_seconds(expires)
    if not is_number(seconds, 0, EXPIRES_MAX_S) or seconds == 0:
        raise invalid_time(
            "expires",
            f"expires={expires!r}: give a duration, above 0 and up to a year.",
        )
    return max(1, round(seconds * 1000))


_ENCODED: Final[dict[str, tuple[str, Callable[[str, object], object]]]] = {
    "audience": ("n", partial(_check_text, longest=BODY_MAX)),
    "sender": ("f", _check_text),
    "kind": ("k", _check_text),
    "correlation_id": ("c", _check_text),
    "causation_id": ("a", _check_text),
    "trace": ("t", _check_trace),
    "trace_headers": ("b", partial(_check_text, longest=TRACE_HEADERS_MAX)),
    "schema": ("s", _check_version),
    "reply_to": ("r", _check_text),
    "topology_version": ("v", _check_version),
    "hops": ("h", _check_version),
    "via": ("w", _check_text),
    "repliers": ("y", partial(_check_text, longest=BODY_MAX)),
    "other_readings": ("u", partial(_check_text, longest=OTHER_READINGS_MAX)),
    "tenant": ("e", check_name),
    "published_ms": ("m", _check_time),
    "details": ("d", partial(_check_text, longest=4 * BODY_MAX)),
    "job_id": ("j", _check_text),
    "budgets": ("g", partial(_check_text, longest=BODY_MAX)),
    "is_clean_up": ("z", _check_flag),
    # lua/sessions/lib/session.lua writes this key too.
    "owner_id": ("q", _check_text),
    "question_key": ("Q", _check_text),
}
"""Maps each message field to its key in the stored envelope and its validator."""
_TYPES: Final[dict[object, type]] = {_check_version: int, _check_time: int, _check_flag: bool}
_FIELDS: Final = {"i": ("id", str)} | {
    key: (field, _TYPES.get(check, str)) for field, (key, check) in _ENCODED.items()
}
"""Maps each key in the stored envelope to the message field and its type."""


def read_message(
    channel: str,
    priority: str,
    header: bytes,
    body: bytes,
    *,
    attempt: int = 1,
    expires_ms: int = 0,
    turn: int = 0,
) -> Message:
    """Decodes a stream entry. Raises ValueError if the entry is malformed."""
    # Fast path: most envelopes contain only the ID, as {"i":"<22 characters>"}. Skip the JSON
    # parser for them, and build the Message with positional arguments, which are faster.
    if len(header) == _ONLY_ID_BYTES and header[:6] == b'{"i":"' and header[28:] == b'"}':
        id_ = header[6:28].decode()
        value = load(body)
        return Message(
            id_, channel, value, "", "message", priority, "", "", "", 1, "", attempt, expires_ms
        )
    encoded = read_json(header)
    if type(encoded) is not dict:
        raise ValueError("an envelope must be a JSON object")
    clock = encoded.pop("o", None)
    fields: dict[str, Any] = {} if clock is None else {"clock": read_clock(clock, channel)}
    for key, value in encoded.items():
        # Unknown keys are ignored, since a newer coordq version may add fields.
        known = _FIELDS.get(key)
        if known is not None:
            field, expected_type = known
            if type(value) is not expected_type:
                raise ValueError(f"{field} of an envelope is {value!r}")
            fields[field] = value
    if "id" not in fields:
        raise ValueError("an envelope must have an id")
    return Message(
        channel=channel,
        priority=priority,
        body=load(body),
        attempt=attempt,
        expires_ms=expires_ms,
        turn=turn,
        **fields,
    )


def dump(body: Any, *, compress: bool = False) -> bytes:
    """Returns `body` as compact JSON. Raises InvalidInput (invalid-message), PayloadTooLarge."""
    return _dump_plain(plain_body(body), compress=compress)


def _dump_plain(body: Any, *, compress: bool) -> bytes:
    try:
        text = to_json(body)
        if len(text) > DIGITS_MAX and has_long_number(text):
            # Parse the JSON as a check, to reject numbers that are too long for consumers to parse.
            from_json(text)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        why = "the text holds half a surrogate pair" if "surrogate" in str(error) else str(error)
        raise invalid_body(why) from error
    if len(text) > BODY_MAX:
        raise too_large("The body", len(text), BODY_MAX)
    if compress and len(text) >= COMPRESS_FROM:
        compressed = PACKED + zlib.compress(text, 1)
        return compressed if len(compressed) < len(text) else text
    return text


def load(body: bytes) -> Any:
    """Decodes a message body. Raises ValueError if the body is malformed."""
    if body[:2] == PACKED:
        decompressor = zlib.decompressobj()
        try:
            body = decompressor.decompress(body[len(PACKED) :], BODY_MAX)
        except zlib.error as error:
            raise ValueError(str(error)) from error
        if not decompressor.eof:
            raise ValueError("a compressed body is longer than allowed, or cut off")
    return from_json(body)
