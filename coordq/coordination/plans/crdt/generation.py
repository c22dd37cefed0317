"""A plan between two trims: a snapshot, and the edits that were made on it.

A *trim* replaces the edit history of a plan with a snapshot, and so begins the next *generation*.
The snapshot has one line for each item. An item's line is parsed, and its new writes are applied,
only when that item is read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from hashlib import blake2b
from typing import Final, NamedTuple

from coordq.base.untrusted_data import log_unreadable
from coordq.coordination.plans.crdt.dependents import DependentsIndex
from coordq.coordination.plans.crdt.edit_order import compare_trimmed, extended_order
from coordq.coordination.plans.crdt.edits import PlanEdit, read_edit
from coordq.coordination.plans.crdt.item_state import AppliedWrite, ItemState
from coordq.coordination.plans.crdt.loro_document import (
    Clock,
    EditPosition,
    LoroDocument,
    first_text_peer,
)
from coordq.coordination.plans.crdt.ordered_groups import Order
from coordq.coordination.plans.crdt.snapshot import PlanSnapshot
from coordq.coordination.plans.model import PlanConflict
from coordq.fleet.bus.causal.clock import CausalRelation

WRITERS_KEPT: Final = 4096
"""The maximum number of writers whose last edit number is stored in a snapshot.

Writers that were active since the previous snapshot are stored even beyond this limit.
"""
_CHECKSUM_BYTES: Final = 6
_SHORT_EDIT: Final = 500
"""The maximum length in characters of an edit whose parsed form is cached."""


class _LogEntry(NamedTuple):
    """An edit with its position in the log."""

    position: EditPosition
    id: str
    writer: str
    number: int
    writes: list[AppliedWrite]


def _log_entry(position: EditPosition, edit: PlanEdit) -> _LogEntry:
    writer, number, by, at_ms, writes = edit
    edit_id = edit.id
    applied = [AppliedWrite(position, write, edit_id, by, at_ms) for write in writes]
    return _LogEntry(position, edit_id, writer, number, applied)


def _parse_entry(position: EditPosition, text: str) -> _LogEntry:
    return _log_entry(position, read_edit(text))


_parse_entry_cached: Final = lru_cache(maxsize=1024)(_parse_entry)
"""A cached `_parse_entry` that all replicas in the process share.

The replicas of a plan receive the same edits, and never modify the parsed results.
"""


class PlanGeneration:
    """A snapshot plus later edits. Replicas that have the same edits compute the same values."""

    def __init__(self, base: PlanSnapshot, peer: int) -> None:
        self.base = base
        self.document = LoroDocument(peer, base.texts)
        self.writers = dict(base.writers)
        self.readers = set(base.readers)
        self.dependents = DependentsIndex(self)
        self.log: list[AppliedWrite] = []
        """The writes since the snapshot, in the order of their arrival."""
        self.positions: dict[str, EditPosition] = {}
        self.next_counter = 0
        self._items: dict[str, ItemState] = {}
        self._changed: dict[str, ItemState] = {}
        """Maps each item that has changed since the snapshot to its old state in that snapshot."""
        self._unapplied: dict[str, list[AppliedWrite]] = {}
        """Writes wait here until their item is read, because parsing an item is expensive."""
        self._created: dict[str, tuple[EditPosition, int]] = {}
        """For each new item, its first edit, and the index of its first write in that edit."""
        self._overlaid: dict[str, ItemState] = {}
        """The states that a read-only copy shows instead of the stored states; see `overlay`."""
        self._snapshot_order: dict[str, int] = {}
        self._unindexed: set[str] = set()
        """The items that have changed since `take_changed` was called."""
        self._spliced: set[str] = set()
        """The names of the descriptions that were edited in part (spliced).

        Their content must be read from loro. Any other description is the value of its last write.
        """

    def item(self, name: str) -> ItemState:
        """Returns the state of an item or shared value, which is empty if it does not exist."""
        if name in self._unapplied:
            return self._item_to_change(name)
        return self._overlaid.get(name) or self._parsed(name)

    def overlay(self, name: str, writes: list[AppliedWrite]) -> None:
        """Makes an item look as if `writes` came last, until the next call or the next edit of it.

        The writes are no edits, so they can neither be sent nor conflict with a later edit.
        """
        self._overlaid.pop(name, None)
        if writes:
            self._overlaid[name] = self.item(name).with_writes(writes)
        self._unindexed.add(name)

    def _parsed(self, name: str) -> ItemState:
        """Returns an item's state without applying its pending writes."""
        if name not in self._items and name in self.base.lines:
            try:
                self._items[name] = ItemState.read(name, self.base.lines[name])
            except (ValueError, TypeError, ArithmeticError) as error:
                log_unreadable("plan item", name, error)
                self._items[name] = ItemState(name)
        return self._items.get(name) or ItemState(name)

    def _item_to_change(self, name: str) -> ItemState:
        """Applies an item's pending writes, after saving its old values for `digest`."""
        if name not in self._changed:
            self._items[name] = self._parsed(name)
            self._changed[name] = self._items[name].copy_values()
        state = self._items[name]
        writes = self._unapplied.pop(name, ())
        for applied in writes:
            state.apply(applied, self.document.has_seen)
        if any(pending.write.field in {"description", "exists"} for pending in writes):
            self._update_text(state)
        return state

    def _update_text(self, state: ItemState) -> None:
        write = state.text_write.write
        is_spliced = self._spliced and write.text_name in self._spliced
        state.set_text(self.document.text(write.text_name) if is_spliced else write.value)

    def _apply_all(self) -> None:
        for name in list(self._unapplied):
            self._item_to_change(name)

    def names(self) -> list[str]:
        """The items and the shared values, in the order of their creation."""
        self._apply_all()
        names = [*self.base.lines, *sorted(self._created, key=self._created.__getitem__)]
        return [name for name in names if name not in self._items or self._items[name].exists]

    def order_of(self, name: str) -> Order:
        """Returns a key that sorts existing items as `names` does."""
        if name in self._created:
            position, index = self._created[name]
            return 1, *position, index
        if not self._snapshot_order:
            self._snapshot_order = {name: index for index, name in enumerate(self.base.lines)}
        return 0, self._snapshot_order[name]

    def take_changed(self) -> set[str]:
        """Returns the names that have changed since the last call. Only `ItemIndex` may call it."""
        changed, self._unindexed = self._unindexed, set()
        return changed

    def items_with_inputs_in_snapshot(self) -> set[str]:
        """Returns the items for which the snapshot has a write to `after`."""
        # Search the snapshot's raw JSON, which is faster than parsing every item.
        return {name for name, line in self.base.lines.items() if b'["after",' in line}

    def has_edit(self, edit: str) -> bool:
        """Whether the edit with this id is known to have arrived."""
        writer, _, number = edit.partition("#")
        return writer in self.writers and int(number) <= self.writers[writer][0]

    def digest(self) -> int:
        """Returns the sum of all item hashes. With a sum, only changed items need rehashing."""
        self._apply_all()
        unchanged_count = len(self.base.lines) - len(self._changed) + len(self._created)
        if unchanged_count < len(self._changed) // 4:  # Few are unchanged, so hash them directly.
            unchanged = self.base.lines.keys() - self._changed.keys()
            rest = sum(self._parsed(name).content_hash() for name in unchanged)
        else:
            rest = self.base.digest - sum(old.content_hash() for old in self._changed.values())
        for name, overlaid in self._overlaid.items():
            rest += overlaid.content_hash() - self._parsed(name).content_hash()
        return (rest + sum(self._items[name].content_hash() for name in self._changed)) % (1 << 128)

    def first_texts(self, edit: PlanEdit) -> Iterator[tuple[Clock, bytes]]:
        """Yields (clock, delta) pairs that create the loro text objects that `edit` needs.

        A newly set description is stored as a plain string. Before it can be edited in part
        (spliced), the string must be copied into a loro text object. The yielded deltas do that.
        Merge them before applying `edit`, and send them together with `edit`.

        Descriptions loaded from the snapshot already have a text object.
        """
        for write in edit.writes:
            if write.action != "splice" or write.text_name in self._spliced:
                continue
            name = write.text_name
            # The ID of the edit that set the text, or "" if the text comes from the snapshot.
            set_by_edit = write.observed[0]
            if set_by_edit and (text := self.item(write.item).text):
                peer = first_text_peer(name, text)
                body = self.document.first_text(name, text, peer)
                yield {peer: len(text)}, self.checksum(body) + body

    def commit(self, edit: PlanEdit, text: str) -> None:
        """Applies a valid edit of this replica, and appends its JSON `text` to the document."""
        for write in edit.writes:
            if write.action == "splice":
                self.document.splice(write.text_name, write.value)
                self._spliced.add(write.text_name)
        position = self.document.commit(text, self.next_counter)
        self.next_counter = position.counter + 1
        self._apply(_log_entry(position, edit))

    def change_peer(self, peer: int) -> None:
        """Switches to a new loro peer ID for future edits."""
        self.document.change_peer(peer)
        self.next_counter = 0

    def delta(self, since: Clock, until: Clock | None = None) -> bytes:
        """Serializes the edits made between the vector clocks `since` and `until`.

        The result starts with a checksum that depends on the snapshot's ID. A replica with a
        different snapshot therefore rejects these edits.
        """
        body = self.document.export(since, self.document.clock() if until is None else until)
        return self.checksum(body) + body

    def checksum(self, body: bytes) -> bytes:
        """Returns the checksum that prefixes a delta. It detects corruption, but not forgery."""
        return blake2b(body, digest_size=_CHECKSUM_BYTES, key=self.base.id).digest()

    def merge(self, deltas: Iterable[bytes]) -> int:
        """Applies deltas, and returns how many deltas and edits in them were rejected."""
        parts = [(delta[:_CHECKSUM_BYTES], delta[_CHECKSUM_BYTES:]) for delta in deltas]
        intact = [body for checksum, body in parts if checksum == self.checksum(body)]
        batches, refused = self.document.merge(intact)
        for edits, _ in batches:
            for position, text in edits:
                try:
                    parse = _parse_entry_cached if len(text) <= _SHORT_EDIT else _parse_entry
                    entry = parse(position, text)
                except ValueError, TypeError:
                    refused += 1
                else:
                    self._apply(entry)
        texts = {name for batch in batches for name in batch.texts}
        self._spliced |= texts
        for name in texts:
            self._update_text(self._item_to_change(name.partition(":")[2]))
        return refused + len(parts) - len(intact)

    def _apply(self, entry: _LogEntry) -> None:
        position, edit_id, writer, number, writes = entry
        self.positions[edit_id] = position
        latest = number, self.base.generation
        if latest >= self.writers.get(writer, latest):
            self.writers[writer] = latest
        for index, applied in enumerate(writes):
            item = applied.write.item
            self._unapplied.setdefault(item, []).append(applied)
            self.log.append(applied)
            self._unindexed.add(item)
            self._overlaid.pop(item, None)
            if item not in self.base.lines:
                created = position, index
                self._created[item] = min(created, self._created.get(item, created))
            if applied.write.field.startswith("reads."):
                self.readers.add(item)

    def compare(self, edit: str, other: str) -> CausalRelation:
        """Returns whether `edit` came before or after `other`, or neither. Both are ids."""
        writer, number = edit.split("#")
        other_writer, other_number = other.split("#")
        first = self.positions.get(edit)
        second = self.positions.get(other)
        if edit == other:
            return CausalRelation.SAME
        if writer == other_writer:
            before = int(number) < int(other_number)
        elif first and second:
            earlier, later = sorted((first, second))
            if not self.document.has_seen(later, earlier):
                return CausalRelation.CONCURRENT
            before = first < second
        elif not (self.has_edit(edit) and self.has_edit(other)):
            return CausalRelation.UNKNOWN
        elif first or second:
            # Only edits made after the snapshot have a position. The edit without a position is
            # part of the snapshot, so it came first.
            before = first is None
        else:
            return compare_trimmed(self.base.order, edit, other)
        return CausalRelation.BEFORE if before else CausalRelation.AFTER

    def snapshot(self, conflicts: list[PlanConflict], now_ms: int) -> PlanSnapshot:
        """Builds the next generation's snapshot, dropping removed items and most edit history."""
        lines = {}
        for name in self.names():
            if name not in self._changed:
                lines[name] = self.base.lines[name]
            elif self._items[name].content_hash():
                lines[name] = self._items[name].line()
        texts = {name: self._items[name].text for name in self._changed}
        last_active = {writer: generation for writer, (_, generation) in self.writers.items()}
        writers = sorted(last_active, key=lambda writer: (-last_active[writer], writer))
        active_now = list(last_active.values()).count(self.base.generation)
        kept = max(WRITERS_KEPT, active_now)
        return PlanSnapshot(
            generation=self.base.generation + 1,
            at_ms=min(now_ms, max([self.base.at_ms, *(applied.at_ms for applied in self.log)])),
            digest=self.digest(),
            writers={writer: self.writers[writer] for writer in writers[:kept]},
            forgotten=max(
                [self.base.forgotten, *(last_active[writer] for writer in writers[kept:])]
            ),
            readers=sorted(self.readers & lines.keys()),
            conflicts=conflicts,
            lines=lines,
            order=extended_order(self.base.order, self.document, self.positions),
            texts=self.document.export_texts(lines, texts),
        )
