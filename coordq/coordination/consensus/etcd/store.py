"""The consensus store on etcd 3.4 to 3.6, accessed through etcd's JSON gateway.

Each register (a versioned value) is stored as one etcd key under `coordq/`.
"""

from __future__ import annotations

import asyncio
import logging
from base64 import b64decode, b64encode
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.coordination.consensus.etcd.endpoints import RETRY_PAUSE_S, EtcdEndpoints
from coordq.coordination.consensus.etcd.gateway import EtcdJSON, EtcdRequestFailed, parse_reply
from coordq.coordination.consensus.etcd.members import EtcdMembers
from coordq.coordination.consensus.etcd.usage import EtcdUsage, read_usage
from coordq.coordination.consensus.etcd.version import grade_etcd_version
from coordq.coordination.consensus.model import (
    ConsensusStatus,
    Register,
    RegisterWrite,
    WriteResult,
    check_value_size,
    outcome_unknown,
)
from coordq.coordination.consensus.store_url import StoreURL
from coordq.engine import dry_run
from coordq.errors import CoordqError, NoMajority, StoreAccessDenied, StoreFull

PREFIX: Final = b"coordq/"
PAGE_KEYS: Final = 1000
REMEMBERED_MAX: Final = 4096
SLOW_WRITE_BYTES_PER_S: Final = 256 * 1024
"""The write speed assumed when calculating how much extra time a large write gets.

The value is low to avoid early retries, each of which adds a copy of the write to etcd's Raft log.
"""
WATCH_CHECK_S: Final = 1.0
"""How often to check that a member serving watches is still running."""
WATCHER_READS_AT_ONCE: Final = 4
"""Limits concurrent reads by watchers, so that a write does not queue behind hundreds of reads."""
_log = logging.getLogger("coordq.consensus")


class _StoredRegister(NamedTuple):
    register: Register
    revision: int
    """The key's mod_revision; 0 if it does not exist."""


class EtcdStore:
    """Implements `ConsensusStoreProtocol` on etcd.

    Besides the protocol's errors, calls can raise StoreAccessDenied, StoreFull or UnsafeServer.
    """

    def __init__(self, url: StoreURL) -> None:
        self._endpoints = EtcdEndpoints(url)
        self._members = EtcdMembers(self._endpoints, barrier=partial(self._read_fresh, ""))
        self._last_seen: dict[str, _StoredRegister] = {}
        """A cache of recently seen registers, without their values.

        A write needs the key's current revision, and the cache avoids reading it first. A stale
        revision is harmless: etcd rejects the transaction and returns the current state.
        """
        self._revision = 0
        """The highest revision that was seen."""
        self._watcher_reads = asyncio.Semaphore(WATCHER_READS_AT_ONCE)
        self._member_checks: dict[str, tuple[float, bool]] = {}
        """For each address, the time of the next check and whether the member had a leader."""

    async def read(self, key: str, *, stale: bool = False, timeout_s: float) -> Register:
        read = self._read_stale if stale else self._read_fresh
        run = self._endpoints.run_on_any if stale else self._endpoints.run
        reply = await run(partial(read, key), timeout_s=timeout_s)
        return self._decode(key, reply).register

    async def _read_stale(self, key: str, address: str) -> EtcdJSON:
        request = {"key": _encode_key(key), "serializable": True}
        return await self._endpoints.call(address, "/v3/kv/range", request)

    async def _read_fresh(self, key: str, address: str) -> EtcdJSON:
        return await self._linearizable_range({"key": _encode_key(key)}, address)

    async def _linearizable_range(self, request: EtcdJSON, address: str) -> EtcdJSON:
        """Performs a linearizable read.

        Before etcd 3.4.42, 3.5.28 and 3.6.9, ordinary reads can be stale. On these versions, the
        read is disguised as a write, which makes etcd order it in the Raft log.

        The disguise is a transaction with a deletion in its failure branch. The transaction has no
        condition that could fail, so the deletion never runs.
        """
        version = self._endpoints.versions.get(address, "")
        if grade_etcd_version(version)[0] == "ok":
            return await self._send("range", request, address)
        transaction = {
            "success": [{"request_range": request}],
            "failure": [{"request_delete_range": {"key": _encode_key("")}}],
        }
        try:
            reply = await self._send("txn", transaction, address)
        except StoreAccessDenied as error:
            if "permission denied" not in error.facts.get("etcd_error", ""):
                raise
            raise StoreAccessDenied(
                f"etcd {version} at {address} denies permission. The user needs readwrite on the "
                "prefix coordq/ even to read, because plain reads of this version can be stale. "
                "With only the right to read, pass stale=True to get, watch or leader, or upgrade "
                "etcd to 3.4.42, 3.5.28, 3.6.9 or newer.",
                address=address,
            ) from None
        return dict(reply["responses"][0]["response_range"])

    async def _send(self, verb: str, body: EtcdJSON, address: str, extra_s: float = 0) -> EtcdJSON:
        """Sends a linearizable request.

        Warns if etcd's revision has decreased, which means that etcd was restored from a backup.
        """
        known = self._revision
        call = partial(self._endpoints.call, needs_leader=True)
        reply = await call(address, f"/v3/kv/{verb}", body, extra_s=extra_s)
        if (revision := int(reply["header"]["revision"])) < known <= self._revision:
            _log.warning("%s has lost writes: was it restored from a backup?", self._endpoints.url)
            self._revision = 0
        self._revision = max(self._revision, revision)
        return reply

    def _decode(self, key: str, reply: EtcdJSON) -> _StoredRegister:
        (pair,) = reply.get("kvs") or [{}]
        register = Register.decode(b64decode(pair.get("value", "")), key=PREFIX.decode() + key)
        return self._seen(key, register, int(pair.get("mod_revision", 0)))

    def _seen(self, key: str, register: Register, revision: int) -> _StoredRegister:
        self._last_seen.pop(key, None)
        self._last_seen[key] = _StoredRegister(replace(register, value=None), revision)
        if len(self._last_seen) > REMEMBERED_MAX:
            del self._last_seen[next(iter(self._last_seen))]
        return _StoredRegister(register, revision)

    async def compare_and_set(
        self, key: str, write: RegisterWrite, *, timeout_s: float
    ) -> WriteResult:
        check_value_size(key, write)
        dry_run.refuse("A write to etcd")
        sent: list[str] = []
        try:
            attempt = partial(self._write, key, write, sent)
            register = await self._endpoints.run(attempt, timeout_s=timeout_s)
        except StoreFull:
            # Raise StoreFull unchanged instead of converting it to OutcomeUnknown. The StoreFull
            # message already says that the write may have been applied.
            raise
        except CoordqError as error:
            if not sent:
                raise
            raise outcome_unknown(key, error.message) from None
        return write.result(key, register, was_sent=bool(sent))

    async def _write(
        self, key: str, write: RegisterWrite, sent: list[str], address: str
    ) -> Register:
        """Sends a write to one etcd member, and returns the key's resulting state.

        Args:
            sent: The members that got the write and have not replied. While this list contains any
                member, the write may still take effect.
        """
        # The write requires the keys in `guards` to have certain versions. etcd can only compare
        # its own revisions, so look up each key's revision. If the version is already wrong, use
        # the impossible revision -1 to make the transaction fail.
        revisions = {}
        for name, version in write.guards.items():
            guard = await self._cached_or_read(name, version, address)
            revisions[name] = guard.revision if guard.register.version == version else -1
        stored = await self._cached_or_read(key, write.if_version, address)
        # Retry as long as the transaction fails because this key's revision has changed. Stop if it
        # fails although the revision matched. In that case a condition on another key
        # (`write.guards`) was not met, so retrying cannot help.
        while stored.revision != revisions.get(key):
            old = stored.register
            if write.guards and not old.version:
                old = Register(version=write.if_version)
            if old.version != write.if_version:
                break
            revisions[key] = stored.revision
            sent.append(address)
            try:
                stored = await self._put(key, write, old, revisions, address)
            except EtcdRequestFailed as failure:
                if not failure.may_take_effect:
                    sent.pop()
                raise
            except CoordqError:
                sent.pop()
                raise
            sent.pop()
        return stored.register

    async def _cached_or_read(self, key: str, version: int, address: str) -> _StoredRegister:
        """Returns the cached register if it has this version, and otherwise reads the key."""
        stored = self._last_seen.get(key, _StoredRegister(Register(), 0))
        if stored.register.version == version:
            return stored
        return self._decode(key, await self._read_fresh(key, address))

    async def _put(
        self, key: str, write: RegisterWrite, old: Register, revisions: dict[str, int], address: str
    ) -> _StoredRegister:
        name = _encode_key(key)
        new = write.apply(old)
        put = {"request_put": {"key": name, "value": b64encode(new.encode()).decode()}}
        transaction = {
            "compare": [
                {"key": _encode_key(compared), "target": "MOD", "mod_revision": str(revision)}
                for compared, revision in revisions.items()
            ],
            "success": [{"request_delete_range": {"key": name}} if write.forget else put],
            "failure": [{"request_range": {"key": name}}],
        }
        extra_s = len(new.value or b"") / SLOW_WRITE_BYTES_PER_S
        reply = await self._send("txn", transaction, address, extra_s)
        if reply.get("succeeded"):
            return self._seen(key, new, int(reply["header"]["revision"]))
        return self._decode(key, reply["responses"][0]["response_range"])

    async def wait_for_change(self, key: str, version: int, *, timeout_s: float) -> Register | None:
        deadline = clock.monotonic() + timeout_s
        read = partial(self._read_stale, key)
        with suppress(TimeoutError, NoMajority):
            while True:
                async with (
                    asyncio.timeout(deadline - clock.monotonic()) as turn,
                    self._watcher_reads,
                ):
                    # This timeout only limits the wait for the semaphore, so disable it now. The
                    # read has its own timeout.
                    turn.reschedule(None)
                    reply = await self._endpoints.run(read, timeout_s=deadline - clock.monotonic())
                register = self._decode(key, reply).register
                if register.version > version:
                    return register
                async with asyncio.timeout(deadline - clock.monotonic()):
                    if changed := await self._watch(key, version, int(reply["header"]["revision"])):
                        return changed
                    await asyncio.sleep(RETRY_PAUSE_S)
        return None

    async def _watch(self, key: str, version: int, revision: int) -> Register | None:
        """Returns a state newer than `version`, or None if the watch must be restarted."""
        address = self._endpoints.current
        events = BackgroundTasks.start_awaited(self._follow(address, key, version, revision))
        try:
            while True:
                await asyncio.wait([events], timeout=WATCH_CHECK_S)
                if events.done() or not await self._has_leader(address):
                    break
            return events.result() if events.done() else None
        finally:
            await cancel_and_wait(events)

    async def _has_leader(self, address: str) -> bool:
        """Returns whether a member responds and has a leader.

        The answer is cached for all watches.
        """
        ask_at, answer = self._member_checks.get(address, (0.0, True))
        if clock.monotonic() < ask_at:
            return answer
        self._member_checks[address] = (clock.monotonic() + WATCH_CHECK_S, answer)
        request = {"key": _encode_key(""), "serializable": True}
        try:
            async with asyncio.timeout(WATCH_CHECK_S):
                await self._endpoints.http.request(
                    address, "/v3/kv/range", request, needs_leader=True
                )
            answer = True
        except EtcdRequestFailed, TimeoutError:
            answer = False
        self._member_checks[address] = (clock.monotonic() + WATCH_CHECK_S, answer)
        return answer

    async def _follow(self, address: str, key: str, version: int, revision: int) -> Register | None:
        """Watches a key for changes after `revision`.

        Returns None if etcd ends the watch, for example because it has compacted that revision.
        """
        http = self._endpoints.http
        request = {"create_request": {"key": _encode_key(key), "start_revision": str(revision + 1)}}
        try:
            async with http.stream(address, "/v3/watch", request, needs_leader=True) as response:
                async for line in response.aiter_lines():
                    result = parse_reply(address, line, response.status_code).get("result", {})
                    self._endpoints.check_cluster(result)
                    if result.get("canceled"):
                        break
                    for event in result.get("events", [])[-1:]:
                        register = self._decode(key, {"kvs": [event["kv"]]}).register
                        if register.version > version:
                            return register
        except EtcdRequestFailed:
            self._endpoints.fail_over(address)
        return None

    async def list_keys(self, prefix: str, *, timeout_s: float) -> list[str]:
        keys: list[bytes] = []
        first = PREFIX + prefix.encode()

        async def read_pages(address: str) -> None:
            more = True
            while more:
                request = {
                    "key": b64encode(keys[-1] + b"\0" if keys else first).decode(),
                    "range_end": b64encode(first + b"\xff").decode(),  # UTF-8 never has 0xFF.
                    "keys_only": True,
                    "limit": PAGE_KEYS,
                }
                page = await self._linearizable_range(request, address)
                keys.extend(b64decode(pair["key"]) for pair in page.get("kvs", []))
                more = page.get("more", False)

        await self._endpoints.run(read_pages, timeout_s=timeout_s)
        return [key.removeprefix(PREFIX).decode(errors="replace") for key in keys]

    async def status(self, *, timeout_s: float) -> ConsensusStatus:
        return await self._members.status(timeout_s)

    async def usage(self, *, timeout_s: float) -> EtcdUsage | None:
        """Returns the storage usage of the fullest member, or None if no member reports it."""
        http = self._endpoints.http
        addresses = self._endpoints.addresses
        usages = await asyncio.gather(
            *(read_usage(http, address, timeout_s) for address in addresses)
        )
        return max(filter(None, usages), default=None)

    async def check_writable(self, *, timeout_s: float) -> None:
        """Raises the error that a write would raise, without writing anything.

        It sends a transaction with a write in a branch that never runs. etcd still validates that
        write.
        """
        transaction = {"failure": [{"request_put": {"key": _encode_key("")}}]}
        await self._endpoints.run(partial(self._send, "txn", transaction), timeout_s=timeout_s)

    async def change_voters(
        self, *, add: str | None = None, remove: Sequence[str] = (), timeout_s: float
    ) -> None:
        dry_run.refuse("A change of the members of etcd")
        await self._members.change(add=add, remove=remove, timeout_s=timeout_s)

    async def close(self) -> None:
        await self._endpoints.http.close()


def _encode_key(key: str) -> str:
    return b64encode(PREFIX + key.encode()).decode()
