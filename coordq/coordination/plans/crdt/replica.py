"""One copy of a plan. It does no I/O, so the caller supplies all data and the time.

`replication/replica_sync.py` connects the replica to Redis:

- It sends the edits that `outgoing` returns, and then calls `acknowledge`.
- It passes the edits of other replicas to `merge`.
- It calls `rebase` when Redis has a new snapshot or has lost edits.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from itertools import count
from typing import Any, Final, NamedTuple

from coordq.base.names import check_name
from coordq.coordination.plans.crdt.conflicts import LostWrites, stale_reads
from coordq.coordination.plans.crdt.cycles import CycleFinder, check_no_new_cycle, dependency_cycles
from coordq.coordination.plans.crdt.edits import (
    EDIT_BYTES_MAX,
    FieldWrite,
    PlanEdit,
    check_write,
    hash_of,
    read_edit,
)
from coordq.coordination.plans.crdt.generation import PlanGeneration
from coordq.coordination.plans.crdt.item_index import ItemIndex
from coordq.coordination.plans.crdt.item_state import IN_SNAPSHOT, AppliedWrite, ItemState
from coordq.coordination.plans.crdt.loro_document import Clock, includes, is_peer_blocked
from coordq.coordination.plans.crdt.rebase import (
    OwnEdit,
    is_forgotten,
    missed_writes,
    precondition,
    repeated,
)
from coordq.coordination.plans.crdt.rework import events_of, reorders_items, rework_writes
from coordq.coordination.plans.crdt.send_back import resolve_reopening
from coordq.coordination.plans.crdt.snapshot import PlanSnapshot, read_snapshot
from coordq.coordination.plans.model import PlanChange, PlanConflict
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.similar_titles import SimilarTitles
from coordq.coordination.plans.tasks.model import START_FIELDS
from coordq.errors import (
    ClientClosed,
    InvalidInput,
    PayloadTooLarge,
    Refused,
    UnrecognizedData,
)
from coordq.work.tasks.origin import NO_ORIGIN, Origin

BATCH_BYTES: Final = 128 * 1024
"""The maximum JSON size of the edits in one delta. A larger edit is sent on its own."""
UNSENT_MAX: Final = 100_000
RECENT_MAX: Final = 10_000
"""The length limit of the buffers of acknowledged edits, unread changes and unread conflicts."""
RECENT_BYTES: Final = 8 * 1024 * 1024
"""The maximum total JSON size of the acknowledged local edits kept after a compaction."""
TITLES_PAGE: Final = 100
"""How many titles one conflict check indexes, so that it holds the lock only briefly."""


class OutgoingDelta(NamedTuple):
    """A delta to send. Once it is stored, pass `upto` to `Replica.acknowledge`."""

    data: bytes
    upto: int
    edits: int
    reorders: bool = True
    """Whether these edits may block a ready item, by reopening or changing its dependencies."""
    events: Sequence[str] = ()
    """The items that these edits end or block; see lua/plan_tasks/lib/item_events.lua."""


def _copied(conflict: PlanConflict) -> PlanConflict:
    is_mutable = isinstance(conflict.kept, list | dict) or isinstance(conflict.lost, list | dict)
    return deepcopy(conflict) if is_mutable else conflict


class Replica:
    """A copy of a plan, which `plan` reads and edits. All methods are thread-safe.

    Args:
        me: The name under which its edits appear.
        peer: A random number of 63 bits that no other replica has, even after a restart or a fork.
        window_ms: Concurrent writes that are further apart are not reported. None reports all. It
            must be the same on all replicas.

    Raises:
        UnrecognizedData: If the snapshot is damaged.
    """

    def __init__(
        self,
        *,
        me: str,
        peer: int,
        now_ms: Callable[[], int],
        snapshot: bytes | None = None,
        window_ms: int | None = None,
    ) -> None:
        self.me = check_name("agent", me)
        self.writer = f"{peer:x}"
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self.on_edit: Callable[[], object] | None = None
        """Called after each local edit, with `lock` held."""
        self.read_only = ""
        """The reason why edits are rejected, or "" if the replica is writable."""
        self.added_to_edits: list[FieldWrite] = []
        """Writes that become a part of each edit of an agent, so that they cannot arrive later."""
        self.held_task_id = ""
        """The claimed task under which the edits are made. Without it, `me` identifies claims."""
        self._now_ms = now_ms
        self._window_ms = window_ms
        self.unsent_origins: dict[str, str] = {}
        """The tenant and job that added each new item; see lua/plans/note_origins.lua."""
        self.erased_items: set[str] = set()
        """The removed items whose conflicts the next snapshot must leave out."""
        self.last_number = 0
        """The number of the last local edit. An edit keeps its number when it is reapplied."""
        self._serials = count(1)
        self._unsent: deque[OwnEdit] = deque()
        self._acknowledged: deque[OwnEdit] = deque(maxlen=RECENT_MAX)
        self._resend: OutgoingDelta | None = None
        """The edits, of any writer, that Redis has lost. They are sent before anything else."""
        self._previous: dict[bytes, bytes] = {}
        """The edits that the last compaction removed, keyed by the previous snapshot's ID.

        A failover may undo the compaction in Redis. These edits are then merged again.
        """
        self._changes: deque[AppliedWrite] = deque(maxlen=RECENT_MAX)
        self._conflicts: deque[PlanConflict] = deque(maxlen=RECENT_MAX)
        self._reported: dict[str, None] = {}
        """The ids of the conflicts that were reported, the most recently seen one last."""
        self._late_edits: dict[tuple[str, str], PlanConflict] = {}
        self._titles: SimilarTitles | None = None
        self._titles_due: set[str] = set()
        self._use(self._new_generation(read_snapshot(snapshot)))

    def _new_generation(self, base: PlanSnapshot) -> PlanGeneration:
        return PlanGeneration(base, self._new_peer())

    def _new_peer(self) -> int:
        return int(hash_of(self.writer, next(self._serials)), 16) // 2 + 1

    def _use(self, generation: PlanGeneration) -> None:
        self.generation = generation
        self._lost = LostWrites(generation, self._window_ms)
        self._cycles = CycleFinder(generation)
        self._index: ItemIndex | None = None
        # Each `*_checked` attribute stores how many writes were in `generation.log` when that check
        # last ran, so that the check can tell which writes are new.
        self._titles_checked = 0
        self._conflicts_checked = 0
        self._stale_checked = -1
        self._stale: list[PlanConflict] = []
        self._stale_items: set[str] = set()

    @property
    def is_inherited(self) -> bool:
        """Whether this process inherited the replica through a fork."""
        return self._pid != os.getpid()

    def check_process(self) -> None:
        """Raises ClientClosed if this process inherited the replica through a fork.

        An inherited replica no longer syncs, and may have been copied in the middle of a merge.
        """
        if self.is_inherited:
            raise ClientClosed("This plan was opened before a fork. Open it again.")

    @property
    def lock(self) -> threading.RLock:
        """The lock for each read and edit. Raises ClientClosed in a forked process."""
        self.check_process()
        return self._lock

    @property
    def plan(self) -> PlanView:
        """The items and shared values."""
        return PlanView(self)

    @property
    def index(self) -> ItemIndex:
        """The up-to-date index of the items. Hold `lock` for as long as you use it."""
        if self._index is None or not self._index.is_built:
            self._index = ItemIndex(self.generation)
        self._index.update()
        return self._index

    @property
    def unsent(self) -> int:
        """The number of local edits that Redis has not acknowledged.

        It is at least 1 while edits that Redis has lost are waiting to be resent.
        """
        with self.lock:
            return len(self._unsent) or int(self._resend is not None)

    def is_acknowledged(self, number: int) -> bool:
        """Returns whether Redis has all local edits up to `number` and nothing needs resending."""
        with self.lock:
            if self._resend:
                return False
            return not self._unsent or self._unsent[0].edit.number > number

    def is_removal_unsent(self, item: str) -> bool:
        """Returns whether the local removal of an item may not have reached Redis yet."""
        with self.lock:
            writes = (write for own in self._unsent for write in own.edit.writes)
            return bool(self._resend) or any(w.removes_item and w.item == item for w in writes)

    @property
    def only_follows_tasks(self) -> bool:
        """Whether all unsent edits only mirror task state, which any replica can recreate."""
        with self.lock:
            copies = [own.edit.by.startswith("task:") for own in self._unsent]
            return bool(copies) and all(copies) and self._resend is None

    @property
    def is_indexing(self) -> bool:
        """Whether some item titles still have to be checked for likely duplicates.

        Each call of `take_conflicts` checks only a limited number of titles.
        """
        return bool(self._titles_due)

    def digest(self) -> str:
        """A hash of all values in the plan. Compacting the edit history does not change it."""
        with self.lock:
            return f"{self.generation.digest():032x}"

    @contextmanager
    def acting_as(self, name: str) -> Iterator[None]:
        """Records `name` as the author of all edits made inside the `with` block.

        Do not block or await inside the block, because it holds `lock`. A name that starts with
        `task:` marks edits that only copy a task's state. Two such edits never conflict.
        """
        with self.lock:
            own = self.me
            self.me = check_name("agent", name[:100])
            try:
                yield
            finally:
                self.me = own

    def edit(self, writes: Sequence[FieldWrite]) -> list[str]:
        """Applies the writes atomically as one edit, skipping writes that change nothing.

        Returns the started dependents of reopened items that the edit does not repeat.
        """
        with self.lock:
            if self.read_only:
                raise InvalidInput(
                    f"This plan cannot be edited: {self.read_only}.", code="invalid-plan-edit"
                )
            writes = [check_write(write) for write in writes]
            if self.me.startswith("task:"):
                writes, not_repeated = self._effective_writes(writes), list[str]()
            else:
                writes, not_repeated = self._complete_edit(writes)
            if not writes:
                return not_repeated
            number = self.last_number + 1
            text = PlanEdit(self.writer, number, self.me, self._now_ms(), writes).text()
            if (size := len(text.encode())) > EDIT_BYTES_MAX:
                raise PayloadTooLarge(
                    f"An edit of {writes[0].item!r} has {size:,} bytes; the limit is "
                    f"{EDIT_BYTES_MAX:,}. Store the data elsewhere, and put its address here."
                )
            if len(self._unsent) >= UNSENT_MAX:
                raise Refused(f"{UNSENT_MAX:,} edits of this plan are not sent yet. Call sync().")
            edit = read_edit(text)  # Use a parsed copy, exactly as other replicas will.
            self.last_number = number
            self._commit(edit, text)
            self._note_origins(edit)
            self._changes.extend(self.generation.log[-len(writes) :])
            if self.on_edit is not None:
                self.on_edit()
            return not_repeated

    def overlay(self, item: str, values: Mapping[str, Any], *, by: str) -> None:
        """Lays values over the fields of an item in a read-only copy. None unsets a field."""
        writes = [
            check_write(FieldWrite(item, field, "unset" if value is None else "set", value))
            for field, value in values.items()
        ]
        with self.lock:
            at_ms = self._now_ms()
            applied = [AppliedWrite(IN_SNAPSHOT, write, "", by, at_ms) for write in writes]
            self.generation.overlay(item, applied)
            self._stale_checked = -1

    def remove_overlay(self, item: str) -> None:
        """Undoes `overlay`, and forgets the item's late edits."""
        with self.lock:
            self.overlay(item, {}, by="")
            for field in START_FIELDS:
                self._late_edits.pop((item, field), None)

    def _note_origins(self, edit: PlanEdit) -> None:
        added = [write.item for write in edit.writes if write.adds_item]
        origin = Origin.of_caller() if added else NO_ORIGIN
        if origin.tenant or origin.job:
            self.unsent_origins |= dict.fromkeys(added, f"{edit.id} {origin.tenant} {origin.job}")

    def items_reopened_by(self, writes: Sequence[FieldWrite]) -> set[str]:
        """Returns the items that an edit would reopen although it does not name them."""
        with self.lock:
            given = [check_write(write) for write in writes]
            reopening = resolve_reopening(self.generation, given, self.me, self.held_task_id)
            return {write.item for write in reopening.writes} - {write.item for write in given}

    def _complete_edit(self, given: Sequence[FieldWrite]) -> tuple[list[FieldWrite], list[str]]:
        """Applies the rules for an agent's edit. Returns its writes, and what `edit` returns."""
        reopening = resolve_reopening(self.generation, given, self.me, self.held_task_id)
        if writes := self._effective_writes(reopening.writes):
            check_no_new_cycle(self.generation, writes)
            writes += list(rework_writes(self.generation.item, writes, reopening.interruptible))
            writes += self.added_to_edits
        return writes, reopening.not_repeated

    def _effective_writes(self, writes: Sequence[FieldWrite]) -> list[FieldWrite]:
        return [one for one in writes if self._is_change(self.generation.item(one.item), one)]

    def _is_change(self, state: ItemState, write: FieldWrite) -> bool:
        if not state.exists:
            return True
        if self.me.startswith("task:"):
            return not state.has(write)
        # Compare with the effective status. The stored value may be a task's outcome that an agent
        # has overridden.
        if write.field == "status":
            return bool(write.value != state.value("status"))
        # Writing the current value changes nothing, with one exception: an assignee that was only
        # copied from the item's task becomes an explicit assignment.
        if state.has(write):
            return write.field == "assignee" and bool(write.value) and not state.is_assigned
        return True

    def _commit(self, edit: PlanEdit, text: str) -> None:
        generation = self.generation
        preconditions = [precondition(generation.item(write.item), write) for write in edit.writes]
        added_by = {
            write.item: tuple(generation.item(write.item).added_by) for write in edit.writes
        }
        texts: Clock = {}
        for clock, delta in generation.first_texts(edit):
            self.merge([delta])
            texts |= clock
        while True:
            start = generation.next_counter
            try:
                generation.commit(edit, text)
                break
            except UnrecognizedData as error:
                if not is_peer_blocked(error):
                    raise
                # A forged delta has taken this replica's loro peer ID, so loro rejects local edits.
                # Retry with a new peer ID. The forged delta is never applied, because it depends on
                # edits under the old ID that will now never be made.
                generation.change_peer(self._new_peer())
        peer = generation.document.peer
        counters = (start, generation.next_counter)
        serial = next(self._serials)
        size = len(text.encode())
        self._unsent.append(
            OwnEdit(edit, preconditions, added_by, texts, serial, peer, counters, size)
        )

    def outgoing(self) -> OutgoingDelta | None:
        """Returns the oldest unacknowledged edits as one delta, which is safe to resend."""
        with self.lock:
            if self._resend or not self._unsent:
                return self._resend
            batch: list[OwnEdit] = []
            size = 0
            peer = self._unsent[0].peer
            for own in self._unsent:
                size += own.size + sum(own.first_texts.values())
                if batch and (size > BATCH_BYTES or own.peer != peer):
                    break
                batch.append(own)
            self._mark_sent(batch)
            until = {text_peer: end for own in batch for text_peer, end in own.first_texts.items()}
            until[peer] = batch[-1].counters[1]
            data = self.generation.delta({peer: batch[0].counters[0]}, until)
            reorders = any(reorders_items(own.edit) for own in batch)
            events = [event for own in batch for event in events_of(own.edit)]
            return OutgoingDelta(data, batch[-1].serial, len(batch), reorders, events)

    def _mark_sent(self, edits: Iterable[OwnEdit]) -> None:
        for own in edits:
            own.sent_in = self.generation.base.generation

    def acknowledge(self, upto: int) -> None:
        """Records that Redis has stored the local edits up to the serial number `upto`.

        An edit that was reapplied to a new snapshot while in flight got a new, higher serial
        number. It is therefore not acknowledged, and will be sent again.
        """
        with self.lock:
            if self._resend and self._resend.upto <= upto:
                self._resend = None
            while self._unsent and self._unsent[0].serial <= upto:
                self._acknowledged.append(self._unsent.popleft())

    def full_delta(self, since: Clock | None = None) -> bytes:
        """Returns all writers' edits since the snapshot, or since the given clock, as one delta."""
        with self.lock:
            self._mark_sent(self._unsent)
            return self.generation.delta(since or {})

    def merge(self, deltas: Iterable[bytes]) -> int:
        """Applies deltas, in any order and any number of times.

        Returns how many deltas or edits were rejected as corrupt or made for another snapshot.
        """
        with self.lock:
            known = len(self.generation.log)
            refused = self.generation.merge(deltas)
            self._changes.extend(self.generation.log[known:])
            return refused

    def snapshot(self) -> bytes:
        """Serializes the whole plan, including unsent edits.

        Once this snapshot is stored in Redis, every replica must switch to it by calling `rebase`.
        """
        with self.lock:
            self._mark_sent(self._unsent)
            conflicts = [one for one in self._lost.latest() if one.item not in self.erased_items]
            return self.generation.snapshot(conflicts, self._now_ms()).pack()

    def rebase(self, snapshot: bytes | None, deltas: Iterable[bytes] = ()) -> int:
        """Reloads the plan from the stored snapshot and deltas, after compaction or a failover.

        - If the snapshot is new, local edits that are missing from it are reapplied, or recorded as
          conflicts.
        - If the snapshot is unchanged, edits that Redis has lost are queued to be resent by
          `outgoing`. This includes other writers' edits.

        Returns the number of rejected deltas and edits. If the snapshot is corrupt, raises
        UnrecognizedData and changes nothing.
        """
        with self.lock:
            new = self._new_generation(read_snapshot(snapshot))
            deltas = list(deltas)
            refused = new.merge(deltas)
            stored = new.document.clock()
            if new.base.id == self.generation.base.id:
                self.merge(deltas)
                known = self.generation.document.clock()
                if not self._resend:
                    # The code below treats an edit as lost if it is in `known` but not in Redis.
                    # Unsent edits cannot be in Redis yet, so remove them from `known`.
                    known |= {own.peer: own.counters[0] for own in reversed(self._unsent)}
                    known |= {peer: 0 for own in self._unsent for peer in own.first_texts}
            else:
                if new.base.id in self._previous:
                    new.merge([self._previous[new.base.id]])
                known = new.document.clock()
                self._move_to(new)
            self._resend = None
            if not includes(stored, known):
                edits = max(1, len(self._unsent))
                self._resend = OutgoingDelta(self.full_delta(stored), next(self._serials), edits)
            return refused

    def _move_to(self, new: PlanGeneration) -> None:
        """Switches to another snapshot, and reapplies the local edits that it lacks."""
        old = self.generation
        self._collect_conflicts()
        self._previous = {old.base.id: old.delta({})}
        edits = [*(own for own in self._acknowledged if not is_forgotten(new, own)), *self._unsent]
        self._use(new)
        if self._titles is not None and self._titles.mostly_unused:
            self._titles = None
        if self._titles is not None:
            changed = {name for name, _ in old.base.lines.items() ^ new.base.lines.items()}
            self._titles_due |= changed | {applied.write.item for applied in old.log}
        self._acknowledged.clear()
        self._unsent.clear()
        size = sum(own.size for own in edits)
        merged = len(new.log)
        not_removed: set[str] = set()
        for own in edits:
            if not new.has_edit(own.edit.id):
                edit = repeated(new, own, not_removed)
                self._commit(edit, edit.text())
            elif size <= RECENT_BYTES:
                self._acknowledged.append(own)
            size -= own.size
        missed = list(missed_writes(old, new))
        if any(applied.write.field == "title" for applied in missed):
            self._report(self._similar_titles(TITLES_PAGE))
        self._changes.extend(missed)
        self._changes.extend(
            applied for applied in new.log[:merged] if not old.has_edit(applied.edit)
        )
        self._changes.extend(
            applied for applied in new.log[merged:] if applied.write.action == "conflict"
        )
        kept = [conflict.id for conflict in new.base.conflicts if conflict.id in self._reported]
        self._reported = dict.fromkeys([*list(self._reported)[-RECENT_MAX:], *kept])

    def take_changes(self) -> list[PlanChange]:
        """Returns the local and received changes since the last call, up to the latest 10,000."""
        with self.lock:
            return [self._changes.popleft().change() for _ in range(len(self._changes))]

    def take_conflicts(self, *, own_items: bool = False) -> list[PlanConflict]:
        """Returns the conflicts that this replica has not returned before.

        Args:
            own_items: If True, conflicts between two other writers are left for a later call, to
                save time.
        """
        with self.lock:
            self._collect_conflicts(own_items=own_items)
            return [_copied(self._conflicts.popleft()) for _ in range(len(self._conflicts))]

    def _collect_conflicts(self, *, own_items: bool = False) -> None:
        self._report(self._lost.take(self._is_unsent, own_items=own_items))
        self._report(self.stale_reads())
        log = self.generation.log
        writes = [applied.write for applied in log[self._conflicts_checked :]]
        reordered = {write.item for write in writes if write.field == "after"}
        self._report(dependency_cycles(self.generation, reordered))
        if self._titles_due or any(write.field == "title" for write in writes):
            self._report(self._similar_titles(TITLES_PAGE))
        self._conflicts_checked = len(log)

    def _is_unsent(self, edit: str) -> bool:
        writer, _, number = edit.partition("#")
        own = writer == self.writer and bool(self._unsent)
        return own and int(number) >= self._unsent[0].edit.number

    def _report(self, conflicts: Iterable[PlanConflict]) -> None:
        for conflict in conflicts:
            if conflict.id not in self._reported:
                self._conflicts.append(conflict)
            self._reported[conflict.id] = self._reported.pop(conflict.id, None)

    def add_late_edits(self, conflicts: Sequence[PlanConflict]) -> None:
        """Records conflicts for edits that came too late for an item's task.

        The replica cannot detect these itself, because it does not know the tasks.
        """
        with self.lock:
            self._late_edits |= {(late.item, late.field): late for late in conflicts}
            self._report(conflicts)

    def conflicts(self) -> list[PlanConflict]:
        """Returns all of the plan's conflicts that this replica knows about.

        Lost writes come first. They are followed by outdated inputs (see `stale_reads`), dependency
        cycles, and items with similar titles.
        """
        with self.lock:
            cycles = self._cycles.current()
            lost = (*self._lost.all(), *self._late_edits.values())
            conflicts = (*lost, *self.stale_reads(), *cycles, *self._similar_titles())
            return [_copied(conflict) for conflict in conflicts]

    def stale_reads(self) -> list[PlanConflict]:
        """Returns a conflict for each value in an item's `reads` that is now out of date."""
        with self.lock:
            if self._stale_checked != len(self.generation.log):
                self._stale = stale_reads(self.generation)
                self._stale_checked = len(self.generation.log)
                self._stale_items = {conflict.item for conflict in self._stale}
            return self._stale

    def is_stale(self, item: str) -> bool:
        """Whether the item is based on outdated data; see `PlanItem.stale`."""
        with self.lock:
            return bool(self.stale_reads()) and item in self._stale_items

    def _similar_titles(self, limit: int | None = None) -> list[PlanConflict]:
        """Indexes up to `limit` changed titles, and returns a conflict for each likely duplicate.

        Returns [] while some titles have not been indexed yet.
        """
        log = self.generation.log
        if self._titles is None:
            self._titles = SimilarTitles()
            names = {applied.write.item for applied in log}
            names.update(self.generation.base.lines)
        else:
            writes = (applied.write for applied in log[self._titles_checked :])
            names = {write.item for write in writes if write.field in {"title", "exists"}}
        self._titles_checked = len(self.generation.log)
        due = self._titles_due
        due |= names
        page = [due.pop() for _ in range(min(limit or len(due), len(due)))]
        self._titles.refresh(map(self.generation.item, page))
        return [] if due else self._titles.hints()


def draft_plan() -> PlanView:
    """Returns an empty plan that is stored nowhere, on which an edit can be tried."""
    return Replica(me="draft", peer=1, now_ms=lambda: 0).plan
