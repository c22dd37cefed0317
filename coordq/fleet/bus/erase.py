"""The bus's part of erasing a job or a tenant; see `work/jobs/erase/erasure.py`."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from coordq.base.json_fields import parse_object
from coordq.engine.call import SMALL_PAGE, Call, as_text, chunks
from coordq.engine.codes import CHANNEL, DEAD_FIELD, ENTRY_FIELD, LANE, REPLY_FIELD
from coordq.work.jobs.calls import cancel_job
from coordq.work.jobs.erase.erasure import AsyncEraser
from coordq.work.jobs.erase.model import REASON

_STREAM: Final = "bus:s:"
_TRANSCRIPT: Final = f"{_STREAM}{LANE.NORMAL}{CHANNEL.SESSION}"
_LOG: Final = "bus:delivery-log"
_LOG_LINE: Final = re.compile(r"(\t(\w+)\t[\d-]+\t\r(?:dead|dropped) \S+ \S* )[^\n]+")
"""Matches a line of the delivery log that ends with a reason."""


class _StoredMessage(NamedTuple):
    shard: int
    key: str
    id: str
    job: str = ""
    is_clean_up: bool = False


class AsyncBusEraser(AsyncEraser):
    """Erases the owner's messages wherever they are, and its sessions."""

    async def find(self) -> None:
        """Reads all streams of the bus."""
        erasure = self.erasure
        self._messages: list[_StoredMessage] = []
        self._dead: list[_StoredMessage] = []
        self._traces: list[_StoredMessage] = []
        self._sessions: list[tuple[int, str]] = []
        for shard, key in erasure.keys(_STREAM):
            if not key.startswith(_TRANSCRIPT):
                self._messages += (await self._find_in(shard, key))[0]
        for shard, key in erasure.keys("bus:session:"):
            await self._find_in_session(shard, key)
        for shard in range(self.engine.shards):
            self._dead += (await self._find_in(shard, "bus:dead"))[0]
            self._traces += (await self._find_in(shard, "bus:copies"))[0]
        for shard, key in erasure.keys("bus:replies:"):
            async for entry_id, fields in erasure.entries(shard, key):
                if fields.get(REPLY_FIELD.REQUEST) in erasure.ids:
                    self._traces.append(_StoredMessage(shard, key, entry_id))
        self._log_pages = [await self._find_in_log(shard) for shard in range(self.engine.shards)]
        erasure.note("messages", self._messages + self._dead)
        erasure.note("sessions", self._sessions)
        erasure.note("traces", self._traces)
        erasure.note("traces", (pages[0].args for pages in self._log_pages if pages))

    async def _find_in(self, shard: int, key: str) -> tuple[list[_StoredMessage], bool]:
        """Returns the owner's messages in a stream, and whether others have messages there too."""
        found = []
        is_shared = False
        async for entry_id, fields in self.erasure.entries(shard, key):
            header = _header_of(fields)
            job_id = str(header.get("j", ""))
            if self.owner.has(header.get("e"), job_id):
                job_id = "" if job_id in self.erasure.shared_flows else job_id
                self.erasure.ids |= {str(header.get("i")), job_id} - {""}
                found.append(_StoredMessage(shard, key, entry_id, job_id, "z" in header))
            elif "/" not in str(header.get("i")):  # The IDs of a session's own notices have one.
                is_shared = True
        return found, is_shared

    async def _find_in_session(self, shard: int, key: str) -> None:
        session_id = key.removeprefix("bus:session:")
        turns, is_shared = await self._find_in(shard, _TRANSCRIPT + session_id)
        self._messages += turns
        tenant, job_id = as_text(await self.erasure.command(shard, "HMGET", key, "tenant", "job"))
        # A session of 0.5.0 names no tenant, so it belongs to the only tenant that has spoken.
        is_only_speaker = self.owner.tenant and not (tenant or job_id) and turns and not is_shared
        if self.owner.has(tenant, job_id) or is_only_speaker:
            self._sessions.append((shard, session_id))

    async def _find_in_log(self, shard: int) -> list[Call[bool]]:
        """Returns the calls that remove the reasons for which the owner's messages have failed."""
        older = self.erasure.entries(shard, f"{_LOG}:older")
        pages = {entry_id: fields.get("lines", "") async for entry_id, fields in older}
        pages[""] = as_text(await self.erasure.command(shard, "GET", _LOG) or b"")
        rewrites: list[Call[bool]] = []
        for entry_id, old in pages.items():
            new = _LOG_LINE.sub(lambda line: line[1 if line[2] in self.erasure.ids else 0], old)
            # The pages after a rewritten one must move with it.
            if new != old or (rewrites and entry_id):
                rewrites.append(Call("bus/rewrite_delivery_log", shard, (entry_id, old, new), bool))
        return rewrites

    async def stop(self, *, force: bool) -> bool:
        """Closes the sessions, and deletes the messages that wait. Listeners may finish theirs."""
        is_busy = False
        for shard, session_id in self._sessions:
            await self.engine.run(_erase_session(shard, session_id, "close"))
        for message in self._messages:
            if message.is_clean_up and not force and not message.key.startswith(_TRANSCRIPT):
                is_busy = True
            elif await self.engine.run(_erase_message(message, "take" if force else "spare")):
                is_busy = True
                if message.job:
                    await self.engine.run(cancel_job(message.job, REASON))
        return is_busy

    async def delete(self) -> None:
        """Deletes replies and log lines first, since they name only the ID of a message."""
        for rewrites in self._log_pages:
            for call in rewrites:
                await self.engine.run(call)
        for entry in reversed(self._traces):
            await self.erasure.command(entry.shard, "XDEL", entry.key, entry.id)
        for shard, session_id in self._sessions:
            while await self.engine.run(_erase_session(shard, session_id, "delete")):
                pass
        for message in self._messages:
            await self.engine.run(_erase_message(message, "delete"))
        for shard in range(self.engine.shards):
            dead = (entry.id for entry in self._dead if entry.shard == shard)
            for page in chunks(dead, SMALL_PAGE):
                await self.engine.run(Call("bus/purge_dead_letters", shard, tuple(page), int))


def _header_of(fields: Mapping[str, str]) -> dict[str, Any]:
    """Returns the envelope of a message, a dead letter or a copy, whose one field has any name."""
    text = fields.get(ENTRY_FIELD.HEADER) or fields.get(DEAD_FIELD.HEADER)
    return parse_object((text or next(iter(fields.values()))).partition("\n")[0])


def _erase_message(message: _StoredMessage, action: str) -> Call[bool]:
    args = (message.key.removeprefix(_STREAM), message.id, action)
    return Call("bus/erase_message", message.shard, args, bool)


def _erase_session(shard: int, session_id: str, action: str) -> Call[bool]:
    return Call("sessions/erase", shard, (session_id, action), bool)
