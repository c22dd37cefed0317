"""What a replica does when it comes back across a trim: it repeats edits, and reports changes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from coordq.coordination.plans.crdt.edits import FieldWrite, PlanEdit, hash_of, shortened, to_json
from coordq.coordination.plans.crdt.generation import PlanGeneration
from coordq.coordination.plans.crdt.item_state import IN_SNAPSHOT, AppliedWrite, ItemState
from coordq.coordination.plans.crdt.loro_document import Clock


@dataclass(slots=True)
class OwnEdit:
    """An edit of this replica, with what is needed to send it and to repeat it."""

    edit: PlanEdit
    found: list[str | None]
    """For each write, the `precondition` at the time."""
    added_by: dict[str, tuple[str, ...]]
    """The incarnation of each item that it has edited."""
    first_texts: Clock
    """What `PlanGeneration.first_texts` has added to the document for it."""
    serial: int
    """It grows with each commit, also of a repeated edit; acknowledgements name it."""
    peer: int
    counters: tuple[int, int]
    size: int
    sent_in: int | None = None
    """The generation in which it has left the replica, with or without an answer."""


def precondition(state: ItemState, write: FieldWrite) -> str | None:
    """What must be unchanged for a write to be repeated. Writes that commute need nothing."""
    if not state.exists or write.field.startswith("reads."):
        return None
    if write.removes_item:
        return f"{state.without_run().content_hash():x}"
    if write.field == "description" and write.action != "conflict":
        appends = write.action == "splice" and all(start is None for start, _, _ in write.value)
        return hash_of(state.text) if state.text and not appends else None
    current = state.current(write.field)
    return current.edit if current else None


def is_forgotten(generation: PlanGeneration, own: OwnEdit) -> bool:
    """Whether the edit may have arrived so long ago that the snapshot does not list its writer."""
    listed = own.edit.writer in generation.base.writers
    return not listed and own.sent_in is not None and own.sent_in <= generation.base.forgotten


def repeated(generation: PlanGeneration, own: OwnEdit, not_removed: set[str]) -> PlanEdit:
    """The edit for a new generation: each write as it was, or a conflict in its place.

    not_removed: gains the items whose removal became a conflict. They cannot be added again.
    """
    writes = []
    uncertain = is_forgotten(generation, own)
    added = {write.item for write in own.edit.writes if write.adds_item} - not_removed
    for write, found in zip(own.edit.writes, own.found, strict=True):
        state = generation.item(write.item)
        is_same = (write.item in added and not uncertain) or "/" in write.item
        is_same = is_same or any(one in state.added_by for one in own.added_by[write.item])
        unchanged = is_same and not uncertain and precondition(state, write) == found
        if write.field == "description" and state.has(write):
            continue  # setting it again would discard the splices that others are making
        if write.field == "description" and write.action != "conflict" and unchanged:
            writes.append(state.description_write(write.action, write.value))
        elif write.adds_item and write.item in not_removed:
            continue  # its removal is the conflict, and so is each field that differs
        elif write.action == "conflict" or state.has(write) or unchanged:
            writes.append(write)
        elif not write.field.startswith("reads."):
            if write.removes_item:
                not_removed.add(write.item)
            whole_item = write.removes_item or not (state.exists and is_same)
            sides = {
                "kept": shortened(state.value(write.field)) if state.exists else None,
                "lost": shortened(write.value),
                "kept_by": state.last_writer("" if whole_item else write.field),
            }
            writes.append(FieldWrite(write.item, write.field, "conflict", sides))
    return own.edit._replace(writes=writes)


def missed_writes(old: PlanGeneration, new: PlanGeneration) -> Iterator[AppliedWrite]:
    """The writes in the snapshot of `new` that `old` has not seen.

    Where the snapshot has dropped them, writes without an origin stand for the removed items and
    fields, and for the labels that differ.
    """
    base = new.base
    if all(old.has_edit(f"{writer}#{number}") for writer, (number, _) in base.writers.items()):
        return
    changed = [name for name, line in base.lines.items() if line != old.base.lines.get(name)]
    for name in (*changed, *(name for name in old.names() if name not in base.lines)):
        before = old.item(name)
        after = new.item(name)
        known = {one.edit for one in before.history}
        unseen = [one for one in after.history if not (one.edit in known or old.has_edit(one.edit))]
        yield from (one for one in unseen if one.position == IN_SNAPSHOT)
        reported = {to_json(one.write[:4]) for one in unseen}
        for write in _differences(before, after):
            if to_json(write[:4]) not in reported:
                yield AppliedWrite(IN_SNAPSHOT, write, "", "", base.at_ms)


def _differences(before: ItemState, after: ItemState) -> Iterator[FieldWrite]:
    name = before.name
    if not after.exists:
        yield from [FieldWrite(name, "exists", "unset")] if before.exists else []
        return
    yield from (FieldWrite(name, one, "unset") for one in before.keys("") if not after.current(one))
    for label in sorted(before.labels.keys() ^ after.labels.keys()):
        yield FieldWrite(name, "labels", "add" if label in after.labels else "discard", label)
