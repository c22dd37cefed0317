"""Checks and repairs the embedded server's append-only file (AOF).

After a power loss, the file can end in zero bytes, because its new length reached the disk but its
new content did not. Redis can load a file whose last command is merely cut off, but rejects a file
that ends in zeros. coordq does the repair itself, because the server that pip installs comes
without Redis's repair tool.
"""

from __future__ import annotations

import logging
import os
import re
import shlex
import shutil
import tempfile
from pathlib import Path
from typing import BinaryIO, Final

from coordq.engine.embedded import data_dir

_BLOCK_BYTES: Final = 65_536
_LINE_BYTES_MAX: Final = 32
# Matches a line of the manifest such as "file appendonly.aof.1.incr.aof seq 1 type i".
_INCREMENTAL_FILE: Final = re.compile(r"^file ([\w.]+) seq \d+ type i\b", re.MULTILINE)
_log = logging.getLogger("coordq")


def cut_trailing_zeros(directory: Path) -> None:
    """Backs up the append-only file and removes its trailing zero bytes, if it has any.

    Call this before starting the server. Waiting for Redis to report damage is not enough, because
    Redis may silently load the zeros as part of the last value.
    """
    path = _current_file(directory)
    if path is None:
        return
    with path.open("r+b") as file:
        size = file.seek(0, os.SEEK_END)
        content_size = _size_without_zeros(file, size)
        if content_size == size:
            return
        copy = _keep_copy(file, directory)
        (directory / data_dir.LAST_LOSS).touch()
        file.truncate(content_size)
        os.fsync(file.fileno())
    _log.warning(
        "the embedded server's file %s ended in %d zero bytes, as after a power loss. They were "
        "cut off, and the last writes before the failure may be lost. A copy of the damaged file "
        "is kept until you delete it: %s",
        path,
        size - content_size,
        copy,
    )


def describe_damage(directory: Path, python: str) -> str | None:
    """Returns where the file is damaged and how to recover, or None if no damage is found.

    Recovering means truncating the file at the damage, which discards all later writes. That
    decision is left to the user.

    Args:
        python: The interpreter to name in the command that cuts the file.
    """
    path = _current_file(directory)
    offset = None if path is None else _first_damaged_command(path)
    if path is None or offset is None:
        return None
    program = f"import os, sys; os.truncate(sys.argv[1], {offset})"
    copy = shlex.join(["cp", str(path), str(directory / f"damaged-at-{offset}")])
    cut = shlex.join([python, "-c", program, str(path)])
    return (
        f"{path} is damaged after {offset:,} of its {path.stat().st_size:,} bytes, and was not "
        "repaired. Restore a backup of the directory. Or keep the writes before the damage, and "
        f"give up all later ones, with `{copy} && {cut}`."
    )


def _current_file(directory: Path) -> Path | None:
    """Returns the file that was appended to last, according to Redis's manifest."""
    folder = directory / data_dir.MULTI_PART
    try:
        manifest = (folder / "appendonly.aof.manifest").read_text(errors="replace")
    except FileNotFoundError:
        return None
    paths = [folder / name for name in _INCREMENTAL_FILE.findall(manifest)]
    return paths[-1] if paths and paths[-1].is_file() else None


def _size_without_zeros(file: BinaryIO, size: int) -> int:
    """Returns the size of the file without its trailing zero bytes.

    These bytes never belong to a complete command, because a command ends in CRLF.
    """
    end = size
    while end > 0:
        start = file.seek(max(0, end - _BLOCK_BYTES))
        content = file.read(end - start).rstrip(b"\0")
        if content:
            return start + len(content)
        end = start
    return 0


def _keep_copy(file: BinaryIO, directory: Path) -> Path:
    descriptor, name = tempfile.mkstemp(prefix="damaged-", dir=directory)
    try:
        with os.fdopen(descriptor, "wb") as copy:
            file.seek(0)
            shutil.copyfileobj(file, copy)
            copy.flush()
            os.fsync(descriptor)
    except OSError:
        Path(name).unlink()  # Delete the partial copy, since the disk may be full.
        raise
    return Path(name)


def _first_damaged_command(path: Path) -> int | None:
    """Returns the offset of the first command that is malformed, and not merely cut off."""
    with path.open("rb") as file:
        while True:
            offset = file.tell()
            try:
                _skip_command(file)
            except EOFError:
                return None
            except ValueError:
                return offset


def _skip_command(file: BinaryIO) -> None:
    """Skips one RESP command: a `*<count>` line, then `$<length>` and a value for each argument."""
    count = int(_read_line(file, rb"\*[1-9]\d*")[1:])
    for _ in range(count):
        length = int(_read_line(file, rb"\$\d{1,10}")[1:])
        file.seek(length, os.SEEK_CUR)
        _read_line(file, b"")


def _read_line(file: BinaryIO, pattern: bytes) -> bytes:
    line = file.readline(_LINE_BYTES_MAX)
    if re.fullmatch(pattern + b"\r\n", line):
        return line
    is_cut_off = re.fullmatch(rb"[*$]?\d*\r?", line) and not file.read(1)
    raise EOFError if is_cut_off else ValueError
