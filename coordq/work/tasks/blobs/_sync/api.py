# Generated from ../api.py by scripts/generate: do not edit.
"""Stores, loads and deletes large values. Small values pass through unchanged.

Arguments and results over 1 MiB go to a blob store, and Redis holds a reference (see `model.py`).
Each blob belongs to a task and is tracked in Redis, so that `sweep` can delete it once the task is
gone. This module also loads outcomes that are kept in Redis but outside the task's record.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from coordq.base import features
from coordq.base.clock import monotonic
from coordq.base.ids import shard_of
from coordq.base.json_fields import read_json
from coordq.engine import dry_run, keys
from coordq.engine.call import Call, as_text, chunks
from coordq.engine.codes import STATE
from coordq.engine.sync_concurrency import run_in_thread, sleep
from coordq.engine.sync_engine import Engine
from coordq.errors import BlobStoreUnavailable, CoordqError, PayloadTooLarge, too_large
from coordq.work.tasks.calls.queries import by_shard
from coordq.work.tasks.model import Task, task_not_found
from coordq.work.tasks.record import LARGE_OUTCOME_MARK, split_record, state_letter, with_outcome
from coordq.work.values.blob_reference import (
    INLINE_MAX,
    MARK,
    NAME,
    VALUE_MAX,
    BlobReference,
    write_reference,
)

if TYPE_CHECKING:
    from coordq.engine.redis_url import RedisURL
    from coordq.work.flows.model import CompiledNode
    from coordq.work.tasks.blobs.stores import FolderStore, S3Store
    from coordq.work.tasks.calls.enqueue import TaskRequest

HOLD_S: Final = 3600
"""How long a new blob is protected from deletion while its task is being created."""
SWEEP_PAGE: Final = 100
PAUSE_MAX_S: Final = 5.0
_log = logging.getLogger("coordq.blobs")


def check_size(address: RedisURL, body: bytes, what: str) -> None:
    """Raises PayloadTooLarge if `body` fits neither into Redis nor into a blob store."""
    if len(body) > VALUE_MAX:
        raise too_large(what, len(body), VALUE_MAX)
    if len(body) <= INLINE_MAX:
        return
    with features.loading:
        from coordq.work.tasks.blobs.stores import has_store
    if not has_store(address):
        raise PayloadTooLarge(
            f"{what}: {len(body):,} bytes as JSON, but {INLINE_MAX:,} are allowed in Redis. Set "
            "COORDQ_BLOB_URL to a folder or an S3 bucket for larger arguments and results.",
            size=len(body),
        )


def store(engine: Engine, task_id: str, body: bytes, what: str, *, wait_s: float = 0) -> bytes:
    """Returns `body` if it fits into Redis. Otherwise stores it, and returns its reference.

    Raises PayloadTooLarge, InvalidSetting, BlobStoreUnavailable.

    Args:
        what: A description of the value, for error messages.
        wait_s: How long the caller may wait for room in a queue before it creates the task.
    """
    if len(body) <= INLINE_MAX:
        return body
    check_size(engine.address, body, what)
    dry_run.refuse("A write to the blob store")
    name = f"{task_id}.{uuid4().hex}"
    shard = shard_of(task_id)
    # Delete a few unused blobs here too, because there may be no worker running to do so.
    with suppress(BlobStoreUnavailable):
        sweep(engine, shard, limit=10)
    # Track the blob before uploading it, so that it is cleaned up even if this process dies.
    track = Call("blobs/track", shard, (name, round((HOLD_S + wait_s) * 1000)), bool)
    engine.run(track)
    _use_store(engine, lambda blobs: blobs.put(f"{engine.namespace}/{name}", body))
    # A tracked blob is safe from deletion only for a limited time, which a slow upload may have
    # used up. Track the blob again to restart that time.
    engine.run(track)
    return write_reference(name, len(body), run_in_thread(lambda: _sha256(body)))


def store_args(engine: Engine, request: TaskRequest) -> TaskRequest:
    """Moves a request's large arguments to the blob store. Raises the same errors as `store`."""
    if len(request.args) <= INLINE_MAX:
        return request
    what = f"The arguments of task {request.template.spec.name!r}"
    wait_s = request.template.on_full_timeout_s
    args = store(engine, request.id, request.args, what, wait_s=wait_s)
    return request._replace(args=args)


def store_flow_args(engine: Engine, nodes: Sequence[CompiledNode]) -> tuple[CompiledNode, ...]:
    """Moves the nodes' large arguments to the blob store. Raises the same errors as `store`."""
    stored = list(nodes)
    for index, node in enumerate(nodes):
        if len(node.args) > INLINE_MAX:
            what = f"The arguments of node {node.key!r}"
            stored[index] = replace(node, args=store(engine, node.id, node.args, what))
    return tuple(stored)


def load(engine: Engine, text: bytes, *, patient: bool = True) -> bytes:
    """Loads the JSON behind a blob reference. Any other JSON is returned unchanged.

    Raises BlobStoreUnavailable, InvalidSetting (no-blob-store), CoordqError (blob-lost).

    Args:
        patient: Whether to retry an unavailable store for as long as the engine waits for Redis.
    """
    return _get(engine, read_json(text), patient=patient) if text.startswith(MARK) else text


def load_value(engine: Engine, value: Any, *, from_store: bool = True) -> Any:
    """Loads the value behind a BlobReference. Any other value is returned unchanged.

    Raises TaskNotFound and the same errors as `load`.

    Args:
        from_store: If False, references to the blob store are returned without being loaded.
    """
    if isinstance(value, BlobReference) and (task_id := value.get("$result")):
        record, result = _read_outcomes(engine, [task_id])
        if not record or not result or state_letter(record) != STATE.SUCCEEDED:
            raise task_not_found(task_id)
        return read_json(result)
    if not from_store or not isinstance(value, BlobReference):
        return value
    body = _get(engine, value, patient=True)
    return run_in_thread(lambda: read_json(body))


def load_task(engine: Engine, task: Task, *, from_store: bool = True) -> Task:
    """Returns a copy of the task with its large arguments and result loaded by `load_value`."""
    args = load_value(engine, task.args, from_store=from_store)
    result = load_value(engine, task.result, from_store=from_store)
    return replace(task, args=args, result=result)


def read_records(engine: Engine, ids: Collection[str]) -> dict[str, bytes | None]:
    """Reads task records from any shard, including their outcomes. Missing tasks map to None."""
    records: dict[str, bytes | None] = {}
    for group in by_shard(sorted(ids)):
        shard = shard_of(group[0])
        root = keys.root(engine.namespace, shard)
        task_keys = (keys.task(root, task_id) for task_id in group)
        texts = engine.execute(shard, "MGET", *task_keys)
        records |= with_outcomes(engine, dict(zip(group, texts, strict=True)))
    return records


def with_outcomes(engine: Engine, records: dict[str, bytes | None]) -> dict[str, bytes | None]:
    """Fetches separately stored outcomes into `records`, which must all be from one shard."""
    marks = {task_id: LARGE_OUTCOME_MARK.search(text or b"") for task_id, text in records.items()}
    sizes = {task_id: int(mark[1]) for task_id, mark in marks.items() if mark}
    for ids in chunks(sizes, size_of=sizes.__getitem__):
        texts = _read_outcomes(engine, ids)
        for task_id, record, outcome in zip(ids, texts[::2], texts[1::2], strict=True):
            mark = LARGE_OUTCOME_MARK.search(record or b"")
            records[task_id] = record[: mark.start() + 1] + outcome if mark and outcome else record
    return records


def _read_outcomes(engine: Engine, ids: Sequence[str]) -> Any:
    """Reads each task's record and outcome. One MGET reads all keys, for a consistent snapshot."""
    shard = shard_of(ids[0])
    root = keys.root(engine.namespace, shard)
    names = (key(root, task_id) for task_id in ids for key in (keys.task, keys.outcome))
    return engine.execute(shard, "MGET", *names)


def run_resolver[T](
    engine: Engine, resolver: Generator[Collection[str], Any, T], *, patient: bool = True
) -> T:
    """Drives a generator from `tasks/resolve_inputs.py`, sending it the records it requests.

    Returns the generator's result. Errors from the generator and from `load` propagate.
    """
    try:
        ids = next(resolver)
        while True:
            ids = resolver.send(read_with_results(engine, ids, patient=patient))
    except StopIteration as end:
        result: T = end.value
        return result


def read_with_results(
    engine: Engine, ids: Collection[str], *, patient: bool = True
) -> dict[str, bytes | None]:
    """Reads task records and loads their results from the blob store. See `load` for errors."""
    records = read_records(engine, ids)
    for task_id, record in records.items():
        if not record or MARK not in record:
            continue
        try:
            lines = split_record(record)
        except ValueError:
            continue  # The caller reports the malformed record when parsing it.
        if lines.outcome is not None:
            loaded = load(engine, lines.outcome, patient=patient)
            records[task_id] = with_outcome(lines, loaded)
    return records


def sweep(engine: Engine, shard: int, *, limit: int = SWEEP_PAGE) -> bool:
    """Deletes blobs whose tasks are gone. Returns whether more blobs are due for a check.

    Raises BlobStoreUnavailable; those blobs are tried again later.
    """
    checked, names = engine.run(Call("blobs/sweep", shard, (limit,), tuple, raw=True))
    for name in names:
        delete(engine, shard, name)
    return bool(checked == limit)


def delete(engine: Engine, shard: int, name: bytes) -> None:
    """Deletes a blob, and stops tracking it. Raises BlobStoreUnavailable, InvalidSetting."""
    if NAME.fullmatch(text := as_text(name)):
        dry_run.refuse("A write to the blob store")
        path = f"{engine.namespace}/{text}"
        _use_store(engine, lambda blobs: blobs.delete(path), patient=False)
    engine.run(Call("blobs/forget", shard, (name,), bool))


def _get(engine: Engine, reference: dict[str, Any], *, patient: bool) -> bytes:
    name = str(reference["$blob"])

    def get(blobs: FolderStore | S3Store) -> bytes:
        body = blobs.get(f"{engine.namespace}/{name}") if NAME.fullmatch(name) else None
        if body is None or _sha256(body) != reference.get("sha256"):
            raise CoordqError(
                f"The large value {name:.60} is {'missing' if body is None else 'damaged'} in "
                f"{blobs.shown}. Check that all processes have the same COORDQ_BLOB_URL, and that "
                "nothing else deletes from it. Then restore the value, or enqueue its task again.",
                code="blob-lost",
                blob=name,
            )
        return body

    return _use_store(engine, get, patient=patient)


def _use_store[T](
    engine: Engine, work: Callable[[FolderStore | S3Store], T], *, patient: bool = True
) -> T:
    """Calls `work` outside the event loop, retrying while the store is unavailable."""
    limit_s = engine.redis_timeout_s if patient else 0
    began = monotonic()
    pause_s = 0.1
    while True:
        try:
            with features.loading:
                from coordq.work.tasks.blobs.stores import open_store
            return run_in_thread(lambda: work(open_store(engine.address)))
        except OSError as error:
            if limit_s is not None and monotonic() + pause_s - began > limit_s:
                raise BlobStoreUnavailable(
                    f"The blob store cannot be used: {error}. Check COORDQ_BLOB_URL, and that the "
                    "store is reachable, writable and not full."
                ) from error
            _log.warning("the blob store cannot be used, next try in %g s: %s", pause_s, error)
        sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_MAX_S)


def _sha256(body: bytes) -> str:
    return hashlib.sha256(body).hexdigest()
