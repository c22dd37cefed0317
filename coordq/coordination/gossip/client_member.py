"""The gossip member of a client: it joins when it is first needed, and again after a fork."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping
from typing import Final

from coordq.coordination.gossip.local_member import LocalMember
from coordq.errors import ClientClosed, InvalidOption

RESERVED_METADATA: Final = ("kind", "redis")


class ClientMember:
    """Holds at most one member for each process. Calls block; threads may share it."""

    def __init__(self, join: Callable[[], LocalMember]) -> None:
        self._join = join
        self._closed = False
        self._members: dict[int, LocalMember] = {}
        self._locks: dict[int, threading.Lock] = {}
        """By process: after a fork nobody would release the parent's."""

    @property
    def joined(self) -> LocalMember | None:
        """The member of this process, if it has joined."""
        return self._members.get(os.getpid())

    def join(self) -> LocalMember:
        """Joins, unless another thread has. Raises GossipUnreachable and InvalidSetting."""
        with self._locks.setdefault(os.getpid(), threading.Lock()):
            if self._closed:
                raise ClientClosed("This client is closed. Connect again.")
            if self.joined is None:
                self._members[os.getpid()] = self._join()
            return self._members[os.getpid()]

    def close(self) -> None:
        """Leaves, also if a thread is joining just now."""
        with self._locks.setdefault(os.getpid(), threading.Lock()):
            self._closed = True
            if (member := self._members.pop(os.getpid(), None)) is not None:
                member.close()


def check_metadata(changes: Mapping[str, object]) -> None:
    """Raises InvalidOption for metadata that an application may not set."""
    for key, value in changes.items():
        if not key or not key.isprintable() or key in RESERVED_METADATA:
            raise InvalidOption(
                f"{key!r} cannot be set as gossip metadata: choose a printable key other than "
                f"{' and '.join(RESERVED_METADATA)}.",
                option=key,
            )
        if value is not None and not (isinstance(value, str) and value.isprintable()):
            raise InvalidOption(
                f"{key}={value!r:.60}: gossip metadata is printable text, or None to remove it.",
                option=key,
            )
