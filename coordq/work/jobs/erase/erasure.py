"""One erase of a job or a tenant, in which each feature takes part with its `Eraser`.

An erase is rare, so it scans the namespace instead of keeping an index. It has no state in Redis,
and can be repeated after a crash. Much data names only the ID of a task or message, so that data is
deleted first, and the record that ties the ID to its owner last.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from coordq.base import features
from coordq.base.clock import monotonic
from coordq.base.durations import Duration
from coordq.base.handler_state import claims_of_caller, is_served
from coordq.engine import keys
from coordq.engine.async_concurrency import sleep
from coordq.engine.call import SMALL_PAGE, as_dict
from coordq.engine.scan import scan_pages, scan_pairs
from coordq.errors import InvalidInput
from coordq.work.jobs import calls
from coordq.work.jobs.erase.model import REASON, DataOwner, EraseReport
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.origin import job_of
from coordq.work.tasks.shards.api import flush_outboxes

if TYPE_CHECKING:
    from coordq.client import AsyncClient

POLL_S: Final = 0.2
STOP_S: Final = 2.0
"""How long a worker gets to stop a run that has lost its task or message."""
SWEEPS_MAX: Final = 10


class AsyncEraser(ABC):
    """One feature's part of an erase. `find` always runs first, and the other methods act on it."""

    deletes_last = False
    """Whether other data is found through this feature's, like the claims of a plan."""

    def __init__(self, erasure: AsyncErasure) -> None:
        self.erasure = erasure
        self.client = erasure.client
        self.engine = erasure.client.engine
        self.owner = erasure.owner

    @abstractmethod
    async def find(self) -> None:
        """Looks for the owner's data, and passes it to `erasure.note`. Changes nothing."""

    async def stop(self, *, force: bool) -> bool:
        """Stops the owner's work, and returns whether there was any.

        Args:
            force: Whether to skip clean-up steps, and take tasks and messages from their runs.
        """
        return False

    @abstractmethod
    async def delete(self) -> None:
        """Deletes what `find` has found."""


class AsyncErasure:
    """Runs the erasers of all features, and holds what they share."""

    def __init__(self, client: AsyncClient, owner: DataOwner) -> None:
        self.client = client
        self.owner = owner
        self.ids = {owner.job} - {""}
        """The owner's tasks, flows, jobs and messages, including those that are deleted by now."""
        self.adopted: set[str] = set()
        """The tasks that belong to the owner although their records do not say so."""
        self.shared_flows: set[str] = set()
        """The flows with tasks of others. Such a flow is one job, which must not be cancelled."""
        self.problems: set[str] = set()
        self._engine = client.engine
        self._found = defaultdict[str, set[object]](set)
        self._has_found = False
        self._keys: list[list[str]] = []
        paths = (path for feature in features.FEATURES.values() for path in feature.erasers)
        self._erasers: list[AsyncEraser] = [features.load_api_async(path)(self) for path in paths]

    async def run(self, timeout: Duration, *, dry_run: bool) -> EraseReport:
        """Erases the owner's data, or only counts it. See `Job.erase`."""
        deadline = monotonic() + to_seconds("timeout", timeout)
        if dry_run:
            await self._find()
            if self.adopted:
                await self._find()
        else:
            self._refuse_own_handler()
            if self.owner.job:  # The marker of the cancel also lets `jobs.get` find the job again.
                await self._engine.run(calls.cancel_job(self.owner.job, REASON))
            while await self._find() and await self._stop(force=False) and monotonic() < deadline:
                await sleep(POLL_S)
            await self._sweep()
        counts = {kind: len(found) for kind, found in sorted(self._found.items())}
        return EraseReport(counts, tuple(sorted(self.problems)))

    def _refuse_own_handler(self) -> None:
        claims = claims_of_caller() if is_served(self._engine.namespace) else ()
        if any(self.owner.has(claim.spec.tenant, job_of(claim)) for claim in claims):
            raise InvalidInput(
                "A handler cannot erase its own job or tenant, because that would cancel it "
                'halfway. Enqueue a task with another tenant for it, such as tenant="system".'
            )

    async def _sweep(self) -> None:
        """Deletes until nothing is found, since work may have written more while it stopped."""
        latest_first = self._erasers[::-1]
        for _ in range(SWEEPS_MAX):
            adopted = len(self.adopted)
            if not await self._find():
                return
            if len(self.adopted) > adopted:
                continue
            if await self._stop(force=True):
                await sleep(STOP_S)
                await self._find()
            for eraser in sorted(latest_first, key=attrgetter("deletes_last")):
                await eraser.delete()
            await self._flush_outboxes()
        self.problems.add("New data keeps arriving. Stop the program that sends it.")

    async def _find(self) -> bool:
        self._has_found = False
        self._keys = [await self._scan(shard) for shard in range(self._engine.shards)]
        for eraser in self._erasers:
            await eraser.find()
        return self._has_found

    async def _scan(self, shard: int) -> list[str]:
        root = keys.root(self._engine.namespace, shard)
        pages = scan_pages(partial(self._engine.execute, shard), "SCAN", match=f"{root}*")
        return sorted({key.removeprefix(root) async for page in pages for key in page})

    async def _stop(self, *, force: bool) -> bool:
        had_work = [await eraser.stop(force=force) for eraser in self._erasers]
        await self._flush_outboxes()
        return any(had_work)

    async def _flush_outboxes(self) -> None:
        for shard in range(self._engine.shards):
            await flush_outboxes(self._engine, shard)

    # -- For the erasers ---------------------------------------------------------------------------

    def note(self, kind: str, found: Iterable[object]) -> None:
        """Counts things to delete for the report. The erase ends when no eraser notes any."""
        for one in found:
            self._found[kind].add(one)
            self._has_found = True

    def keys(self, *prefixes: str) -> Iterator[tuple[int, str]]:
        """Yields the shard and the name, without the root, of each key that has such a prefix."""
        for shard, names in enumerate(self._keys):
            yield from ((shard, name) for name in names if name.startswith(prefixes))

    async def command(self, shard: int, command: str, key: str, *args: Any) -> Any:
        """Runs a Redis command on a key that is named without the root. Strings come as bytes."""
        root = keys.root(self._engine.namespace, shard)
        return await self._engine.execute(shard, command, root + key, *args)

    async def pairs(self, shard: int, command: str, key: str) -> dict[str, str]:
        """Reads a HASH (HSCAN) or a ZSET (ZSCAN) in pages."""
        root = keys.root(self._engine.namespace, shard)
        return await scan_pairs(self._engine, shard, command, root + key)

    async def entries(self, shard: int, key: str) -> AsyncIterator[tuple[str, dict[str, str]]]:
        """Yields the ID and the fields of each entry of a stream."""
        start = "-"
        while page := await self._engine.run(calls.read_stream(shard, key, start)):
            for entry_id, fields in page:
                yield entry_id, as_dict(fields)
            start = f"({page[-1][0]}"

    async def items(self, shard: int, key: str) -> list[bytes]:
        """Reads a LIST in pages."""
        items: list[bytes] = []
        while page := await self.command(shard, "LRANGE", key, len(items), len(items) + SMALL_PAGE):
            items += page
        return items
