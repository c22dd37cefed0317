"""The Redis calls that spawn a child task idempotently, and the digest that identifies a spawn."""

from __future__ import annotations

import dataclasses
import hashlib
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from pydantic_core import to_json

from coordq.base.ids import shard_of
from coordq.base.json_fields import parse_object
from coordq.engine.call import PAGE_BYTES, Argument, Call, as_text
from coordq.engine.codes import SPAWN_MODE
from coordq.errors import InvalidInput, StaleClaim, TaskCancelled
from coordq.work.journal.model import NOT_COUNTED, Entry, WriteLabel, WritesLost
from coordq.work.tasks.calls.enqueue import enqueue
from coordq.work.tasks.options.builtin_names import VERDICT, VERDICT_HEADER

if TYPE_CHECKING:
    from coordq.work.replay.context_protocols import SpawnRequest, SpawnWrite


SPAWNS_PER_CALL: Final = 20


def as_spawn[T](
    call: Call[T],
    claim_key: str,
    child: SpawnRequest,
    task_id: str,
    *,
    strict: bool = False,
    label: WriteLabel = NOT_COUNTED,
    entry: Entry | None = None,
) -> Call[T]:
    """Adapts a Redis call that creates one task, so that it creates a child of a running task.

    The new call can also raise InvalidInput (spawn-key-reused), StaleClaim, and TaskCancelled when
    the parent is being cancelled.

    Args:
        claim_key: `id|fence` of the parent.
        strict: Whether to reject a duplicate. If false, an existing task that holds the child's
            unique key is adopted as the child.
        label: The write's serial numbers. Running the call raises WritesLost if an earlier write
            is lost.
        entry: The entry to add to the parent's journal, with the child's id in its body.
    """
    mode = SPAWN_MODE.DETACHED if child.detached else SPAWN_MODE.ATTACHED
    if strict:
        mode += "!"
    header = entry.header().decode() if entry else ""
    request = f"{claim_key} {task_id} {mode} {spawn_digest(child)}\n{label}\n{header}\n{child.key}"
    parent = claim_key.partition("|")[0]

    def read(reply: Any) -> T:
        match as_text(reply):
            case ["stale"]:
                raise StaleClaim(f"Task {parent} has lost its claim: nothing was spawned.")
            case ["hole"]:
                raise WritesLost
            case ["cancelled"]:
                raise TaskCancelled(f"Task {parent} is cancelled: nothing was spawned.", id=parent)
            case ["different", first]:
                raise key_reused(child, first)
        return call.read(reply)

    if call.script == "flows/add_tasks":
        return dataclasses.replace(call, args=(call.args[0], request, *call.args[2:]), read=read)
    return dataclasses.replace(call, script="tasks/spawn", args=(request, *call.args), read=read)


def may_share_call(child: SpawnRequest, parent_id: str) -> bool:
    """Returns whether a child task can be created in a batch with others, by `spawn_many`."""
    request = child.prepared
    return (
        request is not None
        and shard_of(request.id) == shard_of(parent_id)
        and request.template.on_full != "shed"
        and len(request.args) <= PAGE_BYTES // SPAWNS_PER_CALL
    )


def spawn_many(claim_key: str, writes: Sequence[SpawnWrite]) -> Call[list[str]]:
    """Spawns children in order, stopping at the first rejection. The reply lists their IDs."""
    args: list[Argument] = []
    for label, child, entry in writes:
        request = child.prepared
        assert request is not None
        strict = request.template.reject_duplicate
        single = as_spawn(
            enqueue(request), claim_key, child, request.id, strict=strict, label=label, entry=entry
        )
        args += single.args

    return Call("tasks/spawn_many", shard_of(claim_key), tuple(args), list)


def announce_spawn(
    claim_key: str, child: SpawnRequest, task_id: str, label: WriteLabel = NOT_COUNTED
) -> Call[str | None]:
    """Records a spawn on the parent's shard, before the child is created on another shard.

    The reply is None, or the ID of a child that an earlier run created on the parent's shard with
    this key. The call raises the same errors as `as_spawn`.
    """

    def read(reply: Any) -> str | None:
        return None if reply[0] == "elsewhere" else str(reply[1][1:])

    call = Call("", shard_of(claim_key), ("wait",), read)
    return as_spawn(call, claim_key, child, task_id, label=label)


def keep_tasks(claim_key: str, ids: Sequence[str]) -> Call[bool]:
    """Keeps other tasks' records from expiring while the claimed task can run again.

    The reply is False if the claim is lost.
    """
    return Call("tasks/retain_awaited_tasks", shard_of(claim_key), (claim_key, *ids), bool)


def key_reused(child: SpawnRequest, first_id: str) -> InvalidInput:
    """Returns the error for a key that belongs to a child with another name or other arguments."""
    return InvalidInput(
        f"ctx.spawn: in an earlier run the key {child.key!r} created task {first_id}, which has "
        "another name or other arguments. Compute values that differ from run to run, such as the "
        "time or the answer of a model, in ctx.step.",
        code="spawn-key-reused",
        key=child.key,
        id=first_id,
    )


def spawn_digest(child: SpawnRequest) -> str:
    """Returns a digest of a child task's name and arguments. Every process gets the same digest."""
    return value_digest([_name_of(child), child.args or {}])


def value_digest(value: Any) -> str:
    """Returns a value's digest. Every process computes the same digest for the same value."""
    try:
        text = _canonical(value)
    except Exception:  # noqa: BLE001 - the arguments of a step may be any objects
        # Use a constant digest for a value that cannot be serialized. If the value has to be stored
        # later, that attempt raises a clearer error.
        text = b""
    return hashlib.blake2b(text, digest_size=12).hexdigest()


def _name_of(child: SpawnRequest) -> object:
    """Returns the task name to include in a child's digest.

    All verdict tasks have the same name, so the name of the judged task is added for them.
    """
    name = child.task if isinstance(child.task, str) else getattr(child.task, "name", None)
    headers = child.options.get("headers")
    if name == VERDICT and isinstance(headers, Mapping):
        return name, parse_object(str(headers.get(VERDICT_HEADER))).get("task")
    return name


def _canonical(value: Any) -> bytes:
    """Serializes a value deterministically, with dict keys and set members sorted."""
    # Check the common types first, because this runs for every spawn in every replay.
    kind = type(value)
    if kind is str or kind is int:
        return ascii(value).encode()
    if kind is list or kind is tuple:
        return b"[%b]" % b",".join(map(_canonical, value))
    if kind is dict:
        return b"{%b}" % b",".join(sorted(map(_canonical, value.items())))
    return _canonical_object(value)


def _canonical_object(value: Any) -> bytes:
    # If pydantic is not imported, the value cannot be a model.
    pydantic = sys.modules.get("pydantic")
    if pydantic is not None and isinstance(value, pydantic.BaseModel):
        value = dict(iter(value))
    elif dataclasses.is_dataclass(value):
        fields = dataclasses.fields(value)
        value = {field.name: getattr(value, field.name, None) for field in fields}
    if isinstance(value, Mapping):
        return _canonical(dict(value))
    if isinstance(value, set | frozenset):
        return b"[%b]" % b",".join(sorted(map(_canonical, value)))
    if isinstance(value, list | tuple):
        return _canonical(list(value))
    if isinstance(value, str):
        return ascii(str.__str__(value)).encode()
    if isinstance(value, Iterator):  # Ignore the items, since reading would consume them.
        return b"iterator"
    # Use the type name for unknown objects, since a repr may include a varying memory address.
    return to_json(value, bytes_mode="hex", fallback=lambda other: type(other).__name__)
