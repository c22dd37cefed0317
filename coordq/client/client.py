"""connect(): the client for code that blocks, such as scripts, Django and Flask."""

from __future__ import annotations

from coordq.client.async_api._sync.client import Client
from coordq.client.consensus.configured_url import configured_url
from coordq.engine.sync_engine import open_engine

__all__ = ["Client", "connect"]


def connect(
    url: str | None = None,
    *,
    namespace: str | None = None,
    redis_timeout: float | None = 10.0,
    consensus: str | None = None,
    gossip: str | None = None,
) -> Client:
    """Connects to a Redis. Threads may share the client, and forked processes may use it.

    url: embedded://[path], redis://, rediss://, unix://, redis+sentinel://h1,h2/name,
        redis+cluster://h1,h2 or fake://. Default: COORDQ_URL, or the project's embedded server.
    namespace: the part of the Redis to use. Default: `?ns=` in the URL, COORDQ_NAMESPACE or "main".
    redis_timeout: seconds for which a call tries to reach Redis before it raises RedisUnreachable.
    consensus: the etcd for `client.consensus`, as in etcd://a,b,c; it is contacted on first use.
        Default: COORDQ_CONSENSUS. Without both, `client.consensus` uses this Redis.
    gossip: members through which `client.gossip` joins, as HOST:PORT,HOST:PORT. Default:
        COORDQ_GOSSIP, or those that Redis knows. While Redis is down, use `connect_gossip`.

    Raises InvalidInput (invalid-url), RedisUnreachable, RedisAccessDenied, UnsafeServer
    (server-too-old, eviction-enabled), SchemaMismatch.
    """
    consensus = configured_url(consensus)  # a wrong one is refused before anything is opened
    engine = open_engine(url, namespace=namespace, redis_timeout_s=redis_timeout)
    return Client(engine, consensus=consensus, gossip=gossip)
