"""Implements `Idempotency-Key`: repeated requests enqueue only one task, or send one signal.

A task ID contains its creation time and its shard, so it cannot be computed from the key. Instead,
the first request stores a new task ID under the key. Every request with that key then enqueues with
the stored ID.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from coordq.base.content_hash import digest
from coordq.base.durations import as_seconds
from coordq.base.ids import is_id, new_id
from coordq.engine.call import Call
from coordq.errors import InvalidInput, NotFound, Refused
from coordq.interfaces.http.model import EnqueueBody, SignalBody
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.tokens import Caller
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.options.model import (
    DEFAULTS,
    make_template,
    merge_options,
    options_from_json,
)
from coordq.work.tasks.shards.placement import shard_of_task
from coordq.work.tasks.signals import send_signal

KEEP_S: Final = 86_400
"""How long an idempotency key is remembered.

The record that the key's task was enqueued is kept for at least this long too.
"""


class KeyReservation(NamedTuple):
    """The record of an idempotency key. `lua/http/reserve_task.lua` explains the fields."""

    request: str
    task_id: str
    kind: str = "new"


_NO_RESERVATION: Final = KeyReservation("", "", "read")
"""An empty reservation, which `reserve_task` returns for an unknown idempotency key.

Passing this value to `reserve_task` looks up a key without reserving it.
"""


def key_of_caller(caller: Caller, key: str) -> str:
    """Returns a digest that scopes an idempotency key to one caller."""
    return digest(caller.name, caller.tenant, key)


def reserve_task(key: str, wanted: KeyReservation, shards: int) -> Call[KeyReservation]:
    """Reserves an idempotency key, and returns the new reservation or the existing one.

    `key` is the result of `key_of_caller`.
    """

    def read(reply: str | None) -> KeyReservation:
        if reply is None:
            return _NO_RESERVATION
        request, task_id, kind = reply.split(" ")
        if not is_id(task_id):
            raise ValueError("the record of this Idempotency-Key names no task")
        return KeyReservation(request, task_id, kind)

    return Call("http/reserve_task", int(key, 16) % shards, (key, *wanted, KEEP_S * 1000), read)


async def enqueue_once(policy: CallerPolicy, name: str, body: EnqueueBody, given_key: str) -> str:
    """Enqueues a task at most once for an idempotency key, and returns the task ID.

    Raises:
        InvalidInput: The key was used for another request (id-conflict).
        CoordqError: Any error of `CallerPolicy.enqueue`.
    """
    engine = policy.client.engine
    key = key_of_caller(policy.caller, given_key)
    request = digest(name, body.args, body.options)
    policy.require("write")
    try:
        # Validate the request before reserving its idempotency key, so that an invalid request does
        # not use up the key.
        options = await policy.prepare(name, body.args, body.options)
        shard = await _choose_shard(policy, name, body.args, options)
    except InvalidInput, NotFound, Refused:
        # The request has failed, but it may be a retry of a request that succeeded. (A deploy or a
        # full queue could make the retry fail.) In that case, return the original task.
        earlier = await engine.run(reserve_task(key, _NO_RESERVATION, engine.shards))
        is_repeat = earlier.request == request
        if is_repeat and policy.caller.has_task(name) and await _was_enqueued(policy, earlier):
            return earlier.task_id
        raise

    wanted = KeyReservation(request, new_id(shard))
    reserved = await engine.run(reserve_task(key, wanted, engine.shards))
    if reserved.request != wanted.request:
        raise InvalidInput(
            "This Idempotency-Key was used for another task or another body, so nothing was "
            "enqueued. Repeat the first request unchanged, or use a new key.",
            code="id-conflict",
        )
    is_repeat = reserved != wanted
    if is_repeat and await _was_enqueued(policy, reserved):
        return reserved.task_id
    options["id"] = reserved.task_id
    handle = await policy.client.tasks.enqueue(name, body.args, **options)
    if handle.created and as_seconds(options.get("result_ttl", 0)) >= KEEP_S:
        return handle.id
    # Store the actual task ID and mark it "final", so that a retried request returns that ID at
    # once. Normally a retry looks for a task under the reserved ID, but here it might find none.
    # Either the enqueue returned an existing task with another ID, or the task may expire before
    # the idempotency key does.
    final = KeyReservation(request, handle.id, "final")
    return (await engine.run(reserve_task(key, final, engine.shards))).task_id


async def signal_once(policy: CallerPolicy, name: str, body: SignalBody, given_key: str) -> int:
    """Sends a signal to all tasks that wait for it, and returns how many this request woke.

    A retry with the same idempotency key does not send a second signal. If the first request was
    interrupted, the retry wakes only the tasks that the first request had yet to wake.
    """
    engine = policy.client.engine
    nonce = digest(key_of_caller(policy.caller, given_key), body.value, body.ttl or 0)
    return await send_signal(engine, name, body.value, ttl=body.ttl, nonce=nonce, nonce_s=KEEP_S)


async def _was_enqueued(policy: CallerPolicy, reservation: KeyReservation) -> bool:
    return reservation.kind == "final" or await policy.find_task(reservation.task_id) is not None


async def _choose_shard(
    policy: CallerPolicy, name: str, args: Mapping[str, Any], options: Mapping[str, Any]
) -> int:
    """Returns the shard that the client would choose. Raises InvalidOption."""
    definition = await policy.client.catalog.find(name, options)
    effective = merge_options(options_from_json(definition.options) if definition else {}, options)
    effective.pop("depends_on", None)
    spec = make_template(name, DEFAULTS.merge(**fill_keys(name, args, effective))).spec
    return shard_of_task(spec, policy.client.engine.shards)
