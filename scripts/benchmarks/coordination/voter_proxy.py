"""A TCP proxy in front of a voter, which cuts links and loses replies, whatever the protocol.

A cut link stays open and passes nothing. What was sent meanwhile arrives after the heal, even if
its sender has given up, as on a network.
"""

from __future__ import annotations

import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Self

from benchmarks.coordination.ports import HOST
from coordq.base.background_tasks import BackgroundTasks

CHUNK_BYTES: Final = 256 * 1024
HEAD_BYTES: Final = 4096


@dataclass(slots=True, eq=False)
class _ProxiedLink:
    client: socket.socket
    server: socket.socket
    head: bytes = b""
    """The beginning of the latest HTTP request, which names the etcd member that sent it."""
    loses_reply: bool = False

    def shut_down(self) -> None:
        for end in (self.client, self.server):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


class VoterProxy:
    """Forwards a loopback port to another one, with two threads for each connection."""

    def __init__(self, port: int, target: int) -> None:
        self.lost_replies = 0
        self.reply_delay_s = self.reply_s_per_byte = 0.0
        self.requests: list[bytes] | None = None
        """Set it to a list to record what clients send."""
        self._port = port
        self._target = target
        self._cuts: set[bytes] = set()
        self._lose_match = b""
        self._lose_left = 0
        self._then_any = False
        self._links: dict[_ProxiedLink, threading.Thread] = {}
        self._closed = False
        self._changed = threading.Condition()
        self._listener = socket.create_server((HOST, port))
        self._acceptor = BackgroundTasks.start_thread(self._accept)

    def cut(self, sender: bytes = b"") -> None:
        """Cuts all links, or those whose HTTP headers contain `sender`."""
        with self._changed:
            self._cuts.add(sender)

    def heal(self, sender: bytes = b"") -> None:
        """Undoes the `cut` with the same argument."""
        with self._changed:
            self._cuts.discard(sender)
            self._changed.notify_all()

    def lose_replies(self, match: bytes = b"", *, times: int = 1, then_any: bool = False) -> None:
        """Breaks the link instead of passing on the reply, for the next requests with `match`.

        With `then_any`, only the first request needs to match.
        """
        with self._changed:
            self._lose_match = match
            self._lose_left = times
            self._then_any = then_any

    def _accept(self) -> None:
        while not self._closed:
            link = _ProxiedLink(self._listener.accept()[0], socket.socket())
            with self._changed:
                self._links[link] = BackgroundTasks.start_thread(self._serve, link)

    def _serve(self, link: _ProxiedLink) -> None:
        with link.client, link.server, suppress(OSError):
            link.server.connect((HOST, self._target))
            for end in (link.client, link.server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            replies = BackgroundTasks.start_thread(self._forward_replies, link)
            self._forward_requests(link)
            replies.join()
        with self._changed:
            del self._links[link]

    def _forward_requests(self, link: _ProxiedLink) -> None:
        with suppress(OSError):
            while data := link.client.recv(CHUNK_BYTES):
                if data.startswith((b"GET ", b"POST ")):
                    link.head = data[:HEAD_BYTES]
                with self._changed:
                    if self.requests is not None:
                        self.requests.append(data)
                    if self._lose_left and self._lose_match in data:
                        self._lose_left -= 1
                        self._lose_match = b"" if self._then_any else self._lose_match
                        link.loses_reply = True
                self._wait_while_cut(link)
                link.server.sendall(data)
        link.shut_down()

    def _forward_replies(self, link: _ProxiedLink) -> None:
        with suppress(OSError):
            while data := link.server.recv(CHUNK_BYTES):
                if link.loses_reply:
                    self.lost_replies += 1
                    break
                time.sleep(self.reply_delay_s + len(data) * self.reply_s_per_byte)
                self._wait_while_cut(link)
                link.client.sendall(data)
        link.shut_down()

    def _wait_while_cut(self, link: _ProxiedLink) -> None:
        with self._changed:
            while not self._closed and any(sender in link.head for sender in self._cuts):
                self._changed.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        socket.create_connection((HOST, self._port)).close()  # ends the wait in accept()
        self._acceptor.join()
        self._listener.close()
        for link, thread in self._links.copy().items():
            link.shut_down()
            thread.join()
