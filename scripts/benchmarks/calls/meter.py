"""A proxy that passes one command at a time to Redis, and records what each one costs."""

from __future__ import annotations

import re
import select
import socket
import socketserver
import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from statistics import median_low
from typing import Any, Final, NamedTuple

import hiredis

from benchmarks.redis_server import BenchmarkServer
from coordq.engine import scripts
from coordq.engine.wire import pack

_BLOCKING: Final = frozenset({b"BZPOPMIN", b"BLPOP", b"BRPOP", b"BLMOVE", b"WAIT"})
_STATS = pack(("INFO", "stats"))
_CPU = pack(("INFO", "cpu"))
_COUNTING: Final = """
local items, bytes, real = 0, 0, redis
local function count(reply)
  items = items + 1
  if type(reply) == 'string' then bytes = bytes + #reply end
  if type(reply) == 'table' then for _, one in ipairs(reply) do count(one) end end
  return reply
end
local redis = setmetatable({
  call = function(...) return count(real.call(...)) end,
  pcall = function(...) return count(real.pcall(...)) end,
}, { __index = real })
local reply = (function() %s end)()
real.call('SET', 'counted', items .. ' ' .. bytes)
return reply
"""


class CallCost(NamedTuple):
    """One call of a script or of a plain command."""

    ms: float
    """CPU time of Redis's main thread."""
    name: str
    operation: str
    work: int
    """Commands. A counting meter adds the elements of their replies."""
    size: int
    """Bytes of the request and the reply. A counting meter adds those that the script reads."""


class CallMeter(socketserver.ThreadingTCPServer):
    """Serves clients at `url` while a `with` block lasts. Commands that block are not recorded.

    counting: scripts are wrapped in code that counts what they read, which spoils their times.
    """

    daemon_threads = True
    request_queue_size = 256

    def __init__(self, server: BenchmarkServer, *, counting: bool = False) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.url = f"redis://127.0.0.1:{self.server_address[1]}/0"
        self.calls: list[CallCost] = []
        self.operation: Callable[[], str] = str
        """Says what causes the calls at the moment."""
        self._server = server
        self._counting = counting
        self._turn = threading.Lock()
        self._scripts: dict[bytes, tuple[str, bytes]] = {}
        for name in scripts.names():
            self.load(name, scripts.load(name).source)
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def load(self, name: str, source: str) -> bytes:
        """Loads a script whose calls are recorded under this name, and returns its digest."""
        sha: bytes = self._server.raw.command("SCRIPT", "LOAD", source)
        sent = _COUNTING % source if self._counting else source
        self._scripts[sha] = name, self._server.raw.command("SCRIPT", "LOAD", sent)
        return sha

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serves one connection until either side closes it."""
        commands = hiredis.Reader()
        request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError), socket.create_connection(("127.0.0.1", self._server.port)) as redis:
            redis.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := request.recv(2**20):
                commands.feed(data)
                while (words := commands.gets()) is not False:
                    if words[0] in _BLOCKING or (words[0] == b"XREAD" and b"BLOCK" in words):
                        redis.sendall(pack(tuple(words)))
                        if not _wait_for_reply(redis, request):
                            return
                        request.sendall(_receive(redis, 1)[1])
                    else:
                        request.sendall(self._measure(redis, words))

    def _measure(self, redis: socket.socket, words: list[bytes]) -> bytes:
        """Sends a command between two readings of the counters, and returns its reply."""
        name = words[0].decode()
        if name == "EVALSHA":
            name, words[1] = self._scripts[words[1]]
        command = pack(tuple(words))
        last = pack(("GETDEL", "counted"))
        with self._turn:
            operation = self.operation()
            redis.sendall(_STATS + _CPU + command + _CPU + _STATS + last)
            (stats, cpu, value, cpu_after, stats_after, counted), raw = _receive(redis, 6)
        end = _bulk_size(cpu_after) + _bulk_size(stats_after) + _bulk_size(counted)
        reply = raw[_bulk_size(stats) + _bulk_size(cpu) : -end]
        work = _commands(stats_after) - _commands(stats) - 3
        size = len(command) + len(reply)
        if self._counting:
            items, read = (counted or b"0 0").split()
            work = int(items) or _elements(value)
            size = size + int(read)
        self.calls.append(CallCost(_cpu_ms(cpu_after) - _cpu_ms(cpu), name, operation, work, size))
        return reply


def _wait_for_reply(redis: socket.socket, client: socket.socket) -> bool:
    """False if the client has left meanwhile: its command must not take another's wake-up."""
    return redis in select.select([redis, client], [], [])[0] or bool(
        client.recv(1, socket.MSG_PEEK)
    )


def _receive(redis: socket.socket, amount: int) -> tuple[list[Any], bytes]:
    """So many replies, parsed and as they came."""
    reader = hiredis.Reader()
    replies = list[Any]()
    parts = list[bytes]()
    while len(replies) < amount:
        if (reply := reader.gets()) is not False:
            replies.append(reply)
        elif data := redis.recv(2**20):
            parts.append(data)
            reader.feed(data)
        else:
            raise ConnectionResetError
    return replies, b"".join(parts)


def _bulk_size(text: bytes | None) -> int:
    return len(b"$-1\r\n") if text is None else len(b"$%d\r\n\r\n" % len(text)) + len(text)


def _elements(reply: Any) -> int:
    return 1 + sum(map(_elements, reply)) if isinstance(reply, list) else 1


def _commands(stats: bytes) -> int:
    return int(stats.partition(b"total_commands_processed:")[2].split(maxsplit=1)[0])


def _cpu_ms(info: bytes) -> float:
    """Only Linux has the clock of the main thread; elsewhere it is that of the process."""
    seconds = re.findall(rb"_main_thread:([\d.]+)", info) or re.findall(rb":([\d.]+)", info)[:2]
    return sum(map(float, seconds)) * 1000


def longest_calls(calls: list[CallCost]) -> dict[str, CallCost]:
    """The longest call of each name, without the outliers of Lua's garbage collector.

    Calls of one operation whose commands and bytes are alike, within a factor of 1.4, count as
    repeats of each other, and their median stands for them.
    """
    repeats = defaultdict(list)
    for call in calls:
        alike = (call.work**2).bit_length(), (call.size**2).bit_length()
        repeats[call.name, call.operation, alike].append(call)
    return {call.name: call for call in sorted(map(median_low, repeats.values()))}
