"""Calls that wait until a replica has their effect.

WAIT counts the replicas that have what its own connection wrote last, so it follows the call on the
same connection. Between the two goes a small write: a call that is repeated after a lost reply, or
that finds another task with its unique key, may write nothing, and then WAIT would be satisfied by
replicas that lack what the first call wrote.

This makes a loss by failover less likely, but does not exclude it. WAIT is no transaction: the task
is on the primary and may run whatever WAIT returns, and a failover may still promote a replica that
does not have it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

from coordq.engine import keys
from coordq.engine.call import Call
from coordq.engine.redis_url import RedisURL
from coordq.engine.wire import pack
from coordq.errors import InvalidOption, NotReplicated

T = TypeVar("T")
R = TypeVar("R")
WAIT_S: Final = 1.0
"""How long a replica may take. A healthy one needs milliseconds."""
WRITE_TTL_MS: Final = 1000


def replicated(call: Call[T], confirm: Callable[[T, bool], R]) -> Call[R]:
    """Returns `call`, followed by a wait for one replica.

    Args:
        confirm: Makes the result from that of `call` and whether a replica has confirmed.
    """

    def read(reply: Any) -> R:
        answer, amount = reply
        return confirm(call.read(answer), amount > 0)

    return Call(call.script, call.shard, call.args, read, replicas=1)


def wait(namespace: str, call: Call[Any]) -> tuple[bytes, bytes]:
    """Returns the commands that follow `call` on its connection: a write, and WAIT.

    Each has a reply.
    """
    key = keys.waited(keys.root(namespace, call.shard))
    write = pack(("SET", key, "1", "PX", WRITE_TTL_MS))
    return write, pack(("WAIT", call.replicas, int(WAIT_S * 1000)))


def check(role: Any, where: str) -> None:
    """Raises NotReplicated if a server's ROLE shows no replica, or was refused (None)."""
    if role is None:
        raise NotReplicated(
            f'durability="replica" needs the command ROLE, which the Redis at {where} does not '
            "allow: nothing was sent. Leave durability out.",
            ids=[],
        )
    # A primary answers ROLE with ["master", its offset, its replicas].
    if isinstance(role, list) and role[0] == b"master" and not role[2]:
        raise NotReplicated(
            f'durability="replica" needs a replica, and none is connected to the Redis at {where}: '
            "nothing was sent. Attach one, or leave durability out.",
            ids=[],
        )


def refuse_fake(address: RedisURL) -> None:
    """Raises InvalidOption for a fake server, which has no replicas."""
    if address.kind == "fake":
        raise InvalidOption('durability="replica": fake:// has no replicas.', option="durability")
