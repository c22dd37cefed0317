"""The stored form of a whole plan: one line for each item, which is parsed when it is used."""

from __future__ import annotations

import zlib
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Final

from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import check_shape, reading
from coordq.coordination.plans.crdt.edits import is_json, to_json
from coordq.coordination.plans.model import PlanConflict

_UNPACKED_MAX: Final = 512 * 1024 * 1024
_HEADER: Final = {
    "generation": int,
    "at_ms": int,
    "digest": str,
    "writers": {str: [int]},
    "forgotten": int,
    "readers": [str],
    "names": str,
    "conflicts": [
        dict.fromkeys(("id", "kind", "item", "field", "kept_by", "lost_by", "other"), str)
        | {"at_ms": int}
    ],
}


@dataclass(frozen=True, slots=True)
class PlanSnapshot:
    """The state of a plan when it was compacted. The defaults describe an empty plan."""

    id: bytes = b""
    """A hash of the stored form."""
    generation: int = 0
    at_ms: int = 0
    digest: int = 0
    writers: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Maps each writer to (its last edit's number, the generation in which that edit arrived)."""
    forgotten: int = -1
    """The last generation in which any writer dropped from `writers` made an edit.

    Snapshots drop long-inactive writers. A writer that has made an edit after this generation is
    always listed. -1 means that no writer has been dropped.
    """
    readers: list[str] = field(default_factory=list)
    """The IDs of the items that declare which values they are based on.

    See `reads` in `PlanItem.update`.
    """
    conflicts: list[PlanConflict] = field(default_factory=list)
    lines: dict[str, bytes] = field(default_factory=dict)
    order: bytes = b""
    """The causal order of trimmed edits; see `edit_order.py`."""
    texts: bytes = b""

    def pack(self) -> bytes:
        """Serializes and compresses the snapshot. zlib adds a checksum."""
        header = {
            "generation": self.generation,
            "at_ms": self.at_ms,
            "digest": f"{self.digest:x}",
            "writers": self.writers,
            "forgotten": self.forgotten,
            "readers": self.readers,
            "names": " ".join(self.lines),
            "conflicts": [conflict.to_json() for conflict in self.conflicts],
        }
        parts = [to_json(header).encode(), *self.lines.values(), self.order, self.texts]
        return zlib.compress(b"\n".join(parts), 3)


def read_snapshot(data: bytes | None) -> PlanSnapshot:
    """Parses the output of `pack`. Empty data gives an empty plan. Raises UnrecognizedData."""
    with reading("The snapshot of a plan", "Restore it, or delete the plan."):
        return _unpack(data) if data else PlanSnapshot()


def _unpack(data: bytes) -> PlanSnapshot:
    stream = zlib.decompressobj()
    whole = stream.decompress(data, _UNPACKED_MAX)
    header = check_shape(read_json(whole[: whole.index(b"\n")]), _HEADER)
    if not stream.eof or not is_json(header, 64):
        raise ValueError("it is incomplete, too large or not valid JSON")
    names = header["names"].split()
    _, *lines, order, texts = whole.split(b"\n", len(names) + 2)
    return PlanSnapshot(
        id=blake2b(data, digest_size=16).digest(),
        generation=header["generation"],
        at_ms=header["at_ms"],
        digest=int(header["digest"], 16),
        writers={writer: (number, last) for writer, (number, last) in header["writers"].items()},
        forgotten=header["forgotten"],
        readers=header["readers"],
        conflicts=[PlanConflict(**fields) for fields in header["conflicts"]],
        lines=dict(zip(names, lines, strict=True)),
        order=order,
        texts=texts,
    )
