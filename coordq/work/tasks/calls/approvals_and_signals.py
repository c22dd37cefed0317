"""Approvals by people, and signals, that tasks wait for."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

from coordq.base.ids import new_id, shard_of
from coordq.base.names import check_name
from coordq.base.number_validation import is_number
from coordq.engine.call import Call
from coordq.errors import Conflict, InvalidInput
from coordq.work.tasks.calls.queries import check_task_id
from coordq.work.tasks.model import BY_LETTER, task_not_found, unrecognized_record

VALUE_MAX: Final = 64 * 1024
"""Bytes of JSON that an approval or signal may carry: each task that it wakes gets a copy."""
NAME_MAX: Final = 100
NOTE_MAX: Final = 1_000
KEEP_MAX_S: Final = 30 * 86_400


def resolve_approval(
    task_id: str,
    *,
    approved: bool,
    by: str,
    note: str = "",
    value: Any = None,
    key: str = "",
    nonce: str = "",
) -> Call[None]:
    """Approve or reject a task that waits for it: in its handler, or as a step of a flow.

    by: who decides. note: what they say about it.
    value: JSON; the wait of the handler returns it, or the step succeeds with it.
    key: which approval of a handler is meant; "": the one that it waits for now.
    nonce: equal for repetitions of one call; "" for a new one.

    Raises TaskNotFound, InvalidInput, PayloadTooLarge. The reply raises TaskNotFound,
    UnrecognizedData, and Conflict when the task does not wait for this approval.
    """
    check_task_id(task_id)
    args = (
        task_id,
        "approve" if approved else "reject",
        _text("key", key, 2 * NAME_MAX),
        _text("by", by, NAME_MAX) or "somebody",
        _text("note", note, NOTE_MAX),
        dump_value(value),
        nonce or new_id(),
    )

    def read(reply: Any) -> None:
        match reply[0]:
            case b"ok":
                return
            case b"other":
                raise Conflict(
                    f"Task {task_id} waits for the approval {reply[1].decode()!r} now, not for "
                    f"{key!r}: read it again.",
                    id=task_id,
                    key=reply[1].decode(),
                )
            case b"state":
                state = BY_LETTER[reply[1].decode()].value
                other = "it waits for something else" if state == "suspended" else f"it is {state}"
                raise Conflict(
                    f"Task {task_id} does not wait for an approval: {other}.",
                    id=task_id,
                    state=state,
                )
            case b"foreign":
                raise unrecognized_record(task_id)
            case _:
                raise task_not_found(task_id)

    return Call("tasks/resolve_approval", shard_of(task_id), args, read)


@dataclass(frozen=True, slots=True)
class SignalResult:
    """What one page of a signal did."""

    woken: int
    """How many tasks continue."""
    more: bool
    """Others still wait: call again with the same nonce."""


def send_signal(
    shard: int, name: str, value: Any = None, *, ttl: float | timedelta = 0, nonce: str
) -> Call[SignalResult]:
    """Send a signal to up to 100 tasks of a shard that wait for `name`.

    value: JSON that they receive. ttl: seconds (or a timedelta) during which tasks that wait later
        receive it too. nonce: the same for all pages and shards of one signal.

    Raises InvalidInput, PayloadTooLarge. The reply raises Conflict if too many are kept.
    """
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if not is_number(seconds, 0, KEEP_MAX_S):
        raise InvalidInput(f"ttl={ttl!r}: a signal is kept for 0 to {KEEP_MAX_S:,} seconds.")
    args = (check_name("signal", name), dump_value(value), round(seconds * 1000), nonce)

    def read(reply: Any) -> SignalResult:
        if reply[0] == b"full":
            raise Conflict(
                f"Signal {name!r} was refused: 1,000 of that name are kept already. Send it when "
                "some have expired, and use a shorter ttl or more names.",
                name=name,
            )
        return SignalResult(reply[0], reply[1] == 1)

    return Call("tasks/send_signal", shard, args, read)


def dump_value(value: Any) -> bytes:
    """The value of an approval or signal as JSON. Raises InvalidInput, PayloadTooLarge."""
    from coordq.work.tasks.type_codec import dump_json

    return dump_json("The value", value, VALUE_MAX)


def _text(name: str, text: object, most: int) -> str:
    """`text` as one line. Raises InvalidInput."""
    if not isinstance(text, str) or len(text) > most:
        raise InvalidInput(f"{name}={text!r:.80}: use text of at most {most:,} characters.")
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise InvalidInput(f"{name} holds half a surrogate pair, which is not Unicode.") from error
    return " ".join(text.split())
