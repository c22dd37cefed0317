"""Translates Redis's errors: repeat the call, find another server, or raise a coordq error."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, TypeGuard

from redis import exceptions

from coordq.engine import dry_run
from coordq.engine.acl import access_denied
from coordq.engine.redis_url import RedisURL
from coordq.errors import (
    CoordqError,
    InvalidInput,
    InvalidOption,
    ReadOnly,
    RedisAccessDenied,
    RedisFull,
    RedisUnreachable,
    SchemaMismatch,
    StaleEpoch,
    UnrecognizedData,
    WrongConsensusStore,
)

MOVED: Final = ("MOVED", "CLUSTERDOWN", "MASTERDOWN", "UNBLOCKED")
"""Error prefixes that mean the shard may have moved. The engine locates it again and retries."""
NOT_READY: Final = ("LOADING", "BUSY ", "TRYAGAIN")
"""Error prefixes that mean the server is temporarily unavailable. The engine retries."""
REPLACED: Final = "the sentinels now report a different master"
"""The error message for a reply from a server that is no longer the master."""
NO_WRITES: Final = ("READONLY", "NOREPLICAS", "MISCONF")
"""Error codes that mean the server rejects writes. They may appear in the middle of a message."""
NO_MEMORY: Final = ("OOM command not allowed", "DB capacity quota exceeded")
"""What Redis and Upstash say when they are full. It may appear in the middle of a message."""
LOGIN_REFUSED: Final = (
    "WRONGPASS",
    "NOAUTH",
    "invalid password",
    "AUTH <password> called without any password",
    "Client sent AUTH",
    "DENIED",
)
CONNECTION_ERRORS: Final = (exceptions.RedisError, OSError)
"""The errors that can be raised while locating or talking to Redis. `translate` accepts them."""
_LOST: Final = (
    OSError,
    exceptions.ConnectionError,
    exceptions.TimeoutError,
    exceptions.InvalidResponse,
)
_BAD_CERTIFICATE: Final = re.compile(r"\[SSL: \w*(CERTIFICATE|UNKNOWN_CA)")


class ConnectionLost(Exception):
    """A retryable failure, after which the call may or may not have taken effect. Internal."""

    def __init__(
        self, reason: str, *, moved: bool = True, refusal: CoordqError | None = None
    ) -> None:
        super().__init__(reason)
        self.moved = moved
        """Whether the shard may have moved to another Redis server."""
        self.refusal = refusal
        """A more specific error to raise instead of RedisUnreachable if all retries fail."""


class TooManyClients(ConnectionLost):
    """The server is at `maxclients`, but existing connections may still work. Internal."""


class CannotBlock(Exception):
    """Internal: a blocking command cannot get its own connection, as Redis accepts no more."""


class NoScriptError(Exception):
    """Internal: the server does not have the script."""


def _text_with_code(error: Exception) -> str:
    """Returns the message with its error code, which redis-py removes for some classes."""
    text = str(error)
    by_class = {
        exceptions.NoScriptError: "NOSCRIPT ",
        exceptions.ReadOnlyError: "READONLY ",
        exceptions.BusyLoadingError: "LOADING ",
        exceptions.OutOfMemoryError: "OOM ",
        exceptions.MovedError: "MOVED ",
        exceptions.AskError: "ASK ",
        exceptions.TryAgainError: "TRYAGAIN ",
        exceptions.ClusterDownError: "CLUSTERDOWN ",
        exceptions.MasterDownError: "MASTERDOWN ",
    }
    for kind, code in by_class.items():
        if isinstance(error, kind) and not text.startswith(code.strip()):
            return code + text
    return text


def translate(error: Exception, script: str, address: RedisURL | None = None) -> Exception:
    """Returns the error to raise in place of one of the `CONNECTION_ERRORS`.

    Args:
        script: The name of the script or command that failed.
        address: Supplies the namespace for advice. If it has a credential provider, a rejected
            login is retried, since the next credentials may be valid.
    """
    translated = _translate(error, script, address.namespace if address else "NAME")
    if address and address.has_rotating_login and is_refused_login(translated):
        return ConnectionLost(str(translated), moved=False, refusal=translated)
    return translated


def is_refused_login(error: Exception) -> TypeGuard[RedisAccessDenied]:
    """Returns whether a translated error says that the user or the password is wrong or missing."""
    return isinstance(error, RedisAccessDenied) and error.facts.get("refused") == "login"


@contextmanager
def ignore_refused_command() -> Iterator[None]:
    """Suppresses the error of a command that the server lacks, or does not allow.

    Managed services word this error differently, so any unrecognized error reply is suppressed.
    """
    try:
        yield
    except Exception as error:
        is_reply = isinstance(error, exceptions.ResponseError)
        known = translate(error, "a command") if is_reply else error
        if not isinstance(known, CoordqError):
            raise
        is_unknown_refusal = known.code == "script-error"
        is_denied_command = known.facts.get("refused") == "command"
        if not (is_unknown_refusal or is_denied_command):
            raise


def _translate(error: Exception, script: str, namespace: str) -> Exception:
    if _BAD_CERTIFICATE.search(str(error)):
        return RedisAccessDenied(
            f"TLS with Redis failed: {str(error).rstrip('.')}. Check the certificates of both "
            "sides, and ssl_ca_certs or ssl_context.",
            refused="certificate",
        )
    text = str(error).removeprefix("ERR ")
    if text.startswith("max number of clients"):
        return TooManyClients(text)
    denied = exceptions.AuthenticationError | exceptions.AuthorizationError
    if isinstance(error, denied) or text.startswith(LOGIN_REFUSED):
        return _login_refused(text)
    if isinstance(error, exceptions.NoPermissionError):
        return access_denied(text, script, namespace)
    if isinstance(error, _LOST):
        is_loading = isinstance(error, exceptions.BusyLoadingError)
        return ConnectionLost(text or type(error).__name__, moved=not is_loading)
    return _translate_reply(_text_with_code(error), script, namespace)


def _login_refused(text: str) -> RedisAccessDenied:
    return RedisAccessDenied(
        f"Redis refused the login: {text.rstrip('.')}. Check user and password.", refused="login"
    )


def _translate_reply(text: str, script: str, namespace: str) -> Exception:
    """Translates an error reply by its text, since redis-py has classes for only some errors."""
    if text.startswith("NOSCRIPT"):
        return NoScriptError()
    if text.startswith("NOLAYOUT"):
        return SchemaMismatch(f"Redis was emptied during {script}. Make the call again.")
    if text.startswith(MOVED):
        return ConnectionLost(text)
    if text.startswith("ASK"):
        return ConnectionLost(f"the hash slot is being moved to another node ({text})", moved=False)
    if text.startswith(NOT_READY):
        return ConnectionLost(text, moved=False)
    return _write_error(text, script) or _call_error(text, script, namespace)


def _read_only_error(text: str) -> ReadOnly:
    """Converts the error reply of a read-only fleet to a ReadOnly error.

    `text` has the form `STOPPED <kind> <since_ms> <who> <why>`.
    """
    kind, _, rest = text.removeprefix("STOPPED ").partition(" ")
    since_ms, _, rest = rest.partition(" ")
    who, _, reason = rest.partition(" ")
    role = {"operator": "operator ", "voters": ""}.get(kind, "its leader, ")
    set_by = f"set by {role}{who}"
    why = f": {reason}" if reason else ""
    return ReadOnly(
        f"The fleet is read-only, {set_by}{why}. Try again later, enqueue with force (--force), or "
        "end it with `coordq fleet read-only off`.",
        by=kind,
        who=who,
        since_ms=int(since_ms) if since_ms.isdecimal() else 0,
        reason=reason,
    )


def _write_error(text: str, script: str) -> Exception | None:
    """Translates a reply that rejects a write, or returns None for other replies."""
    if text.startswith("STOPPED "):
        return _read_only_error(text)
    if text.startswith("CANNOTORDER "):
        return InvalidInput(text.removeprefix("CANNOTORDER "), code="cannot-order")
    if text.startswith("OOM") or any(words in text for words in NO_MEMORY):
        return RedisFull(
            "Redis is at maxmemory and takes no new work; running work continues. "
            "Run `coordq doctor` to see what uses the memory, or raise maxmemory."
        )
    if any(code in text[:200] for code in NO_WRITES):
        advice = " If this lasts, use the address of the primary." if "READONLY" in text else ""
        refusal = ReadOnly(f"Redis takes no writes: {text}{advice}")
        return ConnectionLost(text, moved=True, refusal=refusal)
    if dry_run.REFUSAL in text and dry_run.current():
        return dry_run.refusal(f"A write to Redis ({script})")
    return None


def _call_error(text: str, script: str, namespace: str) -> Exception:
    """Translates an error reply for which retrying would not help."""
    if text.startswith("DEPOSED"):
        lowest_epoch = text.removeprefix("DEPOSED ")
        return StaleEpoch(
            f"{script} was refused: Redis takes no epoch below {lowest_epoch}. "
            "There is a newer leader, or Redis has failed over or restarted since the election.",
            epoch=int(lowest_epoch),
        )
    if text.startswith("BADEPOCH"):
        epoch = text.removeprefix("BADEPOCH").removeprefix(" ")
        return InvalidOption(
            f"{script} was refused: {epoch} is not an epoch. Pass the epoch from the election."
        )
    if text.startswith("WRONGSTORE "):
        _, store_url, *_ = text.split(" ")
        return wrong_store(store_url)
    if "WRONGTYPE" in text:
        return UnrecognizedData(
            f"A key that {script} needs holds something coordq did not write: {text.rstrip('.')}. "
            "Use another namespace, or move that key away."
        )
    if text.startswith("NOPERM") or "ACL failure in script" in text or "user executing" in text:
        return access_denied(text.removeprefix("NOPERM "), script, namespace)
    return CoordqError(f"{script} failed inside Redis: {text}", code="script-error", script=script)


def wrong_store(url: str) -> WrongConsensusStore:
    """Returns the error for a process that does not use the consensus store of its fleet."""
    return WrongConsensusStore(
        f"The consensus store {url} elects the leaders of this fleet, and this process does not "
        "use that store. Set it with --consensus, COORDQ_CONSENSUS or consensus=. If that store "
        "is gone or was emptied, run `coordq fleet lease-mode`.",
        url=url,
    )


def blocked_connection_message(where: str, error: PermissionError) -> str:
    """Returns the message for a connection that the operating system does not allow."""
    reason = os.strerror(error.errno or errno.EPERM)  # asyncio replaces `error.strerror`.
    return (
        f"This process may not connect to Redis at {where}: {reason}. If it runs in a sandbox, as "
        "a coding agent's commands do, allow network access there, or use the tools of "
        "`coordq mcp`. Otherwise check the firewall, or the permissions of the socket."
    )


def closed(where: str) -> RedisUnreachable:
    """Returns the error for a call after `close`."""
    return RedisUnreachable(f"This client of {where} was closed: connect again.", url=where)
