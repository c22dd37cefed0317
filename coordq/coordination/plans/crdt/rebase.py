"""Moves a replica onto a new snapshot after the plan has been compacted.

An edit is valid only for the snapshot on which it was made, so the replica reapplies its own edits
that the new snapshot lacks. If another writer has changed a field meanwhile, the write to that
field becomes a conflict instead. The replica also computes which changes it has missed, so that it
can notify its watchers.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from coordq.coordination.plans.crdt.edits import FieldWrite, PlanEdit, hash_of, shortened, to_json
from coordq.coordination.plans.crdt.generation import PlanGeneration
from coordq.coordination.plans.crdt.item_state import IN_SNAPSHOT, AppliedWrite, ItemState
from coordq.coordination.plans.crdt.loro_document import Clock


@dataclass(slots=True)
class OwnEdit:
    """A local edit, with the data needed to send it and to reapply it after a compaction."""

    edit: PlanEdit
    preconditions: list[str | None]
    """For each write, a fingerprint of the data that it overwrote. See `precondition`."""
    added_by: dict[str, tuple[str, ...]]
    """For each item that this edit changes, the IDs of the edits that had added the item.

    Comparing with the current IDs shows whether the item has since been removed and added again.
    """
    first_texts: Clock
    """The vector clock of the extra operations that must be sent with this edit.

    These operations create the text objects that the edit changes. See
    `PlanGeneration.first_texts`.
    """
    serial: int
    """The edit's sequence number in this replica, which `Replica.acknowledge` takes.

    An edit gets a new, higher number when it is reapplied on top of a new snapshot.
    """
    peer: int
    counters: tuple[int, int]
    size: int
    sent_in: int | None = None
    """The plan's generation (its number of compactions) when the edit was last sent.

    It is set even if Redis never acknowledged the edit.
    """


def precondition(state: ItemState, write: FieldWrite) -> str | None:
    """Returns a fingerprint of the data that the write would overwrite.

    A write is reapplied to a new snapshot only if its fingerprint is still the same. Returns None
    if the write overwrites nothing, for example if it appends to a text.
    """
    if not state.exists or write.is_difference or write.field.startswith("reads."):
        return None
    if write.removes_item:
        return f"{state.without_task().content_hash():x}"
    if write.field == "description" and write.action != "conflict":
        appends = write.action == "splice" and all(start is None for start, _, _ in write.value)
        return hash_of(state.text) if state.text and not appends else None
    current = state.current(write.field)
    return current.edit if current else None


def is_forgotten(generation: PlanGeneration, own: OwnEdit) -> bool:
    """Returns True if there is no way to tell whether the snapshot includes the edit `own`.

    A snapshot lists each writer's last included edit, but drops long-inactive writers from that
    list. So if an old edit's writer is not listed, the edit may or may not have arrived.
    """
    listed = own.edit.writer in generation.base.writers
    return not listed and own.sent_in is not None and own.sent_in <= generation.base.forgotten


def repeated(generation: PlanGeneration, own: OwnEdit, not_removed: set[str]) -> PlanEdit:
    """Rebuilds a local edit so that it can be applied on top of a new snapshot.

    If another writer has changed a field in the meantime, the local write to that field is recorded
    as a conflict instead of being applied.

    Args:
        not_removed: The items that still exist because their local removal became a conflict. This
            function adds such items to the set, and skips later writes that would re-add them.
    """
    writes = []
    may_have_arrived = is_forgotten(generation, own)
    added = {write.item for write in own.edit.writes if write.adds_item} - not_removed
    for write, expected in zip(own.edit.writes, own.preconditions, strict=True):
        state = generation.item(write.item)
        is_shared_value = "/" in write.item  # Shared values cannot be removed.
        same_incarnation = is_shared_value or (write.item in added and not may_have_arrived)
        same_incarnation = same_incarnation or any(
            edit in state.added_by for edit in own.added_by[write.item]
        )
        unchanged = (
            same_incarnation and not may_have_arrived and precondition(state, write) == expected
        )
        if write.field == "description" and state.has(write):
            # Skip the write, because the description already has this value. Setting it again would
            # discard the partial edits that other agents are making.
            continue
        if write.field == "description" and write.action != "conflict" and unchanged:
            writes.append(state.description_write(write.action, write.value))
        elif write.adds_item and write.item in not_removed:
            # This replica removed the item and added it again, but a conflict prevented the
            # removal. The item still exists, so skip the addition. If a field of the new item
            # differs from the existing item's, that field is reported as a separate conflict.
            continue
        elif write.action == "conflict" or state.has(write) or unchanged:
            writes.append(write)
        elif not write.field.startswith("reads."):
            if write.removes_item:
                not_removed.add(write.item)
            whole_item = write.removes_item or not (state.exists and same_incarnation)
            sides = {
                "kept": shortened(state.value(write.field)) if state.exists else None,
                "lost": shortened(write.value),
                "kept_by": state.last_writer("" if whole_item else write.field),
            }
            writes.append(FieldWrite(write.item, write.field, "conflict", sides))
    return own.edit._replace(writes=writes)


def missed_writes(old: PlanGeneration, new: PlanGeneration) -> Iterator[AppliedWrite]:
    """Yields the writes that the replica missed: those in the snapshot of `new` but not in `old`.

    A snapshot may no longer contain the write that removed an item, removed a field or changed a
    label. For such a change, an equivalent write without an author is made up.
    """
    base = new.base
    if all(old.has_edit(f"{writer}#{number}") for writer, (number, _) in base.writers.items()):
        return
    changed = [name for name, line in base.lines.items() if line != old.base.lines.get(name)]
    for name in (*changed, *(name for name in old.names() if name not in base.lines)):
        before = old.item(name)
        after = new.item(name)
        known = {applied.edit for applied in before.history}
        unseen = [
            applied
            for applied in after.history
            if not (applied.edit in known or old.has_edit(applied.edit))
        ]
        yield from (applied for applied in unseen if applied.position == IN_SNAPSHOT)
        reported = {to_json(applied.write.content) for applied in unseen}
        for write in _differences(before, after):
            if to_json(write.content) not in reported:
                yield AppliedWrite(IN_SNAPSHOT, write, "", "", base.at_ms)


def _differences(before: ItemState, after: ItemState) -> Iterator[FieldWrite]:
    name = before.name
    if not after.exists:
        if before.exists:
            yield FieldWrite(name, "exists", "unset")
        return
    yield from (
        FieldWrite(name, field, "unset") for field in before.keys("") if not after.current(field)
    )
    for label in sorted(before.labels.keys() ^ after.labels.keys()):
        yield FieldWrite(name, "labels", "add" if label in after.labels else "discard", label)
