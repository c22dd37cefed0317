"""`client.bus.dead_letters`: messages that no consumer could handle."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import builtins
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from coordq.base.masking import mask_texts, secret_texts
from coordq.base.number_validation import whole
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine import keys
from coordq.engine.api_base import AsyncAPIBase
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call, chunks
from coordq.engine.codes import CHANNEL
from coordq.errors import NotFound
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.dead_letters import calls
from coordq.fleet.bus.dead_letters.calls import DeadMessage


class AsyncBusDeadLettersAPI(AsyncAPIBase):
    """Manages the messages that consumer groups have given up on.

    A message that has failed stays until it is requeued or purged. Once a shard has 10,000, new
    ones keep only the end of their traceback.

    A shard keeps only 10,000 dead letters of messages that were shed, or that a full topic has
    dropped for a deleted listener. Beyond that, the topic or group with the most loses its oldest,
    and a worker or supervisor logs how many.
    """

    async def list(
        self, *, group: str = "", channel: str = "", limit: int = 100
    ) -> builtins.list[DeadMessage]:
        """Returns dead letters, newest first, optionally of one group or channel."""
        whole("limit", limit)
        letters = [letter async for letter in self._scan(group, channel, limit)]
        letters.sort(key=lambda letter: -letter.at_ms)
        return letters[:limit]

    async def get(self, letter_id: str, /) -> DeadMessage:
        """Returns one dead letter. Raises NotFound (message-not-found), InvalidOption."""
        ((shard, (entry,)),) = calls.by_shard([letter_id], self._shards).items()
        key = bus_keys.dead_letters(keys.root(self._namespace, shard))
        for _, fields in await self._engine.execute(shard, "XRANGE", key, entry, entry):
            return calls.read_dead_message(shard, entry, fields)
        message = f"There is no dead letter {letter_id}. It may have been requeued or deleted."
        raise NotFound(message, code="message-not-found", id=letter_id)

    async def ids(self, *, group: str = "", channel: str = "") -> builtins.list[str]:
        """Returns the IDs of all dead letters, or of one group or channel, without their bodies."""
        return [letter.id async for letter in self._scan(group, channel, sys.maxsize)]

    async def _scan(self, group: str, channel: str, limit: int) -> AsyncIterator[DeadMessage]:
        """Yields each shard's matching dead letters, newest first, until there are `limit`."""
        page_size = calls.PAGE_MAX if group or channel else min(limit, calls.PAGE_MAX)
        for shard in range(self._shards):
            before = "+"
            found = 0
            while found < limit:
                page = await self._engine.run(
                    calls.list_dead_letters(shard, before, limit=page_size)
                )
                for letter in page:
                    if group in {"", letter.group} and channel in {"", letter.channel}:
                        found += 1
                        yield letter
                if len(page) < page_size:
                    break
                _, _, before = page[-1].id.partition("/")  # the id is `<shard>/<entry>`

    async def requeue(self, *ids: str) -> int:
        """Redelivers each dead letter to its original group. Returns how many were requeued."""
        return await self._run_in_pages(ids, calls.requeue_dead_letters)

    async def _requeue_over_budget(self, owner_id: str) -> None:
        """Redelivers the messages that a task's budget has stopped.

        Questions and turns are left out, since the task that waits for them repeats them itself.
        """
        ids = []
        async for letter in self._scan("", "", sys.maxsize):
            if letter.reason.startswith("budget-exceeded") and letter.channel[0] != CHANNEL.SESSION:
                with suppress(*READ_ERRORS):
                    message = letter.message()
                    if owner_id in message.budgets and not message.reply_to:
                        ids.append(letter.id)
        await self.requeue(*ids)

    async def purge(self, *ids: str) -> int:
        """Deletes dead letters. Returns how many were deleted."""
        return await self._run_in_pages(ids, calls.purge_dead_letters)

    async def _run_in_pages(
        self, ids: Sequence[str], make_call: Callable[[int, Sequence[str]], Call[int]]
    ) -> int:
        """Runs a call for each page of ids on its shard, and returns the sum of the replies."""
        total = 0
        for shard, entries in calls.by_shard(ids, self._shards).items():
            for page in chunks(entries):
                total += await self._engine.run(make_call(shard, page))
        return total


async def find_dead_letter_of_job(engine: AsyncEngine, job_id: str) -> DeadMessage | None:
    """Looks for a message of a job among the newest dead letters. Its reason is masked."""
    for letter in await AsyncBusDeadLettersAPI(engine).list(limit=calls.PAGE_MAX):
        with suppress(*READ_ERRORS):
            if job_id.encode() in letter.header and (message := letter.message()).job_id == job_id:
                return replace(letter, reason=mask_texts(letter.reason, secret_texts(message.body)))
    return None
