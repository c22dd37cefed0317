"""Finds lost writes and stale reads, regardless of the order in which edits arrive.

Two writes are *concurrent* if neither writer had seen the other write. If both change the same
field, or one removes the item, then one is *kept* and the other is *lost*. A read is *stale* if an
item has declared that it is based on a value, and that value has changed since.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from typing import Final

from coordq.coordination.plans.crdt.edits import (
    SUPERSEDED,
    both_from_tasks,
    hash_of,
    shortened,
    to_json,
)
from coordq.coordination.plans.crdt.generation import PlanGeneration
from coordq.coordination.plans.crdt.item_state import IN_SNAPSHOT, AppliedWrite
from coordq.coordination.plans.model import PlanConflict

KEPT_BYTES: Final = 256 * 1024
"""The maximum JSON size of the conflicts in a snapshot. About 1,400 small conflicts fit."""

_WriteKey = tuple[str, str, str]
_ByPeer = dict[int, list[AppliedWrite]]


class LostWrites:
    """Reports one conflict for each write in a generation that lost to a concurrent write."""

    def __init__(self, generation: PlanGeneration, window_ms: int | None) -> None:
        self._generation = generation
        self._window_ms = window_ms
        self._log_index = 0
        self._unchecked: dict[str, list[AppliedWrite]] = defaultdict(list)
        self._own_items: set[str] = set()
        self._by_field: dict[tuple[str, str, bool], _ByPeer] = defaultdict(dict)
        """The writes, indexed by (item, field, is_splice).

        Splices are partial edits of a text. They are indexed separately, because two splices never
        conflict with each other.
        """
        self._by_item: dict[str, _ByPeer] = defaultdict(dict)
        self._removals: dict[str, _ByPeer] = defaultdict(dict)
        self._pairs: dict[_WriteKey, tuple[AppliedWrite, AppliedWrite]] = {}
        """The conflicts found, as (lost write, kept write), keyed by the lost write.

        If a write lost against several others, the kept write is the latest of them.
        """
        self._new: list[_WriteKey] = []
        self._of_others: list[_WriteKey] = []
        """Conflicts whose reporting is postponed because this replica made neither write."""
        self._new_in_snapshot = generation.base.conflicts

    def all(self) -> list[PlanConflict]:
        """Returns the conflicts in the snapshot, and then the newer ones, oldest first."""
        self._check()
        pairs = sorted(self._pairs.values(), key=lambda pair: (pair[0].position, _key(pair[0])))
        return [*self._generation.base.conflicts, *(_conflict(*pair) for pair in pairs)]

    def latest(self) -> list[PlanConflict]:
        """Returns the newest conflicts, as many as the next snapshot keeps."""
        kept = []
        size = 0
        for conflict in reversed(self.all()):
            size += len(to_json(conflict.to_json()).encode())
            if size > KEPT_BYTES:
                break
            kept.append(conflict)
        return kept[::-1]

    def take(
        self, is_unsent: Callable[[str], bool], *, own_items: bool = False
    ) -> list[PlanConflict]:
        """Returns the conflicts that no earlier call has returned.

        Args:
            is_unsent: Returns whether an edit has yet to reach Redis. Conflicts that involve such
                an edit are postponed, because compacting the plan may still change which write
                wins.
            own_items: Whether to also postpone conflicts between two writes of other replicas.
        """
        self._check(own_items=own_items)
        taken = list(self._new_in_snapshot)
        keys = self._new
        self._new_in_snapshot = []
        self._new = []
        if not own_items:
            keys = [*self._of_others, *keys]
            self._of_others = []
        own = self._generation.document.own_peers
        for key in keys:
            lost, kept = self._pairs[key]
            if own_items and lost.position.peer not in own and kept.position.peer not in own:
                self._of_others.append(key)
            elif is_unsent(lost.edit) or is_unsent(kept.edit):
                self._new.append(key)
            else:
                taken.append(_conflict(lost, kept))
        return taken

    def _check(self, *, own_items: bool = False) -> None:
        """Checks new writes for conflicts. `own_items` limits this to locally edited items."""
        log = self._generation.log
        own = self._generation.document.own_peers
        for new in log[self._log_index :]:
            self._unchecked[new.write.item].append(new)
            if new.position.peer in own:
                self._own_items.add(new.write.item)
        self._log_index = len(log)
        items = sorted(item for item in self._unchecked if not own_items or item in self._own_items)
        for new in (write for item in items for write in self._unchecked.pop(item)):
            if new.write.action == "conflict":
                # `rebase.py` has already detected this conflict, and packed the lost and the kept
                # value into one write. So pass that write as both sides.
                self._record(new, new)
            elif not new.write.field.startswith(("reads.", SUPERSEDED)):
                self._check_write(new)

    def _check_write(self, new: AppliedWrite) -> None:
        """Checks a new write for conflicts with concurrent writes, and adds it to the index."""
        item, field, action, _, _ = new.write
        if new.write.removes_item:  # A removal competes with every other write to the item.
            indexes = [self._removals[item]]
            rivals = [self._by_item[item]]
        else:
            indexes = [self._by_item[item]]
            rivals = [self._removals[item]]
            if action in {"set", "unset", "splice"}:  # Label and counter writes never compete.
                indexes.append(self._by_field[item, field, action == "splice"])
                rivals.append(self._by_field[item, field, False])
                if field == "description" and action == "set":
                    rivals.append(self._by_field[item, field, True])
        for old in self._concurrent(new, rivals):
            lost, kept = _lost_and_kept(old, new)
            if kept.write.field == "exists" or self._overwrites(kept, lost):
                self._record(lost, kept)
        for by_peer in indexes:
            by_peer.setdefault(new.position.peer, []).append(new)

    def _overwrites(self, kept: AppliedWrite, lost: AppliedWrite) -> bool:
        """Returns whether `kept` cancels the effect of the concurrent write `lost`."""
        if kept.write.is_difference:
            return False
        has_seen = self._generation.document.has_seen
        removals = (removal for own in self._removals[kept.write.item].values() for removal in own)
        missed = [removal for removal in removals if not has_seen(kept.position, removal.position)]
        if any(has_seen(lost.position, removal.position) for removal in missed):
            # `kept` does not overwrite `lost`, because the two writes are for different items with
            # the same ID. `kept` is for an item that was removed, and `lost` was written after that
            # removal.
            return False
        if lost.write.action != "splice":
            return True
        text_set_at = self._generation.positions.get(lost.write.observed[0], IN_SNAPSHOT)
        return kept.position > text_set_at and kept.write.text_name != lost.write.text_name

    def _concurrent(self, new: AppliedWrite, rivals: list[_ByPeer]) -> Iterator[AppliedWrite]:
        has_seen = self._generation.document.has_seen
        for by_peer in rivals:
            for peer in by_peer.keys() - {new.position.peer}:
                for old in reversed(by_peer[peer]):
                    if has_seen(new.position, old.position):
                        break  # `old` precedes `new`, and so do all older writes of this peer.
                    if self._window_ms is None or abs(old.at_ms - new.at_ms) <= self._window_ms:
                        yield old

    def _record(self, lost: AppliedWrite, kept: AppliedWrite) -> None:
        """Records a conflict in which the write `kept` overrode the write `lost`.

        Harmless cases are skipped, such as two writes of the same value.
        """
        same = lost.write.content == kept.write.content
        # Compare as JSON too, because Python treats 1 and True as equal.
        same = same and to_json(lost.write.value) == to_json(kept.write.value)
        kept_by = lost.write.value["kept_by"] if lost is kept else kept.by
        if (same and lost is not kept) or both_from_tasks(lost.by, kept_by):
            return
        if kept.write.removes_item and lost.by.startswith("task:"):
            return  # Not a conflict: the removal only discarded data copied from the item's task.
        is_cleared = "unset" in {lost.write.action, kept.write.action}
        if lost.write.field in {"status", "task_id", "progress"} or is_cleared:
            state = self._generation.item(lost.write.item)
            if state.status_after(lost.task_id or kept_by.removeprefix("task:")):
                # Report no conflict, because nothing was lost. An agent has overridden the task's
                # status. The override is also stored in a separate field (see `rework.py`), so it
                # takes effect whichever write to `status` wins.
                return
        key = _key(lost)
        if key not in self._pairs:
            self._new.append(key)
        elif self._pairs[key][1].position >= kept.position:
            return
        self._pairs[key] = lost, kept


def _lost_and_kept(old: AppliedWrite, new: AppliedWrite) -> tuple[AppliedWrite, AppliedWrite]:
    """Returns two concurrent writes as (lost, kept).

    Normally, the write with the later position is kept. There are two exceptions:

    - Removing an item wins over a write to one of its fields.
    - Replacing a description wins over a partial edit (splice) of that description.
    """
    earlier, later = (old, new) if old.position < new.position else (new, old)
    edits_removed_item = earlier.write.removes_item and later.write.field != "exists"
    splices_replaced_text = later.write.action == "splice"
    if edits_removed_item or splices_replaced_text:
        return later, earlier
    return earlier, later


def _key(lost: AppliedWrite) -> _WriteKey:
    """Returns a unique key for a write: (edit ID, item, field).

    One edit can write to `labels` several times, so the key of such a write includes the label.
    """
    item, field, action, value, _ = lost.write
    if field == "labels":
        field = f"labels.{value['lost'] if action == 'conflict' else value}"
    return lost.edit, item, field


def _conflict(lost: AppliedWrite, kept: AppliedWrite) -> PlanConflict:
    item, field, action, value, _ = lost.write
    if action == "conflict":
        kind = "not-repeated"
        sides = (value["kept"], value["lost"], value["kept_by"])
    else:
        kind = "concurrent-write"
        sides = (shortened(kept.write.value), shortened(value), kept.by)
    return PlanConflict(hash_of(*_key(lost)), kind, item, field, *sides, lost.by, lost.at_ms)


def read_hash(generation: PlanGeneration, target: str) -> str:
    """Returns a hash of the current value of `target`, which is `item` or `item/field`."""
    name, _, field = target.partition("/")
    state = generation.item(name)
    return hash_of(state.value(field)) if field and state.exists else f"{state.content_hash():x}"


def stale_reads(generation: PlanGeneration) -> list[PlanConflict]:
    """Returns a conflict for each outdated input of a plan item.

    An item lists its inputs (other items or their fields) in `reads`. An input is outdated if it
    has changed since it was read, or if it belongs to an item that has an outdated input itself.
    """
    unchanged: dict[str, list[AppliedWrite]] = defaultdict(list)
    stale: deque[AppliedWrite] = deque()
    for state in map(generation.item, sorted(generation.readers)):
        for target in state.keys("reads.") if state.exists else ():
            read = state.registers[f"reads.{target}"]
            if read.write.value == read_hash(generation, target):
                unchanged[target.partition("/")[0]].append(read)
            else:
                stale.append(read)
    conflicts = []
    while stale:
        read = stale.popleft()
        # Staleness is transitive: an item whose `reads` names a stale item is stale too.
        stale.extend(unchanged.pop(read.write.item, ()))
        other, _, field = read.write.field.removeprefix("reads.").partition("/")
        source = generation.item(other)
        conflict = PlanConflict(
            id=hash_of(*_key(read)),
            kind="stale-read",
            item=read.write.item,
            field=field,
            kept=shortened(source.value(field)),
            kept_by=source.last_writer(field),
            lost_by=read.by,
            at_ms=read.at_ms,
            other=other,
        )
        conflicts.append(conflict)
    return conflicts
