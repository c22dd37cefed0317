"""Finds lost writes and stale reads. The result depends on the edits, not on their arrival."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from typing import Final

from coordq.coordination.plans.crdt.edits import both_from_tasks, hash_of, shortened, to_json
from coordq.coordination.plans.crdt.generation import PlanGeneration
from coordq.coordination.plans.crdt.item_state import IN_SNAPSHOT, AppliedWrite
from coordq.coordination.plans.model import PlanConflict

KEPT_BYTES: Final = 256 * 1024
"""The latest lost writes survive a trim, up to this much JSON: about 1,400 with short values."""

_WriteKey = tuple[str, str, str]
_ByPeer = dict[int, list[AppliedWrite]]


class LostWrites:
    """Finds the writes of a generation that lost against a concurrent one: one conflict each."""

    def __init__(self, generation: PlanGeneration, window_ms: int | None) -> None:
        self._generation = generation
        self._window_ms = window_ms
        self._read = 0
        self._unchecked: dict[str, list[AppliedWrite]] = defaultdict(list)
        self._own_items: set[str] = set()
        self._by_field: dict[tuple[str, str, bool], _ByPeer] = defaultdict(dict)
        """By item, field, and whether they are splices, which do not conflict with each other."""
        self._by_item: dict[str, _ByPeer] = defaultdict(dict)
        self._removals: dict[str, _ByPeer] = defaultdict(dict)
        self._pairs: dict[_WriteKey, tuple[AppliedWrite, AppliedWrite]] = {}
        """Each lost write, with the last of the writes that it lost against."""
        self._new: list[_WriteKey] = []
        self._of_others: list[_WriteKey] = []
        """Found, but left for later: this replica has made neither write."""
        self._new_in_snapshot = generation.base.conflicts

    def all(self) -> list[PlanConflict]:
        """Those of the snapshot, then those since, oldest first."""
        self._check()
        pairs = sorted(self._pairs.values(), key=lambda pair: (pair[0].position, _key(pair[0])))
        return [*self._generation.base.conflicts, *(_conflict(*pair) for pair in pairs)]

    def latest(self) -> list[PlanConflict]:
        """Those that survive a trim."""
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
        """Those not taken yet. One with an unsent edit waits: a trim may still reverse it."""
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
        log = self._generation.log
        own = self._generation.document.own_peers
        for new in log[self._read :]:
            self._unchecked[new.write.item].append(new)
            if new.position.peer in own:
                self._own_items.add(new.write.item)
        self._read = len(log)
        items = sorted(self._unchecked.keys() & self._own_items if own_items else self._unchecked)
        for new in (write for item in items for write in self._unchecked.pop(item)):
            if new.write.action == "conflict":
                self._note(new, new)
            elif not new.write.field.startswith("reads."):
                self._check_write(new)

    def _check_write(self, new: AppliedWrite) -> None:
        item, field, action, _, _ = new.write
        own = [self._by_item[item]]
        rivals = [self._removals[item]]
        if new.write.removes_item:
            own, rivals = rivals, own
        elif action in {"set", "unset", "splice"}:
            own.append(self._by_field[item, field, action == "splice"])
            rivals.append(self._by_field[item, field, False])
            if field == "description" and action == "set":
                rivals.append(self._by_field[item, field, True])
        for old in self._concurrent(new, rivals):
            lost, kept = (old, new) if old.position < new.position else (new, old)
            beats_any = lost.write.removes_item and kept.write.field != "exists"
            if beats_any or kept.write.action == "splice":
                lost, kept = kept, lost
            if kept.write.field == "exists" or self._overwrites(kept, lost):
                self._note(lost, kept)
        for by_peer in own:
            by_peer.setdefault(new.position.peer, []).append(new)

    def _overwrites(self, kept: AppliedWrite, lost: AppliedWrite) -> bool:
        """Whether a write to a field takes away the effect of a concurrent one."""
        has_seen = self._generation.document.has_seen
        removals = (one for own in self._removals[kept.write.item].values() for one in own)
        missed = [one.position for one in removals if not has_seen(kept.position, one.position)]
        if any(has_seen(lost.position, one) for one in missed):
            return False  # `kept` was made in an earlier incarnation, and has lost to its removal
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
                        break
                    if self._window_ms is None or abs(old.at_ms - new.at_ms) <= self._window_ms:
                        yield old

    def _note(self, lost: AppliedWrite, kept: AppliedWrite) -> None:
        same = lost.write[:4] == kept.write[:4] and to_json(lost.write[3]) == to_json(kept.write[3])
        kept_by = lost.write.value["kept_by"] if lost is kept else kept.by
        if (same and lost is not kept) or both_from_tasks(lost.by, kept_by):
            return
        if kept.write.removes_item and lost.by.startswith("task:"):
            return  # nobody has lost anything but a copy of the state of a task
        key = _key(lost)
        if key not in self._pairs:
            self._new.append(key)
        elif self._pairs[key][1].position >= kept.position:
            return
        self._pairs[key] = lost, kept


def _key(lost: AppliedWrite) -> _WriteKey:
    """One edit may write several labels, but any other field only once."""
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
    """A hash of what a read sees now. target: `item`, or `item/field`."""
    name, _, field = target.partition("/")
    state = generation.item(name)
    return hash_of(state.value(field)) if field and state.exists else f"{state.content_hash():x}"


def stale_reads(generation: PlanGeneration) -> list[PlanConflict]:
    """One conflict for each declared read of something that has changed, or is stale itself."""
    unchanged: dict[str, list[AppliedWrite]] = defaultdict(list)
    stale: deque[AppliedWrite] = deque()
    for state in map(generation.item, sorted(generation.readers)):
        for target in state.keys("reads.") if state.exists else ():
            read = state.registers[f"reads.{target}"]
            if read.write.value == read_hash(generation, target):
                unchanged[target.partition("/")[0]].append(read)
            else:
                stale.append(read)
    found = []
    while stale:
        read = stale.popleft()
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
        found.append(conflict)
    return found
