"""Sends a signal to the task that holds a unique key, and enqueues that task if there is none."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.content_hash import digest
from coordq.base.handler_state import current_claims
from coordq.base.json_fields import read_json
from coordq.base.names import check_name
from coordq.engine.call import Call
from coordq.engine.codes import REPEAT
from coordq.errors import (
    Conflict,
    InvalidArguments,
    InvalidInput,
    InvalidOption,
    PayloadTooLarge,
    UnrecognizedData,
)
from coordq.work.tasks.calls.approvals_and_signals import dump_value
from coordq.work.tasks.calls.enqueue import EnqueueResult, TaskRequest, enqueue
from coordq.work.tasks.options.values import check_text
from coordq.work.tasks.task_builder import Item
from coordq.work.values.payload import PAYLOAD_MAX

KEY_KEPT_MS: Final = 86_400_000
"""How long Redis remembers an idempotency key."""


@dataclass(frozen=True, slots=True)
class SignalRequest:
    """A signal for the task that holds a given unique key."""

    name: str
    value: bytes
    idempotency_key: str | None


def make_signal(name: str, value: Any, idempotency_key: str | None) -> SignalRequest:
    """Checks and encodes a signal. Raises InvalidInput and its subclasses."""
    if idempotency_key is not None:
        check_text("idempotency_key", idempotency_key)
    elif current_claims.get():
        raise InvalidOption(
            "A handler may run again, and would then send this signal twice. Pass "
            "idempotency_key=ctx.idempotency_key. In a task, make the call inside ctx.step.",
            option="idempotency_key",
        )
    return SignalRequest(check_name("signal", name), dump_value(value), idempotency_key)


def split_receiver(task: Item) -> tuple[str, Any, Mapping[str, Any]]:
    """Returns the name, arguments and options of a task. Raises InvalidArguments."""
    match task:
        case (name, args):
            return name, args, {}
        case (name, args, Mapping() as options):
            return name, args, options
    raise InvalidArguments(
        f"signal_with_start takes task.item(...), (name, args) or (name, args, options), not "
        f"{task!r:.80}."
    )


def check_receiver_options(options: Mapping[str, Any]) -> None:
    """Raises InvalidOption unless a task with these options is sure to get the signal."""
    if not options.get("unique"):
        raise InvalidOption(
            'signal_with_start needs a task with a unique key, such as unique="chat:{chat_id}".',
            option="unique",
        )
    is_refused = {
        "id": bool(options.get("id")),
        "depends_on": "depends_on" in options,
        "unique_for": bool(options.get("unique_for")),
        "on_duplicate": options.get("on_duplicate", "return") != "return",
        "on_full": options.get("on_full") == "shed",
    }
    for option in filter(is_refused.get, is_refused):
        raise InvalidOption(
            f"signal_with_start cannot take {option}={options[option]!r:.80}, since it has to "
            "reach the unfinished task of the key, or else start one. Leave that option out.",
            option=option,
        )


def signal_with_start(
    signal: SignalRequest, request: TaskRequest, *, on_full: str | None = None
) -> Call[EnqueueResult]:
    """Sends a signal. Replies like `enqueue`, but may also raise Conflict or InvalidInput."""
    spec = request.template.spec
    if len(request.args) > PAYLOAD_MAX:
        raise PayloadTooLarge(
            f"The arguments of task {spec.name!r} have {len(request.args):,} bytes. They are sent "
            f"with each signal, and may have {PAYLOAD_MAX:,}. Let the task load the data in a step."
        )
    nonce = request.id
    nonce_ms = REPEAT.WINDOW_MS
    if signal.idempotency_key is not None:
        nonce = digest(spec.unique, signal.idempotency_key)
        nonce_ms = KEY_KEPT_MS
    content = digest(signal.name, read_json(signal.value))
    start = enqueue(request, on_full=on_full)

    def read(reply: Any) -> EnqueueResult:
        _raise_if_refused(signal, reply[0], reply[1])
        return start.read(reply)

    args = (signal.name, signal.value, nonce, nonce_ms, content, *start.args)
    return Call("tasks/signal_with_start", start.shard, args, read)


def _raise_if_refused(signal: SignalRequest, status: str, task_id: str) -> None:
    not_sent = f"The signal {signal.name!r} was not sent"
    match status:
        case "too-many":
            raise Conflict(
                f"{not_sent}: task {task_id} has 1,000 unread signals. Send it again when the "
                f"task has read some. `coordq why {task_id}` shows why it is waiting.",
                id=task_id,
            )
        case "ending":
            raise Conflict(
                f"{not_sent}: task {task_id} is stopping or has ended, but still holds the unique "
                "key. Send it again when the key is free.",
                id=task_id,
            )
        case "foreign":
            raise UnrecognizedData(
                f"{not_sent}: the unread signals of task {task_id} were not written by coordq. "
                "Cancel that task, or purge it if it is a dead letter.",
                id=task_id,
            )
        case "other":
            raise InvalidInput(
                f"{not_sent}: its idempotency key was used for another name or value. Repeat the "
                "first call unchanged, or use a new key.",
                code="id-conflict",
                id=task_id,
            )
