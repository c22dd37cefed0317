"""The comparisons and script calls used by the audit. `api.py` reads the data from Redis.

A task's record is the source of truth. Ready lists, leases, due times, dead letters, unique keys
and counters are derived from it. An audit reads them page by page while tasks run, so one page may
be older than another, and a mismatch is only a "suspect". `tasks/repair_inconsistency` rechecks
each suspect atomically before repairing it.

A waiting task with no unfinished dependency will never start, and is a suspect of the kind
`orphan`. lua/flows/lib/edge_rules.lua describes the dependency edges.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from coordq.base.ids import is_id
from coordq.base.json_fields import JSONFields
from coordq.engine import keys
from coordq.engine.call import (
    Argument,
    Call,
    NamedArguments,
    as_text,
    chunks,
    named_call,
    read_into,
)
from coordq.engine.codes import CALLBACK, DUE, FLAG, LENGTH, OPTION, STATE, STATES
from coordq.work.tasks.calls.claim import WORKERS_ONLY
from coordq.work.tasks.options.spec import NORMAL
from coordq.work.tasks.record import (
    StatusField,
    spec_line,
    state_letter,
    status_field,
    status_fields,
)

Suspect = tuple[str, str]
"""A possible inconsistency, as (kind, subject). `tasks/repair_inconsistency` lists the kinds."""

RecordStart = dict[str, str]
"""The parts of a task record that the audit checks, by their names in `_RECORD_START`."""
_RECORD_START: Final = re.compile(
    rb"(?P<state>[a-z])\d+(?: (?P<fence>\d+) \d+ \d+ \d+ [^ \n]+ [^ \n]+ (?P<flags>[^ \n]+))?\n"
    rb"(?P<queue>[^ \n]+) (?P<name>[^ \n]+)(?P<options>[^\n]*)\n"
    rb"(?P<args_apart>@?)"
)
_CHECKED_OPTIONS: Final = (
    OPTION.PRIORITY + OPTION.REQUIREMENT + OPTION.TOTAL_TIMEOUT + OPTION.TENANT
)
_OPTION: Final = re.compile(rf" ([{_CHECKED_OPTIONS}])=([^ ]+)")
_KINDS_BY_PREFIX: Final = {
    "p:": "payload",
    "o:": "payload",
    "unique:": "unique",
    "ready:": "line",
    "queue:": "queue",
    "permits:": "permit",
    "limit-waiting:": "park",
    "limit-order:": "order",
    "checkpoint:": "saved",
    "budget:": "budget",
    "journal:": "journal",
    "output:": "output",
    "output-steps:": "emitters",
    "unread-signals:": "signals",
    "pending-parents:": "need",
    "children:": "children",
    "spawned:": "spawned",
    "needs:": "needs",
    "signal-waiters:": "listening",
}

_STATES_OF_INDEX: Final = {
    "lease": STATE.RUNNING,
    "cancel": STATE.RUNNING,
    "dead": STATE.FAILED,
    "held": STATES.UNFINISHED,
    "waiting": STATES.BLOCKED,
}
KNOWN_MAX: Final = 200_000
"""The search for stuck tasks gives up if it collects more task IDs than this (about 40 MB)."""
_CALLBACK: Final = re.compile(
    rf" {OPTION.CALLBACK}=[{CALLBACK.ON_SUCCESS}{CALLBACK.ON_FAILURE}]".encode()
)
"""Matches the stored options of a flow's success or failure callback.

A waiting task without dependencies is normally stuck. A callback is not, because it waits for the
whole flow.
"""


@dataclass(frozen=True, slots=True)
class AuditFinding(JSONFields):
    """An inconsistency that an audit found."""

    shard: int
    subject: str
    """A task id, or the name of a queue."""
    problem: str
    """The problem and its repair, such as `it ran without a lease: released`."""


@dataclass(slots=True)
class KeyPage:
    """A page of a shard's keys, by type."""

    tasks: list[str] = field(default_factory=list)
    """The IDs of the task records on the page."""
    indexes: dict[str, list[str]] = field(default_factory=dict)
    """The Redis keys that are not task records, without prefixes, grouped by type of check."""


def sort_keys(root: str, names: Iterable[str]) -> KeyPage:
    """Groups a page of keys by type, omitting the types that the audit does not check."""
    page = KeyPage()
    for name in names:
        key = name.removeprefix(root)
        prefix, colon, subject = key.partition(":")
        if prefix == "t" and is_id(subject):
            page.tasks.append(subject)
        elif prefix == "flow" and is_id(subject):
            page.indexes.setdefault("flow", []).append(subject)
        elif kind := _KINDS_BY_PREFIX.get(prefix + colon):
            page.indexes.setdefault(kind, []).append(subject)
    return page


@dataclass(slots=True)
class ExpectedEntries:
    """The index entries that should exist for one page of task records."""

    suspects: list[Suspect] = field(default_factory=list)
    """Tasks that the repair script must check, whatever the indexes contain."""
    ready: dict[str, str] = field(default_factory=dict)
    """Maps each ready task's ID to the key of the ready list that should contain it."""
    leased: list[str] = field(default_factory=list)
    """The members that the `lease` index should contain."""
    due: list[str] = field(default_factory=list)
    """The members that the `due` index should contain."""
    dead: list[str] = field(default_factory=list)
    """The task IDs that the `dead` index should contain."""
    held: list[str] = field(default_factory=list)
    """The task IDs that the `held` index should contain."""
    cancels: list[str] = field(default_factory=list)
    """The task IDs that the `cancels` set should contain."""
    payloads: list[str] = field(default_factory=list)
    """The IDs of tasks whose arguments are stored in a separate key."""
    fences: dict[str, int] = field(default_factory=dict)
    with_limits: list[str] = field(default_factory=list)
    """The IDs of tasks that use limits, and so may need an entry in an ordered limiter."""


def read_records(
    root: str, ids: Sequence[str], records: Sequence[bytes | None], *, routes: frozenset[str]
) -> ExpectedEntries:
    """Reads a page of task records, and returns the index entries that should exist for them.

    Args:
        routes: The members of the Redis set `routes`, each as `<queue> <route>`. Workers can find a
            task that requires a role or capabilities only if its route is in this set.
    """
    expected = ExpectedEntries()
    for task_id, record in zip(ids, records, strict=True):
        if record is None:
            continue
        match = _RECORD_START.match(record)
        if match is None:
            expected.suspects.append(("task", task_id))
            continue
        start = {name: as_text(part) for name, part in match.groupdict(b"").items()}
        state = start["state"]
        if start["fence"] not in {"", "0"}:
            expected.fences[task_id] = int(start["fence"])
        if state in {STATE.SUCCEEDED, STATE.CANCELLED}:
            continue
        if state in STATES.BLOCKED:
            expected.suspects.append(("task", task_id))
        elif state == STATE.FAILED:
            expected.dead.append(task_id)
        else:
            _add_unfinished(expected, root, task_id, start, routes)
    return expected


def _add_unfinished(
    expected: ExpectedEntries, root: str, task_id: str, start: RecordStart, routes: frozenset[str]
) -> None:
    """Records in `expected` which indexes must list a scheduled, ready or running task."""
    flags = start["flags"]
    # Pass every task that holds permits to the repair script, because permits cannot be checked
    # here.
    if FLAG.HOLDS_PERMITS in flags:
        expected.suspects.append(("task", task_id))
    elif f" {OPTION.LIMITS}=" in start["options"]:
        expected.with_limits.append(task_id)
    if OPTION.TOTAL_TIMEOUT in _options(start) and FLAG.TOTAL_TIMEOUT_PASSED not in flags:
        expected.due.append(DUE.TOTAL_TIMEOUT + task_id)
    if FLAG.HELD in flags:
        expected.held.append(task_id)
    if start["state"] == STATE.RUNNING:
        expected.leased.append(f"{task_id}|{start['fence'] or 0}")
        if FLAG.CANCEL_REQUESTED in flags or FLAG.TOTAL_TIMEOUT_PASSED in flags:
            expected.cancels.append(task_id)
        return
    if start["args_apart"]:
        expected.payloads.append(task_id)
    _add_queued(expected, root, task_id, start, routes)


def _add_queued(
    expected: ExpectedEntries, root: str, task_id: str, start: RecordStart, routes: frozenset[str]
) -> None:
    """Adds a scheduled task's `due` entry, or a ready task's list entry, to `expected`."""
    state = start["state"]
    queue = start["queue"]
    route = start["name"]
    options = _options(start)
    requirement = options.get(OPTION.REQUIREMENT, "")
    if FLAG.LEFT_TO_WORKERS in start["flags"]:
        requirement += WORKERS_ONLY
    if requirement:
        route += f"@{requirement}"
        if state == STATE.READY and f"{queue} {route}" not in routes:
            expected.suspects.append(("task", task_id))
    if state == STATE.SCHEDULED:
        expected.due.append(task_id)
    elif state == STATE.READY:
        priority = options.get(OPTION.PRIORITY, str(NORMAL))
        tenant = f"~{options[OPTION.TENANT]}" if OPTION.TENANT in options else ""
        expected.ready[task_id] = keys.ready_list(root, queue, priority + route + tenant)


def _options(start: RecordStart) -> dict[str, str]:
    """Parses a task record's priority, requirement, total timeout and tenant."""
    return dict(_OPTION.findall(start["options"]))


def missing_entries(members: Sequence[str], scores: Sequence[Any]) -> list[Suspect]:
    """Reports each member that is missing from an index, as shown by a score of None or 0."""
    return [
        ("task", member.partition("|")[0][-LENGTH.ID :])
        for member, score in zip(members, scores, strict=True)
        if not score
    ]


def fences_ahead(fences: dict[str, int], last: bytes | None) -> list[Suspect]:
    """Returns the tasks whose fencing token is above `last`, the shard's token counter.

    This is an inconsistency: as the counter catches up, it would issue those tokens a second time.
    """
    last_fence = int(last) if last is not None and last.isdigit() else 0
    return [("task", task_id) for task_id, fence in fences.items() if fence > last_fence]


def wrong_entries(
    kind: str, members: Sequence[str], records: Sequence[bytes | None]
) -> list[Suspect]:
    """Returns the entries of an index that disagree with the records of their tasks."""
    return [
        (kind, member)
        for member, record in zip(members, records, strict=True)
        if not _agrees(kind, member, record)
    ]


def _agrees(kind: str, member: str, record: bytes | None) -> bool:
    if record is None:
        return False
    state = state_letter(record)
    if kind == "due" and member[0] == DUE.WAIT_TIMEOUT:
        return state == STATE.SUSPENDED
    if kind == "due" and len(member) == LENGTH.ID:
        return state == STATE.SCHEDULED
    if kind == "due":
        return state not in {STATE.SUCCEEDED, STATE.FAILED, STATE.CANCELLED}
    fits = True
    if kind == "lease":
        leased_fence = member[LENGTH.ID + 1 :]  # the member is `<id>|<fence>`
        fits = status_field(status_fields(record), StatusField.FENCE) == leased_fence
    elif kind == "held":
        fits = FLAG.HELD in status_field(status_fields(record), StatusField.FLAGS)
    return fits and state in _STATES_OF_INDEX[kind]


def ended_holders(digests: Sequence[str], records: Sequence[bytes | None]) -> list[Suspect]:
    """Returns the unique keys that are still held by a task that is gone or has ended."""
    return [
        ("unique", digest)
        for digest, record in zip(digests, records, strict=True)
        if record is None or state_letter(record) in STATES.ENDED
    ]


# -- Calls of the audit scripts --------------------------------------------------------------------


def _mode(epoch: int | None, *, dry_run: bool) -> tuple[Argument, Argument]:
    """Returns the epoch and mode arguments that every repair script takes first."""
    return "" if epoch is None else epoch, "look" if dry_run else "repair"


def _findings(shard: int, flat: Sequence[str]) -> list[AuditFinding]:
    return [AuditFinding(shard, *pair) for pair in chunks(flat, 2)]


def repair_inconsistency(
    shard: int, suspects: Sequence[Suspect], *, epoch: int | None = None, dry_run: bool = False
) -> Call[list[AuditFinding]]:
    """Rechecks possible inconsistencies and repairs the real ones, which the reply lists.

    Args:
        epoch: The epoch of the calling leader. Running the call raises StaleEpoch if that leader
            has been replaced.
        dry_run: Whether to report the errors without repairing them.
    """
    flat = [word for suspect in suspects for word in suspect]
    args = (*_mode(epoch, dry_run=dry_run), *flat)
    return Call("tasks/repair_inconsistency", shard, args, lambda reply: _findings(shard, reply))


@dataclass(frozen=True, slots=True)
class QueueRecount:
    """The result of one `recount_queue` call."""

    large: tuple[str, ...]
    """Queues that were too large to be counted completely."""
    findings: tuple[AuditFinding, ...]
    handled: int
    """How many queues were processed, counting from the start of the requested list."""


def recount_queue(
    shard: int, queues: Sequence[str], *, epoch: int | None = None, dry_run: bool = False
) -> Call[QueueRecount]:
    """Counts up to 100 small queues, and corrects wrong counters."""

    def read(reply: Any) -> QueueRecount:
        large, findings, handled = reply
        return QueueRecount(tuple(large), tuple(_findings(shard, findings)), handled)

    args = (*_mode(epoch, dry_run=dry_run), *queues)
    return Call("tasks/recount_queue", shard, args, read)


@dataclass(frozen=True, slots=True)
class QueuePage:
    """The number and size of the tasks in one page of a large queue."""

    token: str
    """A value that changes whenever the queue does.

    The counts of two pages may be added up only if their tokens are equal.
    """
    after: str
    """The cursor of the next page, or "" on the last page."""
    count: int
    size: int
    """The total size of the tasks' options and arguments, in bytes."""
    maybe_repeated: list[tuple[str, str, int]]
    """The queue, ID and size in bytes of each task that may also appear on another page."""


def count_queue_page(
    shard: int, queue: str, where: str, list_name: str, start: str
) -> Call[QueuePage]:
    """Counts the tasks on one page of a ready list, or of an index that all queues share.

    Args:
        queue: The queue name if `where` is "line" or "token", and otherwise "".
        where: What to count. "line" is a ready list, "park" the tasks waiting for a limiter, "due"
            the scheduled tasks and "lease" the running tasks. "token" counts nothing, and only
            reads `QueuePage.token`.
        list_name: The name of the ready list for "line", or of the limiter for "park".
        start: "0" for the first page, then `QueuePage.after`.
    """

    def read(reply: Any) -> QueuePage:
        token, after, amount, size, flat = reply
        maybe_repeated = list(zip(flat[::3], flat[1::3], flat[2::3], strict=True))
        return QueuePage(token, after, int(amount), int(size), maybe_repeated)

    return Call("tasks/count_queue_page", shard, (queue, where, list_name, start), read)


@dataclass(frozen=True, slots=True)
class FlowPage:
    """The task counts for one page of a large flow."""

    token: str
    """A value that changes whenever the flow does, or "" if the flow was not counted.

    Only pages with equal tokens may be added up.
    """
    after: str
    unfinished: int
    """The number of tasks that have not ended."""
    lost: int
    """The number of task records that are missing or unreadable."""


def count_unfinished_page(shard: int, flow_id: str, start: str) -> Call[FlowPage]:
    """Counts the unfinished tasks on a page of a flow.

    Args:
        start: "0" for the first page, then `FlowPage.after`.
    """
    return Call("flows/count_unfinished_page", shard, (flow_id, start), read_into(FlowPage))


@dataclass(slots=True)
class PagedCount:
    """The task counts of one queue, which the audit adds up while it reads page by page."""

    token: str
    """The value of `QueuePage.token` when counting began, used to detect changes to the queue."""
    sums: Counter[str] = field(default_factory=Counter)
    seen: set[str] = field(default_factory=set)

    def add(self, where: str, count: int, size: int) -> None:
        """Adds the number and size of the tasks found in the index `where` to the totals."""
        if where == "lease":  # running tasks are not part of the backlog's bytes
            self.sums["running"] += count
            return
        self.sums["scheduled" if where == "due" else "ready"] += count
        self.sums["bytes"] += size

    def add_once(self, where: str, task_id: str, size: int) -> None:
        """Counts a task unless it was already counted on another page."""
        if task_id not in self.seen:
            self.seen.add(task_id)
            self.add(where, 1, size)


def set_queue_counters(
    shard: int,
    queue: str,
    token: str,
    sums: dict[str, int],
    *,
    epoch: int | None = None,
    dry_run: bool = False,
) -> Call[list[AuditFinding] | None]:
    """Corrects a queue's `ready`, `scheduled`, `running` and `bytes` counters.

    The reply is None when the queue has changed since it was counted.
    """

    def read(reply: Any) -> list[AuditFinding] | None:
        return _findings(shard, reply[1]) if reply[0] == 1 else None

    caller_epoch, mode = _mode(epoch, dry_run=dry_run)
    args: NamedArguments = {
        "epoch": caller_epoch,
        "mode": mode,
        "queue": queue,
        "token": token,
        "ready": sums["ready"],
        "scheduled": sums["scheduled"],
        "running": sums["running"],
        "bytes": sums["bytes"],
    }
    return named_call("tasks/set_queue_counters", shard, args, read)


@dataclass(slots=True)
class AuditReport:
    """What an audit has found so far."""

    tasks: int = 0
    """The number of task records read."""
    suspects: int = 0
    findings: list[AuditFinding] = field(default_factory=list)
    unsettled: list[str] = field(default_factory=list)
    """Large queues that could not be recounted because they kept changing between pages."""


def children_in(record: bytes) -> Iterator[str]:
    """Yields the IDs of the dependents and the fallback task named in a task's record."""
    for option in spec_line(record).split(b" ")[2:]:
        if option.startswith(f"{OPTION.EDGES}=".encode()):
            yield from leading_ids(option[2:].split(b","))
        elif option.startswith(f"{OPTION.FALLBACK}=".encode()):
            yield as_text(option[2:])


def leading_ids(entries: Iterable[bytes]) -> Iterator[str]:
    """Yields the task ID at the start of each dependency edge or ready list entry."""
    return (as_text(entry[: LENGTH.ID]) for entry in entries)


def may_notify_children(record: bytes) -> bool:
    """Returns whether the tasks that depend on this task may still be notified.

    True if the task has not ended, or if it has a fallback that may run in its place.
    """
    has_ended = state_letter(record) in STATES.ENDED
    return not has_ended or f" {OPTION.FALLBACK}=".encode() in spec_line(record)


@dataclass(slots=True)
class WaitGraphScan:
    """Collects the waiting tasks, and the tasks with an unfinished dependency, during a scan."""

    notifying: Collection[str] = ()
    """The IDs of ended tasks whose dependent tasks are still being notified."""
    waiting: dict[str, str] = field(default_factory=dict)
    """Maps each waiting task's ID to its state and version."""
    with_parent: set[str] = field(default_factory=set)
    """The IDs of the tasks that have an unfinished dependency, which will notify them."""

    def read(self, ids: Sequence[str], records: Sequence[bytes | None]) -> None:
        """Adds a page of records."""
        for task_id, record in zip(ids, records, strict=True):
            if record is None or record.count(b"\n") < 2:  # noqa: PLR2004 - not written by coordq
                continue
            if state_letter(record) == STATE.WAITING and not _CALLBACK.search(spec_line(record)):
                self.waiting[task_id] = state_and_version(record)
            if task_id in self.notifying or may_notify_children(record):
                self.with_parent.update(children_in(record))

    def add_edges(self, edges: Iterable[bytes]) -> None:
        """Records that the tasks named in `edges` have an unfinished dependency.

        `edges` lists dependents of an unfinished task, and is stored outside that task's record.
        """
        self.with_parent.update(leading_ids(edges))

    def suspects(self) -> list[str]:
        """Returns the tasks that seem stuck: they are waiting, but have no unfinished dependency.

        Returns an empty list if the scan has given up because it found more than KNOWN_MAX tasks.
        """
        if len(self.waiting) + len(self.with_parent) > KNOWN_MAX:
            return []
        return [task_id for task_id in self.waiting if task_id not in self.with_parent]


def state_and_version(record: bytes) -> str:
    """Returns a record's state and version field, which changes whenever the task does."""
    return status_fields(record)[StatusField.STATE_AND_VERSION]


@dataclass(slots=True)
class DependencyEdges:
    """Collects the dependencies ("parents") of a given set of waiting tasks."""

    parents: dict[str, set[str]]
    """Maps each task ID to the IDs of the tasks that it depends on."""

    def read(self, parent: str, children: Iterable[str]) -> None:
        """Records `parent` as a dependency of each task in `children` that is being checked."""
        for child in children:
            if child in self.parents:
                self.parents[child].add(parent)

    def add_edges(self, parent: str, edges: Iterable[bytes]) -> None:
        """Records that `parent` is a dependency of each task in `edges`.

        `edges` holds the raw entries of the parent's Redis list of dependents.
        """
        self.read(parent, leading_ids(edges))

    def subject(self, task_id: str, edges: bytes | None) -> str:
        """Encodes a possibly stuck task and its dependencies for `tasks/repair_inconsistency`.

        Args:
            edges: The task's number of dependency edges, from its `pending-parents` hash.
        """
        amount = as_text(edges or b"0")
        return f"{task_id} {amount} {','.join(sorted(self.parents[task_id]))}"
