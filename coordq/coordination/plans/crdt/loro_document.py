"""Wraps the CRDT library loro. No other file imports it.

coordq uses loro for a log of edits in causal order, and for texts that merge by character. Each
edit is logged as one loro operation, which writes the edit's JSON to a map. coordq never reads that
map, but only loro's log of operations.

- A *peer* is one writer. It numbers its operations with a *counter*.
- A *delta* is a range of operations, as bytes.
- A *blob* is a delta with loro's header.

loro raises a bare `BaseException` for errors and for Rust panics. This module converts both to
UnrecognizedData. A panic leaves the document unusable, so the document is rebuilt after a bad
delta.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from pydantic_core import from_json

from coordq.coordination.plans.crdt import delta_cache
from coordq.coordination.plans.crdt.delta_cache import Span
from coordq.coordination.plans.crdt.edits import hash_of
from coordq.errors import UnrecognizedData, missing_extra

WAITING_MAX: Final = 10_000
"""The maximum number of out-of-order delta batches to track until the missing deltas arrive."""
_HEADER: Final = b"loro" + bytes(12)
"""Every loro export starts with these bytes, so they are stripped before sending."""
_UPDATES_MODE: Final = b"\x00\x04"
_LOG: Final = "e"
_LOG_ID: Final = "cid:root-e:Map"
_TEXT_ID: Final = "cid:root-t:"
_REPLICA_PEER_MAX: Final = 2**63

Clock = dict[int, int]
"""A vector clock: how many operations of each peer are included."""


class EditPosition(NamedTuple):
    """An edit's position in a total order that all replicas share and that respects causality."""

    lamport: int
    peer: int
    counter: int


class ImportResult(NamedTuple):
    """The result of importing deltas: new edits in causal order, and the names of changed texts."""

    edits: list[tuple[EditPosition, Any]]
    texts: set[str]


def _import_loro() -> Any:
    try:
        import loro
    except ImportError as error:
        raise missing_extra("Plans need the package loro", "plans") from error
    return loro


@contextmanager
def _converted_errors() -> Iterator[None]:
    try:
        yield
    except BaseException as error:
        from_loro = type(error) is BaseException or type(error).__name__ == "PanicException"
        if not from_loro and not isinstance(error, Exception):
            raise
        raise UnrecognizedData(f"The data of a plan is damaged: {str(error)[:200]!r}.") from None


def is_peer_blocked(error: UnrecognizedData) -> bool:
    """Returns whether loro rejected a local edit because its operation IDs are already taken.

    This happens only if a forged delta uses this replica's peer ID, and loro has queued that delta
    to apply later. The error is the first sign of the forged delta, and does not identify it.
    """
    return "Concurrent ops with the same peer id" in str(error)


def first_text_peer(name: str, text: str) -> int:
    """Returns the loro peer ID under which a text's initial content is inserted.

    The ID is a hash of the name and the content, so other replicas can detect forged content.
    """
    return _REPLICA_PEER_MAX + 1 + int(hash_of(name, text), 16) // 4


def _check_first_text(peer: int, changes: list[dict[str, Any]]) -> None:
    """Checks that the changes only insert a text's initial content, as `first_text` does.

    Raises ValueError or KeyError if they do anything else.
    """
    text = ""
    container = changes[0]["ops"][0]["container"]
    for change in changes:
        deps = [change["id"].replace(f"{len(text)}@", f"{len(text) - 1}@")] if text else []
        actual = [change["deps"], change["lamport"]]
        wanted = [deps, len(text)]
        for operation in change["ops"]:
            actual += operation["container"], operation["counter"], operation["content"]["pos"]
            wanted += container, len(text), len(text)
            text += operation["content"]["text"]
        if actual != wanted:
            raise ValueError("a delta misplaces the first characters of a text")
    if peer != first_text_peer(container.removeprefix(_TEXT_ID).removesuffix(":Text"), text):
        raise ValueError("a delta changes the first characters of a text")


class LoroDocument:
    """A loro document. It is not thread-safe, and every method may raise UnrecognizedData.

    Args:
        peer: A number from 1 to 2**63 that no other document uses.
        texts: The initial texts, from `export_texts`.
    """

    def __init__(self, peer: int, texts: bytes = b"") -> None:
        self._loro = _import_loro()
        self.peer = peer
        self.own_peers = {peer}
        """The current peer ID and all earlier ones; see `change_peer`."""
        self._texts = texts
        self._applied: list[bytes] = []
        """All valid blobs imported so far, from which `_rebuild` recreates the document."""
        self._unsaved: tuple[int, int] | None = None
        """The range of loro operation counters of the local edits that are not yet in `_applied`.

        These edits are appended to `_applied` before the next merge.
        """
        self._waiting: dict[tuple[bytes, ...], Clock] = {}
        """The batches of deltas that loro has postponed because an earlier delta is missing.

        Each maps to the vector clock that the document must reach for the batch to be fully
        applied.
        """
        self._last_vector: tuple[EditPosition, Any] | None = None
        """The last computed version vector. `has_seen` is often called repeatedly for one edit."""
        self._rebuild()
        self._start = self.clock()
        self._start_vector = self._doc.oplog_vv

    @_converted_errors()
    def _rebuild(self) -> None:
        self._doc = self._loro.LoroDoc()
        if self._texts:
            self._doc.import_(self._texts)
        self._import_each(self._applied)
        self._attached_doc().peer_id = self.peer
        self._had_gap = False

    def _import_each(self, blobs: Sequence[bytes]) -> tuple[list[Span], Clock]:
        """Imports blobs one by one, because loro's `import_batch` would decode each blob twice.

        Returns two values:

        - The ranges of operations that were added. The list is empty for more than SPANS_MAX blobs.
        - A vector clock that marks the end of the postponed operations. loro postpones an operation
          while an earlier operation is missing.
        """
        spans: list[Span] = []
        ends: Clock = {}
        # In detached mode, loro appends the operations to its log without updating the document's
        # values. `_attached_doc` updates the values when they are needed.
        self._doc.detach()
        for blob in blobs:
            status = self._doc.import_(blob)
            if len(blobs) <= delta_cache.SPANS_MAX:
                for peer, (start, end) in status.success.inner().items():
                    spans.append(Span(blob, peer, start, end))
            if (pending := status.pending) is not None:
                for peer, (_, end) in pending.inner().items():
                    ends[peer] = max(end, ends.get(peer, 0))
        return spans, ends

    def _attached_doc(self) -> Any:
        """Returns the loro document, after bringing its values up to date.

        Code that reads only the operation log can use `_doc` directly.
        """
        if self._doc.is_detached():
            self._doc.attach()
        return self._doc

    def has_seen(self, position: EditPosition, other: EditPosition) -> bool:
        """Returns whether the author of the edit at `position` had seen the edit at `other`."""
        if other.lamport >= position.lamport:
            return False
        if self._last_vector is None or self._last_vector[0] != position:
            self._last_vector = position, self._version_vector(position)
        last = self._last_vector[1].get_last(other.peer)
        return last is not None and last >= other.counter

    @_converted_errors()
    def _version_vector(self, position: EditPosition) -> Any:
        last = self._loro.ID(position.peer, position.counter)
        if (vector := self._doc.frontiers_to_vv(self._loro.Frontiers.from_id(last))) is None:
            raise ValueError("an edit is missing")
        return vector

    @_converted_errors()
    def clock(self) -> Clock:
        """The vector clock of the document."""
        return {peer: end for peer, (_, end) in self._doc.oplog_vv.to_spans().inner().items()}

    @_converted_errors()
    def first_text(self, name: str, text: str, peer: int) -> bytes:
        """Builds a delta that inserts a text's initial content.

        The delta is identical on every replica, so the content appears only once, however many
        replicas send their own copy.
        """
        fresh = self._loro.LoroDoc()
        fresh.peer_id = peer
        fresh.get_text(f"t:{name}").insert(0, text)
        fresh.commit()
        everything = self._loro.ExportMode.Updates(self._loro.VersionVector())
        return bytes(fresh.export(everything)[len(_HEADER) :])

    @_converted_errors()
    def splice(self, name: str, splices: Iterable[Sequence[Any]]) -> None:
        """Edits a text as part of the next commit."""
        text = self._attached_doc().get_text(f"t:{name}")
        for start, deleted, inserted in splices:
            text.splice(text.len_unicode if start is None else start, deleted, inserted)

    @_converted_errors()
    def text(self, name: str) -> str:
        """Returns the current content of a loro text, with all edits merged."""
        return str(self._attached_doc().get_text(f"t:{name}").to_string())

    @_converted_errors()
    def parents(self) -> dict[tuple[int, int], list[tuple[int, int]]]:
        """Maps each loro change to the operations of other peers that it directly follows.

        Both changes and operations are identified by (peer, counter).
        """
        log = from_json(self._doc.export_json_updates(self._start_vector, self._doc.oplog_vv))

        def read_id(text: str) -> tuple[int, int]:
            counter, peer_index = text.split("@")
            return int(log["peers"][int(peer_index)]), int(counter)

        parents = {}
        for change in log["changes"]:
            own_peer, own_counter = read_id(change["id"])
            dependencies = map(read_id, change["deps"])
            parents[own_peer, own_counter] = [
                (peer, counter) for peer, counter in dependencies if peer != own_peer
            ]
        return parents

    @_converted_errors()
    def commit(self, edit: str, start: int) -> EditPosition:
        """Appends an edit to the log, and returns its position.

        Args:
            edit: The edit as JSON.
            start: The number of this edit's first loro operation. Each peer numbers its operations
                consecutively.
        """
        self._attached_doc().get_map(_LOG).insert(_LOG, edit)
        self._doc.commit()
        counter = self._doc.oplog_vv.get_last(self.peer)
        change = self._doc.get_change(self._loro.ID(self.peer, counter))
        first_unsaved = self._unsaved[0] if self._unsaved else start
        self._unsaved = (first_unsaved, counter + 1)
        return EditPosition(change.lamport + counter - change.id.counter, self.peer, counter)

    @_converted_errors()
    def export(self, since: Clock, until: Clock) -> bytes:
        """A delta with the operations that `until` includes and `since` does not."""
        spans = [
            self._loro.IdSpan(peer, self._loro.CounterSpan(start, end))
            for peer, end in until.items()
            if (start := since.get(peer, self._start.get(peer, 0))) < end
        ]
        return bytes(self._doc.export(self._loro.ExportMode.UpdatesInRange(spans))[len(_HEADER) :])

    @_converted_errors()
    def export_texts(self, items: Container[str], changed: Mapping[str, str]) -> bytes:
        """Exports the current descriptions of `items` as a new loro document with no edit history.

        Each description is a text named `:<item>`. The descriptions in `changed` take precedence
        over this document's.
        """
        fresh = self._loro.LoroDoc()
        fresh.peer_id = 0
        texts = self._attached_doc().get_deep_value()
        texts |= {f"t::{item}": text for item, text in changed.items()}
        for name, text in sorted(texts.items()):
            if text and isinstance(text, str) and name.startswith("t::") and name[3:] in items:
                fresh.get_text(name).insert(0, text)
        fresh.commit()
        return bytes(fresh.export(self._loro.ExportMode.Snapshot())) if fresh.len_ops else b""

    @_converted_errors()
    def change_peer(self, peer: int) -> None:
        """Switches to a new peer ID for future edits. Its counter starts at 0."""
        self._save_own_edits()
        self._attached_doc().peer_id = self.peer = peer
        self.own_peers.add(peer)

    def _save_own_edits(self) -> None:
        if self._unsaved:
            start, end = self._unsaved
            self._unsaved = None
            self._applied.append(_HEADER + self.export({self.peer: start}, {self.peer: end}))

    def merge(self, deltas: Sequence[bytes]) -> tuple[list[ImportResult], int]:
        """Imports deltas. Returns the import results and the number of rejected deltas."""
        self._save_own_edits()
        blobs = tuple(_HEADER + delta for delta in deltas if delta[4:6] == _UPDATES_MODE)
        refused = len(deltas) - len(blobs)
        if not blobs:
            return [], refused
        try:
            return [self._import(blobs)], refused
        except UnrecognizedData:
            imported, damaged = self._import_singly(blobs)
            return imported, refused + damaged

    def _import_singly(self, blobs: Sequence[bytes]) -> tuple[list[ImportResult], int]:
        """Finds the damaged blobs of a batch that has failed, and imports the others."""
        suspects = [*blobs, *(blob for batch in self._waiting for blob in batch)]
        refused = 0
        self._waiting.clear()
        self._rebuild()
        imported: list[ImportResult] = []
        # Import the deltas in causal order, so that an error points to the right delta. If a
        # damaged delta were imported too early, loro would postpone it, and would fail later while
        # importing its valid predecessor.
        while ready := [blob for blob in suspects if self._is_ready(blob)] or suspects:
            taken = set(ready)
            suspects = [blob for blob in suspects if blob not in taken]
            for blob in ready:
                try:
                    imported.append(self._import((blob,)))
                except UnrecognizedData:
                    refused += 1
                    self._rebuild()
                    suspects += [blob for batch in self._waiting for blob in batch]
                    self._waiting.clear()
        return imported, refused

    def _is_ready(self, blob: bytes) -> bool:
        """Returns whether the document already contains every edit that `blob` depends on.

        Also returns True if the blob is corrupt.
        """
        try:
            with _converted_errors():
                meta = self._loro.LoroDoc.decode_import_blob_meta(blob, check_checksum=True)
                return self._doc.frontiers_to_vv(meta.start_frontiers) is not None
        except UnrecognizedData:
            return True

    @_converted_errors()
    def _import(self, blobs: tuple[bytes, ...]) -> ImportResult:
        before = self._doc.oplog_vv
        spans, pending = self._import_each(blobs)
        after = self._doc.oplog_vv
        if after.get_last(self.peer) != before.get_last(self.peer):
            raise ValueError("a delta claims to come from this replica")
        self._had_gap |= bool(pending)
        imported = self._added_since(before, () if self._had_gap else spans)
        if pending and len(self._waiting) < WAITING_MAX:
            self._waiting[blobs] = pending
        has_added = not before.includes_vv(after)
        # Record the applied operations, from which `_rebuild` can recreate the document. Normally
        # these are just `blobs`. But once deltas have arrived out of order, loro may postpone some
        # blobs and apply them in a later import, so ask loro what it has applied.
        if has_added and self._had_gap:
            self._applied.append(self._doc.export(self._loro.ExportMode.Updates(before)))
        elif has_added:
            self._applied += blobs
        if self._waiting:
            clock = self.clock()
            self._waiting = {
                batch: ends for batch, ends in self._waiting.items() if not includes(clock, ends)
            }
        return imported

    def _added_since(self, before: Any, spans: Sequence[Span]) -> ImportResult:
        """Returns the edits and texts that were added since the version vector `before`.

        Args:
            spans: The operations that each delta added. If empty, the cache is bypassed.
        """
        cached, ends, misses = delta_cache.lookup(spans)
        if spans and not misses:
            return ImportResult(sorted(cached), set())
        start = self._loro.VersionVector()
        start.merge(before)
        for peer, end in ends.items():
            start.set_end(self._loro.ID(peer, end))
        log = from_json(self._doc.export_json_updates(start, self._doc.oplog_vv))
        edits, texts = self._read(log)
        # The cache holds only edits, so deltas that also change a loro text are not cached.
        if misses and not texts:
            delta_cache.store(misses, edits)
        return ImportResult(sorted(edits + cached) if cached else edits, texts)

    def _read(self, log: dict[str, Any]) -> ImportResult:
        """Extracts the edits and changed text names from loro's JSON log.

        Raises ValueError for any other kind of operation.
        """
        edits = []
        texts = set()
        first_texts = dict[int, list[Any]]()
        for change in log["changes"]:
            first, index = change["id"].split("@")
            peer = int(log["peers"][int(index)])
            offset = change["lamport"] - int(first)
            if peer > _REPLICA_PEER_MAX:
                first_texts.setdefault(peer, []).append(change)
            for operation in change["ops"]:
                container = operation["container"]
                counter = operation["counter"]
                if container == _LOG_ID:
                    position = EditPosition(offset + counter, peer, counter)
                    edits.append((position, operation["content"]["value"]))
                elif container.startswith(_TEXT_ID) and container.endswith(":Text"):
                    texts.add(container.removeprefix(_TEXT_ID).removesuffix(":Text"))
                else:
                    raise ValueError("a delta changes something that is no part of a plan")
        for peer, changes in first_texts.items():
            _check_first_text(peer, changes)
        # Validate each changed text by reading it. Reading a forged text raises an error, which
        # makes `merge` reject the delta.
        for name in texts:
            self.text(name)
        return ImportResult(sorted(edits), texts)


def includes(clock: Clock, other: Clock) -> bool:
    """Whether `clock` includes everything that `other` does."""
    return all(clock.get(peer, 0) >= end for peer, end in other.items())
