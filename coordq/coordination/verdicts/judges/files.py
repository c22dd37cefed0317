"""The files of judges and their operator: private keys, and signed lists of judges."""

from __future__ import annotations

import os
import re
import secrets
import stat
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from coordq.base.file_reader import read_text
from coordq.coordination.verdicts.protocol.judge_list import JudgeList, invalid_list
from coordq.coordination.verdicts.protocol.signing_key import SEED_BYTES, SigningKey, invalid_key
from coordq.errors import InvalidInput, NotFound

_KEY_PREFIX: Final = "coordq-ed25519-private-key:"
"""This prefix prevents a private key from being mistaken for a public key."""


def create_key(path: str | Path) -> SigningKey:
    """Writes a private key with mode 0600.

    Raises InvalidInput (invalid-signing-key) if the file exists or cannot be written.
    """
    seed = secrets.token_bytes(SEED_BYTES)
    key = SigningKey(seed)
    try:
        _write(path, (_KEY_PREFIX + seed.hex()).encode(), mode=0o600, put=os.link)
    except OSError as error:
        raise invalid_key(
            f"No key was written to {path}: {error.strerror}. Name a new file."
        ) from error
    return key


def read_key(path: str | Path) -> SigningKey:
    """Reads a private key.

    Raises InvalidInput (invalid-signing-key) if the file is invalid or open to other users.
    """
    if _KEY_PREFIX in str(path):
        raise invalid_key("A private key was given in place of a path. Name its file.")
    try:
        with Path(path).expanduser().open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            match = re.fullmatch(_KEY_PREFIX + r"([0-9a-f]{64})", read_text(file).strip())
    except OSError as error:
        raise invalid_key(
            f"The key {path} cannot be read: {error.strerror}. `coordq judges key` makes one."
        ) from error
    except ValueError:
        match = None
    if match is None:
        raise invalid_key(f"{path} is not a private key. `coordq judges key` makes one.")
    if mode & 0o077:
        raise invalid_key(f"Other users have access to the key {path}. Run: chmod 600 {path}")
    return SigningKey(bytes.fromhex(match[1]))


def read_judge_list(path: str | Path, operator_public_key: str | None = None) -> JudgeList:
    """Reads a signed list, see `JudgeList.decode`.

    Raises NotFound (judge-not-found) and InvalidInput (invalid-judge-list).
    """
    try:
        text = read_text(Path(path).expanduser())
    except ValueError as error:
        if isinstance(error.__cause__, FileNotFoundError):
            raise NotFound(
                f"There is no list of judges at {path}. `coordq judges create` makes one.",
                code="judge-not-found",
            ) from error
        raise invalid_list(f"The list of judges {path}: {error}.") from error
    return JudgeList.decode(text.encode(), operator_public_key)


def write_judge_list(path: str | Path, judge_list: JudgeList) -> None:
    """Replaces the file atomically and durably. Raises InvalidInput (invalid-judge-list)."""
    try:
        _write(path, judge_list.encode(), mode=0o644, put=os.replace)
    except OSError as error:
        raise _not_written(path, error) from error


def change_judge_list(
    path: str | Path, change: Callable[[JudgeList | None], JudgeList]
) -> JudgeList:
    """Reads, changes and writes a list under a lock, so that no version is written twice."""
    import fcntl

    target = Path(path).expanduser().resolve()
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with Path(f"{target}.lock").open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            changed = change(read_judge_list(target) if target.exists() else None)
            write_judge_list(target, changed)
    except OSError as error:
        raise _not_written(path, error) from error
    return changed


def _not_written(path: str | Path, error: OSError) -> InvalidInput:
    return invalid_list(
        f"The list of judges was not written to {path}: {error.strerror}. Name another file."
    )


def _write(path: str | Path, line: bytes, *, mode: int, put: Callable[[str, Path], None]) -> None:
    """Writes a temporary file and puts it in place, so that a crash leaves no partial file.

    `put` is `os.replace` to overwrite an existing file, or `os.link` to fail if there is one.
    """
    target = Path(path).expanduser()
    target.parent.mkdir(parents=True, exist_ok=True)
    descriptor, temporary = tempfile.mkstemp(dir=target.parent, prefix=".coordq-")
    try:
        with os.fdopen(descriptor, "wb") as file:
            os.fchmod(descriptor, mode)
            file.write(line + b"\n")
            file.flush()
            os.fsync(descriptor)
        put(temporary, target)
    finally:
        Path(temporary).unlink(missing_ok=True)
    folder = os.open(target.parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
