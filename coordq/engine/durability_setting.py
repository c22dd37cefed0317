"""Reads the setting `durability` of a namespace, and changes it."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from coordq.base.clock import monotonic
from coordq.engine import keys
from coordq.engine.async_concurrency import sleep
from coordq.engine.call import Call
from coordq.engine.durability import ALONE_VALID_S, DurabilityStatus, Mode, may_wait, unsupported
from coordq.errors import NotReplicated, RedisAccessDenied

if TYPE_CHECKING:
    from coordq.engine.protocol import AsyncAbstractEngine

POLL_S: Final = 0.2

_log = logging.getLogger("coordq")


async def read_status(engine: AsyncAbstractEngine) -> DurabilityStatus:
    """Returns the durability setting and the replica count, without waiting for replicas."""
    if not engine.address.can_have_replicas:
        return DurabilityStatus(Mode.AUTO, replicas=0)
    shards: list[list[Any]] = await engine.run_many(
        Call("durability/get", shard, (), list, raw=True) for shard in range(engine.shards)
    )
    # Shards can disagree after an interrupted change. Report the weakest stored mode, because a
    # process that reads that shard follows it.
    modes = {Mode.read(setting) for setting, *_ in shards if setting}
    mode = min(modes, key=[Mode.OFF, Mode.AUTO, Mode.REPLICAS].index, default=Mode.AUTO)
    can_wait = all(shard[1] for shard in shards)
    counts = [shard[2:] for shard in shards]
    if not all(counts):
        return DurabilityStatus(mode, replicas=None, can_wait=can_wait)
    replicas = min(in_sync for in_sync, _, _ in counts)
    if mode is Mode.OFF or not can_wait:
        return DurabilityStatus(mode, replicas, can_wait=can_wait)
    near = min(in_sync - ignored for in_sync, ignored, _ in counts)
    is_paused = any(missing for _, _, missing in counts)
    awaited = near if mode is Mode.AUTO else replicas
    return DurabilityStatus(mode, replicas, awaited, is_paused=is_paused)


async def turn_on(engine: AsyncAbstractEngine) -> None:
    """Sets the mode `replicas`, for each call that any process begins after this returns.

    Raises:
        UnsafeServer: If it cannot work on this server (`durability-unsupported`).
        NotReplicated: If a primary has no replica.
    """
    await _check_servers(engine)
    await _store(engine, Mode.REPLICAS)
    await sleep(ALONE_VALID_S)
    for shard in range(engine.shards):
        # Wait until the replicas have the setting and all earlier writes. A dummy read does that,
        # since every read now waits for the replicas.
        await engine.execute(shard, "EXISTS", keys.meta(keys.root(engine.namespace, shard)))


async def turn_off(engine: AsyncAbstractEngine) -> None:
    """Turns durability off, even for processes whose URL enables it.

    Calls that are waiting for replicas stop waiting.
    """
    await _store(engine, Mode.OFF)


async def use_default(engine: AsyncAbstractEngine) -> None:
    """Sets the mode `auto`, until a process starts whose URL has `durability=replicas`."""
    # Store the mode, since a process would restore `replicas` if the setting were missing.
    await _store(engine, Mode.AUTO)


async def apply_url(engine: AsyncAbstractEngine) -> None:
    """Applies the URL's `durability=replicas`, unless an operator has turned durability off."""
    if not may_wait():
        # The caller is monitoring code, which runs inside `skip_replica_wait`. Monitoring must not
        # change the durability setting.
        return
    if engine.durability.stored == b"off":
        _log.warning(
            "The URL asks for durability=replicas, but it was turned off in namespace %r, so a "
            "failover can lose writes. Turn it on again with `coordq durability on`.",
            engine.namespace,
        )
    elif engine.durability.stored != b"replicas":
        # Ignore the error if this Redis user is read-only and cannot store the setting. If Redis
        # has no setting, this engine's own calls still wait for replicas.
        with suppress(RedisAccessDenied):
            await turn_on(engine)


async def _check_servers(engine: AsyncAbstractEngine) -> None:
    """Raises unless every server supports durability. Waits briefly for starting replicas."""
    address = engine.address
    if not address.can_have_replicas:
        raise unsupported(address, "replicas")
    for shard in range(engine.shards):
        if await engine.execute_if_allowed(shard, "WAIT", 0, 1) is None:
            raise unsupported(address, "the command WAIT")
    deadline = engine.new_deadline()
    while True:
        status = await read_status(engine)
        if status.replicas is None:
            raise unsupported(address, "the list of replicas in INFO")
        if status.replicas > 0:
            return
        if deadline.left_s < 2 * POLL_S:
            raise NotReplicated(
                f"durability=replicas was not turned on, because a primary at {address.shown} has "
                "no replica. Give each primary two replicas.",
                ids=[],
            )
        await sleep(POLL_S)


async def _store(engine: AsyncAbstractEngine, mode: Mode) -> None:
    setting = mode.encode()
    asked_at = monotonic()
    # Write shard 0 last, because new processes read the setting there. If this loop is interrupted,
    # the next process still finds no setting, and `apply_url` starts over.
    for shard in reversed(range(engine.shards)):
        await engine.run(Call("durability/set", shard, (setting,), int))
    engine.durability.note_setting(setting, asked_at=asked_at)
