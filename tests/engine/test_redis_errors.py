"""Errors from Redis lead to a retry, a new lookup of the server, or a coordq error."""

from __future__ import annotations

import pytest
import redis
from redis import exceptions

from coordq.engine.deadline import NO_DEADLINE
from coordq.engine.reconnect import retry_until_connected
from coordq.engine.redis_errors import ConnectionLost, NoScriptError, translate
from coordq.errors import (
    CoordqError,
    ReadOnly,
    RedisAccessDenied,
    RedisFull,
    RedisUnreachable,
    UnrecognizedData,
    is_error,
)

SCRIPT = "tasks/claim"


@pytest.mark.parametrize(
    ("error", "moved"),
    [
        (redis.ConnectionError("gone"), True),
        (redis.TimeoutError("slow"), True),
        (ConnectionResetError(), True),
        (exceptions.InvalidResponse("HTTP/1.1"), True),
        (exceptions.BusyLoadingError("LOADING Redis is loading"), False),
        (redis.ResponseError("LOADING Redis is loading"), False),
        (redis.ResponseError("BUSY Redis is busy running a script"), False),
        (exceptions.TryAgainError("Multiple keys request"), False),
        (exceptions.AskError("3999 127.0.0.1:6381"), False),
        (redis.ResponseError("ASK 3999 127.0.0.1:6381"), False),
        (exceptions.MovedError("3999 127.0.0.1:6381"), True),
        (exceptions.ClusterDownError("The cluster is down"), True),
        (exceptions.MasterDownError("Link with MASTER is down"), True),
        (redis.ResponseError("UNBLOCKED force unblock from blocking operation"), True),
        (exceptions.ReadOnlyError("You can't write against a read only replica."), True),
        (redis.ResponseError("NOREPLICAS Not enough good replicas to write."), True),
        (redis.ResponseError("MISCONF Redis is configured to save RDB snapshots"), True),
        (
            redis.ResponseError(
                "Error running script (call to f_1): @user_script:6: -READONLY You can't write"
            ),
            True,
        ),
    ],
)
def test_a_transient_error_is_retried(error: Exception, *, moved: bool) -> None:
    """The server is looked up again if it may have changed."""
    translated = translate(error, SCRIPT)

    assert isinstance(translated, ConnectionLost)
    assert translated.moved is moved


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (exceptions.AuthenticationError("invalid username-password pair"), RedisAccessDenied),
        (exceptions.AuthorizationError("no"), RedisAccessDenied),
        (exceptions.NoPermissionError("this user has no permissions"), RedisAccessDenied),
        (redis.ResponseError("NOPERM this user has no permissions"), RedisAccessDenied),
        (redis.ResponseError("WRONGPASS invalid username-password pair"), RedisAccessDenied),
        (redis.ResponseError("OOM when the script began"), RedisFull),
        (exceptions.OutOfMemoryError("command not allowed when used memory"), RedisFull),
        (
            redis.ResponseError(
                "Error running script: @user_script:9: -OOM command not allowed when used memory"
            ),
            RedisFull,
        ),
        (redis.ResponseError("WRONGTYPE Operation against a key"), UnrecognizedData),
        (redis.ResponseError("user_script:401: attempt to index a nil value"), "script-error"),
    ],
)
def test_a_permanent_error_is_raised_at_once(
    error: Exception, kind: str | type[CoordqError]
) -> None:
    """Trying again would not help; the message names the script."""
    translated = translate(error, SCRIPT)

    assert is_error(translated, kind)
    assert str(translated).endswith((".", "value"))


def test_a_forgotten_script_is_sent_again() -> None:
    """Redis loses its scripts at a restart, a failover or SCRIPT FLUSH."""
    assert isinstance(translate(exceptions.NoScriptError("No matching"), SCRIPT), NoScriptError)
    assert isinstance(translate(redis.ResponseError("NOSCRIPT No"), SCRIPT), NoScriptError)


def test_retries_end_in_unreachable() -> None:
    """The message has the address, the timeout and the last error."""
    tries = []

    def attempt() -> None:
        tries.append(1)
        raise ConnectionLost("refused")

    with pytest.raises(RedisUnreachable, match=r"redis://h did not answer within 0\.7 s: refused"):
        retry_until_connected(attempt, deadline=NO_DEADLINE, where="redis://h", redis_timeout_s=0.7)

    assert len(tries) > 1
    with pytest.raises(RedisUnreachable, match="If a failover is under way"):
        retry_until_connected(
            attempt, deadline=NO_DEADLINE, where="redis+sentinel://h/main", redis_timeout_s=0
        )


def test_retries_end_in_the_refusal_when_there_is_one() -> None:
    """A replica that refuses writes is not unreachable."""

    def attempt() -> None:
        raise ConnectionLost("READONLY", refusal=ReadOnly("takes no writes"))

    with pytest.raises(ReadOnly):
        retry_until_connected(attempt, deadline=NO_DEADLINE, where="redis://h", redis_timeout_s=0.0)


def test_only_a_lost_connection_is_retried() -> None:
    """Any other error is the server's final answer."""
    tries = []

    def attempt() -> None:
        tries.append(1)
        raise RedisFull("full")

    with pytest.raises(RedisFull):
        retry_until_connected(attempt, deadline=NO_DEADLINE, where="redis://h", redis_timeout_s=5)

    assert len(tries) == 1
