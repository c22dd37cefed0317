"""Script calls for the human approvals and the signals that tasks wait for."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from coordq.base.durations import Duration, as_seconds
from coordq.base.ids import new_id, shard_of
from coordq.base.json_fields import JSONFields, parse_object, read_json
from coordq.base.names import check_name
from coordq.base.number_validation import is_number
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine.call import Call, NamedArguments, named_call
from coordq.engine.codes import REPEAT
from coordq.errors import Conflict, InvalidInput
from coordq.work.tasks.calls.queries import check_task_id
from coordq.work.tasks.model import BY_LETTER, task_not_found, unrecognized_record
from coordq.work.tasks.options.spec import read_spec

VALUE_MAX: Final = 64 * 1024
"""The maximum JSON size of an approval or signal value in bytes. Each woken task gets a copy."""
NAME_MAX: Final = 100
NOTE_MAX: Final = 1_000
KEEP_MAX_S: Final = 30 * 86_400
NONCE_S: Final = REPEAT.WINDOW_MS // 1000


@dataclass(frozen=True, slots=True)
class ApprovalRequest(JSONFields):
    """An approval that a task waits for."""

    id: str
    """The request ID.

    Pass it to `approve` or `reject` as `request=` to answer only this request.
    """
    task_id: str
    task_name: str
    key: str
    """The key that identifies the approval within its handler. Empty for a flow node."""
    proposal: Any
    """The JSON value to be approved. For a flow node, this is the node's message."""
    tenant: str
    flow_id: str
    since_ms: int
    deadline_ms: int | None
    """When the wait times out, in milliseconds since 1970. None means no timeout."""


def list_approvals(shard: int, first: str, last: str) -> Call[tuple[str, list[ApprovalRequest]]]:
    """Reads a page of approval requests. `first` and `last` are ZRANGEBYLEX bounds on task IDs.

    The reply is the id after which the next page begins ("" at the end), and the requests.
    """
    from coordq.work.tasks.stored_waits import open_conditions

    def read(reply: Any) -> tuple[str, list[ApprovalRequest]]:
        requests = []
        for task_id, line, since_ms, until_ms, text, request_id in reply[1:]:
            with suppress(*READ_ERRORS):  # Skip damaged records here; the audit reports them.
                spec = read_spec(line.encode())
                stored = parse_object(text)
                for wait in open_conditions(stored):
                    if wait.get("kind") != "approval" and not spec.waits_for:
                        continue
                    proposal = read_json(wait.get("proposal", "null"))
                    deadline_ms = until_ms if wait is stored else int(wait.get("until_ms", 0))
                    request = ApprovalRequest(
                        id=wait.get("request", request_id),
                        task_id=task_id,
                        task_name=spec.name,
                        key=wait.get("key", ""),
                        proposal=wait.get("message") or proposal,
                        tenant=spec.tenant,
                        flow_id=spec.flow,
                        since_ms=since_ms,
                        deadline_ms=deadline_ms or None,
                    )
                    requests.append(request)
        return reply[0], requests

    return Call("tasks/list_approvals", shard, (first, last), read)


def resolve_approval(
    task_id: str,
    *,
    approved: bool,
    by: str,
    note: str = "",
    value: Any = None,
    key: str = "",
    request: str = "",
    nonce: str = "",
) -> Call[None]:
    """Approves or rejects the pending request of a handler or a flow's approval node.

    Running the call may raise TaskNotFound or UnrecognizedData. It raises Conflict if the task is
    not waiting for this approval.

    Args:
        task_id: The task that waits.
        approved: False to reject.
        by: Who decides.
        note: A comment on the decision.
        value: The value that the handler's wait returns, or the node's result.
        key: The key of the approval to answer. Defaults to the pending approval.
        request: The id of the ApprovalRequest to answer. Required from a task's second one on.
        nonce: Makes retries of this call idempotent. Defaults to a new nonce.

    Raises:
        TaskNotFound: If `task_id` is not an id.
        InvalidInput: If a string is too long, or the value is not JSON.
        PayloadTooLarge: If the value exceeds `VALUE_MAX`.
    """
    check_task_id(task_id)
    args: NamedArguments = {
        "id": task_id,
        "decision": "approve" if approved else "reject",
        "key": _text("key", key, 2 * NAME_MAX),
        "by": check_person(by),
        "note": _text("note", note, NOTE_MAX),
        "value": dump_value(value),
        "nonce": nonce or new_id(),
        "request": _text("request", request, NAME_MAX),
    }

    def read(reply: Any) -> None:
        match reply[0]:
            case "ok":
                return
            case "other":
                meant = f"the request {request!r}" if request else repr(key)
                hint = " A request is the `id` of an approval." if request else ""
                pending_key = reply[1]  # The key is empty for a flow node.
                pending = f"the approval {pending_key!r}" if pending_key else "another request"
                raise Conflict(
                    f"Task {task_id} waits for {pending} now, not for {meant}: read it again with "
                    f"`coordq task approvals`.{hint}",
                    id=task_id,
                    key=pending_key,
                )
            case "several":
                raise Conflict(
                    f"Task {task_id} waits for the first of several approvals. Name one by its key "
                    "or its request, which `coordq task approvals` lists.",
                    id=task_id,
                )
            case "later":
                raise Conflict(
                    f"Task {task_id} has asked for an approval before, so name the request that "
                    f"you have seen, with request= or --request. `coordq task approvals {task_id}` "
                    "shows it.",
                    id=task_id,
                    key=reply[1],
                )
            case "state":
                state = BY_LETTER[reply[1]].value
                other = "it waits for something else" if state == "suspended" else f"it is {state}"
                if decision := "".join(reply[2:]):
                    other = f"it was {decision}, and your answer was not recorded"
                raise Conflict(
                    f"Task {task_id} does not wait for an approval: {other}.",
                    id=task_id,
                    state=state,
                )
            case "foreign":
                raise unrecognized_record(task_id)
            case _:
                raise task_not_found(task_id)

    return named_call("tasks/resolve_approval", shard_of(task_id), args, read)


@dataclass(frozen=True, slots=True)
class SignalResult:
    """The result of delivering a signal to one page of waiting tasks."""

    woken: int
    """The number of tasks that the signal woke."""
    more: bool
    """Whether more tasks are waiting. If so, call again with the same nonce."""
    has_woken: bool = field(default=False, compare=False)
    """Whether this call or an earlier one with its nonce has woken a task."""
    has_dropped: bool = False
    """Whether the oldest early signal of this name was deleted to make room."""


def send_signal(
    shard: int,
    name: str,
    value: Any = None,
    *,
    ttl: Duration = 0,
    nonce: str,
    nonce_s: int = NONCE_S,
    early_ms: int = 0,
) -> Call[SignalResult]:
    """Sends a signal to up to 40 tasks of a shard that wait for it.

    Running the call raises Conflict if too many signals of this name are kept.

    Args:
        shard: The number of the shard.
        name: The name of the signal.
        value: What the tasks receive.
        ttl: How long to keep the signal for tasks that wait later, in seconds.
        nonce: The same for all pages and shards of one signal.
        nonce_s: How long Redis remembers the nonce, in seconds.
        early_ms: Keeps the signal for a day, for the tasks that were created up to this time.

    Raises:
        InvalidInput: If the name, value or ttl is invalid.
        PayloadTooLarge: If the value exceeds `VALUE_MAX`.
    """
    seconds = as_seconds(ttl)
    if not is_number(seconds, 0, KEEP_MAX_S):
        raise InvalidInput(f"ttl={ttl!r}: a signal is kept for 0 to {KEEP_MAX_S:,} seconds.")
    keep_ms = round(seconds * 1000)
    args = (check_name("signal", name), dump_value(value), keep_ms, nonce, nonce_s, early_ms)

    def read(reply: Any) -> SignalResult:
        if reply[0] == "full":
            raise Conflict(
                f"Signal {name!r} was rejected: 1,000 of that name are already kept. Send it when "
                "some have expired, and use a shorter ttl or more names.",
                name=name,
            )
        woken, *flags = reply
        return SignalResult(woken, *map(bool, flags))

    return Call("tasks/send_signal", shard, args, read)


def signal_task(
    task_id: str, name: str, value: Any, *, nonce: str, keep_s: int, message_id: str = ""
) -> Call[bool]:
    """Sends a signal to one task. The reply is False if the task is not waiting for the signal.

    A call with the same `nonce` has no further effect for `keep_s` seconds. A `message_id` is
    stored beside the value.
    """
    args: NamedArguments = {
        "id": task_id,
        "nonce": nonce,
        "signal": check_name("signal", name),
        "value": dump_value(value),
        "keep_ms": keep_s * 1000,
        "message": message_id,
    }
    return named_call("tasks/signal_task", shard_of(task_id), args, bool)


def dump_value(value: Any) -> bytes:
    """Returns the value of an approval or signal as JSON. Raises InvalidInput, PayloadTooLarge."""
    from coordq.work.values.type_codec import dump_json

    return dump_json("The value", value, VALUE_MAX)


def check_person(by: object) -> str:
    """Returns the name under which a decision is recorded. Raises InvalidInput."""
    return _text("by", by, NAME_MAX) or "somebody"


def _text(name: str, text: object, most: int) -> str:
    """Validates a string and collapses its whitespace into one line. Raises InvalidInput."""
    if not isinstance(text, str) or len(text) > most:
        raise InvalidInput(f"{name}={text!r:.80}: use a string of at most {most:,} characters.")
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise InvalidInput(f"{name} holds half a surrogate pair, which is not Unicode.") from error
    return " ".join(text.split())
