"""Replaces the key of running members in three steps: accept the new, use it, drop the old.

Keys travel in the key file only, never by gossip, where a thief of the old key would read them.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from pathlib import Path

from coordq.base.wording import join_names
from coordq.coordination.gossip.keyring import Keyring, read_keyring, write_keyring
from coordq.coordination.gossip.local_member import LocalMember
from coordq.errors import Conflict, InvalidSetting, WaitTimeout


def rotate_key(member: LocalMember, *, timeout_s: float, on_step: Callable[[str], None]) -> None:
    """Begins or continues a rotation. A step is taken when all live members have the one before.

    Raises WaitTimeout if some have not after `timeout_s`, Conflict, and InvalidSetting.
    """
    file = member.key_file
    if file is None:
        raise InvalidSetting(
            "A key in COORDQ_GOSSIP_KEY cannot change while members run. Put it into a file, and "
            "start them with COORDQ_GOSSIP_KEY_FILE."
        )
    keyring = read_keyring(file)
    _wait_for_members(member, timeout_s, "run this command again")
    while True:
        keyring = _advance(file, keyring)
        step = "1 of 3, accept the new key" if keyring.next else "2 of 3, send with the new key"
        step = step if keyring.rotating else "3 of 3, drop the old key"
        on_step(f"step {step}: waiting until all members have read {file}")
        then = "run this command again" if keyring.rotating else "the rotation is complete"
        _wait_for_members(member, timeout_s, then)
        if not keyring.rotating:
            return


def _advance(file: Path, keyring: Keyring) -> Keyring:
    """Writes the next step, unless the file has changed."""
    try:
        folder = os.open(file.resolve().parent, os.O_RDONLY)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX)
            if read_keyring(file) != keyring:
                raise Conflict(f"Somebody else has changed {file}. Run one rotation at a time.")
            write_keyring(file, advanced := keyring.advance())
        finally:
            os.close(folder)
    except OSError as error:
        raise InvalidSetting(
            f"{file} cannot be replaced: {error.strerror}. Rotate a copy that you may write."
        ) from error
    return advanced


def _wait_for_members(member: LocalMember, timeout_s: float, then: str) -> None:
    member.reload_keys()
    wanted = member.node.key_ids()
    _, behind = member.query(timeout_s, accept=lambda report: report.key_ids == wanted)
    if names := [one.name for one in behind]:
        raise WaitTimeout(
            f"Not all members have confirmed the keys of {member.key_file}: {join_names(names)}. "
            f"Gossip goes on. Copy the file to their COORDQ_GOSSIP_KEY_FILE; then {then}.",
            members=names,
        )
