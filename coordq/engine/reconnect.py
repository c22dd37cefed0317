"""Repeats calls while Redis cannot be reached.

The waits between attempts grow from 20 ms to a second. Each is drawn at random below that, so that
the clients of a fleet do not all come back at once.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, NoReturn, TypeVar

from coordq.engine.redis_errors import ConnectionLost
from coordq.errors import RedisUnreachable

T = TypeVar("T")
FIRST_WAIT_S: Final = 0.02
LONGEST_WAIT_S: Final = 1.0


def _retry_options(redis_timeout_s: float | None) -> dict[str, object]:
    import tenacity

    return {
        "retry": tenacity.retry_if_exception_type(ConnectionLost),
        "wait": tenacity.wait_random_exponential(multiplier=FIRST_WAIT_S, max=LONGEST_WAIT_S),
        "stop": tenacity.stop_never
        if redis_timeout_s is None
        else tenacity.stop_after_delay(redis_timeout_s),
        "reraise": True,
    }


def _raise_unreachable(
    error: ConnectionLost, where: str, redis_timeout_s: float | None
) -> NoReturn:
    if error.refusal is not None:
        raise error.refusal from error
    raise RedisUnreachable(
        f"Redis at {where} did not answer within {redis_timeout_s:g} s: {str(error).rstrip('.')}. "
        "Check that it runs and that the address is right.",
        url=where,
    ) from error


def retry_until_connected(
    attempt: Callable[[], T], *, where: str, redis_timeout_s: float | None
) -> T:
    """Repeat `attempt` on ConnectionLost, for `redis_timeout_s` seconds (None: for ever).

    Raises RedisUnreachable, or the error that the last ConnectionLost carries.
    """
    import tenacity

    try:
        return tenacity.Retrying(**_retry_options(redis_timeout_s))(attempt)  # type: ignore[arg-type]
    except ConnectionLost as error:
        _raise_unreachable(error, where, redis_timeout_s)


async def retry_until_connected_async(
    attempt: Callable[[], Awaitable[T]], *, where: str, redis_timeout_s: float | None
) -> T:
    """`retry_until_connected` for coroutines."""
    import tenacity

    async def attempted() -> T:
        # tenacity only awaits what it recognises as a coroutine function, which a lambda is not
        return await attempt()

    try:
        retrying = tenacity.AsyncRetrying(**_retry_options(redis_timeout_s))  # type: ignore[arg-type]
        return await retrying(attempted)
    except ConnectionLost as error:
        _raise_unreachable(error, where, redis_timeout_s)
