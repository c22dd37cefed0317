"""Checks a shard's indexes and counters against its task records, and repairs any errors.

    records   Each task must appear in the right indexes and ready list.
    indexes   Each index entry (lease, due time, dead letter, cancellation) must match its task.
    counters  Small queues are counted in one call. Large queues are counted page by page, and the
              count is discarded if the queue changes in the meantime.

Tasks keep running during an audit, so a mismatch is only a "suspect": a pair of a kind and a
subject, such as a task ID. The script `tasks/repair_inconsistency` rechecks each suspect
atomically, and its header lists the kinds. For example, "line" is a ready list, "park" is the tasks
waiting for a limiter, and "standing" is a ready task that may be missing from its ready list.

The audit also finds orphans: waiting tasks that no unfinished dependency will ever wake. If the
first pass finds any, a second pass collects all their dependencies for the script to check.

The leading supervisor runs the same audit in the background, at a throttled rate.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import PAGE, SMALL_PAGE, Call, as_text, chunks
from coordq.engine.codes import FLOWS, LENGTH
from coordq.engine.scan import scan_pages, scan_pairs, scan_set
from coordq.work.tasks.audit import calls
from coordq.work.tasks.audit.calls import AuditReport, ExpectedEntries, PagedCount, Suspect

READY_MAX: Final = 100_000
"""The maximum number of ready tasks to buffer (about 12 MB) before checking the ready lists."""
LIST_PAGE: Final = 1000
SLOW_PAGE: Final = 10
"""The batch size for repair checks that are expensive, such as those that read a ready list."""
TRIES: Final = 2
"""The maximum number of attempts to count a large queue or flow that keeps changing."""


class Audit:
    """One audit of one shard. `report` grows while it runs.

    Args:
        engine: The connection to the namespace.
        shard: The shard to audit.
        dry_run: Reports what is wrong and changes nothing.
        epoch: The leader's epoch, if the leading supervisor is running the audit.
        after_call: Called with the report after each call to Redis, and may pause the audit.
    """

    def __init__(
        self,
        engine: AsyncEngine,
        shard: int = 0,
        *,
        dry_run: bool = False,
        epoch: int | None = None,
        after_call: Callable[[AuditReport], Awaitable[object]] | None = None,
    ) -> None:
        self._engine = engine
        self._after_call = after_call
        self.shard = shard
        self.root = keys.root(engine.namespace, shard)
        self.dry_run = dry_run
        self.epoch = epoch
        self.report = AuditReport()

    async def run(self) -> AuditReport:
        """Audits everything once. Raises StaleEpoch when another leader has taken over."""
        queues = await scan_set(self._engine, self.shard, keys.queues(self.root))
        dependencies = DependencyAudit(self.root, self._command, self._records)
        await self._repair(await dependencies.begin())
        await self._check_keys(queues, dependencies)
        await self._check_indexes()
        reported_ids = {finding.subject for finding in self.report.findings}
        await self._repair(await dependencies.suspects(reported_ids))
        await self._recount_queues(sorted(queues))
        return self.report

    async def _command(self, *words: str | int) -> Any:
        return await self._finish_call(self._engine.execute(self.shard, *words))

    async def _call[T](self, call: Call[T]) -> T:
        return await self._finish_call(self._engine.run(call))

    async def _finish_call[T](self, pending: Awaitable[T]) -> T:
        reply = await pending
        if self._after_call is not None:
            await self._after_call(self.report)
        return reply

    async def _repair(self, suspects: Sequence[Suspect], *, size: int = SMALL_PAGE) -> None:
        """Sends possible inconsistencies to the Lua script that rechecks and repairs them."""
        self.report.suspects += len(suspects)
        for chunk in chunks(suspects, size):
            call = calls.repair_inconsistency(
                self.shard, chunk, epoch=self.epoch, dry_run=self.dry_run
            )
            self.report.findings += await self._call(call)

    async def _records(self, ids: Sequence[str]) -> list[bytes | None]:
        return await self._command("MGET", *(keys.task(self.root, task_id) for task_id in ids))  # type: ignore[no-any-return]

    # -- Auditing task records ---------------------------------------------------------------------

    async def _check_keys(self, queues: set[str], dependencies: DependencyAudit) -> None:
        """Scans and checks all Redis keys of the shard. Adds newly found queues to `queues`."""
        routes_key = keys.routes(self.root)
        routes = frozenset(await scan_pairs(self._engine, self.shard, "ZSCAN", routes_key))
        ready: dict[str, str] = {}
        async for names in scan_pages(self._command, "SCAN", match=f"{self.root}*"):
            page = calls.sort_keys(self.root, names)
            unlisted = [name for name in page.indexes.pop("queue", ()) if name not in queues]
            queues.update(unlisted)
            await self._repair([("queue", name) for name in unlisted])
            await self._check_other_keys(page.indexes)
            await self._repair(await dependencies.read_edge_lists(page.indexes.get("children", ())))
            for ids in chunks(page.tasks):
                records = await self._records(ids)
                dependencies.read(ids, records)
                expected = calls.read_records(self.root, ids, records, routes=routes)
                self.report.tasks += len(ids)
                ready |= expected.ready
                await self._check_records(expected)
            if len(ready) >= READY_MAX:
                await self._check_ready_lists(ready)
                ready = {}
        await self._check_ready_lists(ready)

    async def _check_records(self, expected: ExpectedEntries) -> None:
        """Compares a page of records with the indexes."""
        suspects = expected.suspects
        for key, members in (
            (keys.lease(self.root), expected.leased),
            (keys.due(self.root), expected.due),
            (keys.dead(self.root), expected.dead),
            (keys.held(self.root), expected.held),
        ):
            if members:
                scores = await self._command("ZMSCORE", key, *members)
                suspects += calls.missing_entries(members, scores)
        if expected.cancels:
            cancels_key = keys.cancels(self.root)
            is_listed = await self._command("SMISMEMBER", cancels_key, *expected.cancels)
            suspects += calls.missing_entries(expected.cancels, is_listed)
        if expected.payloads:
            payload_keys = (keys.payload(self.root, task_id) for task_id in expected.payloads)
            if await self._command("EXISTS", *payload_keys) < len(expected.payloads):
                suspects += [("task", task_id) for task_id in expected.payloads]
        if expected.fences:
            last_fence = await self._command("GET", keys.fence(self.root))
            suspects += calls.fences_ahead(expected.fences, last_fence)
        if expected.with_limits and await self._command("EXISTS", keys.ordered_limits(self.root)):
            suspects += [("task", task_id) for task_id in expected.with_limits]
        await self._repair(suspects)

    async def _check_other_keys(self, indexes: dict[str, list[str]]) -> None:
        """Checks the scanned keys that are not task records."""
        for kind, size in (("line", SLOW_PAGE), ("permit", 1), ("order", 1), ("park", 1)):
            await self._repair([(kind, rest) for rest in indexes.get(kind, ())], size=size)
        await self._check_flows(indexes.get("flow", ()))
        journal_kinds = "saved", "journal", "output", "emitters", "spawned"
        for kind in ("payload", "budget", "need", "needs", *journal_kinds):
            for ids in chunks(indexes.get(kind, ())):
                task_keys = (keys.task(self.root, task_id) for task_id in ids)
                if await self._command("EXISTS", *task_keys) < len(ids):
                    await self._repair([(kind, task_id) for task_id in ids])
        for name in indexes.get("listening", ()):
            await self._check_listeners(name)
        for digests in chunks(indexes.get("unique", ())):
            names = (keys.unique(self.root, digest) for digest in digests)
            holders = await self._command("MGET", *names)
            holder_ids = [holder or "-" for holder in as_text(holders)]
            records = await self._records(holder_ids)
            await self._repair(calls.ended_holders(digests, records))

    async def _check_listeners(self, name: str) -> None:
        """Checks that the tasks registered as a signal's waiters are really waiting for it."""
        async for flat in scan_pages(self._command, "ZSCAN", keys.signal_waiters(self.root, name)):
            await self._repair([("listening", f"{waiter} {name}") for waiter in flat[::2]])

    async def _check_ready_lists(self, ready: dict[str, str]) -> None:
        """Finds ready tasks that are in no ready list.

        Each list is read backwards. Workers keep removing tasks from the front, which shifts the
        indexes and would make a forward scan skip entries.

        Args:
            ready: The key of the list that each task should be in, by id.
        """
        unseen = set(ready)
        for key in sorted(set(ready.values())):
            last = -1
            while True:
                entries = await self._command("LRANGE", key, last - LIST_PAGE + 1, last)
                unseen.difference_update(calls.leading_ids(entries))
                if len(entries) < LIST_PAGE or not unseen:
                    break
                last -= LIST_PAGE
        await self._repair([("standing", member) for member in sorted(unseen)], size=SLOW_PAGE)

    # -- Auditing task indexes ---------------------------------------------------------------------

    async def _check_indexes(self) -> None:
        """Compares each entry of the indexes with its task."""
        for kind, key in (
            ("lease", keys.lease(self.root)),
            ("due", keys.due(self.root)),
            ("dead", keys.dead(self.root)),
            ("held", keys.held(self.root)),
            ("waiting", keys.waiting(self.root)),
            ("cancel", keys.cancels(self.root)),
        ):
            has_scores = kind != "cancel"
            scan = "ZSCAN" if has_scores else "SSCAN"
            async for flat in scan_pages(self._command, scan, key):
                for chunk in chunks(flat[::2] if has_scores else flat):
                    records = await self._records([_id_in(kind, member) for member in chunk])
                    await self._repair(calls.wrong_entries(kind, chunk, records))

    # -- Auditing queue and flow counters ----------------------------------------------------------

    async def _recount_queues(self, queues: Sequence[str]) -> None:
        """Recounts each queue's tasks, and corrects its counters.

        A dry run does not repair the inconsistencies that it finds, and those would distort the
        counts. So a dry run skips the recount if it has found any.
        """
        if self.dry_run and self.report.findings:
            return
        large: list[str] = []
        while queues:
            chunk = queues[:100]
            call = calls.recount_queue(self.shard, chunk, epoch=self.epoch, dry_run=self.dry_run)
            counted = await self._call(call)
            self.report.findings += counted.findings
            large += counted.large
            queues = queues[counted.handled :]
        for _ in range(TRIES):
            large = await self._recount_large(large) if large else []
        self.report.unsettled += large

    async def _recount_large(self, queues: Sequence[str]) -> list[str]:
        """Recounts queues page by page. Returns the queues that changed during the count.

        The indexes that queues share are read once for all of them.
        """
        counts: dict[str, PagedCount] = {}
        for queue in queues:
            page = await self._call(calls.count_queue_page(self.shard, queue, "token", "", "0"))
            counts[queue] = PagedCount(page.token)
        limiters = await scan_set(self._engine, self.shard, keys.limits_with_waiting(self.root))
        await self._count_pages(counts, "lease")
        await self._count_pages(counts, "due")
        for limiter in limiters:
            await self._count_pages(counts, "park", list_name=limiter)
        changed: list[str] = []
        for queue, count in counts.items():
            for list_name in await self._ready_lists(queue):
                await self._count_pages(counts, "line", queue=queue, list_name=list_name)
            call = calls.set_queue_counters(
                self.shard, queue, count.token, count.sums, epoch=self.epoch, dry_run=self.dry_run
            )
            findings = await self._call(call)
            if findings is None:
                changed.append(queue)
            else:
                self.report.findings += findings
        return changed

    async def _check_flows(self, flows: Sequence[str]) -> None:
        """Checks the counters of flows, batching small flows into shared calls."""
        small: list[Suspect] = []
        for flow_id in flows:
            size = await self._command("LLEN", keys.flow_ids(self.root, flow_id))
            if size * SLOW_PAGE <= FLOWS.COUNTED_MAX:
                small.append(("flow", flow_id))
                continue
            await self._repair([("flow", flow_id)])
            if size > FLOWS.COUNTED_MAX:
                await self._count_large_flow(flow_id)
        await self._repair(small, size=SLOW_PAGE)

    async def _count_large_flow(self, flow: str) -> None:
        """Counts a large flow's unfinished tasks page by page.

        Gives up if the flow keeps changing.
        """
        for _ in range(TRIES):
            token = ""
            start = "0"
            left = 0
            lost = 0
            while start:
                page = await self._call(calls.count_unfinished_page(self.shard, flow, start))
                if not page.token:  # The flow is not running, or is being retried.
                    return
                if token and page.token != token:
                    break  # the flow has changed, so count again
                token = page.token
                start = page.after
                left += page.unfinished
                lost += page.lost
            else:
                await self._repair([("left", f"{flow} {token} {left} {lost}")])
                return

    async def _count_pages(
        self, counts: dict[str, PagedCount], where: str, *, queue: str = "", list_name: str = ""
    ) -> None:
        """Adds the tasks in one index to `counts`. See `count_queue_page` for the arguments.

        Stops early if `queue` changes, because the count is then invalid.
        """
        start = "0"
        while start:
            call = calls.count_queue_page(self.shard, queue, where, list_name, start)
            page = await self._call(call)
            if queue:
                if page.token != counts[queue].token:
                    return
                counts[queue].add(where, page.count, page.size)
            for name, task_id, size in page.maybe_repeated:
                if name in counts:
                    counts[name].add_once(where, task_id, size)
            start = page.after

    async def _ready_lists(self, queue: str) -> list[str]:
        """Returns the names of a queue's ready lists.

        A fair queue has separate lists per tenant.
        """
        names: list[str] = []
        index = keys.ready_index(self.root, queue)
        for list_name in await scan_pairs(self._engine, self.shard, "ZSCAN", index):
            if list_name.endswith("~"):
                fair = keys.fair(self.root, queue, list_name)
                tenants = await scan_pairs(self._engine, self.shard, "ZSCAN", fair)
                names += [list_name + tenant for tenant in tenants]
            else:
                names.append(list_name)
        return names


def _id_in(kind: str, member: str) -> str:
    """Extracts the task ID from an index entry. In the `due` index, the ID may have a prefix."""
    return member[-LENGTH.ID :] if kind == "due" else member[: LENGTH.ID]


Command = Callable[..., Awaitable[Any]]
RecordReader = Callable[[Sequence[str]], Awaitable[list[bytes | None]]]
EdgeReader = Callable[[str, Sequence[bytes]], None]
"""A callback that receives a task ID and a page of the edges to that task's dependents."""


class DependencyAudit:
    """Finds the waiting tasks on one shard that none of their dependencies will ever wake.

    Call `begin`, then `read` and `read_edge_lists` for each page of keys, then `suspects`.
    """

    def __init__(self, root: str, command: Command, records: RecordReader) -> None:
        self._root = root
        self._command = command
        self._records = records
        self._scan = calls.WaitGraphScan()

    async def begin(self) -> list[Suspect]:
        """Starts the scan by finding the ended tasks that are still notifying their dependents.

        Returns a `Suspect` for each of those tasks, so that the repair script checks it.
        """
        propagating = await self._command("HKEYS", keys.edge_progress(self._root))
        self._scan.notifying = set(as_text(propagating))
        return [("ripple", task_id) for task_id in sorted(self._scan.notifying)]

    def read(self, ids: Sequence[str], records: Sequence[bytes | None]) -> None:
        """Reads a page of task records."""
        self._scan.read(ids, records)

    async def read_edge_lists(self, parents: Sequence[str]) -> list[Suspect]:
        """Reads each task's Redis list of dependents.

        Returns a `Suspect` for each list that belongs to a task that no longer exists.
        """
        orphaned: list[Suspect] = []
        for chunk in chunks(parents):
            records = await self._records(chunk)
            for parent, record in zip(chunk, records, strict=True):
                will_notify = await self._will_notify(parent, record)
                if will_notify:
                    await self._read_list(parent, lambda _, edges: self._scan.add_edges(edges))
                elif will_notify is None:
                    orphaned.append(("children", parent))
        return orphaned

    async def suspects(self, reported_ids: set[str]) -> list[Suspect]:
        """Returns the waiting tasks that seem to be stuck forever, with their dependencies.

        Skips the tasks in `reported_ids`, for which the audit already has a finding.
        """
        unreported = [task_id for task_id in self._scan.suspects() if task_id not in reported_ids]
        waiting: list[str] = []
        for chunk in chunks(unreported):
            records = await self._records(chunk)
            for task_id, record in zip(chunk, records, strict=True):
                if record and calls.state_and_version(record) == self._scan.waiting[task_id]:
                    waiting.append(task_id)
        if not waiting:
            return []
        predecessors = calls.DependencyEdges({task_id: set() for task_id in waiting})
        await self._read_all(predecessors)
        suspects: list[Suspect] = []
        for task_id in waiting:
            edges = await self._command("HGET", keys.pending_parents(self._root, task_id), "of")
            suspects.append(("orphan", predecessors.subject(task_id, edges)))
        return suspects

    async def _read_all(self, predecessors: calls.DependencyEdges) -> None:
        """Reads all dependencies of the shard."""
        async for names in scan_pages(self._command, "SCAN", match=f"{self._root}*"):
            page = calls.sort_keys(self._root, names)
            for ids in chunks(page.tasks):
                records = await self._records(ids)
                for task_id, record in zip(ids, records, strict=True):
                    predecessors.read(task_id, calls.children_in(record or b""))
            for parent in page.indexes.get("children", ()):
                await self._read_list(parent, predecessors.add_edges)

    async def _will_notify(self, parent: str, record: bytes | None) -> bool | None:
        """Returns whether a task or flow has yet to notify its dependents.

        Returns None if the task or flow does not exist.
        """
        if parent in self._scan.notifying:
            return True
        if record is not None:
            return calls.may_notify_children(record)
        key = keys.flow(self._root, parent)
        if await self._command("TYPE", key) != b"hash":
            return None
        state = await self._command("HGET", key, "state")
        return None if state is None else state in {b"building", b"staged"}

    async def _read_list(self, parent: str, read: EdgeReader) -> None:
        """Reads all entries of a dependency list."""
        key = keys.children(self._root, parent)
        for first in itertools.count(step=PAGE):
            edges: list[bytes] = await self._command("LRANGE", key, first, first + PAGE - 1)
            read(parent, edges)
            if len(edges) < PAGE:
                return
