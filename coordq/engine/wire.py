"""Encodes requests, reads replies, and lists the options of connections.

redis-py's command handling accounts for a third of the time of a call to a local Redis. Nearly
every request is an EVALSHA, so coordq encodes requests itself (with hiredis, in C) and uses
only the connections of redis-py, which connect, log in and parse replies.
"""

from __future__ import annotations

import os
import socket
from dataclasses import dataclass, field
from typing import Any, Final

from hiredis import pack_command

from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine import dry_run, keys, scripts
from coordq.engine.call import Argument, Call
from coordq.errors import CoordqError, InvalidArguments, UnrecognizedData

CONNECT_TIMEOUT_S: Final = 3.0
REPLY_TIMEOUT_S: Final = 10.0
"""How long to wait for a reply before a connection counts as broken. No script takes this long."""
REFUSAL_PAUSE_S: Final = 5.0
"""How long a pool avoids opening connections after Redis has reported `maxclients`."""
KEEPALIVE_IDLE_S: Final = 5
KEEPALIVE_EVERY_S: Final = 2
KEEPALIVE_TRIES: Final = 3
"""The number of TCP keepalive probes.

A dead host is detected in 11 seconds: 5 idle seconds, then 3 probes of 2 seconds each.
"""
UNACKNOWLEDGED_MS: Final = 8000
"""How long sent data may remain without a TCP acknowledgement."""
_NUMBER_TYPES: Final = frozenset({int, float, bool})


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The transport and the redis-py connection options for one server."""

    kind: str
    """The transport: tcp, ssl or unix."""
    options: dict[str, Any]


@dataclass(slots=True)
class Greeting:
    """Read-only requests that are sent along with a new connection's handshake.

    The connection stores their replies in `replies`.
    """

    requests: list[bytes] = field(default_factory=list)
    replies: list[Any] = field(default_factory=list)
    """The replies to `requests`. Error replies are included as exception objects."""
    sent_ms: int = 0


class CommandEncoder:
    """Encodes the calls of one namespace."""

    __slots__ = ("_shards", "_starts", "namespace")

    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        self.expect_shards(None)

    def expect_shards(self, shards: int | None) -> None:
        """Sets the shard count that scripts verify against Redis. None disables the check."""
        self._shards = shards
        self._starts: dict[tuple[str, int], tuple[Any, ...]] = {}

    def _command_start(self, script: str, shard: int) -> tuple[Any, ...]:
        """Returns the cached start of an EVALSHA command, up to the script's arguments."""
        starts = self._starts
        start = starts.get((script, shard))
        if start is None:
            loaded = scripts.load(script)
            root = keys.root(self.namespace, shard)
            # Pass the shard's key prefix as KEYS[1], from which scripts build all key names. The
            # prefix contains the hash tag, so a Cluster routes the script correctly.
            script_keys = [root]
            if loaded.checks_layout and self._shards is not None:
                # Pass our shard count as an extra key, so that lua/lib/layout.lua can verify the
                # count.
                script_keys.append(f"{root}{self._shards}")
            start = ("EVALSHA", loaded.sha, len(script_keys), *script_keys)
            starts[script, shard] = start
        return start

    def pack(self, call: Call[Any]) -> bytes:
        """Encodes `call` as an EVALSHA. Raises InvalidArguments for invalid Unicode."""
        return pack(self._command_start(call.script, call.shard) + _arguments(call))

    def pack_for_reserve(self, call: Call[Any]) -> bytes:
        """Encodes `call` as an EVALSHA that may write past `maxmemory`; see lua/lib/reserve.lua."""
        command, sha, count, root, *others = self._command_start(call.script, call.shard)
        return pack((command, sha, count + 1, root, *others, root, *_arguments(call)))

    def pack_eval(self, call: Call[Any]) -> bytes:
        """Returns `call` as an EVAL, for a server that does not have the script."""
        loaded = scripts.load(call.script)
        loaded.check(len(call.args))
        _command, _sha, *count_and_keys = self._command_start(call.script, call.shard)
        return pack(("EVAL", loaded.source, *count_and_keys, *_arguments(call)))


def _arguments(call: Call[Any]) -> tuple[Argument, ...]:
    """Returns ARGV, plus a deduplication nonce for `@once` scripts; see lua/lib/receipt.lua."""
    if not scripts.load(call.script).runs_once:
        return call.args
    # A retry reuses the nonce, so that Redis returns the stored reply.
    call.nonce = call.nonce or os.urandom(12).hex()
    return (*call.args, call.nonce)


def pack(command: tuple[Argument, ...]) -> bytes:
    """Encodes a command as RESP. Raises InvalidArguments for invalid Unicode."""
    if run := dry_run.current():
        command = dry_run.read_only(run, command)
    # Format numbers here, because hiredis crashes if Ctrl-C interrupts its own number formatting.
    words = [repr(word) if type(word) in _NUMBER_TYPES else word for word in command]
    try:
        return pack_command(tuple(words))  # type: ignore[arg-type, no-any-return, unused-ignore]
    except UnicodeEncodeError as error:
        raise InvalidArguments(
            f"A string contains half a surrogate pair, which is not Unicode: {error}."
        ) from error


def _keepalive() -> dict[int, int]:
    """Returns the TCP keepalive options that this platform supports."""
    wanted = {
        "TCP_KEEPIDLE": KEEPALIVE_IDLE_S,
        "TCP_KEEPINTVL": KEEPALIVE_EVERY_S,
        "TCP_KEEPCNT": KEEPALIVE_TRIES,
        "TCP_USER_TIMEOUT": UNACKNOWLEDGED_MS,
    }
    return {getattr(socket, name): value for name, value in wanted.items() if hasattr(socket, name)}


def connection_options(endpoint: Endpoint, *, name: str, reply_timeout_s: float) -> dict[str, Any]:
    """Returns keyword arguments for a redis-py connection; the URL's options take precedence."""
    keepalive: dict[str, Any] = {}
    if endpoint.kind != "unix":
        keepalive = {"socket_keepalive": True, "socket_keepalive_options": _keepalive()}
    return {
        **keepalive,
        "protocol": 2,
        "socket_connect_timeout": CONNECT_TIMEOUT_S,
        "socket_timeout": reply_timeout_s,
        "client_name": name,
        **endpoint.options,
    }


def disable_client_info(connection: Any) -> None:
    """Stops a redis-py connection from sending CLIENT SETINFO, which Redis 7.0's ACLs never allow.

    No argument of the constructor does this in all versions of redis-py.
    """
    connection.driver_info = None
    connection.lib_name = None
    connection.lib_version = None


def limit_timeouts(options: dict[str, Any], longest_s: float) -> dict[str, Any]:
    """Returns the `connection_options`, with no timeout above `longest_s`."""
    names = ("socket_connect_timeout", "socket_timeout")
    return options | {name: min(options[name], longest_s) for name in names}


def read_reply[T](call: Call[T], reply: Any) -> T:
    """Converts a raw reply to the call's result. Raises UnrecognizedData if it is malformed."""
    # The call is complete, so clear its retry state. If the same `Call` object is run again, Redis
    # must execute it instead of deduplicating it.
    call.nonce = ""
    call.first_sent_at = None
    try:
        return call.read(reply) if call.raw else call.parse(reply)  # Saves the hot path a call.
    except CoordqError:
        raise
    except READ_ERRORS as error:
        raise UnrecognizedData(
            f"{call.script} found data that coordq did not write ({error!r:.200}). "
            "Delete that record, or use another namespace."
        ) from error
