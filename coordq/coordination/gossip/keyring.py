"""Reads the gossip keys from COORDQ_GOSSIP_KEY_FILE, falling back to COORDQ_GOSSIP_KEY.

The file or variable starts with the encryption key. During a rotation, that key is followed by
`next:KEY` or `previous:KEY`, which is used only for decryption. The content therefore shows which
phase a rotation is in.
"""

from __future__ import annotations

import base64
import os
import re
import secrets
import stat
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from coordq.base import settings
from coordq.base.file_reader import read_text
from coordq.errors import InvalidSetting

KEY_BYTES: Final = 32
_KEY: Final = r"([A-Za-z0-9+/]{43}=)"
_KEYRING: Final = re.compile(rf"{_KEY}(?:\s+next:{_KEY}|\s+previous:{_KEY})?")


@dataclass(frozen=True, slots=True, repr=False)
class Keyring:
    """The keys of a member, in base64."""

    current: str
    next: str = ""
    previous: str = ""

    @property
    def keys(self) -> list[bytes]:
        """All keys, starting with the key used for encryption."""
        encoded = filter(None, (self.current, self.next, self.previous))
        return list(dict.fromkeys(map(base64.b64decode, encoded)))

    @property
    def rotating(self) -> bool:
        """Whether a rotation has begun and not ended."""
        return bool(self.next or self.previous)

    def advance(self) -> Keyring:
        """Returns the keyring for the next phase of a key rotation.

        Members that are one phase apart can still decrypt each other's messages.
        """
        if self.next:
            return Keyring(self.next, previous=self.current)
        if self.previous:
            return Keyring(self.current)
        return Keyring(self.current, next=new_key())


def new_key() -> str:
    """Returns a random key in base64."""
    return base64.b64encode(secrets.token_bytes(KEY_BYTES)).decode()


def key_file() -> Path | None:
    """Returns the file with the keys, if one is set."""
    name = settings.get("GOSSIP_KEY_FILE")
    return Path(name).expanduser().absolute() if name else None


def read_keyring(file: Path | None) -> Keyring:
    """Returns the keys in `file`, or in COORDQ_GOSSIP_KEY if `file` is None.

    Raises InvalidSetting.
    """
    try:
        text = read_text(file) if file else settings.get("GOSSIP_KEY")
    except ValueError as error:
        # Omit the path, in case a secret key was set there by mistake.
        raise InvalidSetting(f"The file in COORDQ_GOSSIP_KEY_FILE: {error}.") from None
    if text is None:
        raise InvalidSetting(
            "Gossip needs a key: make one with `coordq fleet gossip key`, and give it to all "
            "members in COORDQ_GOSSIP_KEY, or in the file that COORDQ_GOSSIP_KEY_FILE names."
        )
    if not (match := _KEYRING.fullmatch(text.strip())):
        raise InvalidSetting(
            f"{file or 'COORDQ_GOSSIP_KEY'} holds no gossip key, which is {KEY_BYTES} bytes in "
            "base64. Make one with `coordq fleet gossip key`."
        )
    return Keyring(*match.groups(""))


def write_keyring(file: Path, keyring: Keyring) -> None:
    """Replaces the file atomically, with the same owner and mode. Raises OSError."""
    file = file.resolve()
    before = file.stat()
    lines = {"": keyring.current, "next:": keyring.next, "previous:": keyring.previous}
    descriptor, name = tempfile.mkstemp(dir=file.parent)
    try:
        with os.fdopen(descriptor, "w") as new:
            os.fchown(descriptor, before.st_uid, before.st_gid)
            os.fchmod(descriptor, stat.S_IMODE(before.st_mode))
            new.writelines(f"{label}{key}\n" for label, key in lines.items() if key)
            new.flush()
            os.fsync(descriptor)
        Path(name).replace(file)
    finally:
        Path(name).unlink(missing_ok=True)
