"""The changes to a workspace, and their encoding in `ChangeSet["data"]`."""

from __future__ import annotations

import base64
import io
import json
import stat
import zlib
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from coordq.base.json_fields import read_json
from coordq.base.masking import MASK, mask_texts
from coordq.work.values.blob_reference import VALUE_MAX

CONTENT_MAX: Final = 45 * 1024 * 1024
"""The most bytes of files in one change set. As base64, they fit into one value of a blob store."""
STORED_KINDS: Final = frozenset({stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK})
_COMPRESSION_LEVEL: Final = 3


class Change(NamedTuple):
    """The new state of one file, folder or link. The default value stands for a deletion."""

    mode: int = 0
    """The kind and the permissions, as in `os.stat`."""
    modified_ns: int = 0
    is_existing_folder: bool = False
    """Whether this is a folder of which only the mode or the modification time has changed."""
    content: bytes = b""
    """The bytes of a file, or the target of a link."""


Changes = dict[str, Change]
"""Changes by their paths, which are relative to the workspace."""


def dump_changes(changes: Changes) -> bytes:
    """Returns base64 of the compressed changes: one line that lists them, and then the contents."""
    listing = [
        [path, change.mode, change.modified_ns, change.is_existing_folder, len(change.content)]
        for path, change in changes.items()
    ]
    # Unlike pydantic's JSON, that of the standard library keeps names that are not valid UTF-8.
    parts = [json.dumps(listing).encode(), b"\n", *(one.content for one in changes.values())]
    return base64.b64encode(zlib.compress(b"".join(parts), _COMPRESSION_LEVEL))


def load_changes(data: bytes) -> Changes:
    """Reverses `dump_changes`, without trusting the data. Raises one of READ_ERRORS."""
    decompressor = zlib.decompressobj()
    try:
        stream = io.BytesIO(decompressor.decompress(base64.b64decode(data), 2 * VALUE_MAX))
    except zlib.error as error:
        raise ValueError(f"the stored files cannot be decompressed: {error}") from None
    if not decompressor.eof:
        raise ValueError("the stored files are incomplete or too large")
    changes = {}
    for path, mode, modified_ns, is_existing_folder, size in read_json(stream.readline()):
        if {"", ".", ".."} & set(path.split("/")):
            raise ValueError(f"the stored path {path!r} leads out of the workspace")
        kinds = {stat.S_IFDIR} if is_existing_folder else STORED_KINDS
        if mode and stat.S_IFMT(mode) not in kinds:
            raise ValueError(f"the stored path {path!r} is not a file, a folder or a link")
        changes[path] = Change(mode, modified_ns, is_existing_folder, stream.read(size))
    return changes


def mask_changes(data: str, secrets: Collection[str]) -> str:
    """Returns encoded changes in which the secrets are masked, in names and in contents."""
    changes = load_changes(data.encode())
    masked = {}
    for path, change in changes.items():
        content = change.content
        for secret in secrets:
            content = content.replace(secret.encode(errors="surrogatepass"), MASK.encode())
        masked[mask_texts(path, secrets)] = change._replace(content=content)
    return data if masked == changes else dump_changes(masked).decode()


def largest_path(sizes: Mapping[str, int]) -> str:
    """Returns the file or folder to blame for the total size of some files.

    That is the innermost one with more than half of the bytes, or else the largest one.
    """
    totals: Counter[str] = Counter()
    for path, size in sizes.items():
        parts = path.split("/")
        for depth in range(len(parts)):
            totals["/".join(parts[: depth + 1])] += size
    half = sum(sizes.values()) / 2
    dominant = [path for path, total in totals.items() if total > half]
    return max(dominant, key=len) if dominant else totals.most_common(1)[0][0]
